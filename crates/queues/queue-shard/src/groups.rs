//! Answers [`QueueOp::Groups`](crate::command::QueueOp::Groups) from the state of a queue.

use model::groups::{GroupList, ListedGroup, MemberPage};
use model::history::History;
use model::id::Seq;
use model::scheduling::{GroupId, GroupSelection, GroupState};
use model::time::Timestamp;
use model::unacknowledged::Holder;
use queue_core::queue::Queue;
use queue_core::queue::browse::HolderId;
use tokio::sync::oneshot;

use crate::command::send_reply;

/// A question about message groups. The reply is `None` if the queue has no groups.
#[derive(Debug)]
pub enum GroupsRequest {
    /// Describes groups, without their keys.
    List { selection: GroupSelection, reply_tx: oneshot::Sender<Option<GroupList>> },
    /// Lists the messages of a group from `first` on.
    Members { id: GroupId, first: Seq, reply_tx: oneshot::Sender<Option<MemberPage>> },
    /// Copies the history, and tells its length. This one concerns no group.
    History { reply_tx: oneshot::Sender<(History, u32)> },
}

impl GroupsRequest {
    /// Sends the reply.
    pub fn reply(
        self,
        queue: &Queue,
        now: Timestamp,
        describe_holder: impl Fn(HolderId, Seq) -> Holder,
    ) {
        match self {
            Self::List { selection, reply_tx } => {
                let describe = |state: GroupState| {
                    let held =
                        state.oldest_unsettled.and_then(|seq| queue.browse_unsettled(seq).next());
                    let holder = held.map(|(seq, _, holder)| describe_holder(holder, seq));
                    let arrived_at = queue.arrived_at(state.oldest);
                    ListedGroup { state, key: None, arrived_at, holder }
                };
                let states = queue.list_groups(selection, GroupList::MAX_GROUPS);
                let groups = states.into_iter().map(describe).collect();
                let by = queue.settings().scheduling.groups.as_ref().map(|it| it.by.clone());
                send_reply(reply_tx, queue.has_groups().then_some(GroupList { groups, by, now }));
            }
            Self::History { reply_tx } => {
                let history = queue.history().cloned().unwrap_or_default();
                send_reply(reply_tx, (history, queue.settings().history_length));
            }
            Self::Members { id, first, reply_tx } => {
                send_reply(reply_tx, queue.group_members(id, first));
            }
        }
    }
}
