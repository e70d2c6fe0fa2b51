//! Compact storage for rows of integers in which each row resembles its predecessor.
//!
//! A *step* is the difference between a row and the previous one, and a *run* is a series of rows
//! with the same step. A run takes a few bytes, however long it is. All fields are varints:
//!
//! ```text
//!  header   bit 0: a count follows; bit 1 + n: the step of column n differs from the previous run's
//!  steps    of those columns, in zigzag encoding
//!  count    the number of rows, if it is not 1
//! ```

mod map;
mod split;

use std::array::from_fn;
use std::ops::Range;

pub use self::map::{PackedMap, Row};
pub use self::split::SplitMap;
use crate::varint;

/// Appends rows of `N` columns to a buffer.
#[derive(Debug, Clone)]
pub struct Encoder<const N: usize> {
    bytes: Vec<u8>,
    last: [u64; N],
    step: [u64; N],
    /// The length of the last run, and the offsets of its header and its count.
    count: u64,
    header_at: usize,
    count_at: usize,
}

impl<const N: usize> Default for Encoder<N> {
    fn default() -> Self {
        Self { bytes: Vec::new(), last: [0; N], step: [0; N], count: 0, header_at: 0, count_at: 0 }
    }
}

impl<const N: usize> Encoder<N> {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    #[inline]
    pub fn push(&mut self, row: [u64; N]) {
        self.push_steps(from_fn(|column| row[column].wrapping_sub(self.last[column])), 1);
    }

    fn push_run(&mut self, run: &Run<N>, rows: Range<u64>) {
        if !rows.is_empty() {
            self.push(run.row(rows.start));
        }
        if rows.start + 1 < rows.end {
            self.push_steps(run.step, rows.end - rows.start - 1);
        }
    }

    #[inline]
    fn push_steps(&mut self, step: [u64; N], count: u64) {
        if self.count == 0 || step != self.step {
            let changed = (0..N).filter(|&column| step[column] != self.step[column]);
            self.header_at = self.bytes.len();
            varint::put(&mut self.bytes, changed.clone().map(|column| 2 << column).sum());
            changed.for_each(|column| varint::put_delta(&mut self.bytes, step[column]));
            (self.step, self.count, self.count_at) = (step, 0, self.bytes.len());
        }
        self.count += count;
        self.last = Run { first: self.last, step, count }.row(count);
        if self.count > 1 {
            self.bytes[self.header_at] |= 1;
            self.bytes.truncate(self.count_at);
            varint::put(&mut self.bytes, self.count);
        }
    }
}

/// Decodes the output of an [`Encoder`]. Ends early if it is malformed.
pub fn rows<const N: usize>(bytes: &[u8]) -> impl Iterator<Item = [u64; N]> {
    runs(bytes).flat_map(|run| (0..run.count).map(move |index| run.row(index)))
}

#[derive(Debug, Clone, Copy)]
struct Run<const N: usize> {
    first: [u64; N],
    step: [u64; N],
    /// At least 1.
    count: u64,
}

impl<const N: usize> Run<N> {
    #[inline]
    fn row(&self, index: u64) -> [u64; N] {
        from_fn(|column| self.first[column].wrapping_add(self.step[column].wrapping_mul(index)))
    }

    fn last(&self) -> [u64; N] {
        self.row(self.count - 1)
    }
}

fn runs<const N: usize>(mut bytes: &[u8]) -> impl Iterator<Item = Run<N>> {
    let (mut last, mut step) = ([0_u64; N], [0; N]);
    std::iter::from_fn(move || {
        let header = varint::take(&mut bytes)?;
        for column in (0..N).filter(|column| header & (2 << column) != 0) {
            step[column] = varint::take_delta(&mut bytes)?;
        }
        let count = if header & 1 == 1 { varint::take(&mut bytes)?.max(1) } else { 1 };
        let run =
            Run { first: from_fn(|column| last[column].wrapping_add(step[column])), step, count };
        last = if count == 1 { run.first } else { run.last() };
        Some(run)
    })
}
