//! A write buffer that coalesces small writes and shares large bodies.
//!
//! ```text
//!  chunks   [framing][shared body][framing][shared body]   tail [open for appends]
//! ```

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

/// Bodies up to this many bytes are copied, which is cheaper than another slice in a vectored
/// write.
pub const MAX_COPY_LEN: usize = 8 * 1024;

/// Bytes waiting to be sent. Implements [`Buf`], including vectored access to all chunks.
#[derive(Debug, Default)]
pub struct OutputBuffer {
    chunks: VecDeque<Bytes>,
    chunks_len: usize,
    tail: BytesMut,
}

impl OutputBuffer {
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of unsent bytes.
    pub fn len(&self) -> usize {
        self.chunks_len + self.tail.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The buffer to which small writes are appended.
    #[inline]
    pub fn tail(&mut self) -> &mut BytesMut {
        &mut self.tail
    }

    /// Appends `bytes`, copying them if there are at most [`MAX_COPY_LEN`].
    #[inline]
    pub fn push(&mut self, bytes: Bytes) {
        if bytes.len() <= MAX_COPY_LEN {
            self.tail.extend_from_slice(&bytes);
        } else {
            self.push_shared(bytes);
        }
    }

    fn push_shared(&mut self, bytes: Bytes) {
        if !self.tail.is_empty() {
            let tail = self.tail.split().freeze();
            self.chunks_len += tail.len();
            self.chunks.push_back(tail);
        }
        self.chunks_len += bytes.len();
        self.chunks.push_back(bytes);
    }
}

impl Buf for OutputBuffer {
    fn remaining(&self) -> usize {
        self.len()
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&self.tail[..], |chunk| &chunk[..])
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let tail = (!self.tail.is_empty()).then_some(&self.tail[..]);
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]).chain(tail);
        let mut count = 0;
        for (slot, chunk) in slices.iter_mut().zip(chunks) {
            *slot = IoSlice::new(chunk);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.len(), "cannot advance past the end of the output buffer");
        while let Some(front) = self.chunks.front_mut() {
            if count < front.len() {
                front.advance(count);
                self.chunks_len -= count;
                return;
            }
            count -= front.len();
            self.chunks_len -= front.len();
            self.chunks.pop_front();
        }
        if count == self.tail.len() {
            // Unlike `advance`, `clear` keeps the full capacity.
            self.tail.clear();
        } else {
            self.tail.advance(count);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Covers arbitrary chunk sizes and partial writes.
        #[test]
        fn output_preserves_byte_order(
            chunks in prop::collection::vec((0..3 * MAX_COPY_LEN, any::<bool>()), 0..12),
            steps in prop::collection::vec(1..40_000_usize, 1..8),
        ) {
            let mut output = OutputBuffer::new();
            let mut expected = Vec::new();
            let mut next = 0_u8;
            for (length, use_tail) in chunks {
                let chunk: Vec<u8> = (0..length).map(|_| { next = next.wrapping_add(31); next }).collect();
                expected.extend_from_slice(&chunk);
                if use_tail {
                    output.tail().extend_from_slice(&chunk);
                } else {
                    output.push(chunk.into());
                }
            }
            prop_assert_eq!(output.len(), expected.len());
            let mut sent = Vec::new();
            for step in steps.iter().cycle() {
                let mut slices = [IoSlice::new(&[]); 4];
                let count = output.chunks_vectored(&mut slices);
                let front: Vec<u8> =
                    slices[..count].iter().flat_map(|slice| slice.iter().copied()).collect();
                let step = (*step).min(front.len());
                sent.extend_from_slice(&front[..step]);
                output.advance(step);
                if output.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(sent, expected);
        }
    }
}
