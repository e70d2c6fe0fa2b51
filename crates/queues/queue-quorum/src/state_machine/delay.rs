//! The store of a delay queue, which holds the messages of a delayed exchange.
//!
//! ```text
//!  publish ─► pending ── Tick ─► due ── all targets have confirmed ─► released
//!                └────────── cancelled or replaced ───────────────────────┘
//! ```
//!
//! The leader's forwarder routes the due messages. Because the log orders a cancellation against
//! the tick, a message is either cancelled or forwarded, never both.

use std::ops::RangeInclusive;

use message::delay::DelayRequest;
use message::properties::MessageExt as _;
use metadata::objects::exchange::SCHEDULE_EXCHANGE;
use model::cursor::Cursor;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use model::packed::{PackedMap, Row, SplitMap};
use model::time::{Millis, Timestamp};
use queue_core::effect::DeadLetterReason;
use queue_core::meta::{MessageMeta, SizeClass};
use queue_core::queue::browse::Stage;
use queue_shard::browse::Messages;
use queue_shard::command::{DeleteConditions, DeleteResult, MoveCommand, MoveStep};
use queue_shard::discards::DiscardReason;
use queue_shard::forwarder::{Backlog, Cause, ForwardMode};
use queue_shard::rpc::command::{PublishedMessage, QueueCommand};
use queue_shard::rpc::response::Reply;
use queue_shard::settings::{DelaySettings, TypeSettings};
use queue_shard::view::{ConsumerView, MessageTotals, QueueView};
use serde::{Deserialize, Serialize};

use super::Output;
use super::keys::{MessageKey, MessageKeys};
use super::stats::Stats;
use super::store::{Context, MessageStore, Published};

/// Ticks are due only at multiples of this, because each is a log entry and costs a sync.
const TICK_RESOLUTION_MS: u64 = 10;
/// Bounds the work of one tick, since a whole backlog can be due after an outage.
const MAX_DUE_PER_TICK: usize = 4096;
/// A new message that is due later than this is packed, and its body is not cached.
const CACHED_DELAY: Millis = Millis(10_000);

#[derive(Debug, Clone, Copy)]
struct DelayedMessage {
    seq: Seq,
    due_at: Timestamp,
    /// Body size.
    bytes: u32,
    properties: SizeClass,
}

impl Row<4> for DelayedMessage {
    fn to_columns(self) -> [u64; 4] {
        [self.seq.0, self.due_at.0, self.bytes.into(), u8::from(self.properties).into()]
    }

    fn from_columns([seq, due_at, bytes, class]: [u64; 4]) -> Self {
        let class = u8::try_from(class).ok().and_then(|class| SizeClass::try_from(class).ok());
        let (bytes, properties) =
            (u32::try_from(bytes).unwrap_or(u32::MAX), class.unwrap_or_default());
        Self { seq: Seq(seq), due_at: Timestamp(due_at), bytes, properties }
    }
}

impl DelayedMessage {
    fn is_due_soon(self, now: Timestamp) -> bool {
        self.due_at <= now + CACHED_DELAY
    }

    /// Listings and backups show the due time as the expiry time.
    fn meta(self) -> MessageMeta {
        MessageMeta {
            bytes: self.bytes,
            properties: self.properties,
            priority: 0,
            expires_at: Some(self.due_at),
            delivery_count: 0,
            delivered: false,
            dead_letter_reason: None,
        }
    }
}

/// The operation that a publish requests from a delay queue.
#[derive(Debug, Clone, Copy)]
enum Request {
    /// Adds a pending message, which replaces the one with the same `x-delay-id`.
    Schedule(DelayedMessage, Option<MessageKey>),
    /// Adds a message that was already due when it was backed up.
    RestoreDue(DelayedMessage),
    /// Cancels the pending message with this `x-delay-id`.
    Cancel(MessageKey),
}

