//! Read-only views of the groups, for operators and for reading ahead.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use model::groups::MemberPage;
use model::id::Seq;
use model::scheduling::{GroupId, GroupSelection, GroupState, GroupTotals};
use model::time::Timestamp;

use super::{Group, Groups, Hold, Keyed, Status};
use crate::delayed::DelayedMessages;
use crate::message::Message;

/// The number of messages over which [`Groups::upcoming`] is spread.
const READ_AHEAD: usize = 512;
/// Bounds the search for a group among the messages that are not admitted.
const MAX_SCANNED: usize = 32_768;

impl Groups {
    /// `ready` counts the messages with and without a key.
    pub(crate) fn totals(&self, ready: u64) -> GroupTotals {
        let active = self.table.iter().filter(|(id, _)| !self.parked.contains_key(id));
        GroupTotals {
            groups: self.table.len() as u64,
            eligible: self.eligible.len() as u64,
            without_key: ready - self.len(),
            is_table_full: self.at_cursor().is_some_and(|Keyed(_, id)| !self.has_room_for(id)),
            blocked_since: active.filter_map(|(_, it)| self.blocked_since(it)).min(),
            parked: self.parked.len() as u64,
        }
    }

    fn blocked_since(&self, group: &Group) -> Option<Timestamp> {
        group.busy_since.filter(|_| !group.ready.is_empty() && group.is_at_concurrency(&self.rules))
    }

    /// Describes at most `limit` groups that have a message.
    pub(crate) fn list(
        &self,
        selection: GroupSelection,
        limit: usize,
        delayed: &DelayedMessages,
    ) -> Vec<GroupState> {
        let rank = |(id, group): (&GroupId, &Group)| {
            let size = group.ready.len() as u64 + group.unsettled + group.waiting();
            let since = match selection {
                GroupSelection::Largest => None,
                GroupSelection::Blocked => Some(self.blocked_since(group)?),
                GroupSelection::Parked => self.parked.get(id).map(|_| group.busy_since)?,
                GroupSelection::One(wanted) => (*id == wanted).then_some(None)?,
            };
            // Several groups can be parked within one millisecond.
            let parked = self.parked.get(id).filter(|_| selection == GroupSelection::Parked);
            (size > 0).then_some((since, parked.copied(), Reverse(size), *id))
        };
        let mut ranked: Vec<_> = self.table.iter().filter_map(rank).collect();
        if ranked.len() > limit {
            ranked.select_nth_unstable(limit);
            ranked.truncate(limit);
        }
        ranked.sort_unstable();
        let mut states: BTreeMap<_, _> =
            ranked.iter().map(|&(.., id)| (id, self.state(id))).collect();
        for (&seq, (id, hold)) in &self.held {
            let Some(state) = states.get_mut(id) else { continue };
            state.oldest = state.oldest.min(seq);
            match hold {
                Hold::Unsettled => _ = state.oldest_unsettled.get_or_insert(seq),
                Hold::Delayed => {
                    state.due_at = state.due_at.into_iter().chain(delayed.due_at(seq)).min();
                }
                Hold::Parked => {}
            }
        }
        ranked.iter().map(|(.., id)| states[id]).collect()
    }

    /// The state of a group, as far as it is known without its held messages.
    fn state(&self, id: GroupId) -> GroupState {
        let group = &self.table[&id];
        GroupState {
            id,
            ready: group.ready.len() as u64,
            unsettled: group.unsettled,
            delayed: group.waiting(),
            oldest: group.ready.front().copied().unwrap_or(Seq(u64::MAX)),
            oldest_unsettled: None,
            due_at: if let Status::Timed(time) = group.status { Some(time) } else { None },
            blocked_since: self.blocked_since(group),
            parked: self.parked.get(&id).copied(),
            is_paused: self.protection.as_ref().is_some_and(|it| it.paused.contains(&id)),
        }
    }

    /// The group of a message in any state.
    pub(crate) fn group_of(&self, seq: Seq) -> Option<GroupId> {
        let ready = || self.messages.get(seq).map(|Keyed(_, id)| id);
        self.held.get(&seq).map(|(id, _)| *id).or_else(ready)
    }

    /// The `seqs` and `next` of a [`MemberPage`].
    pub(crate) fn members(&self, id: GroupId, first: Seq) -> (Vec<Seq>, Option<Seq>) {
        let limit = MemberPage::MAX_MESSAGES;
        let admitted = self.table.get(&id).into_iter().flat_map(|group| {
            group.ready.range(group.ready.partition_point(|seq| *seq < first)..).copied()
        });
        let held = self.held.range(first..);
        let delayed = held.filter(|(_, (other, hold))| *other == id && *hold != Hold::Unsettled);
        let mut seqs: Vec<Seq> = admitted.take(limit + 1).collect();
        seqs.extend(delayed.map(|(seq, _)| *seq).take(limit + 1));
        let mut rest =
            self.cursor.into_iter().flat_map(|at| self.messages.iter_from(at.max(first)));
        let found = rest.by_ref().take(MAX_SCANNED).filter(|Keyed(_, other)| *other == id);
        seqs.extend(found.map(|Keyed(message, _)| message.seq));
        seqs.sort_unstable();
        let unscanned = rest.next().map(|Keyed(message, _)| message.seq);
        let next = seqs.get(limit).copied().into_iter().chain(unscanned).min();
        seqs.retain(|seq| next.is_none_or(|next| *seq < next));
        (seqs, next)
    }

    /// The messages that are likely to be delivered soon: the first ones of the eligible groups,
    /// and of those that a settlement will make eligible.
    pub(crate) fn upcoming(&self) -> impl Iterator<Item = Message> {
        let unsettled = self.held.values().filter(|(_, hold)| *hold == Hold::Unsettled);
        let busy =
            unsettled.map(|(id, _)| *id).filter(|id| self.table[id].status == Status::Blocked);
        let mut ids: Vec<GroupId> = busy.take(READ_AHEAD).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.splice(0..0, self.eligible.iter().map(|(_, id)| *id).take(READ_AHEAD));
        let depth = READ_AHEAD.div_ceil(ids.len().max(1));
        let seqs = ids.into_iter().flat_map(move |id| self.table[&id].ready.iter().take(depth));
        seqs.filter_map(|seq| self.find(*seq))
    }
}
