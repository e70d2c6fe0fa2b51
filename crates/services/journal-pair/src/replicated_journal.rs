//! Shard storage that writes to the local journal and the backup, and decides what may be
//! confirmed.
//!
//! ```text
//!  shard ─ submit ─► position ─┬─► local journal ─ durable ─┐
//!                              └─► sender ─ acknowledged ───┴─► gate and lease ─► durable() ─► shard
//! ```
//!
//! Each batch gets a position, which the shard treats as an LSN, and `durable` returns the last
//! position that the shard may confirm. A single mutex orders local appends, sends and initial sync
//! progress.

pub(crate) mod reader;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use journal::error::ReadError;
use journal::handle::{JournalHandle, ReadCallback};
use journal::op::{Listing, Lsn, Op};
use journal_activation::gate::ConfirmGate;
use journal_activation::replication::confirms::ConfirmTracker;
use journal_activation::replication::message::{BackupMessage, LookupResult};
use journal_activation::replication::sender::{Effect, Limits, LossReason, Sender};
use journal_activation::sequence::ActivationSequence;
use model::id::{KeyspaceId, QueueId, Seq};
use model::time::Millis;
use parking_lot::Mutex;
use queue_classic::local_queues::{ClassicEvent, ScanCallback};
use queue_classic::persistence::MessageScan;
use queue_shard::command::{Batch, Command};
use queue_shard::inbox::Inbox;
use queue_shard::storage::ShardStorage;
use runtime::memory::{Pool, Reservation};
use runtime::{lease_clock, task};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

use self::reader::Reader;
use crate::driver::Input;
use crate::initial_sync::InitialSync;
use crate::lease_deadline::LeaseDeadline;
use crate::ops;
use crate::storage::JournalStore;
use crate::transport::{PairSession, PairTransport};

/// A submission is split into requests of about this size. Operations are never split.
const TARGET_REQUEST_BYTES: usize = 1 << 20;
/// Maximum number of records per queue scan.
const MAX_CHUNK_RECORDS: usize = 1024;

/// The storage of an active journal's shard: the local journal and an optional session with the
/// backup.
#[derive(Debug)]
pub(crate) struct ReplicatedJournal {
    journal: Box<dyn JournalStore>,
    durable: watch::Receiver<Lsn>,
    state: Mutex<ReplicationState>,
    confirmed: AtomicU64,
    deadline: Arc<LeaseDeadline>,
    inbox: Arc<Inbox>,
    transport: Arc<dyn PairTransport>,
    driver: UnboundedSender<Input>,
}

#[derive(Debug)]
struct ReplicationState {
    gate: ConfirmGate,
    confirms: ConfirmTracker,
    /// Local LSN, position and submission time of each batch that is not yet durable locally.
    unsynced: VecDeque<(Lsn, u64, Millis)>,
    last_lsn: Lsn,
    /// The local LSN of the last repaired record.
    last_repair: Lsn,
    /// The local LSNs of the repairs that may not be durable yet.
    pending_repairs: BTreeMap<(KeyspaceId, Seq), Lsn>,
    /// Records whose last read for an initial sync failed with a media error.
    media_errors: BTreeSet<(KeyspaceId, Seq)>,
    /// Whether the journal is known to have no backup, attached or not.
    is_only_copy: bool,
    backup: Option<AttachedBackup>,
}

impl ReplicationState {
    /// Returns the backup, unless `session` has ended.
    fn backup_of(&mut self, session: PairSession) -> Option<&mut AttachedBackup> {
        self.backup.as_mut().filter(|backup| backup.session == session)
    }
}