impl Request {
    fn new(now: Timestamp, seq: Seq, publish: &PublishedMessage, settings: &DelaySettings) -> Self {
        // Publishers with different permissions share that exchange.
        let scope = (&*settings.exchange == SCHEDULE_EXCHANGE).then(|| publish.message.route());
        let key = |id: &[u8]| MessageKey::new(&[scope.unwrap_or_default(), id].concat());
        let (delay, id) = match publish.message.headers().and_then(DelayRequest::parse) {
            Some(DelayRequest::Cancel { id }) => return Self::Cancel(key(&id)),
            Some(DelayRequest::Schedule { delay, id }) => (delay, id),
            None => (Millis(0), None),
        };
        let delay = match publish.restored {
            // The TTL of a restored message is its remaining delay.
            Some(_) => publish.ttl.unwrap_or_default(),
            None if delay == Millis(0) && id.is_some() => delay,
            // Entry timestamps are rounded down, which must not make a message early.
            None => delay + Millis(1),
        };
        let message = DelayedMessage {
            seq,
            due_at: now + delay,
            bytes: u32::try_from(publish.message.body().len()).unwrap_or(u32::MAX),
            properties: SizeClass::from_len(publish.message.encoded_properties().len()),
        };
        if publish.restored.is_some_and(|state| state.dead_letter_reason.is_some()) {
            return Self::RestoreDue(message);
        }
        Self::Schedule(message, id.map(|id| key(&id)))
    }
}

/// Messages by sequence number and by due time. Snapshots contain only `by_seq`, all of it packed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "PackedMap<DelayedMessage, 4>", into = "PackedMap<DelayedMessage, 4>")]
struct MessageIndex {
    by_seq: SplitMap<DelayedMessage, 4>,
    /// Due time and sequence number.
    by_time: SplitMap<[u64; 2], 2, 2>,
    /// Total body size.
    bytes: u64,
}

impl From<MessageIndex> for PackedMap<DelayedMessage, 4> {
    fn from(index: MessageIndex) -> Self {
        index.by_seq.iter_from([0]).collect()
    }
}

impl From<PackedMap<DelayedMessage, 4>> for MessageIndex {
    fn from(by_seq: PackedMap<DelayedMessage, 4>) -> Self {
        let mut by_time: Vec<_> = by_seq.iter().map(|it| [it.due_at.0, it.seq.0]).collect();
        by_time.sort_unstable();
        let bytes = by_seq.iter().map(|message| u64::from(message.bytes)).sum();
        Self { by_seq: by_seq.into(), by_time: PackedMap::from_iter(by_time).into(), bytes }
    }
}

impl MessageIndex {
    fn len(&self) -> u64 {
        self.by_seq.count()
    }

    fn get(&self, seq: Seq) -> Option<DelayedMessage> {
        self.by_seq.get([seq.0])
    }

    /// The sequence numbers from `first` on.
    fn seqs(&self, first: Seq) -> impl Iterator<Item = Seq> {
        self.by_seq.iter_from([first.0]).map(|message| message.seq)
    }

    /// The due times and sequence numbers, in that order.
    fn times(&self) -> impl Iterator<Item = [u64; 2]> {
        self.by_time.iter_from([0; 2])
    }

    fn insert(&mut self, now: Timestamp, message: DelayedMessage) {
        self.by_seq.insert(message, message.is_due_soon(now));
        self.by_time.insert([message.due_at.0, message.seq.0], message.is_due_soon(now));
        self.bytes += u64::from(message.bytes);
    }

