//! Step-by-step tests of the driver's background tasks.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::op::{Lsn, Op};
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::lease::Lease;
use journal_activation::register::{Incarnation, Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use model::id::{KeyspaceId, QueueId, Seq};
use model::sequencing::NodeBoot;
use parking_lot::Mutex;

use super::*;
use crate::driver::backup::{BackupRole, Stage};
use crate::fixture::{NullTransport, isolated_pair_context, state_with_pair};
use crate::io_progress::IoProgress;
use crate::listener::JournalListener;
use crate::storage::{JournalStore, OpenFailure, OpenedJournal};
use crate::transport::PairTransport;

const LOCAL: NodeId = NodeId(2);
const PEER: NodeId = NodeId(1);
const TIMEOUT: Duration = Duration::from_secs(20);

/// A transport that discards all frames.
#[derive(Debug)]
struct Stub;

impl PairTransport for Stub {
    fn send(&self, _: NodeId, _: Bytes) -> bool {
        true
    }

    fn discard(&self, _: JournalUid) {}

    fn is_up(&self, _: NodeId) -> bool {
        true
    }
}

/// An operation on the journal directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    SaveCopy,
    Open,
    Close,
    Inspect,
}

/// A directory that reports each [`Step`] and blocks until the test resumes it.
#[derive(Debug)]
struct SteppedDir {
    steps: mpsc::Sender<Step>,
    resume: Arc<Mutex<mpsc::Receiver<()>>>,
    /// The error injected when opening the journal.
    open_error: Arc<Mutex<Option<io::ErrorKind>>>,
    /// The error injected when writing the state or declarations file.
    write_error: Arc<Mutex<Option<io::ErrorKind>>>,
    /// The number of saved copies.
    saved: Arc<Mutex<usize>>,
}

impl SteppedDir {
    fn write_file(&self) -> io::Result<()> {
        self.write_error.lock().map_or(Ok(()), |kind| Err(kind.into()))
    }

    fn step(&self, step: Step) {
        self.steps.send(step).unwrap();
        self.resume.lock().recv().unwrap();
    }
}

impl JournalDir for SteppedDir {
    fn inspect(&self) -> io::Result<DirContents> {
        self.step(Step::Inspect);
        Ok(DirContents {
            record: StateRecord::NONE,
            state_file_error: None,
            is_empty: true,
            saved: Vec::new(),
        })
    }

    fn set_sequence(&self, _: ActivationSequence) -> io::Result<String> {
        unreachable!("not used by these tests")
    }

    fn write_state(&self, _: &StateRecord) -> io::Result<()> {
        self.write_file()
    }

    fn save_copy(&self, _: &StateRecord) -> io::Result<()> {
        self.step(Step::SaveCopy);
        Ok(())
    }

    fn prune(&self, max_copies: Option<u64>) -> io::Result<()> {
        let mut saved = self.saved.lock();
        *saved = max_copies.map_or(*saved, |max| usize::try_from(max).unwrap().min(*saved));
        Ok(())
    }

    fn make_room(&self, _: u64) -> io::Result<()> {
        *self.write_error.lock() = None;
        Ok(())
    }

    fn adopt(&self, _: ActivationSequence, _: Incarnation) -> io::Result<String> {
        unreachable!("not used by these tests")
    }

    fn discard(&self) -> io::Result<String> {
        Ok(String::new())
    }

    fn restore(&self, _: &str) -> io::Result<String> {
        unreachable!("not used by these tests")
    }

    fn saved_copies(&self) -> io::Result<Vec<SavedCopy>> {
        Ok(saved_copies(*self.saved.lock()))
    }

    fn write_declarations(&self, _: &str) -> io::Result<()> {
        self.write_file()
    }

