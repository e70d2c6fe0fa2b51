//! Message groups and deletions. Every quorum queue is grouped by the bodies of its messages.

use message::group::group_id;
use metadata::objects::queue::QueueKind;
use model::groups::{GroupKey, GroupList, ListedGroup, MemberPage, ParkedAction};
use model::id::{QueueId, Seq};
use model::scheduling::{GroupId, GroupSelection, GroupState};
use model::time::Timestamp;
use model::unacknowledged::Holder;

use super::FakeNode;

impl FakeNode {
    /// The IDs of the deleted messages, in the order of their deletion.
    pub(crate) fn deleted_ids(&self) -> Vec<u64> {
        self.inner.lock().deleted.iter().map(|(_, seq)| seq.0).collect()
    }

    pub(super) fn delete_seqs(&self, queue: QueueId, mut seqs: Vec<Seq>) -> Vec<Seq> {
        let mut inner = self.inner.lock();
        let stored = 1..=inner.queues[&queue].len() as u64;
        seqs.retain(|seq| stored.contains(&seq.0) && !inner.deleted.contains(&(queue, *seq)));
        inner.deleted.extend(seqs.iter().map(|seq| (queue, *seq)));
        seqs
    }

    /// Only the third message is parked.
    pub(super) fn resolve_seqs(
        &self,
        queue: QueueId,
        action: ParkedAction,
        mut seqs: Vec<Seq>,
    ) -> Vec<Seq> {
        seqs.retain(|seq| *seq == Seq(3));
        match action {
            ParkedAction::Retry => seqs,
            ParkedAction::RetryAll => vec![Seq(3)],
            ParkedAction::Skip => self.delete_seqs(queue, seqs),
        }
    }

    fn keys(&self, queue: QueueId) -> Option<Vec<(Seq, Vec<u8>)>> {
        let inner = self.inner.lock();
        let bodies = inner.queues[&queue].iter().map(|(message, _)| message.body().to_vec());
        let is_quorum = inner.state.queue_by_id(queue)?.kind == QueueKind::Quorum;
        is_quorum.then(|| (1..).map(Seq).zip(bodies).collect())
    }

    /// Each message is listed as a group, the first one is blocked, and the third is parked.
    pub(super) fn list_groups(
        &self,
        queue: QueueId,
        selection: GroupSelection,
    ) -> Option<GroupList> {
        let describe = |(oldest, bytes): (Seq, Vec<u8>)| ListedGroup {
            state: GroupState {
                id: group_id(&bytes),
                ready: 3,
                unsettled: 2,
                delayed: 1,
                oldest,
                oldest_unsettled: Some(oldest),
                due_at: None,
                blocked_since: (oldest == Seq(1)).then_some(Timestamp(1200)),
                parked: (oldest == Seq(3)).then_some(oldest),
                is_paused: false,
            },
            key: Some(GroupKey { bytes, is_truncated: false }),
            arrived_at: Some(Timestamp(1000)),
            holder: Some(Holder::Move),
        };
        let groups = self.keys(queue)?.into_iter().map(describe).filter(|group| match selection {
            GroupSelection::Largest => true,
            GroupSelection::Blocked => group.state.blocked_since.is_some(),
            GroupSelection::Parked => group.state.parked.is_some(),
            GroupSelection::One(id) => group.state.id == id,
        });
        Some(GroupList { groups: groups.collect(), by: None, now: Timestamp(1500) })
    }

    /// A page has two messages. After each, a publisher adds a copy of the first message.
    pub(super) fn list_members(
        &self,
        queue: QueueId,
        id: GroupId,
        first: Seq,
    ) -> Option<MemberPage> {
        let keys = self.keys(queue)?;
        let members = keys.iter().filter(|(seq, key)| *seq >= first && group_id(key) == id);
        let mut members = members.map(|(seq, _)| *seq);
        let seqs = members.by_ref().take(2).collect();
        let mut inner = self.inner.lock();
        let messages = inner.queues.get_mut(&queue).unwrap();
        messages.push_back(messages[0].clone());
        Some(MemberPage { seqs, next: members.next(), last_seq: Seq(keys.len() as u64) })
    }
}
