//! The storage and clock interface of a shard.

use std::fmt;

use journal::handle::JournalHandle;
use journal::journal::Journal;
use journal::op::Lsn;
use model::time::Timestamp;
use runtime::clock;

/// The log that a shard writes to: the node's journal or a journal pair.
pub trait ShardStorage: JournalHandle + fmt::Debug {
    /// Returns the durable watermark.
    fn durable(&self) -> Lsn;

    /// Returns the current time. Unit tests override this method.
    fn now(&self) -> Timestamp {
        clock::now()
    }
}

impl ShardStorage for Journal {
    fn durable(&self) -> Lsn {
        Journal::durable(self)
    }
}
