//! The deliveries that a leader sends, in the order in which the state machine has decided them.
//!
//! An event whose body is not cached holds up the later ones until `body_reads` has loaded it. The
//! state machine may release that message meanwhile, such as one for a consumer that acknowledges
//! nothing. Its record is then kept until the event has been sent or dropped.
//!
//! The consumers of a stream read for themselves instead (`crate::stream`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use client_api::request::Flow;
use model::id::{ConsumerId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use queue_shard::command::Settlement;
use queue_shard::context::ShardContext;
use queue_shard::rpc::command::{GetDelivery, QueueCommand, SeqRange};
use queue_shard::rpc::response::{QueueEvent, Reply};
use queue_shard::settings::TypeSettings;
use queue_shard::spec::QueueSpec;

use super::Replica;
use crate::state_machine::QueueStateMachine;

/// An event that waits for its body to be read, or for an earlier event.
#[derive(Debug)]
pub(super) enum Outgoing {
    Deliver {
        consumer: ConsumerId,
        seq: Seq,
        redelivered: bool,
        delivery_count: u32,
        resent: bool,
    },
    GetDelivery(GetDelivery),
    /// An event without a message, which tells a node about the deliveries before or after it.
    Marker(NodeBoot, QueueEvent),
}

impl Outgoing {
    fn seq(&self) -> Option<Seq> {
        match self {
            Self::Deliver { seq, .. } => Some(*seq),
            Self::GetDelivery(get) => Some(get.seq),
            Self::Marker(..) => None,
        }
    }
}

/// What the leader of one term has not yet sent.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    outgoing: VecDeque<Outgoing>,
    /// The number of those events for each message.
    needed: BTreeMap<Seq, u32>,
    /// Messages that the state machine has released, but `outgoing` still needs.
    deferred_releases: BTreeSet<Seq>,
    /// Nodes whose consumers may have missed deliveries from an earlier leader. To preserve
    /// ordering, they get no new deliveries until they attach.
    unattached: BTreeSet<NodeBoot>,
}

impl Deliveries {
    pub(super) fn new(machine: &QueueStateMachine) -> Self {
        let unattached = machine.subscriptions().values().map(|it| it.node_boot).collect();
        Self { unattached, ..Self::default() }
    }

    pub(super) fn on_attached(&mut self, node: NodeBoot) {
        self.unattached.remove(&node);
    }

    fn push(&mut self, event: Outgoing) {
        if let Some(seq) = event.seq() {
            *self.needed.entry(seq).or_default() += 1;
        }
        self.outgoing.push_back(event);
    }

    fn pop(&mut self) -> Option<Outgoing> {
        let event = self.outgoing.pop_front()?;
        if let Some(Entry::Occupied(mut count)) = event.seq().map(|seq| self.needed.entry(seq)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(event)
    }

    fn remove(&mut self, is_removed: impl Fn(&Outgoing) -> bool) -> Vec<Outgoing> {
        self.needed.clear();
        let (removed, kept) = self.outgoing.drain(..).partition::<Vec<_>, _>(is_removed);
        for event in kept {
            self.push(event);
        }
        removed
    }

    /// The messages that the queued events need, in their order.
    pub(super) fn waiting(&self) -> impl Iterator<Item = Seq> {
        self.outgoing.iter().filter_map(Outgoing::seq)
    }

    pub(super) fn needs(&self, seq: Seq) -> bool {
        self.needed.contains_key(&seq)
    }

    /// Whether `seq` is kept only for a queued event.
    pub(super) fn keeps(&self, seq: Seq) -> bool {
        self.deferred_releases.contains(&seq)
    }

    /// Removes the events of `lost` messages. Returns them, and the messages to release.
    pub(super) fn remove_lost(&mut self, lost: &BTreeSet<Seq>) -> (Vec<Outgoing>, Vec<Seq>) {
        let removed = self.remove(|event| event.seq().is_some_and(|seq| lost.contains(&seq)));
        (removed, self.deferred_releases.extract_if(.., |seq| lost.contains(seq)).collect())
    }

    /// Drops the queued events, and returns the messages to release.
    pub(super) fn abandon(self) -> BTreeSet<Seq> {
        self.waiting().filter(|seq| self.keeps(*seq)).collect()
    }
}

impl Replica {
    /// Whether new deliveries may be sent to a consumer.
    pub(super) fn can_deliver(&self, consumer: ConsumerId) -> bool {
        let Some(leader) = &self.leader else { return false };
        let subscribed =
            self.machine.subscriptions().get(&consumer).map(|subscription| subscription.node_boot);
        let location = subscribed.or_else(|| self.removed_consumers.get(&consumer).copied());
        location.is_some_and(|boot| !leader.deliveries.unattached.contains(&boot))
    }

    /// Sends an event after those already queued.
    pub(super) fn send(&mut self, cx: &mut ShardContext, spec: &QueueSpec, outgoing: Outgoing) {
        let Some(leader) = &mut self.leader else { return };
        let is_first = leader.deliveries.outgoing.is_empty();
        if is_first && let Some(body) = outgoing.seq().and_then(|seq| self.bodies.get(seq)) {
            return self.send_now(spec, outgoing, Some(body.message.clone()));
        }
        leader.deliveries.push(outgoing);
        if is_first {
            self.drain_outgoing(cx, spec);
        }
    }

