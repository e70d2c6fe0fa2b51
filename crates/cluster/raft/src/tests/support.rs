//! In-process test cluster with in-memory journals, an in-memory network and recording state
//! machines.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use journal::error::ReadError;
use journal::handle::{JournalHandle, ReadCallback};
use journal::op::{Lsn, Op, Payload, PutClass};
use model::id::{KeyspaceId, NodeId, Seq};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::api::{
    BodyRecord, BodyRecords, BoxedFuture, CommittedEntry, EntryBodies, NotConnected, RequestError,
    Role, StateMachine, Transport,
};
use crate::bootstrap::Bootstrap;
use crate::group::GroupId;
use crate::group_log::LogLimits;
use crate::hibernation::policy::HibernationPolicy;
use crate::host::{FailureDetection, Host, Options};
use crate::records::GroupRecords;
use crate::recovered::RecoveredLog;
use crate::watermark::Watermark;

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_mins(1);

/// An in-memory journal that loses unsynced operations on a crash.
pub(crate) struct MemoryJournal {
    watermark: Arc<Watermark>,
    state: Mutex<JournalState>,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the faults are independent")]
struct JournalState {
    records: BTreeMap<(KeyspaceId, Seq), (Vec<u8>, Bytes)>,
    highest: BTreeMap<KeyspaceId, Seq>,
    unsynced: Vec<(Lsn, Vec<Op>)>,
    last_lsn: u64,
    /// Syncs are suspended.
    stalled: bool,
    /// The disk is full, so log puts go to `blocked`.
    full: bool,
    blocked: Vec<(Lsn, Op)>,
    /// How many more operations reach the disk, if limited.
    remaining_ops: Option<usize>,
    unreadable: bool,
    crashed: bool,
}

impl MemoryJournal {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { watermark: Arc::default(), state: Mutex::default() })
    }

    pub(crate) fn watermark(&self) -> Arc<Watermark> {
        Arc::clone(&self.watermark)
    }

    /// Suspends or resumes syncing.
    pub(crate) fn set_stalled(&self, stalled: bool) {
        self.state.lock().stalled = stalled;
        if !stalled {
            self.sync();
        }
    }

    /// Stops writing after `count` more operations, even in the middle of a batch.
    pub(crate) fn stop_after(&self, count: usize) {
        self.state.lock().remaining_ops = Some(count);
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.state.lock().remaining_ops == Some(0)
    }

    /// Simulates a full disk, on which log puts block and other operations overtake them.
    pub(crate) fn set_full(&self, full: bool) {
        let mut state = self.state.lock();
        state.full = full;
        let blocked = if full { Vec::new() } else { std::mem::take(&mut state.blocked) };
        let last = blocked.last().map(|(lsn, _)| *lsn);
        for (_, op) in blocked {
            state.apply(op);
        }
        drop(state);
        if let Some(last) = last {
            self.watermark.advance(last);
        }
    }

    pub(crate) fn unsynced_bytes(&self) -> usize {
        let bytes = |op: &Op| match op {
            Op::Put { payload: Payload::Bytes(bytes), .. } => bytes.len(),
            _ => 0,
        };
        self.state.lock().unsynced.iter().flat_map(|(_, ops)| ops).map(bytes).sum()
    }

    /// Makes every read fail while set.
    pub(crate) fn set_unreadable(&self, unreadable: bool) {
        self.state.lock().unreadable = unreadable;
    }

    pub(crate) fn sync(&self) {
        let mut state = self.state.lock();
        let Some((last, _)) = state.unsynced.last() else { return };
        let last = *last;
        for (lsn, ops) in std::mem::take(&mut state.unsynced) {
            for op in ops {
                match &mut state.remaining_ops {
                    Some(0) => {
                        state.stalled = true;
                        return;
                    }
                    Some(remaining) => *remaining -= 1,
                    None => {}
                }
                if state.full && matches!(op, Op::Put { class: PutClass::Log, .. }) {
                    state.blocked.push((lsn, op));
                } else {
                    state.apply(op);
                }
            }
        }
        let durable = state.blocked.first().map_or(last, |(lsn, _)| Lsn(lsn.0 - 1));
        drop(state);
        self.watermark.advance_reserved(last);
        self.watermark.advance(durable);
    }

    /// Simulates a crash and returns a new journal with the synced records.
    pub(crate) fn crash(&self) -> Arc<Self> {
        let mut state = self.state.lock();
        state.crashed = true;
        let surviving = JournalState {
            records: state.records.clone(),
            highest: state.highest.clone(),
            ..JournalState::default()
        };
        drop(state);
        self.watermark.fail(&io::Error::other("simulated crash"));
        Arc::new(Self { watermark: Arc::default(), state: Mutex::new(surviving) })
    }

    pub(crate) fn recovered(&self, keyspace: KeyspaceId) -> RecoveredLog {
        let state = self.state.lock();
        let mut recovered =
            RecoveredLog::new(state.highest.get(&keyspace).copied().unwrap_or(Seq(0)));
        for ((_, seq), (header, payload)) in state.keyspace(keyspace) {
            recovered.add_record(*seq, header, u32::try_from(payload.len()).unwrap());
        }
        recovered
    }

    /// The positions of a keyspace's records.
    pub(crate) fn positions(&self, keyspace: KeyspaceId) -> Vec<Seq> {
        self.state.lock().keyspace(keyspace).map(|((_, seq), _)| *seq).collect()
    }
}

