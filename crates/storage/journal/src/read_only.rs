//! Reads records from a closed journal without changing its files.

use std::io;
use std::path::Path;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::disk::Disk;
use crate::error::{OpenError, ReadError};
use crate::format::RecordFields;
use crate::index::Index;
use crate::op::{Key, RecordMeta};
use crate::read::{self, ReadStats};
use crate::recovery::replay::{Directory, SegmentSource};
use crate::scan::read_segment;
use crate::summary::Summary;
use crate::table;

/// The records that remain in a closed journal, which may be damaged or incomplete.
#[derive(Debug)]
pub struct ReadOnlyJournal {
    index: Mutex<Index>,
    sources: Vec<SegmentSource>,
}

/// The keys covered by a journal's releases and drops, as sorted, disjoint, inclusive ranges.
#[derive(Debug, Default)]
pub struct ReleasedKeys(Vec<(Key, Key)>);

impl ReleasedKeys {
    pub fn contains(&self, keyspace: KeyspaceId, seq: Seq) -> bool {
        let next = self.0.partition_point(|(_, last)| *last < (keyspace, seq));
        self.0.get(next).is_some_and(|(first, _)| *first <= (keyspace, seq))
    }
}

impl ReadOnlyJournal {
    /// Builds the index of the journal in `dir`. Blocks.
    pub fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, OpenError> {
        let directory = Directory { disk, dir };
        let uid = directory.read_identity()?;
        let uid = uid.ok_or_else(|| directory.not_a_journal("it has no readable segment"))?;
        // Damage in the last write looks like a torn tail.
        let replayed = directory.replay(uid, None, false)?;
        Ok(Self { index: Mutex::new(replayed.index), sources: replayed.sources })
    }

    /// Lists the live records. Sequence numbers ascend within a keyspace. Blocks.
    pub fn records(&self) -> io::Result<Vec<(KeyspaceId, Seq, RecordMeta)>> {
        let mut records = Vec::new();
        let keyspaces: Vec<_> =
            self.index.lock().sorted_keyspaces().iter().map(|it| it.id).collect();
        for keyspace in keyspaces {
            let seqs = Seq(0)..=Seq(u64::MAX);
            for (seq, meta) in table::list(&self.index, keyspace, &seqs, &mut ReadStats::default())?
            {
                records.extend(meta.map(|meta| (keyspace, seq, meta)));
            }
        }
        Ok(records)
    }

    /// Reads the releases and drops whose segments have not been reclaimed. Blocks.
    pub fn released(&self) -> io::Result<ReleasedKeys> {
        let mut keys: Vec<(Key, Key)> = Vec::new();
        let mut add = |fields: RecordFields<'_>| match fields {
            RecordFields::Release { keyspace, ranges } => {
                keys.extend(ranges.map(|(first, last)| ((keyspace, first), (keyspace, last))));
            }
            RecordFields::Drop { keyspace } => {
                keys.push(((keyspace, Seq(0)), (keyspace, Seq(u64::MAX))));
            }
            _ => {}
        };
        for source @ SegmentSource { header, seed, .. } in &self.sources {
            let file = source.tolerant_reader();
            let (_, summary) = read_segment(&file, header, *seed, false, &mut |it| add(it.fields))?;
            summary.iter().flat_map(Summary::tombstones).for_each(&mut add);
        }
        keys.sort_unstable();
        keys.dedup_by(|next, kept| {
            let overlaps = next.0 <= kept.1;
            if overlaps {
                kept.1 = kept.1.max(next.1);
            }
            overlaps
        });
        Ok(ReleasedKeys(keys))
    }

    /// Reads one payload. Blocks.
    pub fn read(&self, keyspace: KeyspaceId, seq: Seq) -> Result<Bytes, ReadError> {
        let mut out = Vec::with_capacity(1);
        read::read(&self.index, keyspace, &[seq], &mut out);
        out.remove(0)
    }

    /// The highest sequence number found in `keyspace`, or 0.
    pub fn highest_seq(&self, keyspace: KeyspaceId) -> Seq {
        let mut index = self.index.lock();
        Seq(index.find_keyspace(keyspace).map_or(0, |found| index.keyspace(found).highest_seq))
    }
}