    fn remove(&mut self, seq: Seq) -> Option<DelayedMessage> {
        let message = self.by_seq.remove([seq.0])?;
        self.by_time.remove([message.due_at.0, seq.0]);
        self.bytes -= u64::from(message.bytes);
        Some(message)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DelayStore {
    pub(crate) settings: DelaySettings,
    pending: MessageIndex,
    /// The messages that wait for their targets.
    due: MessageIndex,
    /// The `x-delay-id` of the pending messages.
    keys: MessageKeys,
}

impl DelayStore {
    pub(crate) fn new(settings: DelaySettings) -> Self {
        Self {
            settings,
            pending: MessageIndex::default(),
            due: MessageIndex::default(),
            keys: MessageKeys::default(),
        }
    }

    /// Keeps only the messages whose bodies a salvage has found.
    pub(crate) fn retain(&mut self, is_stored: impl Fn(Seq) -> bool) {
        for index in [&mut self.pending, &mut self.due] {
            let stored = index.by_seq.iter_from([0]).filter(|message| is_stored(message.seq));
            *index = stored.collect::<PackedMap<_, 4>>().into();
        }
        self.keys.retain(is_stored);
    }

    /// Adds a salvaged publish, regardless of the limits. It does not cancel or replace a message:
    /// it may be a resent duplicate, which would remove a later one.
    pub(crate) fn add_salvaged(&mut self, now: Timestamp, seq: Seq, publish: &PublishedMessage) {
        match Request::new(now, seq, publish, &self.settings) {
            Request::Schedule(message, key) => _ = self.schedule(now, message, key),
            Request::RestoreDue(message) => self.due.insert(now, message),
            Request::Cancel(_) => {}
        }
    }

    /// Adds a pending message, and returns the one that had its key.
    fn schedule(
        &mut self,
        now: Timestamp,
        message: DelayedMessage,
        key: Option<MessageKey>,
    ) -> Option<Seq> {
        self.pending.insert(now, message);
        self.keys.insert(key?, message.seq)
    }

    /// Whether `new` is within the limits, or replaces a message without getting closer to one.
    fn fits(&self, new: DelayedMessage, key: Option<MessageKey>) -> bool {
        let DelaySettings { max_length, max_length_bytes, .. } = self.settings;
        let old = key.and_then(|key| self.pending.get(self.keys.get(key)?));
        if old.is_some_and(|old| new.bytes <= old.bytes || max_length_bytes.is_none()) {
            return true;
        }
        max_length.is_none_or(|max| self.pending.len() + self.due.len() < max)
            && max_length_bytes.is_none_or(|max| self.body_bytes() + u64::from(new.bytes) <= max)
    }

    fn take_pending(&mut self, seq: Seq) -> Option<DelayedMessage> {
        self.keys.release(seq, seq);
        self.pending.remove(seq)
    }

    /// Removes a message, and returns whether it was pending.
    fn cancel_pending(&mut self, cx: &mut Context<'_>, seq: Seq) -> bool {
        let is_pending = self.take_pending(seq).is_some();
        if is_pending {
            let reason = DiscardReason::DelayedCancelled;
            cx.outputs.push(Output::Discarded { reason, count: 1, seq: Some(seq) });
            cx.release(seq..=seq);
        }
        is_pending
    }

    /// Removes and returns all pending messages.
    fn discard_pending(&mut self, cx: &mut Context<'_>, reason: DiscardReason) -> MessageIndex {
        cx.outputs.push(Output::Discarded { reason, count: self.pending.len(), seq: None });
        self.keys = MessageKeys::default();
        std::mem::take(&mut self.pending)
    }

    fn tick(&mut self, cx: &mut Context<'_>) {
        let elapsed = self.pending.times().take_while(|[due_at, _]| *due_at <= cx.now.0);
        self.end_delays(cx, elapsed.take(MAX_DUE_PER_TICK).map(|[_, seq]| Seq(seq)).collect());
    }

    /// Makes the pending messages among `seqs` due, and returns them.
    fn end_delays(&mut self, cx: &mut Context<'_>, mut seqs: Vec<Seq>) -> Vec<Seq> {
        seqs.retain(|&seq| {
            let Some(message) = self.take_pending(seq) else { return false };
            self.due.insert(cx.now, message);
            cx.outputs.push(Output::Due { seq });
            true
        });
        seqs
    }

    /// The due and the pending messages after the due time and sequence number `after`, in that order.
    fn by_time(&self, after: [u64; 2]) -> Messages<'_> {
        let next = move |after: &[u64; 2]| {
            let indexes = [&self.due, &self.pending].into_iter();
            indexes.filter_map(|it| it.by_time.iter_from(*after).find(|key| key != after)).min()
        };
        Box::new(std::iter::successors(next(&after), next).filter_map(|[due_at, seq]| {
            let (seq, meta, stage) = self.describe(Seq(seq))?;
            Some((seq, MessageMeta { expires_at: Some(Timestamp(due_at)), ..meta }, stage))
        }))
    }

    /// The reply excludes the due messages: only the leader knows which were already forwarded.
    fn purge(&mut self, cx: &mut Context<'_>) {
        let pending = self.discard_pending(cx, DiscardReason::Purged);
        let due = std::mem::take(&mut self.due);
        cx.outputs.push(Output::DuePurged);
        cx.release_all(due.seqs(Seq(0)));
        cx.release_all(pending.seqs(Seq(0)));
        cx.reply(Reply::Purged(pending.len()));
    }

    fn describe(&self, seq: Seq) -> Option<(Seq, MessageMeta, Stage)> {
        if let Some(message) = self.pending.get(seq) {
            return Some((seq, message.meta(), Stage::Delayed));
        }
        // The backup format has no state for a due message, and stores it as an expired one.
        let DelayedMessage { bytes, properties, .. } = self.due.get(seq)?;
        let meta = MessageMeta::dead_letter(bytes, properties, DeadLetterReason::Expired);
        Some((seq, meta, Stage::DeadLetter))
    }
}

impl MessageStore for DelayStore {
    fn configure(&mut self, _: &mut Context<'_>, settings: &TypeSettings) {
        if let TypeSettings::Delay(settings) = settings {
            self.settings = settings.clone();
        }
    }