impl JournalState {
    fn keyspace(
        &self,
        keyspace: KeyspaceId,
    ) -> impl Iterator<Item = (&(KeyspaceId, Seq), &(Vec<u8>, Bytes))> {
        self.records.range((keyspace, Seq(0))..=(keyspace, Seq(u64::MAX)))
    }

    fn apply(&mut self, op: Op) {
        match op {
            Op::Put { keyspace, seq, class, meta, payload } => {
                let highest = self.highest.entry(keyspace).or_insert(Seq(0));
                let out_of_order = *highest >= seq;
                assert!(
                    !out_of_order || class == PutClass::Log,
                    "positions must ascend: {seq} after {highest}"
                );
                *highest = seq.max(*highest);
                let Payload::Bytes(bytes) = payload else { panic!("expected a byte payload") };
                self.records.insert((keyspace, seq), (meta.as_slice().to_vec(), bytes));
            }
            Op::UpdateMeta { keyspace, seq, meta } => {
                if let Some((header, _)) = self.records.get_mut(&(keyspace, seq)) {
                    *header = meta.as_slice().to_vec();
                }
            }
            Op::Release { keyspace, first, last } => {
                let released: Vec<_> = self
                    .records
                    .range((keyspace, first)..=(keyspace, last))
                    .map(|(key, _)| *key)
                    .collect();
                for key in released {
                    self.records.remove(&key);
                }
            }
            Op::Drop { keyspace } => self.records.retain(|(other, _), _| *other != keyspace),
        }
    }
}

impl JournalHandle for MemoryJournal {
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        let mut state = self.state.lock();
        state.last_lsn += 1;
        let lsn = Lsn(state.last_lsn);
        if state.crashed {
            return lsn;
        }
        state.unsynced.push((lsn, ops));
        let stalled = state.stalled;
        drop(state);
        if !stalled {
            self.sync();
        }
        lsn
    }

    fn read(&self, keyspace: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        let state = self.state.lock();
        for seq in seqs {
            let record = state.records.get(&(keyspace, *seq)).filter(|_| !state.unreadable);
            out.push(record.map(|(_, payload)| payload.clone()).ok_or(ReadError::Missing));
        }
    }

    /// Reads inline, because a paused Tokio clock does not wait for other threads.
    fn read_in_background(
        self: Arc<Self>,
        keyspace: KeyspaceId,
        seqs: Vec<Seq>,
        callback: ReadCallback,
    ) {
        let mut out = Vec::new();
        self.read(keyspace, &seqs, &mut out);
        callback(out);
    }
}

