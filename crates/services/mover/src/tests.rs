//! Tests of moves between scripted queues, in virtual time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use admin_api::browse::{BrowsedMessage, MessageState};
use admin_api::moves::SkipReasons;
use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command as MetadataCommand, DeclareQueue};
use metadata::objects::user::{HashingAlgorithm, User};
use model::cursor::{Cursor, SeqRange};
use model::flow::FlowReason;
use model::id::{NodeId, Seq};
use model::message::Message;
use queue_shard::command::{ConfirmTarget, Enqueue, MoveCommand, MoveStep, QueueCounts, QueueOp};
use queue_shard::rpc::command::{Admission, QueueCommand};
use queue_shard::rpc::response::Reply;
use runtime::memory::MemoryBudget;
use tokio::time::sleep;

use super::*;
use crate::transfer::BATCH_MESSAGES;

const ID: ConnectionId = ConnectionId(7);
const SESSION: &str = "mqtt-subscription-victimqos1";

/// The queues `source` and `target`. The body of a message is its sequence number.
#[derive(Default)]
struct Queues {
    state: State,
    has_alarm: bool,
    memory: MemoryBudget,
    /// The messages of the source, and who holds them.
    source: BTreeMap<u64, Option<ConnectionId>>,
    target: Vec<u64>,
    /// The target refuses messages once it has this many.
    capacity: Option<usize>,
    /// Which of the next publishes find the target unavailable.
    lost_publishes: VecDeque<bool>,
    /// Which of the next move steps are applied without a reply.
    lost_replies: VecDeque<bool>,
    /// The routing key of the messages in the source.
    routing_key: &'static str,
    /// Replaces the messages of the source, under the same numbers, just before the next move step.
    next_routing_key: Option<&'static str>,
}

impl Queues {
    fn publish(&mut self, enqueue: Enqueue) {
        let ConfirmTarget::Forwarder(receipt) = enqueue.confirm_target else {
            panic!("no receipt")
        };
        assert!(enqueue.persistent && enqueue.admission == Admission::MovedIfRoom);
        assert_eq!(enqueue.content.message().routing_key(), self.routing_key);
        if self.lost_publishes.pop_front() != Some(true) {
            let fits = self.capacity.is_none_or(|capacity| self.target.len() < capacity);
            let seq = u64::from_le_bytes(enqueue.content.message().body().try_into().unwrap());
            self.target.extend(fits.then_some(seq));
            receipt.complete(fits);
        }
    }

    fn apply_move(&mut self, MoveCommand { connection, step, mut seqs }: MoveCommand) -> Reply {
        self.routing_key = self.next_routing_key.take().unwrap_or(self.routing_key);
        seqs.retain(|seq| match (step, self.source.get_mut(&seq.0)) {
            (MoveStep::Acquire, Some(holder)) => *holder.get_or_insert(connection) == connection,
            (MoveStep::Remove, Some(holder)) => *holder == Some(connection),
            (MoveStep::Delete | MoveStep::Parked(_) | MoveStep::EndDelay(_), _) | (_, None) => {
                false
            }
        });
        for seq in seqs.iter().filter(|_| step == MoveStep::Remove) {
            assert!(self.target.contains(&seq.0), "{seq} is removed without a confirm");
            self.source.remove(&seq.0);
        }
        let is_lost = self.lost_replies.pop_front() == Some(true);
        if is_lost { Reply::NoQueue } else { Reply::Moved(seqs) }
    }

    fn ready(&self) -> Vec<u64> {
        self.source.iter().filter(|(_, holder)| holder.is_none()).map(|(seq, _)| *seq).collect()
    }
}

impl MoveHost for Mutex<Queues> {
    fn state(&self) -> Arc<State> {
        Arc::new(self.lock().state.clone())
    }

    fn hold(&self, _: &Queue, _: &Queue) -> Option<FlowCause> {
        self.lock().has_alarm.then(|| FlowReason::DiskAlarm.into())
    }

    fn memory_pool(&self) -> Pool {
        self.lock().memory.moves.clone()
    }

    fn max_message_bytes(&self) -> u64 {
        16 << 20
    }

