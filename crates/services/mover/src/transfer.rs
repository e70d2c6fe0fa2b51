//! The task that performs one move.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use admin_api::browse::{BrowseError, BrowseQuery, BrowsedMessage, Page};
use admin_api::moves::{MoveRequest, MoveState, MoveStatus, SkipReasons, check_permissions};
use admin_api::set_aside;
use auth::Principal;
use message::set_aside::Label;
use metadata::access::Access;
use metadata::effective::QueueSettings;
use metadata::objects::queue::{Queue, QueueKind};
use metadata::refusal::Refusal;
use metadata::state::State;
use model::cursor::{Cursor, SeqRange};
use model::id::{ConnectionId, QueueId, Seq};
use model::message::Message;
use model::settings::Deduplication;
use model::settings::Overflow;
use queue_core::command::Detach;
use queue_shard::command::{Command, ConfirmTarget, Content, Enqueue, MoveCommand, MoveStep};
use queue_shard::dead_letter::replay;
use queue_shard::forwarder::ForwardReceipt;
use queue_shard::returning;
use queue_shard::router::Router;
use queue_shard::rpc::command::{Admission, QueueCommand};
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;
use runtime::memory::Reservation;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::MoveHost;
use crate::filter::Filter;
use model::send_window::{RetryDelay, SendWindow};

/// Maximum messages in a batch. A batch also ends at [`Page::TARGET_BYTES`].
pub(crate) const BATCH_MESSAGES: usize = 1024;
/// How many times a batch can be in memory: its page, the copies, and either the second page of a
/// classic queue or the commands for a remote target.
const BATCH_MEMORY_FACTOR: u64 = 3;
/// How long the source may take to respond before a request is repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A move fails after this long without progress if a queue is unavailable.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_mins(5);
/// A move fails after this long without progress if a target is full.
const FULL_TIMEOUT: Duration = Duration::from_secs(30);

/// An authorised request, with its queues resolved.
#[derive(Debug)]
pub(crate) struct Plan {
    user: Principal,
    /// When the user's backend last authorised the move.
    authorized_at: Instant,
    access: Access,
    source: Arc<Queue>,
    /// `None` for a replay.
    destination: Option<Arc<Queue>>,
    ids: Option<BTreeSet<u64>>,
    filter: Filter,
    /// That of the source.
    deduplication: Option<Deduplication>,
    limit: u64,
}

impl Plan {
    pub(crate) fn new(
        state: &State,
        user: Principal,
        access: Access,
        request: MoveRequest,
    ) -> Result<Self, Refusal> {
        let MoveRequest { vhost, source, destination, ids, group, reason, limit, .. } = request;
        let filter = Filter::new(group, reason)?;
        check_permissions(state, &access, &source)?;
        if destination.as_ref() == Some(&source) {
            return Err(Refusal::invalid(
                "the source and the destination must be different queues",
            ));
        }
        let source = match state.queue(&vhost, &source).filter(|it| it.is_set_aside_store()) {
            Some(store) => Arc::clone(store),
            None => state.check_use_queue(&vhost, &source, None, None)?,
        };
        if !source.kind.capabilities().destructive_reads {
            return Err(Refusal::invalid(format!(
                "cannot move or replay messages out of stream '{}' in vhost '{vhost}', because \
                 only retention removes them; copy them with a shovel",
                source.name
            )));
        }
        let find = |name: String| {
            access.check_session(state, &name)?;
            let missing = || Refusal::not_found(format!("no queue '{name}' in vhost '{vhost}'"));
            let queue = state.queue(&vhost, &name).ok_or_else(missing)?;
            queue.check_client_access().map(|()| Arc::clone(queue))
        };
        let destination = destination.map(find).transpose()?;
        let limit = limit.unwrap_or(u64::MAX);
        Ok(Self {
            user,
            authorized_at: Instant::now(),
            access,
            deduplication: state.effective_queue(&source).deduplication,
            source,
            destination,
            ids,
            filter,
            limit,
        })
    }

