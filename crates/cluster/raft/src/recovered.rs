//! Rebuilds a group's log index during journal recovery.
//!
//! Records must be added in position order, as recovery visits them. Only a few bytes are kept per
//! record.

use journal::recovery::RecordVisitor;
use model::id::{KeyspaceId, Seq};
use model::packed::{PackedMap, Row};

use crate::bootstrap::Bootstrap;
use crate::group::GroupId;
use crate::record::{EntryKind, RecordHeader};
use crate::types::{LogId, Vote, log_id, vote};

/// The recovered records of one group.
#[derive(Debug, Clone, Default)]
pub struct RecoveredLog {
    /// By index: the purged entries that may still hold message bodies, and then the log.
    pub(crate) stored: PackedMap<RecoveredEntry, 5>,
    /// Key and position of the bodies in records of their own.
    pub(crate) bodies: Vec<(u64, Seq)>,
    pub(crate) vote: Option<(Vote, Seq)>,
    pub(crate) purged: Option<(LogId, Seq)>,
    pub(crate) committed: Option<(LogId, Seq)>,
    pub(crate) snapshot: Option<(LogId, Seq)>,
    /// Superseded records, to be released.
    pub(crate) stale: Vec<Seq>,
    /// The highest position seen.
    pub(crate) highest: u64,
    pub(crate) corruption: Option<String>,
    /// Overrides the keyspace derived from the group ID.
    pub(crate) keyspace: Option<KeyspaceId>,
    /// Overrides the group ID as the address.
    pub(crate) address: Option<GroupId>,
    /// The initial configuration, used if the journal has no records of the group.
    pub(crate) bootstrap: Option<Bootstrap>,
}

/// The journal record of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecoveredEntry {
    pub(crate) id: LogId,
    pub(crate) kind: EntryKind,
    pub(crate) position: Seq,
    pub(crate) bytes: u32,
}

impl Row<5> for RecoveredEntry {
    fn to_columns(self) -> [u64; 5] {
        let Self { id, kind, position, bytes } = self;
        [id.index, position.0, bytes.into(), id.leader_id.term, kind.code().into()]
    }

    fn from_columns([index, position, bytes, term, kind]: [u64; 5]) -> Self {
        let kind = u8::try_from(kind).ok().and_then(|code| EntryKind::from_code(code).ok());
        let (kind, bytes) = (kind.unwrap_or(EntryKind::Normal), u32::try_from(bytes).unwrap_or(0));
        Self { id: log_id(term, index), kind, position: Seq(position), bytes }
    }
}

impl RecordVisitor for RecoveredLog {
    fn on_record(&mut self, position: Seq, header: &[u8], bytes: u32) {
        self.add_record(position, header, bytes);
    }
}

impl RecoveredLog {
    /// Creates an empty log. `highest` is the highest position the keyspace has ever used.
    pub fn new(highest: Seq) -> Self {
        Self { highest: highest.0, ..Self::default() }
    }

    /// The index after the purged entries.
    pub(crate) fn first_index(&self) -> u64 {
        self.purged.map_or(0, |(id, _)| id.index.saturating_add(1))
    }