/// The calls observed by a [`Recorder`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Recorded {
    /// Index and [`digest`] of each applied proposal.
    pub(crate) entries: Vec<(u64, Bytes)>,
    pub(crate) last: Option<u64>,
    pub(crate) role: Option<Role>,
    pub(crate) roles: Vec<Role>,
    pub(crate) voters: Vec<NodeId>,
    pub(crate) learners: Vec<NodeId>,
    pub(crate) purged: u64,
    pub(crate) installs: u32,
    /// Set by the test.
    pub(crate) snapshot_cost: u64,
    pub(crate) bodies: Vec<BodyRecord>,
    /// Journal position of each live entry, by index.
    pub(crate) positions: BTreeMap<u64, Seq>,
    pub(crate) failed: Option<String>,
}

/// A state machine that records every call.
pub(crate) struct Recorder {
    pub(crate) recorded: watch::Sender<Recorded>,
    pub(crate) records: Mutex<Option<GroupRecords>>,
    /// Whether index gaps are allowed.
    lenient: bool,
}

/// Returns short payloads unchanged, and the length and hash of long payloads.
pub(crate) fn digest(payload: &Bytes) -> Bytes {
    if payload.len() <= 64 {
        return payload.clone();
    }
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    payload.iter().for_each(|byte| hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3));
    Bytes::from(format!("{} bytes {hash:016x}", payload.len()))
}

impl Recorder {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self::with_leniency(false))
    }

    /// Creates a recorder that allows index gaps.
    pub(crate) fn lenient() -> Arc<Self> {
        Arc::new(Self::with_leniency(true))
    }

    fn with_leniency(lenient: bool) -> Self {
        Self {
            recorded: watch::Sender::new(Recorded::default()),
            records: Mutex::default(),
            lenient,
        }
    }

    pub(crate) async fn wait_until(
        &self,
        description: &str,
        predicate: impl FnMut(&Recorded) -> bool,
    ) -> Recorded {
        let mut recorded = self.recorded.subscribe();
        let result = tokio::time::timeout(TEST_TIMEOUT, recorded.wait_for(predicate)).await;
        if let Ok(recorded) = result {
            return recorded.expect("the recorder owns the sender").clone();
        }
        let recorded = self.recorded.borrow();
        let (count, last, role) = (recorded.entries.len(), recorded.last, &recorded.roles);
        panic!(
            "timed out waiting for {description}: {count} entries, last {last:?}, roles {role:?}"
        )
    }
}

impl StateMachine for Recorder {
    fn display_name(&self) -> String {
        "recorder".to_owned()
    }

    fn has_bodies(&self, payload: &[u8]) -> bool {
        payload.starts_with(b"body")
    }

    fn on_open(&self, records: GroupRecords) {
        *self.records.lock() = Some(records);
    }

    fn apply(&self, entries: Vec<CommittedEntry>) {
        self.recorded.send_modify(|recorded| {
            for entry in entries {
                let expected = recorded.last.map_or(0, |last| last + 1);
                assert!(
                    self.lenient || entry.index == expected,
                    "entries must be applied in order"
                );
                recorded.last = Some(entry.index);
                if !entry.payload.is_empty() {
                    recorded.entries.push((entry.index, digest(&entry.payload)));
                    recorded.positions.insert(entry.index, entry.position);
                }
            }
        });
    }

    fn on_role_change(&self, role: Role) {
        self.recorded.send_modify(|recorded| {
            recorded.role = Some(role);
            recorded.roles.push(role);
        });
    }

    fn snapshot(&self, response: oneshot::Sender<Bytes>) {
        let recorded = self.recorded.borrow();
        let mut bytes = BytesMut::new();
        for (index, entry) in &recorded.entries {
            bytes.put_u64_le(*index);
            bytes.put_u32_le(u32::try_from(entry.len()).unwrap());
            bytes.put_slice(entry);
        }
        drop(response.send(bytes.freeze()));
    }

    fn install_snapshot(
        &self,
        index: u64,
        mut state: Bytes,
        bodies: BodyRecords,
        done: oneshot::Sender<()>,
    ) {
        self.recorded.send_modify(|recorded| {
            recorded.entries.clear();
            while state.has_remaining() {
                let (index, length) = (state.get_u64_le(), state.get_u32_le());
                recorded.entries.push((index, state.split_to(length as usize)));
            }
            recorded.last = Some(index);
            recorded.installs += 1;
            recorded.positions.extend(bodies.iter().map(|body| match body {
                BodyRecord::Entry { index, position, .. } => (index, position),
                BodyRecord::Standalone { key, position } => (key, position),
            }));
            recorded.bodies = bodies.iter().collect();
        });
        done.send(()).ok();
    }

