//! Fetches bodies from other replicas when the leader cannot read its own copy.
//!
//! ```text
//!  read fails ─► pending ─► ask a replica ─► found: kept in memory until released
//!                   ▲            │ missing: ask the next ─► missing on all: discarded
//!                   └── retry ◄──┘ unreachable or behind
//! ```
//!
//! A message is discarded only after the leader has given up on its own copy and every other
//! member has reported it missing. While a member is unreachable or retries a read, the message and
//! the deliveries behind it wait. Browsing and snapshot transfers fetch bodies too, but never cause
//! a discard.
//!
//! A snapshot transfer does not wait for members that can answer only after a transfer. It omits a
//! body that is lost on all others, and the receiver then reports whether it has a copy of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use metadata::objects::member::{Member, MemberStage};
use model::id::{NodeId, Seq};
use model::message::Message;
use model::time::Timestamp;
use queue_shard::body_cache::CachedBody;
use queue_shard::browse::{BrowseBatch, BrowseRequest};
use queue_shard::command::{Settlement, send_reply};
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::read_retry::ReadAction;
use queue_shard::rpc::command::{QueueCommand, SeqRange};
use queue_shard::rpc::response::{QueueEvent, Reply};
use queue_shard::spec::QueueSpec;
use raft::api::UnreadableRecord;
use tokio::sync::oneshot;

use super::deliveries::Outgoing;
use super::read::{MAX_READ_BYTES, ReadBatch, ReadResult, record_failure};
use super::{MAX_READ_MESSAGES, Replica};
use crate::body_fetch::{FetchedBody, build_response};
use crate::body_index::{decode_body_key, encode_body_key};
use crate::replica_host::ReplicaHost;

/// Delay before the next request when no replica is reachable or a response brought no progress.
const FETCH_RETRY_DELAY_MS: u64 = 1_000;
const FETCH_TIMEOUT_MS: u64 = 10_000;
/// The timeout grows with the largest requested message, at this rate.
const MIN_BYTES_PER_MS: u64 = 1_000;

/// An operation other than a delivery that waits for fetched bodies.
#[derive(Debug)]
enum FetchWaiter {
    Browse(BrowseRequest, BrowseBatch),
    Transfer {
        reply_to: oneshot::Sender<Vec<(u64, Bytes)>>,
        /// The position of the local record, if the leader has given up on it.
        lost_record: Option<Seq>,
        /// Bodies that no member was asked for because they were cached. They can be evicted during
        /// the fetch, and must not be omitted then.
        not_requested: BTreeSet<Seq>,
        /// The receiver, and the unstarted members that are behind.
        not_awaited: BTreeSet<NodeId>,
    },
}

impl FetchWaiter {
    fn is_cancelled(&self) -> bool {
        match self {
            Self::Browse(request, _) => request.reply_tx.is_closed(),
            Self::Transfer { reply_to, .. } => reply_to.is_closed(),
        }
    }

    fn awaits(&self, node: NodeId) -> bool {
        !matches!(self, Self::Transfer { not_awaited, .. } if not_awaited.contains(&node))
    }
}

/// The leader's outstanding body fetches.
#[derive(Debug, Default)]
pub(super) struct FetchState {
    /// Unreadable messages whose removal may not be committed yet.
    discarded: BTreeSet<Seq>,
    /// For each body, the nodes that have reported it missing.
    bodies: BTreeMap<Seq, BTreeSet<NodeId>>,
    /// The subset of `bodies` that deliveries or dead letters need.
    required: BTreeSet<Seq>,
    readers: Vec<(Vec<Seq>, FetchWaiter)>,
    /// Fetched bodies that only `readers` need, and that leave the cache after the reply.
    cached_for_readers: BTreeSet<Seq>,
    /// The node whose response is awaited.
    in_flight: Option<NodeId>,
    /// The node that was asked last, for round-robin selection.
    last_peer: Option<NodeId>,
    /// When the request times out or the retry delay ends.
    deadline: Option<Timestamp>,
}