    /// The log, in order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = RecoveredEntry> {
        self.stored.iter_from([self.first_index()])
    }

    pub(crate) fn last_entry(&self) -> Option<RecoveredEntry> {
        self.stored.last().filter(|entry| entry.id.index >= self.first_index())
    }

    /// The ID of the last entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.last_entry().map(|entry| entry.id).or(self.purged.map(|(id, _)| id))
    }

    /// Sets the keyspace, for a member that does not use [`GroupId::keyspace`].
    #[must_use]
    pub fn with_keyspace(self, keyspace: KeyspaceId) -> Self {
        Self { keyspace: Some(keyspace), ..self }
    }

    /// Sets the address of a group that has been force-shrunk.
    #[must_use]
    pub fn with_address(self, address: GroupId) -> Self {
        Self { address: Some(address), ..self }
    }

    /// Bootstraps the group if it has no prior state. Without this, an empty replica has no
    /// membership and waits for a leader to contact it.
    #[must_use]
    pub fn with_bootstrap(self, bootstrap: Bootstrap) -> Self {
        Self { bootstrap: Some(bootstrap), ..self }
    }

    /// Raises the vote to the term of the last entry. A vote is stored before the entries of its
    /// term, so this matters only to a sole member that continues after its journal lost records.
    #[must_use]
    pub fn with_vote_restored(mut self) -> Self {
        let last = self.last_entry().map(|entry| entry.id).or(self.snapshot.map(|(id, _)| id));
        let term = last.map_or(0, |id| id.leader_id.term);
        let (vote_term, position) =
            self.vote.map_or((0, Seq(0)), |(vote, position)| (vote.leader_id.term, position));
        if vote_term < term {
            self.vote = Some((vote(term, u64::MAX, false), position));
        }
        self
    }

    /// Returns whether no entry, vote or snapshot was recovered.
    pub fn is_empty(&self) -> bool {
        self.last_entry().is_none() && self.vote.is_none() && self.snapshot.is_none()
    }

    /// Returns whether the replica has no state beyond the bootstrap vote.
    ///
    /// A crash can persist that vote without the membership entry. Anything else the
    /// replica acknowledged would have been written after that entry.
    pub(crate) fn can_bootstrap(&self, bootstrap: &Bootstrap) -> bool {
        let is_empty = self.last_entry().is_none() && self.snapshot.is_none();
        let vote = self.vote.map(|(vote, _)| vote);
        let matches_vote = |initial_vote| vote.is_none_or(|vote| vote == initial_vote);
        is_empty && bootstrap.vote().is_some_and(matches_vote)
    }

    /// Adds a record. `bytes` is the length of its payload.
    pub fn add_record(&mut self, position: Seq, header: &[u8], bytes: u32) {
        self.highest = self.highest.max(position.0);
        match RecordHeader::decode(header) {
            Ok(header) => self.apply_record(position, &header, bytes),
            Err(error) => self.mark_corrupt(format!("record {position}: {error}")),
        }
    }

    /// Describes the first corruption found. A corrupt replica must not start, because it may have
    /// lost data that it acknowledged.
    pub fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    fn mark_corrupt(&mut self, reason: String) {
        self.corruption.get_or_insert(reason);
    }

    fn apply_record(&mut self, position: Seq, header: &RecordHeader, bytes: u32) {
        let replace = |slot: &mut Option<(LogId, Seq)>, stale: &mut Vec<Seq>, id: LogId| {
            stale.extend(slot.replace((id, position)).map(|(_, old)| old));
        };
        match *header {
            RecordHeader::Entry { kind, id } => {
                self.push_entry(RecoveredEntry { id, kind, position, bytes });
            }
            RecordHeader::RestoredEntry { kind, id } => {
                let old = self.stored.insert(RecoveredEntry { id, kind, position, bytes });
                self.stale.extend(old.map(|old| old.position));
            }
            RecordHeader::Vote(vote) => {
                let old = self.vote.replace((vote, position));
                self.stale.extend(old.map(|(_, old)| old));
            }
            RecordHeader::Purged(id) => replace(&mut self.purged, &mut self.stale, id),
            RecordHeader::Committed(id) => replace(&mut self.committed, &mut self.stale, id),
            // A local snapshot is built concurrently and can be written after a newer, received one.
            RecordHeader::Snapshot(id) if self.snapshot.is_some_and(|(newer, _)| newer > id) => {
                self.stale.push(position);
            }
            RecordHeader::Snapshot(id) => replace(&mut self.snapshot, &mut self.stale, id),
            RecordHeader::Body { key } => self.bodies.push((key, position)),
        }
    }

    fn push_entry(&mut self, entry: RecoveredEntry) {
        if entry.id.index < self.first_index() {
            return self.mark_corrupt(format!("entry {} follows its own purge", entry.id.index));
        }
        while let Some(last) = self.last_entry().filter(|last| last.id.index >= entry.id.index) {
            self.stored.remove([last.id.index]);
            self.stale.push(last.position);
        }
        self.stored.insert(entry);
    }

    /// Checks that the log has no gaps and a snapshot covers the purged entries. Call after all
    /// records are added. Returns the [corruption](Self::corruption), if any.
    pub(crate) fn validate(&mut self) -> Option<&str> {
        if let Some((purged, _)) = self.purged
            && self.snapshot.is_none_or(|(snapshot, _)| snapshot.index < purged.index)
        {
            let reason = format!("entries are purged up to {purged}, but no snapshot covers them");
            self.corruption.get_or_insert(reason);
        }
        // A log that was never purged starts at index 0, whether bootstrapped or replicated.
        let mut indexes = self.entries().map(|entry| entry.id.index).zip(self.first_index()..);
        let gap = indexes.find(|(index, expected)| index != expected);
        drop(indexes);
        if let Some((index, expected)) = gap {
            self.mark_corrupt(format!("entry {expected} is missing before {index}"));
        }
        self.corruption()
    }
}