    fn export_bodies(&self, indexes: Range<u64>) -> Option<EntryBodies> {
        let recorded = self.recorded.borrow();
        let (&index, &position) = recorded.positions.range(indexes.start..).next()?;
        (index < indexes.end).then(|| EntryBodies { index, records: vec![(index, position)] })
    }

    fn snapshot_cost(&self) -> u64 {
        self.recorded.borrow().snapshot_cost
    }

    fn on_purged(&self, up_to: u64) {
        self.recorded.send_modify(|recorded| recorded.purged = up_to);
    }

    fn on_membership_change(&self, voters: Vec<NodeId>, learners: Vec<NodeId>) {
        self.recorded
            .send_modify(|recorded| (recorded.voters, recorded.learners) = (voters, learners));
    }

    fn on_failure(&self, error: String) {
        self.recorded.send_modify(|recorded| recorded.failed = Some(error));
    }
}

/// An in-memory network with one queue per ordered pair of nodes.
#[derive(Default)]
pub(crate) struct Network {
    state: Mutex<NetworkState>,
}

#[derive(Default)]
struct NetworkState {
    hosts: BTreeMap<NodeId, Host>,
    queues: BTreeMap<(NodeId, NodeId), mpsc::UnboundedSender<(Instant, Bytes)>>,
    requests: u64,
    messages: u64,
    /// One-way latency.
    delay: Duration,
    /// Nodes whose outgoing messages are silently dropped.
    muted: BTreeSet<NodeId>,
}

/// One node's end of the network.
pub(crate) struct MemoryTransport {
    local_id: NodeId,
    net: Weak<Network>,
}

impl Network {
    pub(crate) fn is_connected(&self, node_id: NodeId, other: NodeId) -> bool {
        self.state.lock().queues.contains_key(&(node_id, other))
    }

    /// Number of messages sent so far.
    pub(crate) fn messages(&self) -> u64 {
        self.state.lock().messages
    }

    /// Number of requests sent so far.
    pub(crate) fn requests(&self) -> u64 {
        self.state.lock().requests
    }

    /// Drops all messages from a node without reporting a disconnect.
    pub(crate) fn mute(&self, id: NodeId) {
        self.state.lock().muted.insert(id);
    }

    pub(crate) fn unmute(&self, id: NodeId) {
        self.state.lock().muted.remove(&id);
    }

