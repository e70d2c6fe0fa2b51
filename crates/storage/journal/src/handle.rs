//! The journal interface used by Raft groups and queue shards.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};

use crate::error::ReadError;
use crate::journal::Journal;
use crate::op::{Listing, Lsn, Op};

/// Receives the result of a background read, on any thread.
pub type ReadCallback = Box<dyn FnOnce(Vec<Result<Bytes, ReadError>>) + Send>;

/// Receives the result of [`Journal::read_parts`], on any thread.
pub type PartsCallback = Box<dyn FnOnce(Vec<Option<Vec<Bytes>>>) + Send>;

/// Writes and reads records. Durability is reported separately, to the journal's
/// [`Listener`](crate::listener::Listener).
pub trait JournalHandle: Send + Sync + 'static {
    /// Submits operations in order; see [`Journal::submit`]. Never blocks.
    fn submit(&self, ops: Vec<Op>) -> Lsn;

    /// Submits operations that no client waits for; see [`Journal::submit_deferred`].
    fn submit_deferred(&self, ops: Vec<Op>) -> Lsn {
        self.submit(ops)
    }

    /// Reads payloads of durable records; see [`Journal::read`]. May block on the disk.
    fn read(&self, keyspace: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>);

    /// See [`Journal::list`]. May block on the disk. Only classic queues need it.
    fn list(&self, _keyspace: KeyspaceId, _seqs: &RangeInclusive<Seq>) -> io::Result<Listing> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns whether a record that was durable is known to have been released.
    fn is_released(&self, _keyspace: KeyspaceId, _seq: Seq) -> bool {
        false
    }

    /// See [`Journal::check_files`]. Blocks.
    fn check_files(&self) -> io::Result<()> {
        Ok(())
    }

    /// See [`Journal::set_space_short`].
    fn set_space_short(&self, _is_short: bool) {}

    /// Reads payloads on a blocking thread. Must be called within a Tokio runtime.
    fn read_in_background(
        self: Arc<Self>,
        keyspace: KeyspaceId,
        seqs: Vec<Seq>,
        callback: ReadCallback,
    ) {
        drop(runtime::task::spawn_blocking(move || {
            let mut out = Vec::with_capacity(seqs.len());
            self.read(keyspace, &seqs, &mut out);
            callback(out);
        }));
    }

    /// Runs [`Journal::read_parts`] on a blocking thread. By default, no record has parts.
    fn read_parts_in_background(
        self: Arc<Self>,
        _keyspace: KeyspaceId,
        requests: Vec<(Seq, Vec<u32>)>,
        callback: PartsCallback,
    ) {
        callback(vec![None; requests.len()]);
    }
}

impl JournalHandle for Journal {
    fn check_files(&self) -> io::Result<()> {
        Journal::check_files(self)
    }

    fn is_released(&self, keyspace: KeyspaceId, seq: Seq) -> bool {
        !self.has_record(keyspace, seq)
    }

    fn set_space_short(&self, is_short: bool) {
        Journal::set_space_short(self, is_short);
    }

    fn submit(&self, ops: Vec<Op>) -> Lsn {
        Journal::submit(self, ops)
    }

    fn submit_deferred(&self, ops: Vec<Op>) -> Lsn {
        Journal::submit_deferred(self, ops)
    }

    fn read(&self, keyspace: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        Journal::read(self, keyspace, seqs, out);
    }

    fn list(&self, keyspace: KeyspaceId, seqs: &RangeInclusive<Seq>) -> io::Result<Listing> {
        Journal::list(self, keyspace, seqs)
    }

    fn read_parts_in_background(
        self: Arc<Self>,
        keyspace: KeyspaceId,
        requests: Vec<(Seq, Vec<u32>)>,
        callback: PartsCallback,
    ) {
        drop(runtime::task::spawn_blocking(move || callback(self.read_parts(keyspace, &requests))));
    }
}