/// The replication session with the backup.
#[derive(Debug)]
struct AttachedBackup {
    session: PairSession,
    /// For the callbacks of scans, which are requested where only a reference is available.
    journal: Weak<ReplicatedJournal>,
    sender: Sender,
    /// The memory of the unacknowledged requests.
    backlog: Reservation,
    initial_sync: InitialSync,
    is_live: bool,
    /// Whether confirms are withheld until the backup's backlog shrinks. This is the only
    /// backpressure from a backup that is not yet in sync.
    is_throttled: bool,
    /// The unanswered lookups, by ID.
    lookups: BTreeMap<u64, oneshot::Sender<LookupResult>>,
    /// The last keyspace compared, and its highest sequence number in the backup's previous copy.
    previous_end: Option<(KeyspaceId, Seq)>,
}

/// A change in the replication session, reported to the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationEvent {
    /// All initial sync data has been sent.
    SyncSent,
    InSync,
    BackupLost(LossReason),
    /// Initial sync failed to read this message locally.
    Unreadable(QueueId, Seq),
    /// This message was unreadable, and the backup supplied it.
    Fetched(QueueId, Seq),
    /// Initial sync skipped this message, because no copy of it is intact.
    Lost(QueueId, Seq),
}

/// Replication lag, for status reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// Number of unconfirmed batches.
    pub(crate) unconfirmed: u64,
    pub(crate) unacked_bytes: usize,
    /// When the oldest unacknowledged request was sent, on [`lease_clock`].
    pub(crate) unacked_since: Option<Millis>,
}

impl ReplicatedJournal {
    /// Wraps a newly opened journal. Submissions are dropped until the gate opens.
    pub(crate) fn new(
        journal: Box<dyn JournalStore>,
        durable: watch::Receiver<Lsn>,
        deadline: Arc<LeaseDeadline>,
        inbox: Arc<Inbox>,
        transport: Arc<dyn PairTransport>,
        driver: UnboundedSender<Input>,
    ) -> Self {
        let state = ReplicationState {
            gate: ConfirmGate::Closed,
            confirms: ConfirmTracker::new(0),
            unsynced: VecDeque::new(),
            last_lsn: Lsn::default(),
            last_repair: Lsn::default(),
            pending_repairs: BTreeMap::new(),
            media_errors: BTreeSet::new(),
            is_only_copy: false,
            backup: None,
        };
        let (state, confirmed) = (Mutex::new(state), AtomicU64::new(0));
        Self { journal, durable, state, confirmed, deadline, inbox, transport, driver }
    }

    pub(crate) fn into_journal(self) -> Box<dyn JournalStore> {
        self.journal
    }

    /// Sets the rule that decides which batches may be confirmed.
    pub(crate) fn set_gate(&self, gate: ConfirmGate) {
        let mut state = self.state.lock();
        state.gate = gate;
        state.confirms.set_gate(gate);
        if !gate.is_open() {
            state.unsynced.clear();
        }
        self.release_confirms(&mut state);
    }

    /// Sets whether an unreadable record is lost, instead of waiting for the backup.
    pub(crate) fn set_only_copy(&self, is_only_copy: bool) {
        self.state.lock().is_only_copy = is_only_copy;
    }

    /// Releases confirms that were waiting for a valid lease.
    pub(crate) fn recheck_lease(&self) {
        self.release_confirms(&mut self.state.lock());
    }

    /// Records that the local journal is durable up to `lsn`.
    pub(crate) fn on_durable(&self, lsn: Lsn) {
        self.advance_durable(&mut self.state.lock(), lsn);
    }

    fn advance_durable(&self, state: &mut ReplicationState, lsn: Lsn) {
        let mut through = None;
        while let Some((_, position, _)) =
            state.unsynced.pop_front_if(|(batch_lsn, ..)| *batch_lsn <= lsn)
        {
            through = Some(position);
        }
        if let Some(position) = through {
            state.confirms.on_durable(position);
            self.release_confirms(state);
        }
    }

    fn release_confirms(&self, state: &mut ReplicationState) {
        let is_throttled = state.backup.as_ref().is_some_and(|backup| backup.is_throttled);
        if is_throttled && state.gate == ConfirmGate::LocalOnly {
            return;
        }
        if let Some(confirmable) =
            state.confirms.take_confirmable(self.deadline.is_valid(lease_clock::now()))
        {
            self.confirmed.store(confirmable.through, Ordering::Release);
            self.inbox.wake();
        }
    }