    /// Checks that the user may still perform the move, and that its queues still exist.
    async fn check(&mut self, state: &State) -> Result<(), Stop> {
        check_exists(state, &self.source, "source")?;
        if let Some(destination) = &self.destination {
            check_exists(state, destination, "destination")?;
        }
        self.check_access(state).await.map_err(|refusal| Stop::Failed(refusal.text))
    }

    async fn check_access(&mut self, state: &State) -> Result<(), Refusal> {
        self.user.check_not_expired()?;
        self.access.refresh(state);
        self.destination.iter().try_for_each(|it| self.access.check_session(state, &it.name))?;
        let check = |access: &Access| check_permissions(state, access, &self.source.name);
        let interval = self.user.recheck_interval();
        if interval.is_some_and(|interval| self.authorized_at.elapsed() >= interval) {
            self.user.reauthorize_vhost(&self.access.vhost).await?;
            self.user.reauthorize(&self.access, check).await?;
            self.authorized_at = Instant::now();
        }
        check(&self.access)
    }

    /// The part of `rest` to browse next; `None` if it has no selected message.
    fn next_range(&self, rest: SeqRange) -> Option<SeqRange> {
        let Some(ids) = &self.ids else { return Some(rest) };
        let first = *ids.range(rest.first..).next()?;
        // Reading the messages between distant IDs would take longer than another request.
        let last = *ids.range(first..=first.saturating_add(BATCH_MESSAGES as u64)).next_back()?;
        Some(SeqRange { first, last })
    }

    /// Chooses up to `room` messages from a page of `range`.
    fn select(&self, state: &State, range: SeqRange, page: &Page, room: u64) -> Batch {
        let mut batch = Batch { rest: page.next, ..Batch::default() };
        let mut found = 0;
        for BrowsedMessage { seq, message, .. } in &page.messages {
            if batch.copies.len() as u64 == room {
                let newest = page.messages.last().map_or(seq.0, |newest| newest.seq.0);
                let last = page.next.map_or(newest, |next| next.last);
                batch.rest = Some(SeqRange { first: seq.0, last });
                break;
            }
            if self.ids.as_ref().is_none_or(|ids| ids.contains(&seq.0)) {
                found += 1;
                if self.filter.matches(state, &self.source, self.destination.is_none(), message) {
                    batch.copies.extend(self.address(state, *seq, message, &mut batch.skipped));
                }
            }
        }
        if let Some(ids) = &self.ids {
            let next = batch.rest.map(|rest| rest.first).or(range.last.checked_add(1));
            let examined =
                ids.range(range.first..).take_while(|id| next.is_none_or(|at| **id < at));
            batch.skipped.not_found = examined.count() as u64 - found;
            batch.rest = next.map(|first| SeqRange { first, ..SeqRange::ALL });
        }
        batch
    }

