//! The batch loop of a shard.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use journal::op::Lsn;
use model::id::{QueueId, Seq};
use model::time::Millis;
use runtime::clock;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::command::{self, Batch, Command, ConfirmTarget, QueueOp, ShardEvent};
use crate::confirms::{ConfirmQueue, PendingConfirms};
use crate::context::ShardContext;
use crate::demand::DemandWatch;
use crate::floods::Floods;
use crate::memory::PoolKind;
use crate::queue_type::{Enqueued, Publisher, QueueType};
use crate::rpc::command::QueueCommand;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::Reply;
use crate::spec::QueueSpec;
use crate::sums::RunningSums;
use crate::view::{Scope, ShardView};

/// Number of commands after which the shard ends a batch and yields; a few milliseconds of work.
const MAX_BATCH_COMMANDS: usize = 8192;
/// The shard also yields after a batch that took this long, as few commands can cause much work.
const SLOW_BATCH: Millis = Millis(3);

/// How often the shard checks for a condition that does not wake it.
const POLL_INTERVAL: Millis = Millis(20);

/// The index in `Shard::types` of the type whose queues write to the shard's journal.
const LOCAL_TYPE: usize = 0;

/// Owns a set of queues and applies the commands posted to its inbox.
#[derive(Debug)]
pub struct Shard {
    pub cx: ShardContext,
    types: Vec<Box<dyn QueueType>>,
    /// The index in `types` of each queue that is not of the local type.
    type_indexes: HashMap<QueueId, usize>,
    confirms: ConfirmQueue,
    /// Each waits until its LSN is durable; see [`ShardContext::batch_replies`].
    replies: VecDeque<(Lsn, (ReplyTo, Reply))>,
    floods: Floods,
    demand: DemandWatch,
    sums: RunningSums,
    submitted_lsn: Lsn,
    stop_reply: Option<oneshot::Sender<Vec<(QueueId, Seq)>>>,
}

impl Shard {
    /// Creates a shard. `local_type` is flushed last and also receives the commands for unknown
    /// queues.
    pub fn new(cx: ShardContext, local_type: impl QueueType + 'static) -> Self {
        Self {
            cx,
            types: vec![Box::new(local_type)],
            type_indexes: HashMap::new(),
            confirms: ConfirmQueue::default(),
            replies: VecDeque::new(),
            floods: Floods::default(),
            demand: DemandWatch::default(),
            sums: RunningSums::default(),
            submitted_lsn: Lsn::default(),
            stop_reply: None,
        }
    }

    /// Registers another queue type. A queue is run by the first type that accepts it.
    #[must_use]
    pub fn with_type(mut self, queue_type: impl QueueType + 'static) -> Self {
        self.types.push(Box::new(queue_type));
        self
    }

    /// Processes batches until [`Command::Stop`] arrives.
    ///
    /// The future is boxed so that it is compiled, and optimised, with this crate.
    pub fn run(self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(self.process_batches())
    }

    async fn process_batches(mut self) {
        let (mut batches, mut processed) = (VecDeque::new(), 0);
        let inbox = Arc::clone(&self.cx.inbox);
        let (mut timer, mut timer_at) = (pin!(tokio::time::sleep(Duration::ZERO)), None);
        self.wait_until_current(&mut batches).await;
        loop {
            if self.stop_reply.is_none() {
                inbox.drain_into(&mut batches);
                processed += self.process_batch(&mut batches);
            }
            if let Some(reply_tx) = self.stop_reply.take() {
                let highest_delivered =
                    self.types.iter().flat_map(|queues| queues.highest_delivered()).collect();
                inbox.close();
                command::send_reply(reply_tx, highest_delivered);
                return;
            }
            // Keeps a busy shard from starving connections on the same thread.
            if processed >= MAX_BATCH_COMMANDS || self.cx.journal.now() >= self.cx.now + SLOW_BATCH
            {
                processed = 0;
                tokio::task::yield_now().await;
            } else {
                tokio::task::consume_budget().await;
            }
            if !batches.is_empty() {
                continue;
            }
            if !self.confirms.is_empty() || !self.replies.is_empty() || self.cx.should_evict() {
                inbox.wake_on_next_sync();
                if self.cx.journal.durable() != self.cx.durable_lsn {
                    continue;
                }
            }
            // An alarm releases the replies, but does not wake the shard.
            let poll_at = (!self.replies.is_empty()).then(|| self.cx.now + POLL_INTERVAL);
            let first = self.cx.deadlines.first().map(|(deadline, _)| *deadline);
            // Setting a timer can cost a system call, so an earlier one is left to expire.
            if let Some(deadline) =
                [first, poll_at, self.floods.deadline()].into_iter().flatten().min()
                && timer_at.is_none_or(|at| deadline < at || at <= self.cx.now)
            {
                let wait = deadline.0.saturating_sub(self.cx.journal.now().0);
                timer.as_mut().reset(Instant::now() + Duration::from_millis(wait));
                timer_at = Some(deadline);
            }
            // The next batch checks both the inbox and the deadlines.
            tokio::select! {
                biased;
                () = inbox.notified() => {}
                () = &mut timer, if timer_at.is_some() => timer_at = None,
            }
        }
    }

