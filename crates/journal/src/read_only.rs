//! Reads records from a closed journal without changing its files.

use std::path::Path;

use bytes::Bytes;
use model::id::{Seq, StreamId};
use parking_lot::Mutex;

use crate::disk::Disk;
use crate::error::{OpenError, ReadError};
use crate::index::Index;
use crate::inspect::replay_read_only;
use crate::read;

/// The records that remain in a closed journal, which may be damaged or incomplete.
#[derive(Debug)]
pub struct ReadOnlyJournal(Mutex<Index>);

impl ReadOnlyJournal {
    /// Builds the index of the journal in `dir`. Blocks.
    pub fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, OpenError> {
        let (_, _, replayed) = replay_read_only(disk, dir, true)?;
        Ok(Self(Mutex::new(replayed.index)))
    }

    /// Reads one payload. Blocks.
    pub fn read(&self, stream: StreamId, seq: Seq) -> Result<Bytes, ReadError> {
        let mut out = Vec::with_capacity(1);
        read::read(&self.0, stream, &[seq], &mut out);
        out.remove(0)
    }

    /// The highest sequence number found in `stream`, or 0.
    pub fn highest_seq(&self, stream: StreamId) -> Seq {
        let mut index = self.0.lock();
        Seq(index.find_stream(stream).map_or(0, |found| index.stream(found).highest_seq))
    }
}