    /// Builds the copy of a message, or counts why the message is skipped.
    fn address(
        &self,
        state: &State,
        seq: Seq,
        message: &Message,
        skipped: &mut SkipReasons,
    ) -> Option<MessageCopy> {
        let label = Label::read(message).filter(|_| self.source.is_set_aside_store());
        let copy = |target: &Arc<Queue>, origin| {
            let detached = label.map(|_| Label::detach(message));
            let message = replay::moved_copy(detached.as_ref().unwrap_or(message), origin);
            let message = returning::mark(message, &self.source.name, self.deduplication.as_ref());
            Some(MessageCopy { seq, target: Arc::clone(target), message })
        };
        if let Some(destination) = &self.destination {
            return copy(destination, None);
        }
        // A message that was set aside still has its exchange and routing key.
        let (vhost, origin) =
            (&self.source.vhost, replay::origin(message).filter(|_| label.is_none()));
        let Some(name) = label.map(|it| it.source).or(origin.map(|it| it.queue)) else {
            skipped.not_dead_lettered += 1;
            return None;
        };
        let is_delayed =
            label.is_some_and(|it| it.reason == model::set_aside::Reason::DelayedUnroutable);
        // Another user may have the client ID by now, or the name of an exclusive queue.
        let has_new_owner = label.and_then(|it| it.owner).is_some_and(|owner| {
            let session = model::mqtt::parse_session_queue(name);
            session.and_then(|(id, _)| state.session_owner(vhost, id)).as_deref() != Some(owner)
        });
        match if is_delayed { state.waiting_queue(vhost, name) } else { state.queue(vhost, name) } {
            None => skipped.queue_deleted += 1,
            // Its delay is negative now, so the exchange routes it at once.
            Some(target) if is_delayed => return copy(target, None),
            // The session would discard a message to which it has not subscribed again.
            Some(target)
                if label.is_some()
                    && model::mqtt::is_subscription_queue(name)
                    && !Router::reaches_session(state, message, target) =>
            {
                skipped.queue_deleted += 1;
            }
            Some(target) if target.id == self.source.id => skipped.same_queue += 1,
            Some(target)
                if has_new_owner
                    || target.is_internal()
                    || self.access.check_session(state, name).is_err() =>
            {
                skipped.access_refused += 1;
            }
            Some(target) => return copy(target, origin),
        }
        None
    }
}

fn check_exists(state: &State, queue: &Queue, role: &str) -> Result<(), Stop> {
    let deleted = || Stop::Failed(format!("{role} queue '{}' was deleted", queue.name));
    state.queue_by_id(queue.id).map(drop).ok_or_else(deleted)
}

/// Before cluster version 2, a full target would drop its oldest messages for the moved ones.
fn check_refuses_overflow(state: &State, target: &Queue) -> Result<(), Stop> {
    let drops = |it: QueueSettings| {
        it.overflow == Overflow::DropHead && it.max_length.or(it.max_bytes).is_some()
    };
    if state.has_safeguards()
        || target.kind == QueueKind::Stream
        || !drops(state.effective_queue(target))
    {
        return Ok(());
    }
    Err(Stop::Failed(format!(
        "target queue '{}' would drop messages at its length limit; finalise the upgrade first",
        target.name
    )))
}

/// The exchange, routing key, properties and body of a message in `page`.
fn content(page: &Page, seq: Seq) -> Option<(&str, &str, &[u8], &[u8])> {
    let index = page.messages.binary_search_by_key(&seq, |entry| entry.seq).ok()?;
    let message = &page.messages[index].message;
    Some((message.exchange(), message.routing_key(), message.encoded_properties(), message.body()))
}

/// A message of the source as its target will store it.
#[derive(Debug)]
struct MessageCopy {
    seq: Seq,
    target: Arc<Queue>,
    message: Message,
}

/// The messages chosen from one page.
#[derive(Debug, Default)]
struct Batch {
    copies: VecDeque<MessageCopy>,
    skipped: SkipReasons,
    /// Where to continue; `None` after the last batch.
    rest: Option<SeqRange>,
}

/// Why a move ends early.
#[derive(Debug)]
enum Stop {
    Cancelled,
    Failed(String),
}

/// A condition that may pass, and how long to wait for that.
#[derive(Debug)]
struct Stall {
    reason: String,
    timeout: Duration,
}

/// The retries since the last progress.
#[derive(Debug)]
struct Backoff {
    since: Instant,
    delay: RetryDelay,
}

impl Backoff {
    fn new() -> Self {
        Self { since: Instant::now(), delay: RetryDelay::default() }
    }
}

/// A running move. However it ends, dropping it puts its messages back and publishes the result.
pub(crate) struct Transfer<H: MoveHost> {
    host: Arc<H>,
    connection: ConnectionId,
    plan: Plan,
    status: watch::Sender<MoveStatus>,
    /// The messages that may be acquired in the source.
    held: BTreeSet<Seq>,
    result: Result<(), Stop>,
}