impl FetchState {
    pub(super) fn contains(&self, seq: Seq) -> bool {
        self.required.contains(&seq)
    }

    /// Schedules the fetch of a body that must not be discarded.
    pub(super) fn request(&mut self, seq: Seq) {
        self.bodies.entry(seq).or_default();
    }

    /// Schedules the fetch of a body, which is discarded if no member has it.
    pub(super) fn require(&mut self, seq: Seq, now: Timestamp) {
        self.bodies.entry(seq).or_default();
        self.required.insert(seq);
        self.cached_for_readers.remove(&seq);
        self.deadline.get_or_insert(now);
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }
}

impl Replica {
    /// Starts fetching bodies that cannot be read locally.
    pub(super) fn fetch_unreadable(
        &mut self,
        cx: &mut ShardContext,
        host: &dyn ReplicaHost,
        spec: &QueueSpec,
        unreadable: BTreeSet<Seq>,
    ) {
        if unreadable.is_empty() {
            return;
        }
        tracing::error!(
            queue = %spec.name, vhost = %spec.vhost, count = unreadable.len(),
            "failed to read stored messages; fetching them from other replicas (check this \
             node's disk)"
        );
        for seq in unreadable {
            self.fetch.require(seq, cx.now);
        }
        self.expire_fetch_timer(cx.now);
        self.poll_fetch(cx, host, spec);
    }

    /// Replies to `request` once the bodies that `batch` lacks are fetched or known to be missing.
    pub(crate) fn fetch_for_browse(&mut self, request: BrowseRequest, batch: BrowseBatch) {
        let missing = batch.entries.iter().filter(|entry| entry.message.is_none());
        let seqs = missing.map(|entry| entry.seq).collect();
        self.add_reader(seqs, FetchWaiter::Browse(request, batch));
    }

    /// See [`raft::api::StateMachine::fetch_bodies`].
    pub(crate) fn fetch_for_transfer(
        &mut self,
        record: &UnreadableRecord,
        reply_to: oneshot::Sender<Vec<(u64, Bytes)>>,
    ) {
        let (first, is_container) = decode_body_key(record.key);
        let count = if is_container { self.body_index.lock().count(first).unwrap_or(0) } else { 1 };
        let seqs: Vec<Seq> = self.live_messages(first, count).collect();
        let not_requested =
            seqs.iter().copied().filter(|seq| self.bodies.get(*seq).is_some()).collect();
        let action = record_failure(&self.failed_records, record.position, &record.error);
        let is_lost = action == ReadAction::GiveUp && record.error.is_damage();
        let (lost_record, not_awaited) =
            (is_lost.then_some(record.position), [record.receiver].into());
        let waiter = FetchWaiter::Transfer { reply_to, lost_record, not_requested, not_awaited };
        self.add_reader(seqs, waiter);
    }

    /// See [`raft::api::StateMachine::on_bodies_restored`].
    pub(crate) fn on_bodies_restored(&self, records: &[(u64, Seq)]) {
        let singles = records.iter().map(|&(key, position)| (decode_body_key(key).0, position));
        self.body_index.lock().add_standalone_records(singles, |seq| self.is_live(seq));
    }

    fn add_reader(&mut self, seqs: Vec<Seq>, reader: FetchWaiter) {
        if self.leader.is_none() {
            return;
        }
        for seq in &seqs {
            if self.bodies.get(*seq).is_none() {
                self.fetch.request(*seq);
            }
        }
        self.fetch.readers.push((seqs, reader));
    }