    fn open(
        &self,
        cx: &PairContext,
        name: &str,
        _: &IoProgress,
    ) -> Result<OpenedJournal, OpenFailure> {
        self.step(Step::Open);
        if let Some(kind) = *self.open_error.lock() {
            return Err(OpenFailure::io(&kind.into(), kind.to_string()));
        }
        let (_, recovery) = journal::inline::InlineJournal::open(
            journal::options::Options::new("/copy"),
            Arc::new(journal::sim::SimDisk::new(0)),
        )
        .unwrap();
        let listener = JournalListener::new(name, cx.failed.clone(), Arc::clone(&cx.alarms));
        let listener = Arc::new(listener);
        let store = SteppedStore { steps: self.steps.clone(), resume: Arc::clone(&self.resume) };
        Ok((Box::new(store), recovery, listener))
    }
}

fn saved_copies(count: usize) -> Vec<SavedCopy> {
    let (name, state_file_summary) = (String::new(), String::new());
    vec![SavedCopy { name, sequence: None, state_file_summary, incarnation: None, bytes: 1 }; count]
}

/// A journal that reports [`Step::Close`] and blocks until resumed.
#[derive(Debug)]
struct SteppedStore {
    steps: mpsc::Sender<Step>,
    resume: Arc<Mutex<mpsc::Receiver<()>>>,
}

impl JournalHandle for SteppedStore {
    fn submit(&self, _: Vec<Op>) -> Lsn {
        Lsn(0)
    }

    fn read(&self, _: KeyspaceId, _: &[Seq], _: &mut Vec<Result<Bytes, ReadError>>) {}
}

impl JournalStore for SteppedStore {
    fn request_sync(&self) {}

    fn close(self: Box<Self>) -> io::Result<()> {
        self.steps.send(Step::Close).unwrap();
        self.resume.lock().recv().unwrap();
        Ok(())
    }
}

/// A driver that has not been started, and the controls of its directory.
struct Fixture {
    driver: Driver,
    inputs: UnboundedReceiver<Input>,
    steps: mpsc::Receiver<Step>,
    resume: mpsc::Sender<()>,
    open_error: Arc<Mutex<Option<io::ErrorKind>>>,
    write_error: Arc<Mutex<Option<io::ErrorKind>>>,
    saved: Arc<Mutex<usize>>,
}

impl Fixture {
    fn new(local_state: LocalState) -> Self {
        let (steps_tx, steps) = mpsc::channel();
        let (resume, resume_rx) = mpsc::channel();
        let open_error = Arc::<Mutex<_>>::default();
        let shared_rx = Arc::new(Mutex::new(resume_rx));
        let write_error = Arc::<Mutex<_>>::default();
        let (dir_open_error, dir_write_error) = (Arc::clone(&open_error), Arc::clone(&write_error));
        let saved = Arc::<Mutex<_>>::default();
        let dir = SteppedDir {
            steps: steps_tx,
            resume: shared_rx,
            open_error: dir_open_error,
            write_error: dir_write_error,
            saved: Arc::clone(&saved),
        };
        let local = NodeBoot { node: LOCAL, boot: 1 };
        let uid = JournalUid(7);
        let cx = isolated_pair_context(local, Arc::new(Stub));
        let entry = JournalEntry {
            name: "orders".into(),
            uid: uid.to_string().into(),
            node: PEER,
            backup: LOCAL,
            paired: true,
            active: None,
            term: 0,
            last_adopted_queue: None,
            is_moving: false,
        };
        let LocalState { record, is_empty, .. } = local_state;
        let contents = DirContents { record, state_file_error: None, is_empty, saved: Vec::new() };
        let (driver, inputs) = Driver::new(cx, Arc::new(dir), &entry, uid, local_state, contents);
        Self { driver, inputs, steps, resume, open_error, write_error, saved }
    }

    /// Starts a session with the active node.
    fn register(&mut self, id: u64) {
        let session = PairSession { journal: JournalUid(7), peer: PEER, id };
        let transport = Arc::new(Stub);
        let session = BackupSession::register(session, transport, &mut Vec::new());
        let record = self.driver.machine.local().record;
        self.driver.role = Role::Backup(BackupRole::new(session, record));
    }

    /// Adds the pair to the metadata, which makes the other node known.
    fn add_peer(&self) {
        self.driver.cx.router.state.store(Arc::new(state_with_pair(PEER, LOCAL)));
    }

