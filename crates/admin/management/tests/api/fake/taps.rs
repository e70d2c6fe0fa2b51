//! A tap whose content the test sets.

use message::tap::{TapBatch, TapSpec};

use super::FakeNode;

impl FakeNode {
    /// Sets the response to every poll of a tap.
    pub(crate) fn set_tap_batch(&self, batch: TapBatch) {
        self.inner.lock().tap_batch = batch;
    }

    /// Returns the taps that were polled since the last call.
    pub(crate) fn take_polled_taps(&self) -> Vec<TapSpec> {
        std::mem::take(&mut self.inner.lock().polled_taps)
    }
}