    /// Starts replication to an accepted backup. `keyspaces` lists the keyspaces for initial sync
    /// and is called while submissions are locked out.
    pub(crate) fn attach(
        self: &Arc<Self>,
        session: PairSession,
        limits: Limits,
        backlogs: &Pool,
        keyspaces: impl FnOnce() -> Vec<KeyspaceId>,
    ) {
        let mut effects = Vec::new();
        let mut state = self.state.lock();
        let keyspaces = keyspaces();
        let sender = Sender::new(limits, &mut effects);
        let last = state.confirms.last_appended();
        state.confirms.on_attached(last);
        let initial_sync = InitialSync::new(keyspaces);
        state.backup = Some(AttachedBackup {
            session,
            journal: Arc::downgrade(self),
            sender,
            backlog: backlogs.charge(0),
            initial_sync,
            is_live: false,
            is_throttled: false,
            lookups: BTreeMap::new(),
            previous_end: None,
        });
        self.execute(&mut state, effects);
    }

    /// Returns the session of the attached backup.
    pub(crate) fn session(&self) -> Option<PairSession> {
        self.state.lock().backup.as_ref().map(|backup| backup.session)
    }

    /// Notifies the backup that initial sync is complete.
    pub(crate) fn send_sync_done(&self, sequence: ActivationSequence) {
        self.with_sender(|sender, effects| {
            sender.send_sync_done(lease_clock::now(), sequence, effects);
        });
    }

    /// Notifies the backup that this node is stopping.
    pub(crate) fn send_stopping(&self) {
        self.with_sender(Sender::send_stopping);
    }

    /// Handles a message from the backup.
    pub(crate) fn on_message(&self, message: &BackupMessage) {
        if let BackupMessage::LookupResult(id, result) = message
            && let Some(backup) = &mut self.state.lock().backup
            && let Some(reply_tx) = backup.lookups.remove(id)
        {
            drop(reply_tx.send(result.clone()));
        }
        self.with_sender(|sender, effects| sender.on_message(message, effects));
    }

    /// Handles the end of the session.
    pub(crate) fn on_closed(&self) {
        self.with_sender(Sender::on_closed);
    }

    /// Sets how long a request may remain unacknowledged.
    pub(crate) fn set_backup_timeout(&self, timeout: Millis) {
        self.with_sender(|sender, _| sender.set_backup_timeout(timeout));
    }

    /// Checks the replication timeouts.
    pub(crate) fn tick(&self) {
        let is_full = |backup: &AttachedBackup| backup.backlog.pool().is_full();
        let lacks_memory = self.state.lock().backup.as_ref().is_some_and(is_full);
        self.with_sender(|sender, effects| {
            sender.tick(lease_clock::now(), effects);
            if lacks_memory {
                sender.on_memory_exhausted(lease_clock::now(), effects);
            }
        });
    }

    /// Returns the submission time of the oldest batch that is durable on the backup but not
    /// locally.
    pub(crate) fn stalled_since(&self) -> Option<Millis> {
        let state = self.state.lock();
        let (_, position, since) = state.unsynced.front()?;
        (state.gate == ConfirmGate::Replicated && state.confirms.is_acked(*position))
            .then_some(*since)
    }

    /// Ends the session and notifies the backup.
    pub(crate) fn detach(&self) {
        let mut state = self.state.lock();
        if let Some(AttachedBackup { session, .. }) = state.backup.take() {
            self.transport.send(session.peer, session.encode_end());
            self.release_confirms(&mut state);
        }
    }

    pub(crate) fn backlog(&self) -> Backlog {
        let state = self.state.lock();
        let sender = state.backup.as_ref().map(|backup| &backup.sender);
        Backlog {
            unconfirmed: state.confirms.unconfirmed(),
            unacked_bytes: sender.map_or(0, Sender::unacked_bytes),
            unacked_since: sender.and_then(Sender::unacked_since),
        }
    }