impl<H: MoveHost> Transfer<H> {
    pub(crate) fn new(
        host: Arc<H>,
        connection: ConnectionId,
        plan: Plan,
        status: watch::Sender<MoveStatus>,
    ) -> Self {
        let result = Err(Stop::Failed("the move was interrupted; start it again".to_owned()));
        Self { host, connection, plan, status, held: BTreeSet::new(), result }
    }

    pub(crate) async fn run(mut self) {
        self.result = self.move_all().await;
        if self.put_back() {
            // A move that is started right after this one must find the messages ready.
            drop(timeout(RetryDelay::MAX, self.count_ready()).await);
        }
    }

    async fn move_all(&mut self) -> Result<(), Stop> {
        let (mut rest, mut backoff) = (Some(SeqRange::ALL), Backoff::new());
        while let Some(range) = rest.and_then(|rest| self.plan.next_range(rest))
            && self.room() > 0
        {
            let destination = self.plan.destination.clone();
            self.wait_until_allowed(destination.as_slice(), &mut backoff).await?;
            let mut memory = self.reserve_memory().await?;
            // After a failure the page is read again, because a queue that has lost its newest
            // messages may give their sequence numbers to others.
            match self.acquire_batch(range).await? {
                Ok(batch) => {
                    let bytes: usize =
                        batch.copies.iter().map(|copy| copy.message.encoded_len()).sum();
                    memory.resize(BATCH_MEMORY_FACTOR * bytes as u64);
                    rest = batch.rest;
                    self.on_progress(0, batch.skipped);
                    self.deliver(batch.copies).await?;
                    self.put_back();
                    backoff = Backoff::new();
                }
                Err(stall) => {
                    drop(memory);
                    self.pause(&mut backoff, stall).await?;
                }
            }
        }
        Ok(())
    }

    /// Reserves memory for the largest possible batch, because the size of a page is unknown until
    /// it has been read.
    async fn reserve_memory(&self) -> Result<Reservation, Stop> {
        let pool = self.host.memory_pool();
        if pool.available() == 0 {
            let reason = "other moves are using the memory budget".to_owned();
            self.status.send_modify(|status| status.waiting = Some(reason));
        }
        let page_bytes = Page::TARGET_BYTES as u64 + self.host.max_message_bytes();
        let (user, bytes) = (&self.plan.user, BATCH_MEMORY_FACTOR * page_bytes);
        let reserve = if user.is_administrator() {
            pool.reserve(bytes).with_priority()
        } else {
            pool.share(&user.name).reserve(bytes)
        };
        self.unless_cancelled(reserve).await
    }

    /// The number of messages that the limit still allows.
    fn room(&self) -> u64 {
        self.plan.limit.saturating_sub(self.status.borrow().moved)
    }