    /// Waits until the cluster time is known and the metadata is current, so that no message is
    /// discarded by an unchecked clock or a removed policy, or until the shard is stopped. Meanwhile
    /// it serves statistics, and collects other commands in `held`.
    async fn wait_until_current(&mut self, held: &mut VecDeque<Batch>) {
        let (inbox, mut batches) = (Arc::clone(&self.cx.inbox), VecDeque::new());
        while !(clock::is_set() && self.cx.cluster.has_current_metadata()) {
            inbox.set_paused(true);
            inbox.drain_into(&mut batches);
            for batch in batches.drain(..) {
                match batch.commands[..] {
                    [Command::ViewAll { .. } | Command::Stop { .. }] => self.apply_commands(batch),
                    _ => held.push_back(batch),
                }
            }
            if self.stop_reply.is_some() {
                return;
            }
            let interval = Duration::from_millis(POLL_INTERVAL.0);
            drop(tokio::time::timeout(interval, inbox.notified()).await);
        }
        inbox.set_paused(false);
        // The queues were restored with an estimate of the time, from which `x-expires` would count.
        self.cx.now = self.cx.journal.now();
        inbox.drain_into(held);
        // Only the newest settings of a queue apply, also to the commands that arrived before them.
        let mut configured = BTreeSet::new();
        held.make_contiguous().reverse();
        held.retain(|batch| batch.configured_queue().is_none_or(|id| configured.insert(id)));
        held.make_contiguous().reverse();
        let mut restored = self.types[LOCAL_TYPE].queue_ids();
        restored.sort_unstable();
        held.make_contiguous().sort_by_key(|batch| {
            batch.configured_queue().is_none_or(|id| restored.binary_search(&id).is_err())
        });
        for id in restored {
            self.handle(id, QueueOp::Request(QueueCommand::Touch, ReplyTo::None));
        }
    }

    /// Returns the number of commands processed. Input beyond the limit stays in `batches`.
    fn process_batch(&mut self, batches: &mut VecDeque<Batch>) -> usize {
        self.cx.now = self.cx.journal.now();
        let mut processed = 0;
        while processed < MAX_BATCH_COMMANDS
            && let Some(batch) = batches.pop_front()
        {
            processed += batch.commands.len();
            self.apply_commands(batch);
        }
        self.fire_deadlines();
        self.resume_waiting();
        self.flush();
        for queues in &mut self.types {
            queues.on_batch_end();
        }
        self.send_confirms();
        self.floods.release(self.cx.now, |id| self.types[LOCAL_TYPE].is_outrun(self.cx.now, id));
        self.cx.outboxes.flush();
        self.cx.totals.add(&mut self.cx.pending_counters);
        processed
    }