    /// Replies to the readers whose fetches have ended.
    fn complete_readers(&mut self, others: &BTreeSet<NodeId>) {
        let mut served = BTreeSet::<Seq>::new();
        for (mut seqs, reader) in std::mem::take(&mut self.fetch.readers) {
            let mut pending = seqs.iter().filter_map(|seq| self.fetch.bodies.get(seq));
            if pending
                .any(|missing_on| others.difference(missing_on).any(|node| reader.awaits(*node)))
            {
                if !reader.is_cancelled() {
                    self.fetch.readers.push((seqs, reader));
                }
                continue;
            }
            served.extend(&seqs);
            seqs.retain(|seq| self.is_live(*seq));
            let cached = |seq: Seq| (seq, self.bodies.get(seq).map(|body| body.message.clone()));
            let bodies = seqs.into_iter().map(cached);
            match reader {
                FetchWaiter::Browse(request, batch) => request.reply(batch, bodies),
                FetchWaiter::Transfer { reply_to, lost_record, not_requested, .. } => {
                    // The leader may be replaced later, so it must pass on every copy that it has.
                    let is_lost = |seq| {
                        let location = self.body_index.lock().locate(seq);
                        location.is_some_and(|location| Some(location.position) == lost_record)
                            && !not_requested.contains(&seq)
                    };
                    let bodies = bodies.filter(|(seq, body)| body.is_some() || !is_lost(*seq));
                    let records = bodies.map(|(seq, message)| {
                        let mut out = BytesMut::new();
                        message?.encode_into(&mut out);
                        Some((encode_body_key(seq, false), out.freeze()))
                    });
                    if let Some(records) = records.collect::<Option<Vec<_>>>() {
                        send_reply(reply_to, records);
                    }
                }
            }
        }
        for seq in self.fetch.readers.iter().flat_map(|(seqs, _)| seqs) {
            served.remove(seq);
        }
        for seq in served {
            if self.fetch.cached_for_readers.remove(&seq) {
                self.bodies.remove(seq);
            }
        }
    }

    /// Allows a new request once the deadline has passed.
    pub(super) fn expire_fetch_timer(&mut self, now: Timestamp) {
        if self.fetch.deadline.is_some_and(|deadline| deadline <= now) {
            self.fetch.deadline = None;
            self.fetch.in_flight = None;
        }
    }

    /// Discards the messages that no replica has, and sends the next request if one is due.
    pub(super) fn poll_fetch(
        &mut self,
        cx: &mut ShardContext,
        host: &dyn ReplicaHost,
        spec: &QueueSpec,
    ) {
        let Some(leader) = &self.leader else { return };
        if self.fetch.bodies.is_empty() {
            return self.complete_readers(&BTreeSet::new());
        }
        // Stop fetching messages that were released in the meantime.
        let (machine, fetch) = (&self.machine, &mut self.fetch);
        fetch.bodies.retain(|seq, _| machine.is_live(*seq) || leader.deliveries.keeps(*seq));
        let local = host.local_boot().node;
        let members = spec.placement.members().iter().map(|member| member.node);
        let others: BTreeSet<NodeId> = members.filter(|node| *node != local).collect();
        let lost = fetch.bodies.extract_if(.., |_, missing_on| missing_on.is_superset(&others));
        let mut lost: BTreeSet<Seq> = lost.map(|(seq, _)| seq).collect();
        lost.retain(|seq| fetch.required.contains(seq));
        fetch.required.retain(|seq| fetch.bodies.contains_key(seq));
        if !lost.is_empty() {
            self.discard_unreadable(cx, spec, &lost);
        }
        self.complete_readers(&others);
        let fetch = &mut self.fetch;
        if fetch.in_flight.is_some() || fetch.deadline.is_some() || fetch.bodies.is_empty() {
            return;
        }
        let untried = |node: NodeId| {
            let untried =
                fetch.bodies.iter().filter(move |(_, missing_on)| !missing_on.contains(&node));
            untried.map(|(seq, _)| *seq).take(MAX_READ_MESSAGES).collect::<Vec<Seq>>()
        };
        let connected = others.into_iter().filter(|node| host.boot_of(*node).is_some());
        let candidates =
            connected.map(|node| (node, untried(node))).filter(|(_, seqs)| !seqs.is_empty());
        // Round-robin, starting after the last peer.
        let last_peer = fetch.last_peer;
        match candidates.min_by_key(|(node, _)| (Some(*node) <= last_peer, *node)) {
            Some((node, seqs)) => {
                (fetch.in_flight, fetch.last_peer) = (Some(node), Some(node));
                let sizes = seqs.iter().filter_map(|seq| self.machine.store().message_size(*seq));
                let timeout = FETCH_TIMEOUT_MS + sizes.max().unwrap_or(0) / MIN_BYTES_PER_MS;
                fetch.deadline = Some(Timestamp(cx.now.0 + timeout));
                host.fetch_bodies(node, spec.id, seqs);
            }
            None => fetch.deadline = Some(Timestamp(cx.now.0 + FETCH_RETRY_DELAY_MS)),
        }
    }