    /// Reads the next page of `range` and acquires its selected messages.
    async fn acquire_batch(&mut self, range: SeqRange) -> Result<Result<Batch, Stall>, Stop> {
        if self.status.borrow().total.is_none() {
            let selected = match &self.plan.ids {
                Some(ids) => Some(ids.len() as u64),
                None => self.unless_cancelled(self.count_ready()).await?,
            };
            let Some(selected) = selected else { return Ok(Err(self.source_unavailable())) };
            self.status.send_modify(|status| status.total = Some(selected.min(self.plan.limit)));
        }
        let query = BrowseQuery {
            queue: self.plan.source.id,
            cursor: Cursor::Range(range),
            max_messages: BATCH_MESSAGES,
            max_body_bytes: None,
        };
        let mut page = match self.unless_cancelled(Box::pin(self.host.browse(query))).await? {
            Ok(page) => page,
            Err(error @ BrowseError::Unreadable { .. }) => {
                return Err(Stop::Failed(error.to_string()));
            }
            Err(error) => {
                let stall = self.source_unavailable();
                return Ok(Err(Stall { reason: format!("{}: {error}", stall.reason), ..stall }));
            }
        };
        let (state, Plan { user, access, source, .. }) = (self.host.state(), &self.plan);
        if source.is_set_aside_store() {
            let checked = set_aside::retain_readable(user, access, &state, &mut page);
            if let Err(refusal) = self.unless_cancelled(checked).await? {
                return Ok(Err(Stall { reason: refusal.text, timeout: UNAVAILABLE_TIMEOUT }));
            }
        }
        let mut batch = self.plan.select(&state, range, &page, self.room());
        if batch.copies.is_empty() {
            return Ok(Ok(batch));
        }
        let seqs: Vec<Seq> = batch.copies.iter().map(|copy| copy.seq).collect();
        self.held.extend(&seqs);
        let acquired = self.unless_cancelled(self.request(MoveStep::Acquire, &seqs)).await?;
        let Some(acquired) = acquired else { return Ok(Err(self.source_unavailable())) };
        batch.copies.retain(|copy| acquired.binary_search(&copy.seq).is_ok());
        batch.skipped.not_ready = (seqs.len() - batch.copies.len()) as u64;
        if !self.unless_cancelled(self.is_unchanged(query, &page, &acquired)).await? {
            self.put_back();
            return Ok(Err(self.source_unavailable()));
        }
        Ok(Ok(batch))
    }

    /// Whether the acquired messages are the ones in `page`. A queue with one copy that restarted after
    /// the page was read may have given the numbers of unstored messages to new ones.
    async fn is_unchanged(&self, query: BrowseQuery, page: &Page, acquired: &[Seq]) -> bool {
        if self.plan.source.has_raft_group() {
            return true;
        }
        let Ok(current) = Box::pin(self.host.browse(query)).await else { return false };
        acquired.iter().all(|seq| content(page, *seq) == content(&current, *seq))
    }

    /// Enqueues acquired messages in their targets, and removes each from the source once its
    /// target has confirmed it.
    async fn deliver(&mut self, copies: VecDeque<MessageCopy>) -> Result<(), Stop> {
        let (mut window, mut backoff) = (SendWindow::new(copies), Backoff::new());
        while !window.is_empty() {
            let mut targets: Vec<_> = window.iter().map(|copy| Arc::clone(&copy.target)).collect();
            targets.dedup_by_key(|target| target.id);
            let state = self.wait_until_allowed(&targets, &mut backoff).await?;
            let count = window.len();
            window.backlog_mut().retain(|copy| state.queue_by_id(copy.target.id).is_some());
            let queue_deleted = (count - window.len()) as u64;
            let (mut confirmed, mut stall) = (Vec::new(), None);
            // Cancellation does not interrupt this: a message whose confirm is ignored would be
            // duplicated.
            for (number, target, mut receipt) in self.enqueue(&mut window) {
                let result = loop {
                    if let Ok(result) = timeout(RetryDelay::MAX, &mut receipt).await {
                        break result;
                    }
                    let reason = format!("target queue '{}' has not responded", target.name);
                    self.status.send_modify(|status| status.waiting = Some(reason));
                };
                let (problem, timeout) = match result {
                    Ok(false) => ("is full", FULL_TIMEOUT),
                    Err(_) => {
                        self.count_possible_duplicates(1);
                        ("is unavailable", UNAVAILABLE_TIMEOUT)
                    }
                    Ok(true) => {
                        confirmed.extend(window.on_confirmed(number).map(|copy| copy.seq));
                        continue;
                    }
                };
                stall.get_or_insert_with(|| {
                    let reason = format!("target queue '{}' {problem}", target.name);
                    Stall { reason, timeout }
                });
                window.on_failed(number);
            }
            if !confirmed.is_empty() || queue_deleted > 0 {
                let skipped = SkipReasons { queue_deleted, ..SkipReasons::default() };
                self.on_progress(confirmed.len() as u64, skipped);
                let removed = self.remove(&confirmed).await;
                self.count_possible_duplicates(confirmed.len() - removed.as_ref().unwrap_or(&0));
                removed?;
                backoff = Backoff::new();
            }
            if let Some(stall) = stall {
                self.pause(&mut backoff, stall).await?;
            }
        }
        Ok(())
    }