    fn publish(&mut self, cx: &mut Context<'_>, seq: Seq, publish: PublishedMessage) -> Published {
        match Request::new(cx.now, seq, &publish, &self.settings) {
            Request::Schedule(message, key) => {
                if publish.restored.is_none() && !self.fits(message, key) {
                    return Published::Refused;
                }
                let is_undelayed = publish.restored.is_none() && message.due_at == cx.now;
                if message.is_due_soon(cx.now) {
                    cx.outputs.push(Output::Stored { seq, publish });
                }
                if let Some(replaced) = self.schedule(cx.now, message, key) {
                    self.cancel_pending(cx, replaced);
                }
                if is_undelayed {
                    self.end_delays(cx, vec![seq]);
                }
                Published::Stored
            }
            Request::RestoreDue(message) => {
                self.due.insert(cx.now, message);
                cx.outputs.extend([Output::Stored { seq, publish }, Output::Due { seq }]);
                Published::Stored
            }
            Request::Cancel(key) => {
                if let Some(cancelled) = self.keys.get(key) {
                    self.cancel_pending(cx, cancelled);
                }
                Published::Executed
            }
        }
    }

    fn apply(&mut self, cx: &mut Context<'_>, _: &mut Stats, command: QueueCommand) {
        match command {
            QueueCommand::Tick => self.tick(cx),
            QueueCommand::Purge => self.purge(cx),
            QueueCommand::CancelDelayed { seq } => {
                let was_pending = self.cancel_pending(cx, seq);
                cx.reply(Reply::DelayedCancelled(was_pending));
            }
            // Without a list, the caller repeats the command until no message is left.
            QueueCommand::Move(MoveCommand {
                step: MoveStep::EndDelay(None), mut seqs, ..
            }) => {
                if seqs.is_empty() {
                    let earliest = self.pending.times().take(model::job::MAX_ENDED_DELAYS);
                    seqs.extend(earliest.map(|[_, seq]| Seq(seq)));
                }
                let ended = self.end_delays(cx, seqs);
                cx.reply(Reply::Moved(ended));
            }
            other => cx.ignore(&other),
        }
    }

