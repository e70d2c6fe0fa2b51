//! openraft's log storage traits, implemented for [`GroupLog`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use crate::group_log::GroupLog;
use crate::types::{Entry, FlushCallback, LogId, Types, Vote};

/// Payload limit for one append request to a follower.
const MAX_APPEND_BYTES: u64 = 1 << 20;
const UNREADABLE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The log handle passed to openraft.
#[derive(Debug, Clone)]
pub(crate) struct LogStore(pub(crate) Arc<GroupLog>);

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
        match self.0.read(start..end, MAX_APPEND_BYTES).await {
            // An error would stop this replica, whose vote the group may need to elect an intact
            // leader. Given no entries, openraft sends a heartbeat and reads again.
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                self.0.mark_entry_damaged(start);
                Types::sleep(UNREADABLE_RETRY_DELAY).await;
                Ok(Vec::new())
            }
            result => result,
        }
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
        self.0.append(entries, callback);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.0.truncate(last_log_id);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.0.purge(log_id);
        self.0.state_machine.call(|machine| machine.on_purged(log_id.index));
        Ok(())
    }
}
