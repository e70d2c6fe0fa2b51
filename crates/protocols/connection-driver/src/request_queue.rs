//! Queues a session's requests for the driver and batches settlements.
//!
//! Consecutive settlements with the same channel and outcome become one [`Request::Settle`]. Any
//! other request flushes the batch, so nothing is reordered.

use std::collections::VecDeque;

use client_api::request::{ChannelId, Outcome, Request, Unsettled};

/// The number of messages at which a new batch is started.
const MAX_SETTLE_BATCH: usize = 4096;

#[derive(Debug)]
struct SettleBatch {
    channel: ChannelId,
    outcome: Outcome,
    unsettled: Vec<Unsettled>,
}

/// A FIFO queue of requests, followed by an optional open settlement batch.
#[derive(Debug, Default)]
pub struct RequestQueue {
    ready: VecDeque<Request>,
    batch: Option<SettleBatch>,
}

impl RequestQueue {
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Request> {
        self.ready.pop_front()
    }

    /// Appends a request after all earlier settlements.
    pub fn push(&mut self, request: Request) {
        self.flush_batch();
        self.ready.push_back(request);
    }

    /// Makes the open batch available to `pop`.
    pub(crate) fn flush_batch(&mut self) {
        if let Some(SettleBatch { channel, outcome, unsettled }) = self.batch.take()
            // An unknown delivery tag can leave the batch empty.
            && !unsettled.is_empty()
        {
            self.ready.push_back(Request::Settle { channel, unsettled, outcome });
        }
    }

    #[inline]
    pub(crate) fn has_batch(&self) -> bool {
        self.batch.is_some()
    }

    /// Returns the batch to which settlements with this channel and outcome are appended.
    #[inline]
    pub fn settle_batch(&mut self, channel: ChannelId, outcome: Outcome) -> &mut Vec<Unsettled> {
        let fits = self.batch.as_ref().is_some_and(|batch| {
            batch.channel == channel
                && batch.outcome == outcome
                && batch.unsettled.len() < MAX_SETTLE_BATCH
        });
        if !fits {
            self.flush_batch();
        }
        let new_batch = || SettleBatch { channel, outcome, unsettled: Vec::new() };
        &mut self.batch.get_or_insert_with(new_batch).unsettled
    }
}