    fn with_sender(&self, f: impl FnOnce(&mut Sender, &mut Vec<Effect>)) {
        let mut state = self.state.lock();
        let mut effects = Vec::new();
        if let Some(backup) = &mut state.backup {
            f(&mut backup.sender, &mut effects);
        }
        self.execute(&mut state, effects);
    }

    fn execute(&self, state: &mut ReplicationState, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let Some(backup) = &mut state.backup else { return };
            match effect {
                Effect::Send(message) => {
                    let session = backup.session;
                    if !self.transport.send(session.peer, session.encode_to_backup(&message)) {
                        let mut follow_ups = Vec::new();
                        backup.sender.on_closed(&mut follow_ups);
                        effects.extend(follow_ups);
                    }
                }
                Effect::ReadChunk => self.request_chunk(backup, &mut effects),
                // Withholding confirms stops publishers once their windows are full.
                Effect::Throttle(throttled) => {
                    backup.is_throttled = throttled;
                    self.release_confirms(state);
                }
                Effect::SyncSent => self.notify_driver(ReplicationEvent::SyncSent, backup.session),
                Effect::InSync => self.notify_driver(ReplicationEvent::InSync, backup.session),
                Effect::Acked(position) => {
                    state.confirms.on_acked(position);
                    self.release_confirms(state);
                }
                Effect::Lost(reason) => {
                    // No batch follows, so the backup sees a prefix, as after a disconnect.
                    self.transport.discard(backup.session.journal);
                    self.notify_driver(ReplicationEvent::BackupLost(reason), backup.session);
                }
            }
        }
        if let Some(backup) = &mut state.backup {
            backup.backlog.resize(backup.sender.unacked_bytes() as u64);
        }
    }

    fn notify_driver(&self, event: ReplicationEvent, session: PairSession) {
        // The driver outlives the journal, except during node shutdown.
        drop(self.driver.send(Input::Replication(session, event)));
    }

    /// Asks the shard to scan the next chunk, or finishes the sync if no keyspaces remain.
    fn request_chunk(&self, backup: &mut AttachedBackup, effects: &mut VecDeque<Effect>) {
        let Some((keyspace_id, from)) = backup.initial_sync.next_scan() else {
            backup.is_live = true;
            let mut follow_ups = Vec::new();
            backup.sender.send_chunk(lease_clock::now(), None, &mut follow_ups);
            effects.extend(follow_ups);
            return;
        };
        let (Some(replicated), session) = (backup.journal.upgrade(), backup.session) else {
            return;
        };
        let callback =
            ScanCallback(Box::new(move |scan| replicated.on_scanned(session, keyspace_id, scan)));
        let scan = ClassicEvent::Scan { from, max_records: MAX_CHUNK_RECORDS, callback };
        self.inbox.post(Batch::single(Command::internal(QueueId(keyspace_id.0), scan)));
    }

    /// Reads and sends the scanned records. Called by the shard between two submissions.
    fn on_scanned(
        self: Arc<Self>,
        session: PairSession,
        keyspace_id: KeyspaceId,
        scan: MessageScan,
    ) {
        let mut state = self.state.lock();
        let last_lsn = state.last_lsn;
        let Some(backup) = state.backup_of(session) else { return };
        let records = backup.initial_sync.on_scanned(keyspace_id, scan);
        drop(state);
        self.journal.request_sync();
        task::spawn(Reader::new(&self).sync_chunk(session, keyspace_id, records, last_lsn));
    }

    /// Aborts the initial sync, because a copy with a missing message is invalid.
    fn on_read_failed(self: &Arc<Self>, session: PairSession, keyspace_id: KeyspaceId, seq: Seq) {
        let mut state = self.state.lock();
        let Some(backup) = state.backup_of(session) else { return };
        self.notify_driver(ReplicationEvent::Unreadable(QueueId(keyspace_id.0), seq), session);
        let mut effects = Vec::new();
        backup.sender.on_read_failed(&mut effects);
        self.execute(&mut state, effects);
    }

    fn send_chunk(
        self: &Arc<Self>,
        session: PairSession,
        keyspace_id: KeyspaceId,
        payloads: Vec<(Seq, Bytes)>,
        up_to: Option<Seq>,
        compared: &BTreeSet<Seq>,
    ) {
        let mut state = self.state.lock();
        let Some(backup) = state.backup_of(session) else { return };
        let offset = payloads.first().map_or(0, |(seq, _)| seq.0);
        let mut bytes = BytesMut::new();
        for op in backup.initial_sync.on_read(payloads, up_to) {
            // A compared record that was released meanwhile may come back as the placeholder for
            // the highest sequence number, whose payload is irrelevant.
            let is_compared = matches!(&op, Op::Put { seq, .. } if compared.contains(seq));
            ops::encode(&op, is_compared, &mut bytes);
        }
        let mut effects = Vec::new();
        let chunk = Some((keyspace_id.0, offset, bytes.freeze()));
        backup.sender.send_chunk(lease_clock::now(), chunk, &mut effects);
        self.execute(&mut state, effects);
    }

    fn append_batch(&self, state: &mut ReplicationState, ops: Vec<Op>) -> u64 {
        let bytes = match &mut state.backup {
            None => None,
            Some(backup) if backup.is_live => Some(encode_ops(&ops)),
            Some(backup) => Some(encode_ops(&backup.initial_sync.filter_live(ops.clone()))),
        };
        let position = state.confirms.append();
        let lsn = self.journal.submit(ops);
        state.last_lsn = lsn;
        state.unsynced.push_back((lsn, position, lease_clock::now()));
        // A batch that wrote nothing may already be durable, in which case no callback follows.
        let durable = *self.durable.borrow();
        if lsn <= durable {
            self.advance_durable(state, durable);
        }
        if let (Some(bytes), Some(backup)) = (bytes, &mut state.backup) {
            let mut effects = Vec::new();
            backup.sender.send_batch(lease_clock::now(), position, bytes, &mut effects);
            self.execute(state, effects);
        }
        position
    }
}