    /// Feeds events to the state machine and discards its outputs.
    fn step_machine(&mut self, events: &[Event]) {
        for event in events {
            self.driver.machine.step(*event, &mut Vec::new());
        }
    }

    fn expect(&self, step: Step) {
        assert_eq!(self.steps.recv_timeout(TIMEOUT).unwrap(), step);
    }

    /// Resumes the blocked step.
    fn resume(&self) {
        self.resume.send(()).unwrap();
    }

    /// Checks the next input and passes it to the driver.
    async fn handle_next_input(&mut self, is_expected: impl Fn(&Input) -> bool) {
        let input = tokio::time::timeout(TIMEOUT, self.inputs.recv()).await.unwrap().unwrap();
        assert!(is_expected(&input), "{input:?}");
        self.driver.handle_input(input).await;
    }

    fn set_saved_copies(&mut self, count: usize) {
        *self.saved.lock() = count;
        self.driver.saved = saved_copies(count);
    }

    /// Returns how many saved copies remain after a check at `now`.
    async fn prune(&mut self, now: Millis) -> usize {
        self.driver.pruning.not_before = Millis(0);
        self.driver.check_saved_copies(now);
        while self.driver.pruning.not_before > now {
            let input = tokio::time::timeout(TIMEOUT, self.inputs.recv()).await.unwrap().unwrap();
            if let Input::SavedCopies(saved) = input {
                self.driver.saved = saved;
                break;
            }
        }
        *self.saved.lock()
    }

    /// Lets a reset that has been started run to its end.
    async fn finish_reset(&mut self) {
        for step in [Step::SaveCopy, Step::Open] {
            self.expect(step);
            self.resume();
        }
        self.wait_for_reset().await;
    }

    /// Waits for the reset task and passes its result to the driver.
    async fn wait_for_reset(&mut self) {
        while matches!(self.driver.backup_stage(), Some(Stage::Resetting(_))) {
            let input = tokio::time::timeout(TIMEOUT, self.inputs.recv()).await.unwrap().unwrap();
            if matches!(input, Input::Opened(_)) {
                self.driver.handle_input(input).await;
            }
        }
    }
}

fn stale_state() -> LocalState {
    let state = CopyState::Valid(ActivationSequence::new(5).unwrap());
    LocalState {
        record: StateRecord { state, incarnation: None },
        is_empty: false,
        is_initial_member: false,
    }
}

/// The session is lost while the old copy is being saved, and a new session is accepted
/// immediately. Only one task may use the directory at a time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_resets_are_serialized() {
    let mut fixture = Fixture::new(stale_state());
    fixture.register(1);
    fixture.driver.reset_copy();
    fixture.expect(Step::SaveCopy);
    fixture.driver.end_backup_session();
    fixture.register(2);
    fixture.driver.reset_copy();
    // All steps up to the close belong to the first reset.
    fixture.resume();
    fixture.expect(Step::Open);
    fixture.resume();
    fixture.expect(Step::Close);
    fixture.resume();
    fixture.expect(Step::SaveCopy);
    fixture.resume();
    fixture.expect(Step::Open);
    fixture.resume();
    fixture.wait_for_reset().await;
    assert!(fixture.steps.try_recv().is_err(), "the second copy stays open");
}

/// Amendments and shutdown are serialized with a reset in the same way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn amendment_waits_for_copy_reset() {
    let mut fixture = Fixture::new(stale_state());
    fixture.register(1);
    fixture.driver.reset_copy();
    fixture.expect(Step::SaveCopy);
    fixture.driver.end_backup_session();
    fixture.driver.machine.step(Event::Unreadable, &mut Vec::new());
    let (reply_tx, mut reply_rx) = oneshot::channel();
    fixture.driver.amend(CopyAmendment::Discard, reply_tx);
    for step in [Step::Open, Step::Close, Step::Inspect] {
        fixture.resume();
        fixture.expect(step);
    }
    assert!(reply_rx.try_recv().is_err());
    let close_task = fixture.driver.close_task.take().unwrap();
    assert!(!close_task.is_finished(), "shutdown waits for the amendment");
    fixture.resume();
    reply_rx.await.unwrap().unwrap();
    close_task.await.unwrap();
}