    /// Sets the one-way latency of all links.
    pub(crate) fn delay(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    /// Connects two nodes unless they are already connected.
    pub(crate) fn connect(&self, node_id: NodeId, other: NodeId) {
        if self.is_connected(node_id, other) {
            return;
        }
        let mut ups = Vec::new();
        let mut receivers = Vec::new();
        let mut state = self.state.lock();
        for (from, to) in [(node_id, other), (other, node_id)] {
            let (Some(_), Some(host)) = (state.hosts.get(&from), state.hosts.get(&to)) else {
                return;
            };
            let host = host.clone();
            let (sender, receiver) = mpsc::unbounded_channel::<(Instant, Bytes)>();
            ups.push((host.clone(), from));
            receivers.push((host, from, receiver));
            state.queues.insert((from, to), sender);
        }
        drop(state);
        for (host, from) in ups {
            host.on_up(from);
        }
        for (host, from, mut receiver) in receivers {
            tokio::spawn(async move {
                let mut batch = Vec::new();
                while receiver.recv_many(&mut batch, 64).await > 0 {
                    for (due, message) in batch.drain(..) {
                        if due > Instant::now() {
                            tokio::time::sleep_until(due).await;
                        }
                        host.on_messages(from, &mut vec![message]);
                    }
                }
            });
        }
    }

    /// Disconnects two nodes and notifies both hosts.
    pub(crate) fn disconnect(&self, node_id: NodeId, other: NodeId) {
        let mut downs = Vec::new();
        let mut state = self.state.lock();
        for (from, to) in [(node_id, other), (other, node_id)] {
            if state.queues.remove(&(from, to)).is_some() {
                downs.extend(state.hosts.get(&to).map(|host| (host.clone(), from)));
            }
        }
        drop(state);
        for (host, from) in downs {
            host.on_down(from);
        }
    }
}

impl Transport for MemoryTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        let net = self.net.upgrade().ok_or(NotConnected)?;
        let mut state = net.state.lock();
        state.messages += 1;
        if state.muted.contains(&self.local_id) {
            return Ok(());
        }
        let due = Instant::now() + state.delay;
        let queue = state.queues.get(&(self.local_id, to)).ok_or(NotConnected)?;
        queue.send((due, Bytes::copy_from_slice(&payload))).map_err(|_| NotConnected)
    }

    fn request(
        &self,
        to: NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        let (net, local_id) = (self.net.clone(), self.local_id);
        Box::pin(async move {
            let net = net.upgrade().ok_or(RequestError::NotConnected)?;
            let (host, delay) = {
                let mut state = net.state.lock();
                if !state.queues.contains_key(&(local_id, to)) {
                    return Err(RequestError::NotConnected);
                }
                state.requests += 1;
                let host = state.hosts.get(&to).cloned().ok_or(RequestError::NotConnected)?;
                (host, state.delay)
            };
            let (sender, response) = oneshot::channel();
            let round_trip = async move {
                simulate_latency(delay).await;
                host.on_request(local_id, payload, Box::new(move |bytes| drop(sender.send(bytes))));
                let response = response.await;
                simulate_latency(delay).await;
                response
            };
            match tokio::time::timeout(timeout, round_trip).await {
                Ok(Ok(_)) if !net.is_connected(local_id, to) => Err(RequestError::NotConnected),
                Ok(Ok(bytes)) => Ok(bytes),
                Ok(Err(_)) => Err(RequestError::Refused("dropped".into())),
                Err(_) => Err(RequestError::TimedOut),
            }
        })
    }
}

async fn simulate_latency(delay: Duration) {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}

/// A transport without any connected node.
pub(crate) struct DisconnectedTransport;

impl Transport for DisconnectedTransport {
    fn send(&self, _: NodeId, _: Bytes) -> Result<(), NotConnected> {
        Err(NotConnected)
    }

    fn request(
        &self,
        _: NodeId,
        _: Bytes,
        _: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        Box::pin(std::future::ready(Err(RequestError::NotConnected)))
    }
}

/// A host with its journal and state machines.
pub(crate) struct Node {
    pub(crate) log: Arc<MemoryJournal>,
    pub(crate) host: Host,
    pub(crate) recorders: BTreeMap<GroupId, Arc<Recorder>>,
}

/// A set of in-process nodes.
pub(crate) struct Cluster {
    pub(crate) net: Arc<Network>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) detection: FailureDetection,
    crashed_journals: BTreeMap<NodeId, Arc<MemoryJournal>>,
    pub(crate) snapshot_entries: u64,
    retain_entries: u64,
    pub(crate) hibernation: HibernationPolicy,
}

pub(crate) fn node(number: u64) -> NodeId {
    NodeId(number)
}

pub(crate) const GROUP: GroupId = GroupId(77);

pub(crate) const LIMITS: LogLimits = LogLimits {
    snapshot_entries: u64::MAX,
    snapshot_bytes: u64::MAX,
    retain_entries: 0,
    retain_bytes: 0,
    reserve_bytes: 1000,
};

impl Cluster {
    /// Creates connected nodes, numbered from 1, without groups.
    pub(crate) fn new(count: u64) -> Self {
        let mut cluster = Self {
            net: Arc::default(),
            nodes: BTreeMap::new(),
            detection: FailureDetection::Supervised,
            crashed_journals: BTreeMap::new(),
            snapshot_entries: u64::MAX,
            retain_entries: 1000,
            hibernation: HibernationPolicy::NEVER,
        };
        for number in 1..=count {
            cluster.boot(node(number), MemoryJournal::new());
        }
        cluster
    }

