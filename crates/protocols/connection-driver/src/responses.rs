//! Puts confirms, which arrive in any order, back into the order of the client's frames.

use std::collections::VecDeque;

/// Input pauses when the waiting responses take more memory than this.
const MAX_BYTES: usize = 256 << 10;

#[derive(Debug)]
struct Slot<T> {
    response: T,
    bytes: usize,
    is_ready: bool,
}

/// Responses that are sent in order, each once it is ready.
#[derive(Debug)]
pub struct OrderedResponses<T> {
    slots: VecDeque<Slot<T>>,
    /// The number of responses that have been removed.
    sent: u64,
    bytes: usize,
}

impl<T> Default for OrderedResponses<T> {
    fn default() -> Self {
        Self { slots: VecDeque::new(), sent: 0, bytes: 0 }
    }
}

impl<T> OrderedResponses<T> {
    /// Appends a response that is not ready and owns `heap_bytes`. Returns its number, which serves
    /// as a confirm number.
    pub fn push(&mut self, response: T, heap_bytes: usize) -> u64 {
        let bytes = size_of::<Slot<T>>() + heap_bytes;
        self.bytes += bytes;
        self.slots.push_back(Slot { response, bytes, is_ready: false });
        self.last_number()
    }

    /// The number of the response that was appended last.
    pub fn last_number(&self) -> u64 {
        self.sent + self.slots.len() as u64
    }

    /// Marks a response as ready and returns it, unless it was ready before.
    pub fn resolve(&mut self, number: u64) -> Option<&mut T> {
        let index = usize::try_from(number.checked_sub(self.sent + 1)?).ok()?;
        let slot = self.slots.get_mut(index).filter(|slot| !slot.is_ready)?;
        slot.is_ready = true;
        Some(&mut slot.response)
    }

    /// Removes the first response if it is ready.
    pub fn pop(&mut self) -> Option<T> {
        let slot = self.slots.pop_front_if(|slot| slot.is_ready)?;
        self.sent += 1;
        self.bytes -= slot.bytes;
        if self.slots.is_empty() {
            self.slots.shrink_to(64);
        }
        Some(slot.response)
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// See [`Protocol::has_response_backlog`](crate::protocol::Protocol::has_response_backlog).
    pub fn is_full(&self) -> bool {
        self.bytes > MAX_BYTES
    }
}
