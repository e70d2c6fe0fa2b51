//! Which connections hold consumers and unsettled messages, and how they detach and attach again.

use std::collections::BTreeSet;

use model::id::{ConnectionId, ConsumerId, NodeId, Seq};
use model::sequencing::NodeBoot;
use queue_core::command::Detach;
use queue_core::queue::browse::HolderId;
use queue_shard::rpc::command::SeqRange;
use queue_shard::unacknowledged::Holder;

use super::store::Store;
use super::{Output, QueueStateMachine};
use crate::state_machine::store::{Context, Owner};

impl QueueStateMachine {
    /// The node of a subscribed or cancelled consumer.
    pub(crate) fn consumer_location(&self, consumer: ConsumerId) -> Option<NodeBoot> {
        let subscribed = self.subscriptions.get(&consumer).map(|spec| spec.node_boot);
        subscribed.or_else(|| self.store.cancelled_owner(consumer).map(|(boot, _)| boot))
    }

    /// The connections that have consumers or unsettled messages. May contain duplicates.
    pub fn holders(&self) -> impl Iterator<Item = (NodeBoot, ConnectionId)> + '_ {
        let consumers = self.subscriptions.values().map(|spec| (spec.node_boot, spec.connection));
        consumers.chain(self.store.owners())
    }

    /// Describes the holder of the unsettled message `seq`.
    pub(crate) fn describe_holder(&self, holder: HolderId, seq: Seq) -> Holder {
        let consumer = match holder {
            HolderId::Consumer(consumer) => consumer,
            HolderId::Get => {
                return Holder::Get { connection: self.store.get(seq).map(|get| get.connection.0) };
            }
            HolderId::Move => return Holder::Move,
        };
        let Some(spec) = self.subscriptions.get(&consumer) else {
            let connection = self.store.cancelled_owner(consumer).map(|(_, id)| id.0);
            return Holder::CancelledConsumer { connection };
        };
        Holder::Consumer {
            connection: spec.connection.0,
            channel: spec.channel,
            tag: spec.tag.clone(),
            user: spec.user.clone(),
        }
    }

    /// The nodes that have consumers or unsettled messages.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.holders().map(|(boot, _)| boot.node).collect()
    }

    /// Whether the `Hello` of `sender` is outstanding, and would requeue messages of earlier boots.
    pub(crate) fn needs_hello(&self, sender: NodeBoot) -> bool {
        self.applied_commands.last_applied(sender) == 0 && self.nodes().contains(&sender.node)
    }

    pub(super) fn detach(&mut self, cx: &mut Context<'_>, detach: &Detach) {
        let unsubscribed = |&consumer: &ConsumerId| Output::Unsubscribed {
            consumer,
            previous: self.consumer_location(consumer),
        };
        let unsubscribed: Vec<Output> = detach.consumers.iter().map(unsubscribed).collect();
        self.store.detach(cx, detach);
        let removed = detach.consumers.iter().filter_map(|id| self.subscriptions.remove(id));
        for spec in removed.collect::<Vec<_>>() {
            self.activate_standby(cx, &spec);
        }
        cx.outputs.extend(unsubscribed);
    }

    /// Requeues the messages of a restarted node's earlier boots.
    pub(super) fn detach_earlier_boots(&mut self, cx: &mut Context<'_>, current: NodeBoot) {
        let is_earlier = |(boot, _): Owner| boot.node == current.node && boot.boot < current.boot;
        self.detach_failed_node(cx, &self.held_by(&is_earlier));
    }

    /// Consumers that fail with their node have not chosen to leave, so the messages of an auto-delete
    /// queue stay, as they do when a queue with one copy fails together with its consumers.
    pub(super) fn detach_failed_node(&mut self, cx: &mut Context<'_>, held: &Detach) {
        let had_consumers = !self.subscriptions.is_empty();
        self.detach(cx, held);
        if let (true, Store::Queue(store)) = (had_consumers, &mut self.store) {
            store.postpone_auto_delete();
        }
    }

    /// The consumers and unsettled messages of the matching connections.
    pub(super) fn held_by(&self, is_owner: &dyn Fn(Owner) -> bool) -> Detach {
        let mut held = self.store.held_by(is_owner);
        let specs = self.subscriptions.values();
        let owned = specs.filter(|spec| is_owner((spec.node_boot, spec.connection)));
        held.consumers.extend(owned.map(|spec| spec.consumer));
        held
    }

    /// Detaches all matching connections in one step. See [`Detach::failed`].
    pub(super) fn detach_matching(
        &mut self,
        cx: &mut Context<'_>,
        is_owner: &dyn Fn(Owner) -> bool,
        failed: bool,
    ) {
        self.detach(cx, &Detach { failed, ..self.held_by(is_owner) });
    }

    /// Resends a node's unsettled deliveries, except for `received`. A new leader cannot know which
    /// of them its predecessor sent.
    ///
    /// Cancelled consumers are included; their node requeues the messages they never received.
    pub(super) fn attach(
        &self,
        cx: &mut Context<'_>,
        consumers: Vec<ConsumerId>,
        received: &[SeqRange],
    ) {
        let (sender, number) = (cx.sender, cx.number);
        cx.outputs.push(Output::Attaching { sender, number });
        self.store.resend(cx, &self.held_by(&|(boot, _)| boot == sender), received);
        let unknown = consumers.into_iter().filter(|id| !self.subscriptions.contains_key(id));
        cx.outputs.push(Output::Attached { sender, number, unknown: unknown.collect() });
        for spec in self.subscriptions.values().filter(|spec| spec.node_boot == sender) {
            self.store.repeat_notifications(cx, spec.consumer);
        }
    }
}