    /// Applies the commands of one sender and collects their confirms.
    pub fn apply_commands(&mut self, batch: Batch) {
        self.floods.on_batch(self.cx.now, &batch);
        let Batch { connection, bytes, commands } = batch;
        let mut pending = PendingConfirms { connection, bytes, ..PendingConfirms::default() };
        let mut needs_sync = false;
        for command in commands {
            match command {
                Command::Publish(mut enqueue) => {
                    if let ConfirmTarget::Forwarder(receipt) = &mut enqueue.confirm_target {
                        receipt.on_arrived();
                    }
                    let connection = pending.connection.as_ref();
                    let publisher = Publisher { connection, is_charged: bytes > 0 };
                    let index = self.type_index(enqueue.queue);
                    match self.types[index].publish(&mut self.cx, publisher, enqueue) {
                        Enqueued::Decided { target, refusal, needs_sync: durable } => {
                            needs_sync |= durable;
                            match refusal {
                                None => pending.add(target),
                                Some(cause) => target.refuse(pending.connection.as_deref(), cause),
                            }
                        }
                        Enqueued::Deferred { bytes } => pending.bytes -= bytes,
                    }
                }
                Command::Queue(id, op) => self.handle(id, op),
                Command::Demand(id, request) => {
                    let queues = &self.types[self.type_index(id)];
                    self.demand.add(id, request);
                    self.demand.update(id, || queues.wants_messages(id));
                }
                Command::Open(spec) => self.open(*spec),
                Command::Event(event) => self.broadcast(event),
                // Cancelled requests must cost nothing, because no limit counts them.
                Command::ViewAll { reply_tx, .. } if reply_tx.is_closed() => {}
                Command::ViewAll { scope, reply_tx } => {
                    command::send_reply(reply_tx, self.view(&scope));
                }
                Command::Stop { reply_tx } => self.stop_reply = Some(reply_tx),
            }
        }
        if pending.bytes > 0 || pending.has_recipients() {
            self.cx.batch_confirms.push((pending, needs_sync));
        }
    }

    fn type_index(&self, id: QueueId) -> usize {
        self.type_indexes.get(&id).copied().unwrap_or(LOCAL_TYPE)
    }

    fn open(&mut self, spec: QueueSpec) {
        let index = self.types.iter().position(|queues| queues.accepts(&spec));
        let index = index.expect("a queue type is registered for every placement");
        if index != LOCAL_TYPE {
            self.type_indexes.insert(spec.id, index);
        }
        self.sums.on_changed(spec.id);
        self.types[index].open(&mut self.cx, spec);
    }

    fn handle(&mut self, id: QueueId, op: QueueOp) {
        let index = self.type_index(id);
        self.sums.on_changed(id);
        if let QueueOp::Remove = op {
            self.type_indexes.remove(&id);
            self.demand.update(id, || None);
        }
        match op {
            QueueOp::Configure(spec) if !self.types[index].accepts(&spec) => {
                self.change_type(index, *spec);
            }
            op => self.types[index].handle(&mut self.cx, id, op),
        }
        if !self.cx.resumed.is_empty() {
            for batch in std::mem::take(&mut self.cx.resumed) {
                self.apply_commands(batch);
            }
        }
    }

    /// Passes a queue that has become a Raft group from the type at `index` to the one for groups.
    fn change_type(&mut self, index: usize, spec: QueueSpec) {
        let id = spec.id;
        if let Some(client) = self.types[index].hand_over(&mut self.cx, &spec) {
            self.open(spec);
            let index = self.type_index(id);
            self.types[index].take_over(&mut self.cx, id, client);
        }
    }

    fn broadcast(&mut self, event: ShardEvent) {
        self.sums = RunningSums::default();
        let already_dirty = self.cx.dirty.len();
        for queues in self.types.iter_mut().rev() {
            queues.on_shard_event(&mut self.cx, event);
        }
        // Keeps the flush order independent of the order in which types were registered.
        self.cx.dirty[already_dirty..].sort_unstable();
    }

    fn view(&mut self, scope: &Scope) -> ShardView {
        let Self { cx, types, type_indexes, sums, .. } = self;
        let all = || types.iter().flat_map(|queues| queues.queue_ids()).collect();
        let view = |id| types[type_indexes.get(&id).copied().unwrap_or(LOCAL_TYPE)].view(cx, id);
        let mut ids: Vec<QueueId> = match scope {
            Scope::All => all(),
            Scope::Only(ids) => ids.to_vec(),
            Scope::Sums | Scope::Counts => {
                cx.dirty.iter().for_each(|id| sums.on_changed(*id));
                let view = sums.view((&cx.router.state(), cx.now), all, view);
                let counts = matches!(scope, Scope::Counts).then(|| sums.counts());
                return ShardView { counts: counts.unwrap_or_default(), ..view };
            }
        };
        // Views are large, so sort the IDs instead.
        ids.sort_unstable();
        let mut queues = Vec::with_capacity(ids.len());
        queues.extend(ids.into_iter().filter_map(view));
        let deleted = types.iter().flat_map(|queues| queues.deleted_views(cx)).collect();
        ShardView { queues, deleted, ..ShardView::default() }
    }