    /// Handles another replica's response to a body fetch.
    pub(crate) fn on_bodies_fetched(
        &mut self,
        cx: &mut ShardContext,
        host: &dyn ReplicaHost,
        spec: &QueueSpec,
        from: NodeId,
        bodies: Vec<(Seq, FetchedBody)>,
    ) {
        if self.fetch.in_flight != Some(from) {
            return;
        }
        (self.fetch.in_flight, self.fetch.deadline) = (None, None);
        let made_progress =
            bodies.iter().any(|(_, fetched)| !matches!(fetched, FetchedBody::Retry));
        if !made_progress {
            // The replica is behind, so back off.
            self.fetch.deadline = Some(Timestamp(cx.now.0 + FETCH_RETRY_DELAY_MS));
            // Members are added one at a time, so this one may be waiting for the transfer.
            let is_unstarted =
                |member: &Member| member.node == from && member.stage == MemberStage::Unstarted;
            for (seqs, reader) in &mut self.fetch.readers {
                if let FetchWaiter::Transfer { not_awaited, .. } = reader
                    && spec.placement.members().iter().any(is_unstarted)
                    && bodies.iter().any(|(seq, _)| seqs.binary_search(seq).is_ok())
                {
                    not_awaited.insert(from);
                }
            }
        }
        for (seq, fetched) in bodies {
            let Some(missing_on) = self.fetch.bodies.get_mut(&seq) else { continue };
            match fetched {
                FetchedBody::Body(message) => {
                    self.fetch.bodies.remove(&seq);
                    if !self.fetch.required.remove(&seq) {
                        self.fetch.cached_for_readers.insert(seq);
                    }
                    self.bodies.remove(seq);
                    // This is the only local copy, so it must not be evicted.
                    self.bodies.insert(seq, CachedBody { message, journalled: false });
                }
                FetchedBody::Missing => {
                    missing_on.insert(from);
                }
                FetchedBody::Retry => {}
            }
        }
        self.poll(cx, host, spec);
    }