fn encode_ops(batch: &[Op]) -> Bytes {
    let mut out = BytesMut::with_capacity(batch.iter().map(ops::estimated_size).sum());
    for op in batch {
        ops::encode(op, false, &mut out);
    }
    out.freeze()
}

impl JournalHandle for ReplicatedJournal {
    /// Drops `ops` while the gate is closed, and returns an LSN that never becomes durable.
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        let mut state = self.state.lock();
        if !state.gate.is_open() {
            return Lsn(u64::MAX);
        }
        if state.backup.is_none() {
            return Lsn(self.append_batch(&mut state, ops));
        }
        let mut last = state.confirms.last_appended();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for op in ops {
            bytes += ops::estimated_size(&op);
            batch.push(op);
            if bytes >= TARGET_REQUEST_BYTES {
                last = self.append_batch(&mut state, std::mem::take(&mut batch));
                bytes = 0;
            }
        }
        if !batch.is_empty() {
            last = self.append_batch(&mut state, batch);
        }
        Lsn(last)
    }

    fn read(&self, keyspace: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        self.journal.read(keyspace, seqs, out);
    }

    fn list(&self, keyspace: KeyspaceId, seqs: &RangeInclusive<Seq>) -> io::Result<Listing> {
        self.journal.list(keyspace, seqs)
    }

    fn read_in_background(
        self: Arc<Self>,
        keyspace: KeyspaceId,
        seqs: Vec<Seq>,
        callback: ReadCallback,
    ) {
        let reader = Reader::new(&self);
        task::spawn(async move {
            callback(reader.read(keyspace, &seqs, Some(reader::FETCH_TIMEOUT)).await);
        });
    }
}

