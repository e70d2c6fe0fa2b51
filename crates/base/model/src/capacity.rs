//! Returns the memory that a burst has left in a buffer.

use std::collections::VecDeque;

/// The number of elements for which a buffer may always keep room.
pub const KEPT_CAPACITY: usize = 64;

/// Shrinks `buffer` if it is mostly unused. Calling it after each removal costs amortised constant
/// time.
#[inline]
pub fn shrink_if_sparse<T>(buffer: &mut VecDeque<T>) {
    if buffer.capacity() > KEPT_CAPACITY.max(buffer.len() * 8) {
        buffer.shrink_to(KEPT_CAPACITY.max(buffer.len() * 2));
    }
}