    /// Posts the copies that the window allows. Returns the send number, target and receipt of each.
    fn enqueue(
        &self,
        window: &mut SendWindow<MessageCopy>,
    ) -> Vec<(u64, Arc<Queue>, oneshot::Receiver<bool>)> {
        let mut commands: BTreeMap<QueueId, Vec<Command>> = BTreeMap::new();
        let mut receivers = Vec::new();
        while let Some((number, MessageCopy { seq, target, message })) = window.send() {
            let (receipt, receiver) = ForwardReceipt::channel(*seq, target.id);
            let options = Router::delivery_options(message);
            receivers.push((number, Arc::clone(target), receiver));
            commands.entry(target.id).or_default().push(Command::Publish(Enqueue {
                queue: target.id,
                content: Content::Owned(message.clone()),
                // A quorum queue, a restore or a move may have stored the message durably whatever
                // its delivery mode.
                persistent: true,
                priority: options.priority,
                ttl: options.ttl,
                restored: None,
                admission: if self.plan.destination.is_some() {
                    Admission::MovedIfRoom
                } else {
                    Admission::Replayed
                },
                confirm_target: ConfirmTarget::Forwarder(Box::new(receipt)),
            }));
        }
        for (target, commands) in commands {
            self.host.post(target, commands);
        }
        receivers
    }

    /// Removes confirmed messages from the source, and returns how many are known to be removed.
    /// Those that the source has put back after a failure stay there as duplicates.
    async fn remove(&mut self, seqs: &[Seq]) -> Result<usize, Stop> {
        let mut backoff = Backoff::new();
        let removed = loop {
            // A journal pair forgets the holders even in a planned handover. Acquiring again is
            // safe: each activation numbers new messages in the range of its own term, so these
            // numbers cannot refer to other messages.
            if self.plan.source.is_paired() {
                self.post_to_source(self.step_command(MoveStep::Acquire, seqs), ReplyTo::None);
            }
            if let Some(removed) = self.request(MoveStep::Remove, seqs).await {
                break removed.len();
            }
            check_exists(&self.host.state(), &self.plan.source, "source")?;
            self.pause(&mut backoff, self.source_unavailable()).await?;
        };
        for seq in seqs {
            self.held.remove(seq);
        }
        Ok(removed)
    }

    /// Makes the messages that are still acquired ready again. Returns whether there may be any.
    fn put_back(&mut self) -> bool {
        if self.held.is_empty() {
            return false;
        }
        let detach =
            Box::new(Detach { acquired: std::mem::take(&mut self.held), ..Detach::default() });
        self.post_to_source(
            QueueCommand::Detach { connection: self.connection, detach },
            ReplyTo::None,
        );
        true
    }

    fn post_to_source(&self, command: QueueCommand, reply_to: ReplyTo) {
        let source = self.plan.source.id;
        self.host.post(source, vec![Command::request(source, command, reply_to)]);
    }

    async fn call_source(&self, command: QueueCommand) -> Option<Reply> {
        let (reply_to, reply_rx) = ReplyTo::channel();
        self.post_to_source(command, reply_to);
        timeout(REQUEST_TIMEOUT, reply_rx).await.ok()?.ok()
    }

    fn step_command(&self, step: MoveStep, seqs: &[Seq]) -> QueueCommand {
        QueueCommand::Move(MoveCommand { connection: self.connection, step, seqs: seqs.to_vec() })
    }