    /// Serves a body fetch from the leader.
    pub(crate) fn serve_bodies(
        &mut self,
        cx: &ShardContext,
        host: Arc<dyn ReplicaHost>,
        spec: &QueueSpec,
        to: NodeId,
        seqs: Vec<Seq>,
    ) {
        // Bodies that are not yet applied or durable here must not be reported as missing.
        let is_behind = seqs.iter().any(|seq| *seq > self.machine.last_seq())
            || cx.journal.durable() < self.applied_lsn;
        let mut resolved: Vec<(Seq, Option<Message>)> = Vec::new();
        let mut batch =
            ReadBatch::new(queue_shard::rpc::command::target_entry_bytes(&spec.settings));
        let body_index = self.body_index.lock();
        for seq in seqs {
            match (self.bodies.get(seq), body_index.locate(seq)) {
                (Some(body), _) => resolved.push((seq, Some(body.message.clone()))),
                (None, Some(_)) => {
                    // The leader requests the bodies that do not fit again.
                    let size = self.machine.store().message_size(seq).unwrap_or(MAX_READ_BYTES);
                    batch.add(&body_index, seq, size, MAX_READ_BYTES);
                }
                (None, None) => resolved.push((seq, None)),
            }
        }
        drop(body_index);
        let (locations, _) = batch.finish();
        let (queue, body_index) = (spec.id, Arc::clone(&self.body_index));
        let requested: BTreeMap<_, _> = locations.iter().copied().collect();
        let respond = move |read: Vec<(Seq, ReadResult)>| {
            // Compaction can move a body during the read.
            let has_moved = |seq| body_index.lock().locate(seq) != requested.get(&seq).copied();
            let mut retries = Vec::new();
            for (seq, result) in read {
                match result {
                    Ok(message) => resolved.push((seq, Some(message))),
                    Err((_, ReadAction::GiveUp)) if !has_moved(seq) => resolved.push((seq, None)),
                    Err(_) => retries.push((seq, FetchedBody::Retry)),
                }
            }
            let mut response = build_response(resolved, !is_behind);
            response.append(&mut retries);
            host.send_bodies(to, queue, response);
        };
        if locations.is_empty() {
            respond(Vec::new());
        } else {
            self.read_in_background(cx, locations, respond);
        }
    }

    /// Discards messages that no replica can read.
    fn discard_unreadable(&mut self, cx: &ShardContext, spec: &QueueSpec, lost: &BTreeSet<Seq>) {
        let Some(leader) = &mut self.leader else { return };
        let (mut ranges, mut gets) = (Vec::new(), Vec::new());
        let (events, released) = leader.deliveries.remove_lost(lost);
        for event in events {
            match event {
                Outgoing::Deliver { consumer, seq, .. } => {
                    ranges.push(SeqRange::single(Some(consumer), seq));
                }
                Outgoing::GetDelivery(get) => {
                    ranges.push(SeqRange::single(None, get.seq));
                    gets.push((get.sender, get.number));
                }
                Outgoing::Marker(..) => {}
            }
        }
        let dead_letters = leader.forwarder.drop_unreadable(lost);
        if ranges.is_empty() && dead_letters == 0 {
            return; // Only read-ahead failed; it is retried on demand.
        }
        // An attach repeats the deliveries that are not settled, so a message can fail twice.
        self.fetch.discarded.retain(|seq| self.machine.is_live(*seq) || lost.contains(seq));
        let is_new = |range: &&SeqRange| self.fetch.discarded.insert(range.first);
        let count = dead_letters + ranges.iter().filter(is_new).count();
        if count > 0 {
            tracing::error!(
                queue = %spec.name, vhost = %spec.vhost, count,
                "discarding stored messages that are unreadable on every replica"
            );
            cx.discards.record(spec.into(), DiscardReason::Unreadable, count as u64);
        }
        let deliveries: Vec<_> =
            ranges.iter().filter_map(|range| Some((range.holder?, range.first))).collect();
        if !ranges.is_empty() {
            let outcome = Settlement::Client(client_api::request::Outcome::Accept);
            leader.proposals.push_internal(QueueCommand::Settle { ranges, outcome });
        }
        for seq in released {
            self.release(vec![(seq, seq)]);
        }
        // The connection never sees these deliveries, so it cannot return their credit and grants.
        for (consumer, seq) in deliveries {
            let bytes = self.machine.queue().map_or(0, |queue| queue.dropped_delivery_bytes(seq));
            self.submit_internal(QueueCommand::Sent { consumer, messages: 1, bytes });
            self.notify_consumer(spec.id, consumer, QueueEvent::GrantUnused { consumer, count: 1 });
        }
        // The client repeats the request, and receives the next message.
        for (sender, number) in gets {
            self.push_event(spec.id, sender, QueueEvent::Reply { number, reply: Reply::Lost });
        }
    }
}