    pub(crate) fn boot(&mut self, id: NodeId, log: Arc<MemoryJournal>) {
        let port = MemoryTransport { local_id: id, net: Arc::downgrade(&self.net) };
        let shared: Arc<dyn JournalHandle> = Arc::clone(&log) as _;
        let options = Options {
            snapshot_entries: self.snapshot_entries,
            retain_entries: self.retain_entries,
            hibernation: self.hibernation,
            ..Options::new(id)
        };
        let host = Host::new(options, shared, log.watermark(), Arc::new(port));
        self.net.state.lock().hosts.insert(id, host.clone());
        self.nodes.insert(id, Node { log, host, recorders: BTreeMap::new() });
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            self.net.connect(id, other);
        }
    }

    /// Retains only one entry before each snapshot. Call before starting groups.
    pub(crate) fn minimize_retention(&mut self) {
        self.retain_entries = 1;
        self.restart_hosts();
    }

    /// Enables hibernation. Call before starting groups.
    pub(crate) fn hibernate_after(&mut self, idle_timeout: Duration) {
        self.hibernation.idle_timeout = Some(idle_timeout);
        self.restart_hosts();
    }

    pub(crate) fn is_hibernating(&self, id: NodeId) -> bool {
        self.host(id).status(GROUP).is_some_and(|status| status.is_hibernating)
    }

    pub(crate) async fn wait_for_hibernation(&self, ids: &[NodeId]) {
        let wait = async {
            while !ids.iter().all(|id| self.is_hibernating(*id)) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if tokio::time::timeout(TEST_TIMEOUT, wait).await.is_err() {
            let states = ids.iter().map(|id| self.host(*id).status(GROUP));
            panic!("timed out waiting for hibernation: {:?}", states.collect::<Vec<_>>());
        }
    }

    /// Recreates all hosts with the current options. Call before starting groups.
    pub(crate) fn restart_hosts(&mut self) {
        let ids = self.ids();
        for id in &ids {
            let others: Vec<NodeId> = ids.iter().copied().filter(|other| other != id).collect();
            for other in others {
                self.net.disconnect(*id, other);
            }
        }
        self.nodes.clear();
        self.net.state.lock().hosts.clear();
        for id in ids {
            self.boot(id, MemoryJournal::new());
        }
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Starts a group on a node from that node's journal.
    pub(crate) async fn start(&mut self, id: NodeId, group: GroupId) {
        self.start_with(id, group, None).await;
    }

    /// Bootstraps [`GROUP`] on a node, with nodes 1 to 3 as initial members.
    pub(crate) async fn bootstrap(&mut self, id: NodeId, has_leader: bool) {
        let members = (1..=3).map(node).collect();
        self.start_with(id, GROUP, Some(Bootstrap { members, has_leader })).await;
    }

    async fn start_with(&mut self, id: NodeId, group: GroupId, bootstrap: Option<Bootstrap>) {
        let detection = self.detection;
        let node = self.nodes.get_mut(&id).unwrap();
        let recorder = Recorder::new();
        let mut recovered = node.log.recovered(group.keyspace());
        recovered.bootstrap = bootstrap;
        let machine: Arc<dyn StateMachine> = Arc::clone(&recorder) as _;
        node.host.start(group, detection, machine, recovered).await.unwrap();
        node.recorders.insert(group, recorder);
    }

    /// Creates groups on all nodes, led by the first node, and waits until every node has applied
    /// the membership.
    pub(crate) async fn groups(&mut self, groups: &[GroupId]) {
        let ids = self.ids();
        for group in groups {
            for id in &ids {
                self.start(*id, *group).await;
            }
            self.nodes[&ids[0]].host.initialise(*group, &ids).await.unwrap();
        }
        for group in groups {
            assert_eq!(self.wait_for_any_leader(*group, &ids).await, ids[0]);
            for id in &ids {
                let is_initialized = |recorded: &Recorded| recorded.voters.len() == ids.len();
                self.nodes[id].recorders[group]
                    .wait_until("initial membership", is_initialized)
                    .await;
            }
        }
    }

    /// Creates [`GROUP`] on all nodes and returns its leader, the first node.
    pub(crate) async fn create_group(&mut self) -> NodeId {
        let ids = self.ids();
        for id in &ids {
            self.start(*id, GROUP).await;
        }
        self.nodes[&ids[0]].host.initialise(GROUP, &ids).await.unwrap();
        self.wait_for_leader(ids[0]).await;
        ids[0]
    }

    pub(crate) fn recorder(&self, id: NodeId) -> &Recorder {
        &self.nodes[&id].recorders[&GROUP]
    }

    pub(crate) fn host(&self, id: NodeId) -> &Host {
        &self.nodes[&id].host
    }

    pub(crate) fn recorded(&self, id: NodeId) -> Recorded {
        self.recorder(id).recorded.borrow().clone()
    }

    /// Waits until node `id` is the leader and returns its term.
    pub(crate) async fn wait_for_leader(&self, id: NodeId) -> u64 {
        let is_leader = |recorded: &Recorded| matches!(recorded.role, Some(Role::Leader { .. }));
        let recorded = self.recorder(id).wait_until("leadership", is_leader).await;
        match recorded.role {
            Some(Role::Leader { term }) => term,
            _ => unreachable!(),
        }
    }

    /// Waits until one of `ids` leads `group` and returns that node.
    pub(crate) async fn wait_for_any_leader(&self, group: GroupId, ids: &[NodeId]) -> NodeId {
        let is_leader = |recorded: &Recorded| matches!(recorded.role, Some(Role::Leader { .. }));
        let wait = |id: NodeId| {
            let recorder = &self.nodes[&id].recorders[&group];
            Box::pin(async move {
                recorder.wait_until("a leader", is_leader).await;
                id
            })
        };
        futures_util::future::select_all(ids.iter().map(|id| wait(*id))).await.0
    }

    /// Proposes on node `id`, which must be the leader.
    pub(crate) fn propose(&self, id: NodeId, payload: impl Into<Bytes>) {
        self.host(id).propose(GROUP, payload.into()).unwrap();
    }

    /// Waits until the nodes have applied `count` proposals and asserts that they are identical.
    pub(crate) async fn wait_for_entries(&self, ids: &[NodeId], count: usize) {
        let mut first: Option<Recorded> = None;
        for id in ids {
            let recorded = self
                .recorder(*id)
                .wait_until("all entries", |recorded| recorded.entries.len() >= count)
                .await;
            assert_eq!(recorded.entries.len(), count, "node {id}");
            let first = first.get_or_insert_with(|| recorded.clone());
            assert!(first.entries == recorded.entries, "nodes {} and {id} differ", ids[0]);
        }
    }

    /// Crashes a node, losing its unsynced writes.
    pub(crate) async fn kill(&mut self, id: NodeId) {
        let others: Vec<NodeId> = self.ids().into_iter().filter(|other| *other != id).collect();
        let node = self.nodes.remove(&id).unwrap();
        let log = node.log.crash();
        for other in others {
            self.net.disconnect(id, other);
        }
        self.net.state.lock().hosts.remove(&id);
        for group in node.recorders.keys() {
            node.host.stop(*group).await;
        }
        self.crashed_journals.insert(id, log);
    }

    /// Shuts a node down cleanly and returns its journal.
    pub(crate) async fn close(&mut self, id: NodeId) -> Arc<MemoryJournal> {
        let node = self.nodes.remove(&id).unwrap();
        node.host.close().await;
        self.net.state.lock().hosts.remove(&id);
        for other in self.ids() {
            self.net.disconnect(id, other);
        }
        node.log
    }

    pub(crate) fn crashed_journal(&self, id: NodeId) -> Arc<MemoryJournal> {
        Arc::clone(&self.crashed_journals[&id])
    }

    /// Restarts a crashed node and starts `groups` on it.
    pub(crate) async fn restart(&mut self, id: NodeId, groups: &BTreeSet<GroupId>) {
        let log = self.crashed_journals.remove(&id).unwrap();
        self.boot(id, log);
        for group in groups {
            self.start(id, *group).await;
        }
    }
}
