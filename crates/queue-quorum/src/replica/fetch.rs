//! Fetches bodies from other replicas when the leader cannot read its own copy.
//!
//! ```text
//!  read fails ─► pending ─► ask a replica ─► found: kept in memory until released
//!                   ▲            │ missing: ask the next ─► missing on all: discarded
//!                   └── retry ◄──┘ unreachable or behind
//! ```
//!
//! A message is discarded only after every other member has reported it missing. While a member is
//! unreachable, the message and the deliveries behind it wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::id::{NodeId, Seq};
use model::message::Message;
use model::time::Timestamp;
use queue_rpc::command::{QueueCommand, SeqRange};
use queue_shard::command::Settlement;
use queue_shard::context::ShardContext;
use queue_shard::discards::DiscardReason;
use queue_shard::spec::QueueSpec;

use super::read::{MAX_READ_BYTES, ReadBatch};
use super::{CachedBody, MAX_READ_MESSAGES, Outgoing, Replica};
use crate::body_fetch::{FetchedBody, build_response};
use crate::replica_host::ReplicaHost;

/// Delay before the next request when no replica is reachable or a response brought no progress.
const FETCH_RETRY_DELAY_MS: u64 = 1_000;
const FETCH_TIMEOUT_MS: u64 = 10_000;

/// The leader's outstanding body fetches.
#[derive(Debug, Default)]
pub(super) struct FetchState {
    /// For each body, the nodes that have reported it missing.
    bodies: BTreeMap<Seq, BTreeSet<NodeId>>,
    /// The node whose response is awaited.
    in_flight: Option<NodeId>,
    /// The node that was asked last, for round-robin selection.
    last_peer: Option<NodeId>,
    /// When the request times out or the retry delay ends.
    deadline: Option<Timestamp>,
}

impl FetchState {
    pub(super) fn contains(&self, seq: Seq) -> bool {
        self.bodies.contains_key(&seq)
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
            self.fetch.bodies.entry(seq).or_default();
        }
        self.poll_fetch(cx, host, spec);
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
            return;
        }
        // Stop fetching messages that were released in the meantime.
        let (machine, fetch) = (&self.machine, &mut self.fetch);
        fetch.bodies.retain(|seq, _| {
            machine.queue().message_meta(*seq).is_some() || leader.deferred_releases.contains(seq)
        });
        let local = host.local_boot().node;
        let members = spec.placement.members().iter().map(|member| member.node);
        let others: BTreeSet<NodeId> = members.filter(|node| *node != local).collect();
        let lost = fetch.bodies.extract_if(.., |_, missing_on| missing_on.is_superset(&others));
        let lost: BTreeSet<Seq> = lost.map(|(seq, _)| seq).collect();
        if !lost.is_empty() {
            self.discard_unreadable(cx, spec, &lost);
        }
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
                fetch.deadline = Some(Timestamp(cx.now.0 + FETCH_TIMEOUT_MS));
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
        }
        for (seq, fetched) in bodies {
            let Some(missing_on) = self.fetch.bodies.get_mut(&seq) else { continue };
            match fetched {
                FetchedBody::Body(message) => {
                    self.fetch.bodies.remove(&seq);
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
        let mut batch = ReadBatch::default();
        let body_index = self.body_index.lock();
        for seq in seqs {
            match (self.bodies.get(seq), body_index.locate(seq)) {
                (Some(body), _) => resolved.push((seq, Some(body.message.clone()))),
                (None, Some(_)) => {
                    // The leader requests the bodies that do not fit again.
                    let meta = self.machine.queue().message_meta(seq);
                    let size = meta.map_or(MAX_READ_BYTES, |meta| meta.size());
                    batch.add(&body_index, seq, size, MAX_READ_BYTES);
                }
                (None, None) => resolved.push((seq, None)),
            }
        }
        drop(body_index);
        let (locations, _) = batch.finish();
        let queue = spec.id;
        let respond = move |read: Vec<_>| {
            resolved.extend(read);
            host.send_bodies(to, queue, build_response(resolved, !is_behind));
        };
        if locations.is_empty() {
            respond(Vec::new());
        } else {
            self.read_in_background(cx, queue, locations, respond);
        }
    }

    /// Discards messages that no replica can read.
    fn discard_unreadable(&mut self, cx: &ShardContext, spec: &QueueSpec, lost: &BTreeSet<Seq>) {
        let Some(leader) = &mut self.leader else { return };
        let mut ranges = Vec::new();
        leader.outgoing.retain(|outgoing| match outgoing.seq() {
            Some(seq) if lost.contains(&seq) => {
                if let Outgoing::Deliver { consumer, .. } = outgoing {
                    ranges.push(SeqRange { holder: Some(*consumer), first: seq, last: seq });
                }
                false
            }
            _ => true,
        });
        tracing::error!(
            queue = %spec.name, vhost = %spec.vhost, count = lost.len(),
            "discarding stored messages that are unreadable on every replica"
        );
        let dropped = ranges.len() + leader.dead_letters.drop_unreadable(lost);
        cx.discards.add(DiscardReason::Unreadable, dropped as u64);
        if !ranges.is_empty() {
            let outcome = Settlement::Client(client_api::request::Outcome::Accept);
            leader.internal_commands.push(QueueCommand::Settle { ranges, outcome });
        }
    }
}