impl ShardStorage for ReplicatedJournal {
    fn durable(&self) -> Lsn {
        Lsn(self.confirmed.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use journal::op::RecordMeta;
    use journal_activation::file::JournalUid;
    use model::id::NodeId;
    use queue_core::meta::MessageMeta;
    use queue_shard::command::QueueOp;

    use super::*;
    use crate::fixture::NullTransport;

    /// A journal whose LSN never advances.
    #[derive(Debug)]
    struct IdleStore;

    impl JournalHandle for IdleStore {
        fn submit(&self, _: Vec<Op>) -> Lsn {
            Lsn(7)
        }

        fn read(&self, _: KeyspaceId, _: &[Seq], _: &mut Vec<Result<Bytes, ReadError>>) {}
    }

    impl JournalStore for IdleStore {
        fn request_sync(&self) {}

        fn close(self: Box<Self>) -> io::Result<()> {
            Ok(())
        }
    }

    /// A journal that can fail to read one message.
    #[derive(Debug, Default)]
    struct StubStore {
        bodies: BTreeMap<Seq, usize>,
        damaged: Option<Seq>,
    }

    impl JournalHandle for StubStore {
        fn submit(&self, _: Vec<Op>) -> Lsn {
            Lsn(7)
        }

        fn read(&self, _: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
            for seq in seqs {
                out.push(match self.bodies.get(seq) {
                    _ if self.damaged == Some(*seq) => Err(ReadError::Corrupt),
                    None => Err(ReadError::Missing),
                    Some(length) => Ok(Bytes::from(vec![0; *length])),
                });
            }
        }
    }

    impl JournalStore for StubStore {
        fn request_sync(&self) {}

        fn close(self: Box<Self>) -> io::Result<()> {
            Ok(())
        }
    }

    fn record_meta(bytes: usize) -> RecordMeta {
        let bytes = u32::try_from(bytes).unwrap();
        let header = MessageMeta {
            properties: queue_core::meta::SizeClass::default(),
            bytes,
            priority: 0,
            expires_at: None,
            delivery_count: 0,
            delivered: false,
            dead_letter_reason: None,
        };
        RecordMeta::new(&[&header.encode()[..], &[0; 4]].concat())
    }

    #[test]
    fn chunk_reads_are_bounded_by_bytes() {
        for (length, expected) in [(16 << 20, 1), (400 << 10, 2), (100, 200)] {
            let records: Vec<_> = (1..=200).map(|seq| (Seq(seq), record_meta(length))).collect();
            assert_eq!(reader::records_in_next_chunk(&records), expected);
        }
    }

    /// An active journal whose initial sync is waiting for a queue scan.
    struct Fixture {
        replicated: Arc<ReplicatedJournal>,
        inbox: Arc<Inbox>,
        inputs: tokio::sync::mpsc::UnboundedReceiver<Input>,
        /// The durable watermark of the local journal.
        durable: watch::Sender<Lsn>,
    }

    impl Fixture {
        fn new(store: StubStore, limits: Limits) -> Self {
            let deadline = Arc::<LeaseDeadline>::default();
            deadline.set_unlimited();
            let inbox = Arc::<Inbox>::default();
            let (driver, inputs) = tokio::sync::mpsc::unbounded_channel();
            let (durable, durable_rx) = watch::channel(Lsn(0));
            let (shared, transport) = (Arc::clone(&inbox), Arc::new(NullTransport));
            let replicated = ReplicatedJournal::new(
                Box::new(store),
                durable_rx,
                deadline,
                shared,
                transport,
                driver,
            );
            let replicated = Arc::new(replicated);
            replicated.set_gate(ConfirmGate::LocalOnly);
            replicated.submit(vec![Op::Drop { keyspace: KeyspaceId(9) }]);
            let session = PairSession { journal: JournalUid(7), peer: NodeId(2), id: 1 };
            replicated.attach(session, limits, &Pool::new(1000), || vec![KeyspaceId(1)]);
            Self { replicated, inbox, inputs, durable }
        }

        /// Waits for a lookup and answers it.
        async fn answer(&self, result: LookupResult) {
            while self.replicated.state.lock().backup.as_ref().unwrap().lookups.is_empty() {
                tokio::task::yield_now().await;
            }
            self.replicated.on_message(&BackupMessage::LookupResult(0, result));
        }

        /// Replies to the pending scan with `records`.
        fn complete_scan(&self, records: Vec<(Seq, RecordMeta)>) {
            let mut batches = VecDeque::new();
            self.inbox.drain_into(&mut batches);
            let command = batches.into_iter().flat_map(|batch| batch.commands).next();
            let Some(Command::Queue(_, QueueOp::Internal(event))) = command else {
                panic!("{command:?}")
            };
            let ClassicEvent::Scan { callback, .. } = *event.downcast().unwrap() else {
                panic!("expected a scan")
            };
            let last_scanned = records.last().map_or(Seq(0), |(seq, _)| *seq);
            (callback.0)(MessageScan {
                records,
                last_scanned,
                last_assigned: last_scanned,
                retained: Vec::new(),
            });
        }
    }

    /// A journal on a full disk makes nothing durable but must still be closable.
    #[tokio::test]
    async fn initial_sync_does_not_keep_journal_open() {
        let Fixture { replicated, inbox, durable, inputs } = {
            let fixture = Fixture::new(StubStore::default(), Limits::DEFAULT);
            fixture.complete_scan(vec![(Seq(1), record_meta(5))]);
            fixture
        };
        tokio::task::yield_now().await;
        assert_eq!(Arc::strong_count(&replicated), 1);
        Arc::try_unwrap(replicated).unwrap().into_journal().close().unwrap();
        drop((inbox, durable, inputs));
    }

    #[tokio::test]
    async fn unreadable_message_fails_initial_sync() {
        let bodies = BTreeMap::from([(Seq(1), 5), (Seq(2), 5)]);
        let store = StubStore { bodies, damaged: Some(Seq(2)) };
        let mut fixture = Fixture::new(store, Limits::DEFAULT);
        fixture.complete_scan(vec![(Seq(1), record_meta(5)), (Seq(2), record_meta(5))]);
        fixture.durable.send_replace(Lsn(7));
        fixture.answer(LookupResult::Failed).await;
        let mut events = Vec::new();
        while events.len() < 2 {
            let input = tokio::time::timeout(Duration::from_secs(20), fixture.inputs.recv());
            if let Input::Replication(_, event) = input.await.unwrap().unwrap() {
                events.push(event);
            }
        }
        let unreadable = ReplicationEvent::Unreadable(QueueId(1), Seq(2));
        assert_eq!(events, [unreadable, ReplicationEvent::BackupLost(LossReason::Unreadable)]);
        // Late acknowledgements are ignored.
        fixture.replicated.on_message(&BackupMessage::Durable(
            journal_activation::replication::message::RequestNumber(1),
        ));
        fixture.replicated.tick();
        assert!(fixture.inputs.try_recv().is_err());
    }

    #[tokio::test]
    async fn damaged_record_is_lost_only_if_no_copy_can_have_it() {
        let store = StubStore { damaged: Some(Seq(2)), ..StubStore::default() };
        let fixture = Fixture::new(store, Limits::DEFAULT);
        fixture.inbox.drain_into(&mut VecDeque::new());
        let reader = Reader::new(&fixture.replicated);
        let read = async |seq| reader.read(KeyspaceId(1), &[Seq(seq)], None).await.remove(0);
        let read_with = async |result| tokio::join!(read(2), fixture.answer(result)).0;
        assert!(matches!(read_with(LookupResult::Failed).await, Err(ReadError::Unavailable)));
        assert!(matches!(read_with(LookupResult::Absent).await, Err(ReadError::Corrupt)));
        assert_eq!(read_with(LookupResult::Payload("body".into())).await.unwrap(), "body");

        // While the record is being rewritten, the journal may report it as missing.
        fixture.complete_scan(vec![(Seq(2), record_meta(4))]);
        assert!(matches!(read(1).await, Err(ReadError::Unavailable)));
        fixture.durable.send_replace(Lsn(7));
        assert!(matches!(read(1).await, Err(ReadError::Missing)));

        fixture.replicated.detach();
        assert!(matches!(read(2).await, Err(ReadError::Unavailable)));
        fixture.replicated.set_only_copy(true);
        assert!(matches!(read(2).await, Err(ReadError::Corrupt)));
    }

    /// A backup that is not yet in sync slows publishers only when it falls behind.
    #[tokio::test]
    async fn lagging_backup_throttles_writers() {
        let limits = Limits { max_backlog: 300, ..Limits::DEFAULT };
        let fixture = Fixture::new(StubStore::default(), limits);
        let replicated = &fixture.replicated;
        fixture.durable.send_replace(Lsn(7));
        let submit = || {
            // Keyspaces created after the sync began are replicated immediately.
            let last = replicated.submit(vec![Op::Drop { keyspace: KeyspaceId(2) }]);
            (last, ShardStorage::durable(&**replicated) >= last)
        };
        let mut sent = 0;
        let unconfirmed = loop {
            sent += 1;
            let (last, is_confirmed) = submit();
            if !is_confirmed {
                break last;
            }
            assert!(sent < 100, "writers were never throttled");
        };
        assert!(sent > 10, "writers were throttled too early");
        replicated.on_message(&BackupMessage::Durable(
            journal_activation::replication::message::RequestNumber(1),
        ));
        assert!(
            ShardStorage::durable(&**replicated) < unconfirmed,
            "half the backlog must be acknowledged"
        );
        replicated.on_message(&BackupMessage::Durable(
            journal_activation::replication::message::RequestNumber(sent - 2),
        ));
        assert!(ShardStorage::durable(&**replicated) >= unconfirmed);
        // Losing the backup ends the throttling.
        while submit().1 {}
        replicated.on_closed();
        replicated.detach();
        assert!(submit().1);
    }

    /// Withholding confirms does not stop publishers whose queue is deleted or who time out.
    #[tokio::test]
    async fn backup_is_lost_when_its_backlog_fills_the_pool() {
        let limits = Limits { max_backlog: 300, backlog_timeout: Millis(0), ..Limits::DEFAULT };
        let mut fixture = Fixture::new(StubStore::default(), limits);
        let pool = fixture.replicated.state.lock().backup.as_ref().unwrap().backlog.pool().clone();
        for _ in 0..1000 {
            fixture.replicated.submit(vec![Op::Drop { keyspace: KeyspaceId(2) }]);
            let is_full = pool.is_full();
            fixture.replicated.tick();
            assert_eq!(pool.used() == 0, is_full);
            if is_full {
                break;
            }
        }
        let Ok(Input::Replication(_, event)) = fixture.inputs.try_recv() else { panic!() };
        assert_eq!(event, ReplicationEvent::BackupLost(LossReason::Backlog));
    }

    /// A batch that writes nothing triggers no sync, so no callback reports it as durable.
    #[test]
    fn already_durable_batch_is_confirmed_immediately() {
        let deadline = Arc::<LeaseDeadline>::default();
        deadline.set_unlimited();
        let (driver, _inputs) = tokio::sync::mpsc::unbounded_channel();
        let durable = watch::channel(Lsn(7)).1;
        let transport = Arc::new(NullTransport);
        let replicated = ReplicatedJournal::new(
            Box::new(IdleStore),
            durable,
            deadline,
            Arc::default(),
            transport,
            driver,
        );
        replicated.set_gate(ConfirmGate::LocalOnly);
        let lsn = replicated.submit(vec![Op::Drop { keyspace: KeyspaceId(1) }]);
        assert_eq!(ShardStorage::durable(&replicated), lsn);
        assert!(replicated.state.lock().unsynced.is_empty());
    }
}