    /// Returns the listed messages that the move now holds, or that were removed. With `None`, the
    /// source is unavailable or the reply was lost, and the step may have been applied.
    async fn request(&self, step: MoveStep, seqs: &[Seq]) -> Option<Vec<Seq>> {
        let reply = self.call_source(self.step_command(step, seqs)).await?;
        if let Reply::Moved(seqs) = reply { Some(seqs) } else { None }
    }

    /// The number of ready messages in the source; `None` if it is unavailable.
    async fn count_ready(&self) -> Option<u64> {
        let reply = self.call_source(QueueCommand::Count).await?;
        if let Reply::Counted(counts) = reply { Some(counts.ready) } else { None }
    }

    fn source_unavailable(&self) -> Stall {
        let reason = format!("source queue '{}' is unavailable", self.plan.source.name);
        Stall { reason, timeout: UNAVAILABLE_TIMEOUT }
    }

    fn count_possible_duplicates(&self, count: usize) {
        self.status.send_modify(|status| status.possible_duplicates += count as u64);
    }

    fn on_progress(&self, moved: u64, skipped: SkipReasons) {
        self.status.send_modify(|status| {
            status.moved += moved;
            status.add_skipped(skipped);
            status.waiting = None;
        });
    }

    /// Checks that the move may continue, and waits for as long as one of `targets` is held. Returns
    /// the state that was checked.
    async fn wait_until_allowed(
        &mut self,
        targets: &[Arc<Queue>],
        backoff: &mut Backoff,
    ) -> Result<Arc<State>, Stop> {
        loop {
            if self.status.borrow().state != MoveState::Running {
                return Err(Stop::Cancelled);
            }
            let state = self.host.state();
            self.plan.check(&state).await?;
            targets.iter().try_for_each(|target| check_refuses_overflow(&state, target))?;
            let hold = targets.iter().find_map(|target| self.host.hold(&self.plan.source, target));
            let Some(cause) = hold else { return Ok(state) };
            let reason = format!("publishes are blocked: {cause}");
            self.pause(backoff, Stall { reason, timeout: Duration::MAX }).await?;
            backoff.since = Instant::now();
        }
    }

    /// Waits before a retry, or fails the move if the stall has lasted too long.
    async fn pause(&self, backoff: &mut Backoff, stall: Stall) -> Result<(), Stop> {
        let Stall { reason, timeout } = stall;
        if backoff.since.elapsed() >= timeout {
            let seconds = timeout.as_secs();
            return Err(Stop::Failed(format!("{reason}; gave up after {seconds} seconds")));
        }
        self.status.send_modify(|status| status.waiting = Some(reason));
        self.unless_cancelled(sleep(backoff.delay.take())).await
    }

    async fn unless_cancelled<T>(&self, step: impl Future<Output = T>) -> Result<T, Stop> {
        let mut status = self.status.subscribe();
        tokio::select! {
            biased;
            output = step => Ok(output),
            _ = status.wait_for(|status| status.state != MoveState::Running) => Err(Stop::Cancelled),
        }
    }
}

impl<H: MoveHost> Drop for Transfer<H> {
    fn drop(&mut self) {
        self.put_back();
        let (state, error) = match std::mem::replace(&mut self.result, Ok(())) {
            Ok(()) => (MoveState::Completed, None),
            Err(Stop::Cancelled) => (MoveState::Cancelled, None),
            Err(Stop::Failed(error)) => (MoveState::Failed, Some(error)),
        };
        self.status.send_modify(|status| {
            tracing::info!(
                id = %status.id, vhost = %status.vhost, queue = %status.source, result = ?state,
                moved = status.moved, skipped = status.skipped, error = error.as_deref(),
                "move ended"
            );
            (status.state, status.error, status.waiting) = (state, error, None);
            status.finished_at = Some(runtime::clock::system_time_ms());
        });
    }
}