    fn post(&self, _: QueueId, commands: Vec<Command>) {
        let mut queues = self.lock();
        for command in commands {
            match command {
                Command::Publish(enqueue) => queues.publish(enqueue),
                Command::Queue(_, QueueOp::Request(QueueCommand::Move(command), reply_to)) => {
                    reply_to.send(queues.apply_move(command));
                }
                Command::Queue(_, QueueOp::Request(QueueCommand::Count, reply_to)) => {
                    let ready = queues.ready().len() as u64;
                    let counts = QueueCounts {
                        ready,
                        consumers: 0,
                        is_draining: false,
                        is_forwarding: false,
                    };
                    reply_to.send(Reply::Counted(counts));
                }
                Command::Queue(
                    _,
                    QueueOp::Request(QueueCommand::Detach { connection, detach }, _),
                ) => {
                    for seq in &detach.acquired {
                        if let Some(holder) = queues.source.get_mut(&seq.0) {
                            holder.take_if(|holder| *holder == connection);
                        }
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }

    async fn browse(&self, query: BrowseQuery) -> Result<Page, BrowseError> {
        sleep(Duration::from_millis(10)).await;
        let Cursor::Range(range) = query.cursor else { panic!("not a range") };
        let queues = self.lock();
        let last = range.last.min(queues.source.keys().next_back().copied().unwrap_or(0));
        let seqs = queues.source.keys().filter(|seq| (range.first..=last).contains(*seq));
        let to_message = |seq: &u64| BrowsedMessage {
            seq: Seq(*seq),
            state: MessageState::Ready,
            delivered: false,
            durable: true,
            delivery_count: 0,
            ttl: None,
            arrived_at: None,
            body_bytes: 8,
            message: Message::from_parts("", queues.routing_key, &[0, 0], &seq.to_le_bytes()),
        };
        let messages: Vec<BrowsedMessage> = seqs.take(query.max_messages).map(to_message).collect();
        let newest = messages.last().filter(|_| messages.len() == query.max_messages);
        let next = newest.map(|newest| SeqRange { first: newest.seq.0 + 1, last });
        Ok(Page { messages, next })
    }
}

struct Fixture {
    queues: Arc<Mutex<Queues>>,
    mover: Mover,
}

fn request() -> MoveRequest {
    MoveRequest {
        vhost: "/".into(),
        source: "source".into(),
        destination: Some("target".into()),
        ..MoveRequest::default()
    }
}

impl Fixture {
    /// The source has the messages `1..=count`.
    fn new(count: u64) -> Self {
        Self::with_arguments(count, &FieldTable::default())
    }

    /// Like [`Self::new`], and declares the queues with `arguments`.
    fn with_arguments(count: u64, arguments: &FieldTable) -> Self {
        let tags = vec!["administrator".into()];
        let user = DefaultUser {
            name: "guest".into(),
            password_hash: String::new(),
            hashing_algorithm: HashingAlgorithm::Sha256,
            tags,
        };
        let declare = |name: &str| {
            MetadataCommand::DeclareQueue(DeclareQueue {
                vhost: "/".into(),
                name: name.into(),
                generated: false,
                durable: true,
                auto_delete: false,
                exclusive_owner: None,
                arguments: arguments.clone(),
                user: "guest".into(),
                home: NodeId(1),
                members: Vec::new(),
                offline_members: Vec::new(),
            })
        };
        let mut state = State::new();
        for command in
            boot::commands("/", user).into_iter().chain(["source", "target", SESSION].map(declare))
        {
            state.apply(command).unwrap();
        }
        let source = (1..=count).map(|seq| (seq, None)).collect();
        let queues = Arc::new(Mutex::new(Queues { state, source, ..Queues::default() }));
        Self { queues, mover: Mover::new("node".into()) }
    }

    fn start(&self, id: ConnectionId, request: MoveRequest) -> Result<MoveStatus, Refusal> {
        let access = MoveHost::state(&*self.queues).access("guest", &request.vhost)?;
        let user = Principal::internal(&access.user);
        self.mover.start(Arc::clone(&self.queues), id, user, access, request)
    }

    async fn wait_until(&self, condition: impl Fn(&MoveStatus) -> bool) -> MoveStatus {
        loop {
            if let Some(status) = self.mover.status(ID, false).filter(&condition) {
                return status;
            }
            sleep(Duration::from_millis(3)).await;
        }
    }

    async fn finished(&self) -> MoveStatus {
        self.wait_until(|status| status.finished_at.is_some()).await
    }

    async fn run(&self, request: MoveRequest) -> MoveStatus {
        self.start(ID, request).unwrap();
        self.finished().await
    }

    /// The ready messages of the source, and the messages of the target.
    fn contents(&self) -> (Vec<u64>, Vec<u64>) {
        let queues = self.queues.lock();
        (queues.ready(), queues.target.clone())
    }
}

#[tokio::test(start_paused = true)]
async fn reused_sequence_numbers_are_read_again() {
    let fixture = Fixture::new(3);
    fixture.queues.lock().next_routing_key = Some("published after a restart");
    let status = fixture.run(request()).await;
    assert_eq!((status.moved, status.possible_duplicates), (3, 0));
    assert_eq!(fixture.contents(), (vec![], vec![1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn move_ends_at_the_last_message_that_existed_at_its_start() {
    let count = 2 * BATCH_MESSAGES as u64 + 5;
    let fixture = Fixture::new(count);
    fixture.start(ID, request()).unwrap();
    fixture.wait_until(|status| status.moved > 0).await;
    fixture.queues.lock().source.insert(count + 1, None);
    let status = fixture.finished().await;
    assert_eq!(
        (status.state, status.total, status.moved),
        (MoveState::Completed, Some(count), count)
    );
    assert_eq!(fixture.contents(), (vec![count + 1], (1..=count).collect()));
}

#[tokio::test(start_paused = true)]
async fn only_selected_ready_messages_are_moved_up_to_the_limit() {
    let fixture = Fixture::new(6);
    fixture.queues.lock().source.insert(2, Some(ConnectionId(1)));
    let ids = Some(BTreeSet::from([0, 2, 3, 5, 6]));
    let status = fixture.run(MoveRequest { ids, limit: Some(2), ..request() }).await;
    let skipped = SkipReasons { not_found: 1, not_ready: 1, ..SkipReasons::default() };
    assert_eq!((status.moved, status.skipped, status.skip_reasons), (2, 2, skipped));
    assert_eq!(fixture.contents(), (vec![1, 4, 6], vec![3, 5]));

    let fixture = Fixture::new(1);
    let ids = Some(BTreeSet::from([1, 1 << 40, u64::MAX]));
    let status = fixture.run(MoveRequest { ids, ..request() }).await;
    assert_eq!((status.moved, status.skip_reasons.not_found), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn replay_skips_messages_that_were_not_dead_lettered() {
    let fixture = Fixture::new(2);
    let status = fixture.run(MoveRequest { destination: None, ..request() }).await;
    assert_eq!((status.state, status.skip_reasons.not_dead_lettered), (MoveState::Completed, 2));
    assert_eq!(fixture.contents(), (vec![1, 2], vec![]));
}

#[tokio::test(start_paused = true)]
async fn lost_replies_and_an_unavailable_target_are_retried() {
    let fixture = Fixture::new(4);
    fixture.queues.lock().lost_replies = [true, false, true].into();
    fixture.queues.lock().lost_publishes = [false, true, true, true, true].into();
    let status = fixture.run(request()).await;
    assert_eq!((status.state, status.moved, status.skipped), (MoveState::Completed, 4, 0));
    assert_eq!(status.possible_duplicates, 5, "four lost confirms and one lost removal reply");
    assert_eq!(fixture.contents(), (vec![], vec![1, 2, 3, 4]));
    assert!(fixture.queues.lock().source.is_empty());
}

#[tokio::test(start_paused = true)]
async fn stopped_move_puts_back_what_the_target_has_not_confirmed() {
    let delete = MetadataCommand::DeleteQueue {
        vhost: "/".into(),
        name: "target".into(),
        id: None,
        term: None,
    };
    let revoke = MetadataCommand::DeletePermission { vhost: "/".into(), user: "guest".into() };
    for (change, error) in [
        (None, Some("target queue 'target' is full; gave up after 30 seconds")),
        (Some(delete), Some("destination queue 'target' was deleted")),
        (Some(revoke), Some("read access to queue 'source' in vhost '/' refused for user 'guest'")),
        (None, None),
    ] {
        let fixture = Fixture::new(3);
        fixture.queues.lock().capacity = Some(1);
        fixture.start(ID, request()).unwrap();
        fixture.wait_until(|status| status.waiting.is_some()).await;
        if let Some(command) = change {
            fixture.queues.lock().state.apply(command).unwrap();
        }
        fixture.mover.status(ID, error.is_none());
        let status = fixture.finished().await;
        let state = if error.is_some() { MoveState::Failed } else { MoveState::Cancelled };
        assert_eq!((status.state, status.error.as_deref(), status.moved), (state, error, 1));
        assert_eq!(fixture.contents(), (vec![2, 3], vec![1]));
    }
}

/// The target discards what it refuses, like a queue whose node has not applied a new policy yet.
#[tokio::test(start_paused = true)]
async fn full_target_is_asked_to_refuse_whatever_its_overflow_mode() {
    let mut arguments = FieldTable::default();
    for (key, value) in [("x-overflow", "reject-publish-dlx"), ("x-dead-letter-exchange", "dlx")] {
        arguments.insert(key.into(), AMQPValue::LongString(value.into()));
    }
    let fixture = Fixture::with_arguments(3, &arguments);
    fixture.queues.lock().capacity = Some(1);
    let status = fixture.run(request()).await;
    assert_eq!((status.state, status.moved, status.possible_duplicates), (MoveState::Failed, 1, 0));
    assert_eq!(fixture.contents(), (vec![2, 3], vec![1]));
}

#[tokio::test(start_paused = true)]
async fn move_waits_for_as_long_as_an_alarm_lasts() {
    let fixture = Fixture::new(1);
    fixture.queues.lock().has_alarm = true;
    fixture.start(ID, request()).unwrap();
    sleep(Duration::from_mins(10)).await;
    assert_eq!(fixture.contents(), (vec![1], vec![]));
    fixture.queues.lock().has_alarm = false;
    assert_eq!(fixture.finished().await.state, MoveState::Completed);
}

#[tokio::test(start_paused = true)]
async fn batch_is_charged_to_the_memory_budget_until_the_move_ends() {
    let fixture = Fixture::new(1);
    fixture.queues.lock().capacity = Some(0);
    let pool = fixture.queues.memory_pool();
    let other_moves = pool.charge(pool.capacity());
    fixture.start(ID, request()).unwrap();
    sleep(Duration::from_mins(10)).await;
    let waiting = fixture.mover.status(ID, false).unwrap().waiting;
    assert_eq!(waiting.as_deref(), Some("other moves are using the memory budget"));

    drop(other_moves);
    assert!(pool.used() > 16 << 20, "the unread page may contain the largest message");
    let full = Some("target queue 'target' is full");
    fixture.wait_until(|status| status.waiting.as_deref() == full).await;
    assert!((1..1024).contains(&pool.used()), "{} bytes for one small message", pool.used());

    fixture.queues.lock().capacity = None;
    assert_eq!((fixture.finished().await.moved, pool.used()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn users_leave_places_for_each_other_and_for_administrators() {
    let fixture = Fixture::new(0);
    let access = MoveHost::state(&*fixture.queues).access("guest", "/").unwrap();
    let started = |name: String| {
        let user = User {
            name: name.into(),
            tags: vec!["management".into()],
            ..User::clone(&access.user)
        };
        let mut access = access.clone();
        access.user = Arc::new(user);
        let start = |_: &usize| {
            let (queues, user) = (Arc::clone(&fixture.queues), Principal::internal(&access.user));
            fixture.mover.start(queues, ID, user, access.clone(), request()).is_ok()
        };
        (0..MAX_RUNNING).filter(start).count()
    };
    assert_eq!([0, 1, 2, 3, 4].map(|number| started(format!("user{number}"))), [2, 2, 2, 2, 0]);
    fixture.start(ID, request()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_and_excess_moves_are_refused() {
    let fixture = Fixture::new(0);
    let code = |request| fixture.start(ID, request).unwrap_err().code;
    assert_eq!(code(MoveRequest { destination: Some("source".into()), ..request() }), 406);
    assert_eq!(code(MoveRequest { destination: Some("absent".into()), ..request() }), 404);
    assert_eq!(code(MoveRequest { source: "absent".into(), ..request() }), 404);
    for round in 0..MAX_FINISHED {
        for index in 0..MAX_RUNNING {
            fixture.start(ConnectionId((round * MAX_RUNNING + index) as u64), request()).unwrap();
        }
        assert_eq!(code(request()), 541);
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(fixture.mover.list().len(), MAX_FINISHED + MAX_RUNNING);
}

#[tokio::test(start_paused = true)]
async fn only_an_administrator_moves_messages_into_the_session_of_another_user() {
    let fixture = Fixture::new(0);
    let request = || MoveRequest { destination: Some(SESSION.into()), ..request() };
    let mut access = MoveHost::state(&*fixture.queues).access("guest", "/").unwrap();
    access.user = Arc::new(User { tags: vec!["management".into()], ..User::clone(&access.user) });
    let (queues, user) = (Arc::clone(&fixture.queues), Principal::internal(&access.user));
    assert_eq!(fixture.mover.start(queues, ID, user, access, request()).unwrap_err().code, 403);
    fixture.start(ID, request()).unwrap();
}