    /// Ticks the queues whose deadlines have passed.
    fn fire_deadlines(&mut self) {
        while let Some(&(deadline, id)) = self.cx.deadlines.first()
            && deadline <= self.cx.now
        {
            self.cx.deadlines.pop_first();
            self.handle(id, QueueOp::Tick);
        }
    }

    /// Resumes queues that wait for memory, while their pool has capacity.
    fn resume_waiting(&mut self) {
        for kind in [PoolKind::Reads, PoolKind::DeadLetters] {
            while let Some(id) = self.cx.next_to_resume(kind) {
                self.handle(id, QueueOp::Resume);
            }
        }
    }

    /// Flushes the queues that changed in this batch, submits their operations as one journal write
    /// and schedules the batch's confirms.
    fn flush(&mut self) {
        let mut dirty = std::mem::take(&mut self.cx.dirty);
        let mut has_puts = false;
        // Local queues go last, so that they do not delay traffic to other nodes.
        for is_local in [false, true] {
            for &id in &dirty {
                let index = self.type_index(id);
                if (index == LOCAL_TYPE) == is_local {
                    has_puts |= self.types[index].flush(&mut self.cx, id);
                }
            }
        }
        let mut lsn = Lsn::default();
        if !self.cx.ops.is_empty() {
            tracing::trace!(target: "message_path", "journal");
            let next = Vec::with_capacity(self.cx.ops.len().min(1024));
            let ops = std::mem::replace(&mut self.cx.ops, next);
            lsn = if self.may_defer_write() {
                self.cx.journal.submit_deferred(ops)
            } else {
                self.cx.journal.submit(ops)
            };
            self.submitted_lsn = lsn;
        }
        self.replies.extend(self.cx.batch_replies.drain(..).map(|it| (self.submitted_lsn, it)));
        for id in dirty.drain(..) {
            let index = self.type_index(id);
            self.types[index].on_submitted(&mut self.cx, id, lsn);
            self.demand.update(id, || self.types[index].wants_messages(id));
            self.sums.on_changed(id);
        }
        debug_assert!(self.cx.dirty.is_empty(), "a queue was marked dirty during the flush");
        self.cx.dirty = dirty;
        while let Some(id) = self.cx.pop_excess_pin() {
            self.types[LOCAL_TYPE].handle(&mut self.cx, id, QueueOp::Unpin);
        }
        for (pending, needs_sync) in self.cx.batch_confirms.drain(..) {
            if needs_sync && has_puts {
                self.confirms.push(lsn, pending);
            } else {
                self.confirms.send_or_defer(pending);
            }
        }
    }

    /// Whether this batch has publishes, and no sender waits for them or for a reply.
    fn may_defer_write(&self) -> bool {
        let ShardContext { batch_confirms, batch_replies, .. } = &self.cx;
        !batch_confirms.is_empty()
            && batch_confirms.iter().all(|(pending, _)| pending.can_wait())
            && batch_replies.is_empty()
    }

    /// Sends the confirms covered by the durable watermark, then evicts bodies if the cache is over
    /// budget.
    fn send_confirms(&mut self) {
        let durable = self.cx.journal.durable();
        let advanced = durable != self.cx.durable_lsn;
        if advanced {
            self.cx.durable_lsn = durable;
            self.confirms.on_durable(durable);
        }
        // On a full disk, the watermark stays behind the publishes that wait for space.
        while let Some((_, (reply_to, reply))) =
            self.replies.pop_front_if(|(lsn, _)| *lsn <= durable || self.cx.cluster.has_alarm())
        {
            reply_to.send(reply);
        }
        if (advanced || std::mem::take(&mut self.cx.bodies_loaded)) && self.cx.should_evict() {
            self.evict();
        }
    }

    /// Shrinks the cache to 7/8 of its budget. The margin avoids visiting all queues in every
    /// batch.
    fn evict(&mut self) {
        self.sums = RunningSums::default();
        let budget = self.cx.budget.cached;
        let target_bytes = budget - budget / 8;
        let queues =
            self.types.iter().map(|queues| queues.queue_count()).sum::<usize>().max(1) as u64;
        // The first pass lets a few busy queues exceed an equal share; the second enforces it.
        for shares in [queues.min(16), queues] {
            if self.cx.usage.cached <= target_bytes {
                return;
            }
            for queue_type in &mut self.types {
                queue_type.evict(&mut self.cx, target_bytes / shares);
            }
        }
    }
}