/// Returns a driver whose copy was damaged at sequence 6, and which has no link to the other node.
fn damaged_fixture() -> Fixture {
    let state = CopyState::Damaged(ActivationSequence::new(6));
    let record = StateRecord { state, incarnation: None };
    let mut fixture = Fixture::new(LocalState { record, ..stale_state() });
    fixture.driver.cx.transport = Arc::new(NullTransport);
    fixture.driver.cx.router.state.store(Arc::new(state_with_pair(PEER, LOCAL)));
    fixture
}

#[tokio::test(start_paused = true)]
async fn adoption_fails_if_a_required_merge_has_no_link() {
    let mut fixture = damaged_fixture();
    let adopt = CopyAmendment::Adopt { sequence: 6, incarnation: 1, may_skip_merge: false };
    let (reply_tx, reply_rx) = oneshot::channel();
    fixture.driver.restart_after(Some((adopt, reply_tx)));
    fixture.resume();
    assert!(matches!(reply_rx.await.unwrap(), Err(AmendError::Merge(_))));
}

/// The warning that a newer copy exists depends on this.
#[tokio::test]
async fn damaged_copy_reports_its_last_sequence() {
    let mut fixture = damaged_fixture();
    fixture.driver.publish_report();
    assert_eq!(fixture.driver.cx.pairs.reports()[&JournalUid(7)].copy.sequence, Some(6));
}

fn view() -> RegisterView {
    let register = Some(Register::Committed(ActivationSequence::new(6).unwrap()));
    RegisterView { register, incarnation: Incarnation(1), adopted: None, holder: None }
}

/// Returns a driver that has just started to reset its copy.
fn syncing_fixture() -> Fixture {
    let local_state = LocalState {
        record: StateRecord { incarnation: Some(Incarnation(1)), ..stale_state().record },
        ..stale_state()
    };
    let mut fixture = Fixture::new(local_state);
    let marked = StateRecord { state: CopyState::Syncing, incarnation: Some(Incarnation(1)) };
    let read = Event::Read(view());
    fixture.step_machine(&[Event::Start, read, Event::Accepted, read, Event::Written(marked)]);
    assert_eq!(*fixture.driver.machine.phase(), Phase::Passive(PassivePhase::Syncing));
    fixture.register(1);
    fixture.driver.reset_copy();
    fixture
}