    /// Sends queued events in order, and starts a read at the first body that is not cached.
    pub(super) fn drain_outgoing(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        loop {
            let Some(leader) = &mut self.leader else { return };
            let Some(front) = leader.deliveries.outgoing.front() else { return };
            let message = match front.seq() {
                None => None,
                Some(seq) => match self.bodies.get(seq) {
                    Some(body) => Some(body.message.clone()),
                    None => return self.read_bodies(cx, spec),
                },
            };
            let Some(front) = leader.deliveries.pop() else { return };
            let seq = front.seq();
            self.send_now(spec, front, message);
            let Some(leader) = &mut self.leader else { return };
            if let Some(seq) = seq
                && leader.deliveries.deferred_releases.remove(&seq)
            {
                self.release(vec![(seq, seq)]);
            }
        }
    }

    fn send_now(&mut self, spec: &QueueSpec, outgoing: Outgoing, message: Option<Message>) {
        match (outgoing, message) {
            (Outgoing::Marker(node, event), _) => self.push_event(spec.id, node, event),
            (
                Outgoing::Deliver { consumer, seq, redelivered, delivery_count, resent },
                Some(message),
            ) => {
                tracing::trace!(target: "message_path", "deliver");
                let removed = self.removed_consumers.get(&consumer).copied();
                let Some(boot) = removed.or_else(|| self.machine.consumer_location(consumer))
                else {
                    return;
                };
                let holder = Some(consumer);
                let mut message =
                    self.prepare_delivery(spec, message, holder, seq, redelivered, delivery_count);
                let subscription = || self.machine.subscriptions().get(&consumer);
                if redelivered && subscription().is_some_and(|it| it.flow == Flow::Link) {
                    message = queue_shard::delivery::with_failures(&message, delivery_count);
                }
                let event = QueueEvent::Deliver { consumer, seq, redelivered, resent, message };
                self.push_event(spec.id, boot, event);
            }
            (Outgoing::GetDelivery(get), Some(message)) => {
                let GetDelivery { seq, redelivered, delivery_count, remaining, .. } = get;
                let message =
                    self.prepare_delivery(spec, message, None, seq, redelivered, delivery_count);
                let reply = Reply::GetOk { seq, redelivered, message, remaining };
                let event = QueueEvent::Reply { number: get.number, reply };
                self.push_event(spec.id, get.sender, event);
            }
            _ => {}
        }
    }

    /// The message as its consumer sees it: a redelivery carries its non-zero counters as headers.
    ///
    /// Later entries may have been applied since the delivery was decided. A value that they can
    /// change must therefore travel in [`Outgoing`], as `failures` does.
    fn prepare_delivery(
        &self,
        spec: &QueueSpec,
        message: Message,
        holder: Option<ConsumerId>,
        seq: Seq,
        redelivered: bool,
        failures: u32,
    ) -> Message {
        let Some(queue) = self.machine.queue() else { return message };
        let (acquired, failures) =
            if redelivered { (queue.acquired_count(holder, seq), failures) } else { (0, 0) };
        let message = queue_shard::delivery::prepare(message, queue, seq, acquired, failures);
        let deduplication = self.machine.settings().and_then(TypeSettings::deduplication);
        queue_shard::returning::mark(message, &spec.name, deduplication)
    }

    /// Drops and requeues the queued deliveries of a removed consumer, except those it may already
    /// have received.
    pub(super) fn cancel_outgoing(&mut self, consumer: ConsumerId) {
        let Some(leader) = &mut self.leader else { return };
        let has_unsettled = self.machine.consumer_location(consumer).is_some();
        let unsent = leader.deliveries.remove(|outgoing| {
            matches!(outgoing, Outgoing::Deliver { consumer: target, resent, .. }
                if *target == consumer && !(*resent && has_unsettled))
        });
        let mut ranges = Vec::new();
        let mut released = Vec::new();
        for seq in unsent.iter().filter_map(Outgoing::seq) {
            if leader.deliveries.deferred_releases.remove(&seq) {
                released.push((seq, seq));
            } else {
                ranges.push(SeqRange { holder: Some(consumer), first: seq, last: seq });
            }
        }
        self.release(released);
        if !ranges.is_empty() {
            // The client never saw these messages. This is a no-op if they are already requeued.
            let outcome = Settlement::Client(client_api::request::Outcome::Return);
            self.submit_internal(QueueCommand::Settle { ranges, outcome });
        }
    }

    /// Removes messages from the body cache and the body index.
    pub(super) fn release(&mut self, mut ranges: Vec<(Seq, Seq)>) {
        ranges.sort_unstable();
        let mut unused = Vec::new();
        for run in ranges.chunk_by(|(_, last), (first, _)| last.next() == *first) {
            let (mut next, last) = (run[0].0, run[run.len() - 1].1);
            // The bodies that queued deliveries still need are released later.
            if let Some(deliveries) = self.leader.as_mut().map(|leader| &mut leader.deliveries) {
                for (&seq, _) in
                    deliveries.needed.range(next..).take_while(|(seq, _)| **seq <= last)
                {
                    deliveries.deferred_releases.insert(seq);
                    unused.extend((next < seq).then(|| (next, Seq(seq.0 - 1))));
                    next = seq.next();
                }
            }
            unused.extend((next <= last).then_some((next, last)));
        }
        for &(first, last) in &unused {
            self.bodies.remove_range(first, last);
        }
        self.body_index.lock().release(&unused);
    }
}
