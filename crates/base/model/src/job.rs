//! Notes about unsettled deliveries, which the consumer's node sends to the queue. From cluster
//! version 2.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::id::{ConsumerId, Seq};

/// The header with the last [`Note::Error`] of a message.
pub const ERROR_HEADER: &str = "x-last-error";
/// A longer error text is truncated.
pub const MAX_ERROR_BYTES: usize = 1024;
/// The longest time for which a worker can postpone a job.
pub const MAX_DELAY_MS: u32 = 30 * 24 * 3_600_000;
/// The most messages of a delayed exchange that one command makes due.
pub const MAX_ENDED_DELAYS: usize = 4096;

/// A fact about one delivery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// Why the worker could not finish the job.
    Error(String),
    /// The worker needs more time, so its consumer timeout starts again.
    Working,
    /// An encoded [`Trace`](crate::history::Trace), for the history of the queue.
    Trace(#[serde(with = "codec::byte_string")] Bytes),
}

/// A note and its subject. The queue ignores it unless `holder` holds the message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryNote {
    /// `None` for `basic.get`.
    pub holder: Option<ConsumerId>,
    pub seq: Seq,
    pub note: Note,
}