    /// The due messages remain, so that the leader can finish forwarding them.
    fn delete(
        &mut self,
        cx: &mut Context<'_>,
        conditions: DeleteConditions,
        _: &[ConsumerId],
    ) -> DeleteResult {
        if conditions.empty.tolerance().is_some() && self.pending.len() > 0 {
            return DeleteResult::NotEmpty;
        }
        DeleteResult::Deleted(self.discard_pending(cx, DiscardReason::QueueDeleted).len())
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let [due_at, _] = self.pending.times().next()?;
        due_at.checked_next_multiple_of(TICK_RESOLUTION_MS).map(Timestamp)
    }

    fn message_size(&self, seq: Seq) -> Option<u64> {
        self.describe(seq).map(|(_, meta, _)| meta.size())
    }

    fn live_ranges(&self) -> Box<dyn Iterator<Item = RangeInclusive<Seq>> + '_> {
        Box::new(self.pending.seqs(Seq(0)).chain(self.due.seqs(Seq(0))).map(|seq| seq..=seq))
    }

    fn body_bytes(&self) -> u64 {
        self.pending.bytes + self.due.bytes
    }

    fn message_count(&self) -> u64 {
        self.pending.len()
    }

    fn view(&self, id: QueueId, _: Vec<ConsumerView>) -> QueueView {
        QueueView {
            id,
            delayed: self.pending.len(),
            delayed_bytes: self.pending.bytes,
            dead_letters: self.due.len(),
            dead_letter_bytes: self.due.bytes,
            ..QueueView::default()
        }
    }

    fn browse(&self, cursor: Cursor) -> Messages<'_> {
        let seqs: Box<dyn Iterator<Item = Seq>> = match cursor {
            Cursor::Due(after) => return self.by_time([after.due_ms, after.id]),
            Cursor::Range(range) => {
                let first_from = |first: Seq| {
                    let indexes = [&self.pending, &self.due].into_iter();
                    indexes.filter_map(|index| index.seqs(first).next()).min()
                };
                let first = first_from(Seq(range.first));
                let seqs = std::iter::successors(first, move |seq| first_from(seq.next()));
                Box::new(seqs.take_while(move |seq| seq.0 <= range.last))
            }
            // No message is ever ready.
            Cursor::Position(_) | Cursor::Since(_) => Box::new(std::iter::empty()),
        };
        Box::new(seqs.filter_map(|seq| self.describe(seq)))
    }

    fn backlog(&self) -> Option<&dyn Backlog> {
        Some(self)
    }

    fn letters(&self) -> Vec<(Seq, Cause)> {
        self.due.times().map(|[_, seq]| (Seq(seq), Cause::Due)).collect()
    }

    fn remove_letter(&mut self, cx: &mut Context<'_>, seq: Seq) {
        if self.due.remove(seq).is_some() {
            cx.release(seq..=seq);
        }
    }
}

impl Backlog for DelayStore {
    fn mode(&self) -> ForwardMode {
        ForwardMode::Delayed
    }

    fn letter_bytes(&self, seq: Seq) -> Option<u32> {
        self.due.get(seq).map(|message| message.bytes)
    }

    fn totals(&self) -> MessageTotals {
        MessageTotals { messages: self.due.len(), bytes: self.due.bytes }
    }

    fn arrived_by(&self, seq: Seq, message: &Message, _: Timestamp) -> Option<Timestamp> {
        let DelayRequest::Schedule { delay, .. } = DelayRequest::parse(message.headers()?)? else {
            return None;
        };
        self.due.get(seq)?.due_at.0.checked_sub(delay.0).map(Timestamp)
    }
}
