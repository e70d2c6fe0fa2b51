//! JSON arrays that are serialized while they are sent.
//!
//! A listing of ten thousand queues is about 15 MB of text. With streaming, a slow client keeps
//! only the source data in memory.

use axum::body::Bytes;

/// Approximate size of a chunk.
pub const CHUNK_BYTES: usize = 64 << 10;

/// An iterator over the chunks of a JSON array.
pub struct JsonArrayStream {
    /// The chunk being built.
    buffer: Vec<u8>,
    /// `None` after the last item.
    producer: Option<Producer>,
}

/// The callback passed to [`JsonArrayStream::new`].
type Producer = Box<dyn FnMut(&mut Vec<u8>) -> bool + Send>;

impl JsonArrayStream {
    /// Creates a stream. Each call of `producer` appends about [`CHUNK_BYTES`] of items, each
    /// followed by a comma. It returns `true` if it appended at least one item and more may follow,
    /// and `false` at the end.
    pub fn new(producer: impl FnMut(&mut Vec<u8>) -> bool + Send + 'static) -> Self {
        Self { buffer: vec![b'['], producer: Some(Box::new(producer)) }
    }

    /// Returns the whole array if it fits in one chunk.
    ///
    /// # Errors
    /// Returns the stream, with no items consumed, if more chunks may follow.
    pub fn into_single_chunk(mut self) -> Result<Vec<u8>, Self> {
        self.fill_buffer();
        if self.producer.is_none() { Ok(self.buffer) } else { Err(self) }
    }

    /// Produces the current chunk unless it is already buffered.
    fn fill_buffer(&mut self) {
        if self.buffer.len() > 1 {
            return;
        }
        let Some(producer) = &mut self.producer else { return };
        if producer(&mut self.buffer) {
            return;
        }
        self.producer = None;
        // Replace the trailing comma, which an empty array does not have.
        match self.buffer.last_mut() {
            Some(last) if *last == b',' => *last = b']',
            _ => self.buffer.push(b']'),
        }
    }
}

impl Iterator for JsonArrayStream {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.fill_buffer();
        let mut chunk = std::mem::take(&mut self.buffer);
        if self.producer.is_some() {
            // Hold back the trailing comma: it becomes `]` if no item follows.
            self.buffer.reserve(CHUNK_BYTES + CHUNK_BYTES / 8);
            self.buffer.extend(chunk.pop());
        }
        (!chunk.is_empty()).then(|| chunk.into())
    }
}

impl std::fmt::Debug for JsonArrayStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JsonArrayStream").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Streams the numbers in `0..count`.
    fn numbers(count: usize, per_chunk: usize) -> JsonArrayStream {
        let mut next = 0;
        JsonArrayStream::new(move |out| {
            for _ in 0..per_chunk {
                if next == count {
                    return false;
                }
                out.extend(format!("{next},").into_bytes());
                next += 1;
            }
            true
        })
    }

    #[test]
    fn chunks_concatenate_to_json_array() {
        for (count, per_chunk) in [(0, 3), (1, 1), (2, 3), (3, 3), (4, 3), (6, 3), (7, 1)] {
            let expected: Vec<usize> = (0..count).collect();
            let text = numbers(count, per_chunk).map(Vec::from).collect::<Vec<_>>().concat();
            assert_eq!(serde_json::from_slice::<Vec<usize>>(&text).unwrap(), expected);
            let buffered = match numbers(count, per_chunk).into_single_chunk() {
                Ok(text) => text,
                Err(chunks) => chunks.map(Vec::from).collect::<Vec<_>>().concat(),
            };
            assert_eq!(buffered, text, "{count} items in chunks of {per_chunk}");
        }
        assert_eq!(numbers(2, 3).into_single_chunk().unwrap(), b"[0,1]");
        assert!(
            numbers(3, 3).into_single_chunk().is_err(),
            "the producer has not signalled the end yet"
        );
    }
}
