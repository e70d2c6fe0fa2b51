//! openraft's log storage traits, implemented for [`GroupLog`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use crate::append_budget::read_within_budget;
use crate::group_log::GroupLog;
use crate::types::{
    AppendRequest, Entry, FlushCallback, LogId, Payload, ProposalData, Types, Vote,
};

/// Payload limit for one append request to a follower.
const MAX_APPEND_BYTES: u64 = 1 << 20;
const UNREADABLE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The log handle passed to openraft.
#[derive(Debug, Clone)]
pub(crate) struct LogStore(pub(crate) Arc<GroupLog>);

/// Turns an append with an unreadable entry into one that follows that entry, which the follower
/// accepts only if it already has the entry. Every append must pass through this function.
///
/// A new leader searches for the end of a follower's log by sending old entries, and would
/// otherwise never get past an unreadable one.
pub(crate) fn strip_placeholder(request: &mut AppendRequest) {
    let is_placeholder =
        |entry: &Entry| matches!(entry.payload, Payload::Normal(ProposalData::Placeholder));
    if let Some(offset) = request.entries.iter().rposition(is_placeholder) {
        request.prev_log_id = Some(request.entries[offset].log_id);
        request.entries.drain(..=offset);
    }
}

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.0.read(to_range(&range), u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut count = end.saturating_sub(start);
        loop {
            let (range, bytes) =
                self.0.state.lock().entries.prefix(start..start + count, MAX_APPEND_BYTES);
            match read_within_budget(bytes, self.0.read(range, MAX_APPEND_BYTES)).await {
                // The log was replaced while this session waited, so another node leads.
                Ok(entries) if entries.first().is_some_and(|first| first.log_id.index != start) => {
                    return Ok(Vec::new());
                }
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {}
                result => return result,
            }
            if count <= 1 {
                break;
            }
            // The entries before the unreadable one can still be sent.
            count /= 2;
        }
        // An error would stop this replica, whose vote may be needed to elect an intact leader.
        self.0.mark_entry_damaged(start);
        Types::sleep(UNREADABLE_RETRY_DELAY).await;
        let log_id = self.0.state.lock().entries.slot(start).map(|slot| slot.id(start));
        let payload = Payload::Normal(ProposalData::Placeholder);
        Ok(log_id.map(|log_id| Entry { log_id, payload }).into_iter().collect())
    }

    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        Ok(self.0.key_log_ids(range.start().index, range.end().index))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.0.vote())
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.0.state.lock();
        let last_purged_log_id = state.purged.map(|(id, _)| id);
        Ok(LogState { last_purged_log_id, last_log_id: state.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // A resumed leader saves its vote again, which must not cost a sync.
        if self.0.vote() == Some(*vote) {
            return Ok(());
        }
        self.0.save_vote(*vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(id) = committed {
            self.0.save_committed(id);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.0.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: FlushCallback) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries = entries.into_iter().collect();
        self.0.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        // openraft would keep the state that it has built from the removed entries.
        if self.0.committed().map(|id| id.index) > last_log_id.map(|id| id.index) {
            self.0.mark_halted();
            return Err(io::Error::other(
                "this replica has diverged from the cluster, whose leader lacks committed entries; \
                 see 'Reverted nodes' in the manual",
            ));
        }
        self.0.truncate(last_log_id);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.0.purge(log_id);
        self.0.state_machine.call(|machine| machine.on_purged(log_id.index));
        Ok(())
    }
}