/// A full disk does not stop the node, because space may be freed later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_postpones_initial_sync() {
    let mut fixture = syncing_fixture();
    *fixture.open_error.lock() = Some(io::ErrorKind::StorageFull);
    fixture.finish_reset().await;
    assert_eq!(*fixture.driver.cx.failed.borrow(), None);
    assert!(matches!(fixture.driver.role, Role::Closed), "the session has ended");
    fixture.driver.step(Event::Read(view()));
    assert_eq!(*fixture.driver.machine.phase(), Phase::Passive(PassivePhase::Discovering));
    assert!(
        matches!(fixture.driver.role, Role::Closed)
            && fixture.driver.timers.contains_key(&Timer::Discovery)
    );
    let report = &fixture.driver.cx.pairs.reports()[&JournalUid(7)];
    assert_eq!(report.copy.reason.as_deref(), Some("not enough disk space for a copy"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_copy_reset_stops_node() {
    let mut fixture = syncing_fixture();
    *fixture.open_error.lock() = Some(io::ErrorKind::PermissionDenied);
    fixture.finish_reset().await;
    let failed = fixture.driver.cx.failed.borrow().clone().unwrap();
    assert_eq!(failed, "journal orders: failed to replace the local copy: permission denied");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_filling_during_sync_delays_retry() {
    let mut fixture = syncing_fixture();
    fixture.finish_reset().await;
    let Some(Stage::Receiving { listener, .. }) = fixture.driver.backup_stage() else {
        panic!("the copy is not open")
    };
    journal::listener::Listener::on_full(&**listener, true);
    assert!(!fixture.driver.cx.alarms.has_alarm(), "a full backup does not block publishers");
    // The active node times out the backup.
    fixture.driver.step(Event::ActiveLost);
    fixture.expect(Step::Close);
    fixture.resume();
    fixture.driver.step(Event::Read(view()));
    assert_eq!(*fixture.driver.machine.phase(), Phase::Passive(PassivePhase::Discovering));
    assert!(
        matches!(fixture.driver.role, Role::Closed)
            && fixture.driver.timers.contains_key(&Timer::Discovery)
    );
    let report = &fixture.driver.cx.pairs.reports()[&JournalUid(7)];
    assert_eq!(report.copy.reason.as_deref(), Some("not enough disk space for a copy"));
    assert_eq!(*fixture.driver.cx.failed.borrow(), None);
}

/// Makes the copy of a [`syncing_fixture`] complete.
fn complete_sync(fixture: &mut Fixture) {
    let sequence = ActivationSequence::new(6).unwrap();
    let valid =
        StateRecord { state: CopyState::Valid(sequence), incarnation: Some(Incarnation(1)) };
    fixture.step_machine(&[Event::SyncDone { sequence }, Event::Written(valid)]);
    assert_eq!(*fixture.driver.machine.phase(), Phase::Passive(PassivePhase::InSync));
}

/// After a failback, this node is an in-sync backup again before that timer expires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_timer_ends_with_its_session() {
    let mut fixture = syncing_fixture();
    fixture.finish_reset().await;
    complete_sync(&mut fixture);
    fixture.driver.step(Event::ActiveStopping);
    assert!(fixture.driver.timers.contains_key(&Timer::Takeover));
    fixture.driver.step(Event::SwitchedOver);
    assert!(!fixture.driver.timers.contains_key(&Timer::Takeover));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_alarm_removes_the_saved_copies_that_a_sync_does_not_need() {
    let (mut unaccepted, now) = (Fixture::new(stale_state()), lease_clock::now());
    unaccepted.step_machine(&[Event::Start, Event::Read(view())]);
    unaccepted.set_saved_copies(3);
    unaccepted.driver.cx.alarms.set_journal_full(true);
    assert_eq!(unaccepted.prune(now).await, 3, "the other copy may be lost");

    let mut fixture = syncing_fixture();
    fixture.finish_reset().await;
    fixture.set_saved_copies(3);
    assert_eq!(fixture.prune(now).await, 3);
    fixture.driver.cx.alarms.set_journal_full(true);
    assert_eq!(fixture.prune(now).await, 1);
    complete_sync(&mut fixture);
    assert_eq!(fixture.prune(now).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saved_copies_expire_after_a_day_in_sync_unless_unlimited() {
    let (mut fixture, start) = (syncing_fixture(), lease_clock::now());
    fixture.finish_reset().await;
    fixture.set_saved_copies(2);
    let day = |number: u64| start + Millis(number * disk_space::SAVED_COPY_LIFETIME.0);
    assert_eq!([fixture.prune(day(0)).await, fixture.prune(day(1)).await], [2, 2]);
    complete_sync(&mut fixture);
    assert_eq!(fixture.prune(day(1)).await, 2);
    let limit = fixture.driver.cx.settings.max_saved_copies.take();
    assert_eq!(fixture.prune(day(2)).await, 2);
    fixture.driver.cx.settings.max_saved_copies = limit;
    assert_eq!(fixture.prune(day(2)).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_that_runs_out_of_space_removes_the_newest_saved_copy_last() {
    let (mut fixture, now) = (syncing_fixture(), lease_clock::now());
    fixture.set_saved_copies(3);
    fixture.driver.cx.alarms.set_journal_full(true);
    let marked = StateRecord { state: CopyState::Syncing, incarnation: Some(Incarnation(1)) };
    *fixture.open_error.lock() = Some(io::ErrorKind::StorageFull);
    fixture.add_peer();
    for remaining in [1, 1, 0] {
        if remaining == 0 {
            fixture.driver.sync_retry.on_peer_verified();
        }
        fixture.finish_reset().await;
        fixture.driver.step(Event::Read(view()));
        assert_eq!(fixture.prune(now).await, remaining);
        fixture.step_machine(&[Event::Accepted, Event::Read(view()), Event::Written(marked)]);
        fixture.register(2);
        fixture.driver.reset_copy();
    }
    *fixture.open_error.lock() = None;
    fixture.finish_reset().await;
    assert!(matches!(fixture.driver.backup_stage(), Some(Stage::Receiving { .. })));
    assert!(!fixture.driver.sync_retry.is_disk_full());
    complete_sync(&mut fixture);
}

/// Returns a driver that is about to mark its copy as syncing.
fn accepted_fixture() -> Fixture {
    let local_state = LocalState {
        record: StateRecord { incarnation: Some(Incarnation(1)), ..stale_state().record },
        ..stale_state()
    };
    let mut fixture = Fixture::new(local_state);
    let read = Event::Read(view());
    fixture.step_machine(&[Event::Start, read, Event::Accepted]);
    fixture.register(1);
    fixture
}

/// The state machine does not advance until the write succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_write_is_retried_on_full_disk() {
    let mut fixture = accepted_fixture();
    *fixture.write_error.lock() = Some(io::ErrorKind::QuotaExceeded);
    fixture.driver.step(Event::Read(view()));
    let phase = *fixture.driver.machine.phase();
    for _ in 0..2 {
        fixture.handle_next_input(|input| matches!(input, Input::StateWriteDeferred(_))).await;
        assert_eq!(*fixture.driver.machine.phase(), phase, "the state machine waits");
        fixture.driver.tick();
        let retry_at = fixture.driver.deferred_write.unwrap().retry_at;
        assert!(retry_at.is_some_and(|at| at > lease_clock::now()), "the retry is delayed");
        fixture.driver.deferred_write.as_mut().unwrap().retry_at = Some(Millis(0));
        fixture.driver.tick();
    }
    fixture.handle_next_input(|input| matches!(input, Input::StateWriteDeferred(_))).await;
    *fixture.write_error.lock() = None;
    fixture.driver.deferred_write.as_mut().unwrap().retry_at = Some(Millis(0));
    fixture.driver.tick();
    fixture.handle_next_input(|input| matches!(input, Input::Event(Event::Written(_)))).await;
    assert_eq!(*fixture.driver.machine.phase(), Phase::Passive(PassivePhase::Syncing));
    assert_eq!(*fixture.driver.cx.failed.borrow(), None);
    fixture.finish_reset().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saved_copies_make_room_for_the_state_file() {
    let (mut fixture, now) = (accepted_fixture(), lease_clock::now());
    fixture.set_saved_copies(2);
    *fixture.write_error.lock() = Some(io::ErrorKind::StorageFull);
    fixture.driver.step(Event::Read(view()));
    fixture.handle_next_input(|input| matches!(input, Input::StateWriteDeferred(_))).await;
    assert_eq!(fixture.prune(now).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_copy_makes_room_for_the_state_file_while_the_other_node_is_active() {
    let mut fixture = accepted_fixture();
    let is_deferred = |input: &Input| matches!(input, Input::StateWriteDeferred(_));
    let retry = |driver: &Driver| driver.spawn_state_write(driver.deferred_write.unwrap().record);
    *fixture.write_error.lock() = Some(io::ErrorKind::StorageFull);
    fixture.driver.step(Event::Read(view()));
    fixture.handle_next_input(is_deferred).await;
    for _ in 0..2 {
        retry(&fixture.driver);
        fixture.handle_next_input(is_deferred).await;
    }
    fixture.add_peer();
    assert_eq!(fixture.driver.room_to_make(), None, "the active copy may need a repair");
    // Start again from the first failure.
    fixture.driver.sync_retry = disk_space::SyncRetry::default();
    fixture.driver.postpone_sync();
    fixture.driver.sync_retry.on_peer_verified();
    retry(&fixture.driver);
    fixture.handle_next_input(is_deferred).await;
    retry(&fixture.driver);
    fixture.handle_next_input(|input| matches!(input, Input::Event(Event::Written(_)))).await;
    assert_eq!(fixture.driver.room_to_make(), None, "the new copy is in use");
    fixture.finish_reset().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_does_not_wait_for_space_for_the_state_file() {
    let mut fixture = accepted_fixture();
    *fixture.write_error.lock() = Some(io::ErrorKind::StorageFull);
    fixture.driver.step(Event::Read(view()));
    let (reply_tx, reply_rx) = oneshot::channel();
    fixture.driver.sender.send(Input::Stop(reply_tx)).unwrap();
    tokio::time::timeout(TIMEOUT, fixture.driver.run(fixture.inputs)).await.unwrap();
    reply_rx.await.unwrap();
}

/// A full disk does not stop the node, but other write errors do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declarations_write_is_retried_on_full_disk() {
    let mut fixture = Fixture::new(stale_state());
    fixture
        .driver
        .handle_input(Input::DeclarationsWritten(Err(io::ErrorKind::StorageFull.into())))
        .await;
    assert_eq!(*fixture.driver.cx.failed.borrow(), None);
    assert!(fixture.driver.declarations.is_dirty(), "the write is still pending");
    fixture
        .driver
        .handle_input(Input::DeclarationsWritten(Err(io::ErrorKind::PermissionDenied.into())))
        .await;
    let failed = fixture.driver.cx.failed.borrow().clone().unwrap();
    assert!(failed.contains("permission denied"), "{failed}");
}

#[tokio::test]
async fn lapsed_lease_pauses_shard_until_renewed_or_given_up() {
    use std::task::{Context, Poll, Waker};

    let mut driver = Fixture::new(stale_state()).driver;
    let (token, duration) = (FencingToken(1), driver.lock_client.lease_duration);
    driver.lease.on_acquired(token, duration, Millis(0));
    driver.lease.deadline.grant(driver.lease.expires_at().unwrap());
    let check = |driver: &mut Driver, now| {
        driver.check_lease(Millis(now));
        driver.lease.deadline.poll_valid(&Context::from_waker(Waker::noop()), Millis(now))
    };
    assert_eq!(check(&mut driver, 2000), Poll::Pending);
    driver.on_renew_response(token, Millis(2000), Some(true));
    assert_eq!(check(&mut driver, 2100), Poll::Ready(true));
    let too_late = 2000 + duration.0 + Lease::GRACE.0;
    assert_eq!(check(&mut driver, too_late), Poll::Ready(false));
    driver.on_renew_response(token, Millis(too_late), Some(true));
    assert_eq!(check(&mut driver, too_late), Poll::Ready(false));
}

#[tokio::test]
async fn inbox_is_bounded_while_the_shard_is_not_started_or_paused() {
    use queue_shard::command::{Command, ShardEvent};

    for is_started in [false, true] {
        let fixture = Fixture::new(stale_state());
        let Driver { cx, uid, name, dir, io_progress, sender, .. } = &fixture.driver;
        let deadline = &fixture.driver.lease.deadline;
        fixture.resume();
        let (lease, sender) = (Arc::clone(deadline), sender.clone());
        let opened = ActiveJournal::open(cx, *uid, name, &**dir, io_progress, lease, sender);
        let mut active = opened.unwrap();
        if is_started {
            deadline.set_unlimited();
            active.serve(cx, deadline, 1);
            tokio::task::yield_now().await;
            deadline.grant(Millis(1));
            tokio::task::yield_now().await;
        }
        let batch = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..1000 {
            cx.pairs.post_commands(*uid, QueueId(1024), batch.clone());
        }
        cx.pairs.post_all(|| Command::Event(ShardEvent::NodeDisconnected(PEER)));
        let mut batches = std::collections::VecDeque::new();
        cx.pairs.inboxes()[0].drain_into(&mut batches);
        assert!((2..100).contains(&batches.len()), "{} batches", batches.len());
        assert!(matches!(batches[batches.len() - 1].commands[..], [Command::Event(_)]));
    }
}
