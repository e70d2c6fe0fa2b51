//! The messages that have a group key, and the choice of the group that is served next.
//!
//! ```text
//!  messages   a1 b2 a3 a4 c5 │ d6 a7 e8      ready, in order of arrival
//!                            └ cursor        waits at a new key while the table is full
//!  table      a: 1 3 4   b: 2   c: 5         the messages before the cursor, by group
//!  eligible   b c                            groups within their limits, in serving order
//! ```
//!
//! The table limits the look-ahead in keys, not in messages, so no number of messages of one key
//! hides another. The cursor *admits* messages to it strictly in order, so a group's first message
//! in the table is its oldest.

mod listing;
mod messages;
pub(crate) mod protection;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::capacity::shrink_if_sparse;
use model::id::Seq;
use model::scheduling::{GroupId, GroupMode, GroupRules};
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

use self::messages::{Keyed, KeyedMessages};
use self::protection::{DropRank, Protection};
use crate::delayed::DelayedMessages;
use crate::message::Message;
use crate::rate::RateLimiter;

/// Bounds the work of one step. A tick continues it.
const MAX_ADMITTED_AT_ONCE: u32 = 4096;

/// The source of the next delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// The first of the messages without a key.
    Keyless,
    Keyed(Seq),
}

/// Why a message stops being ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// It leaves the queue.
    Discard,
    /// It occupies its group, but does not count towards the rate.
    Move,
    Delivery,
}

/// The state of a message that has been taken from its group, and may return to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Hold {
    Unsettled,
    Delayed,
    /// Delayed until an operator decides.
    Parked,
}

/// Groups with a lower rank are served first.
type Rank = (u64, u64);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Status {
    /// Only a change of the group's messages can make it eligible.
    #[default]
    Blocked,
    Eligible(Rank),
    /// The group waits for its rate. An empty one is kept until then, because a publisher could
    /// otherwise evade the rate with one message at a time.
    Timed(Timestamp),
    Unused,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Group {
    /// The value of [`Groups::turns`] when the group was created or last served.
    turn: u64,
    limiter: RateLimiter,
    /// Since when the group has been served without finishing a message.
    busy_since: Option<Timestamp>,
    /// The admitted ready messages, oldest first.
    #[serde(skip)]
    ready: VecDeque<Seq>,
    #[serde(skip)]
    unsettled: u64,
    /// The body size of each message that waits for a retry, except a parked one.
    #[serde(skip)]
    delayed: BTreeMap<Seq, u32>,
    #[serde(skip)]
    is_parked: bool,
    /// The total body size of `ready` and `delayed`.
    #[serde(skip)]
    bytes: u64,
    #[serde(skip)]
    status: Status,
}

impl Group {
    /// The number of messages that wait for a retry, or are parked.
    fn waiting(&self) -> u64 {
        self.delayed.len() as u64 + u64::from(self.is_parked)
    }

    fn has_held(&self) -> bool {
        self.unsettled + self.waiting() > 0
    }

    fn begin_hold(&mut self, hold: Hold, seq: Seq, bytes: u32) {
        match hold {
            Hold::Unsettled => self.unsettled += 1,
            Hold::Parked => self.is_parked = true,
            Hold::Delayed => {
                self.delayed.insert(seq, bytes);
                self.bytes += u64::from(bytes);
            }
        }
    }

    fn end_hold(&mut self, hold: Hold, seq: Seq) {
        match hold {
            Hold::Unsettled => self.unsettled -= 1,
            Hold::Parked => (self.is_parked, self.busy_since) = (false, None),
            Hold::Delayed => self.bytes -= self.delayed.remove(&seq).map_or(0, u64::from),
        }
    }

    fn is_at_concurrency(&self, rules: &GroupRules) -> bool {
        match rules.concurrency {
            // The next message must not overtake a retry.
            Some(1) => self.has_held(),
            limit => limit.is_some_and(|limit| self.unsettled >= limit.into()),
        }
    }

    fn classify(&self, rules: &GroupRules, is_held_back: bool, now: Timestamp) -> Status {
        let after = |time, status| if time > now { Status::Timed(time) } else { status };
        match self.ready.front() {
            None if !self.has_held() => after(self.limiter.idle_at(), Status::Unused),
            Some(&oldest) if !is_held_back && !self.is_at_concurrency(rules) => after(
                rules.rate.map_or(now, |rate| self.limiter.allowed_at(rate)),
                Status::Eligible(rank(rules, oldest, self.unsettled, self.turn)),
            ),
            _ => Status::Blocked,
        }
    }

    fn insert(&mut self, &Message { seq, bytes, .. }: &Message) {
        self.bytes += u64::from(bytes);
        // Doubling would waste up to eight bytes per message.
        if self.ready.len() == self.ready.capacity() {
            self.ready.reserve_exact(self.ready.len() / 4 + 4);
        }
        match self.ready.back() {
            Some(newest) if *newest > seq => {
                self.ready.insert(self.ready.partition_point(|other| *other < seq), seq);
            }
            _ => self.ready.push_back(seq),
        }
    }
}

fn rank(rules: &GroupRules, oldest: Seq, unsettled: u64, turn: u64) -> Rank {
    match rules.mode {
        GroupMode::Ordered => (0, oldest.0),
        GroupMode::Fair => (unsettled, turn),
    }
}

/// The keyed messages of a queue. Call [`Self::rebuild`] after deserializing it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Groups {
    rules: GroupRules,
    /// The time of the last [`Self::advance`].
    now: Timestamp,
    messages: KeyedMessages,
    /// The messages from this one on are not admitted yet. `None` if all are.
    cursor: Option<Seq>,
    table: BTreeMap<GroupId, Group>,
    held: BTreeMap<Seq, (GroupId, Hold)>,
    /// Counts deliveries and new groups.
    turns: u64,
    /// The messages without a key take turns like one group.
    keyless_turn: u64,
    /// The number of [`Hold::Unsettled`] in `held`.
    #[serde(skip)]
    unsettled: u64,
    /// The [`Hold::Parked`] in `held`.
    #[serde(skip)]
    parked: BTreeMap<GroupId, Seq>,
    /// The total body size of `messages`.
    #[serde(skip)]
    pub(crate) bytes: u64,
    #[serde(skip)]
    eligible: BTreeSet<(Rank, GroupId)>,
    #[serde(skip)]
    timers: BTreeSet<(Timestamp, GroupId)>,
    #[serde(skip)]
    protection: Option<Protection>,
    /// The groups that could drop a message. Empty unless the queue drops messages at a limit.
    #[serde(skip)]
    by_share: BTreeSet<DropRank>,
    /// Snapshots store this separately, because cluster version 1 lacks it.
    #[serde(skip)]
    pub(crate) precedence: Precedence,
}

/// The exceptions to the order of arrival within a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Precedence {
    /// The last message that predates the current keys. It and the earlier ones may belong to any
    /// group, so no later one is admitted until they have left.
    pub(crate) backlog_end: Option<Seq>,
    /// Replayed messages in any state. They are older than the rest of their groups.
    replayed: BTreeSet<(GroupId, Seq)>,
}

impl Default for Groups {
    fn default() -> Self {
        Self {
            rules: GroupRules::UNLIMITED,
            now: Timestamp(0),
            messages: KeyedMessages::default(),
            cursor: None,
            table: BTreeMap::new(),
            held: BTreeMap::new(),
            turns: 0,
            keyless_turn: 0,
            unsettled: 0,
            parked: BTreeMap::new(),
            bytes: 0,
            eligible: BTreeSet::new(),
            timers: BTreeSet::new(),
            protection: None,
            by_share: BTreeSet::new(),
            precedence: Precedence::default(),
        }
    }
}

impl Groups {
    /// The number of ready messages.
    pub(crate) fn len(&self) -> u64 {
        self.messages.len()
    }

    /// Whether there are no messages in any state.
    pub(crate) fn is_unused(&self) -> bool {
        self.len() == 0 && self.held.is_empty()
    }

    pub(crate) fn oldest(&self) -> Option<Message> {
        self.messages.first().map(|Keyed(message, _)| message)
    }

    pub(crate) fn find(&self, seq: Seq) -> Option<Message> {
        self.messages.get(seq).map(|Keyed(message, _)| message)
    }

    /// The ready messages from `first` on.
    pub(crate) fn iter_from(&self, first: Seq) -> impl Iterator<Item = Message> {
        self.messages.iter_from(first).map(|Keyed(message, _)| message)
    }

    /// Whether the group has reached its length limit.
    pub(crate) fn is_full(&self, id: GroupId) -> bool {
        let waiting = |group: &Group| self.protection.as_ref().map_or(0, |_| group.waiting());
        let len = || self.table.get(&id).map_or(0, |it| it.ready.len() as u64 + waiting(it));
        self.rules.max_length.is_some_and(|max| len() >= max)
    }

    /// Chooses between the eligible groups and the messages without a key, of which
    /// `oldest_keyless` is the oldest ready one. `unsettled` counts messages of both kinds.
    pub(crate) fn select(&self, oldest_keyless: Option<Seq>, unsettled: u64) -> Option<Next> {
        let keyless = oldest_keyless.map(|oldest| {
            rank(&self.rules, oldest, unsettled.saturating_sub(self.unsettled), self.keyless_turn)
        });
        match self.eligible.first() {
            Some((rank, id)) if keyless.is_none_or(|keyless| *rank < keyless) => {
                let ready = &self.table[id].ready;
                let replayed = self.precedence.replayed.range((*id, Seq(0))..=(*id, Seq(u64::MAX)));
                let first = replayed.map(|(_, seq)| seq).find(|it| ready.binary_search(it).is_ok());
                first.or(ready.front()).copied().map(Next::Keyed)
            }
            _ => keyless.map(|_| Next::Keyless),
        }
    }

    /// When the rate of a group next lets it be served or forgotten.
    pub(crate) fn next_timer(&self) -> Option<Timestamp> {
        self.timers.first().map(|(time, _)| *time)
    }

    pub(crate) fn configure(&mut self, now: Timestamp, rules: GroupRules) {
        if std::mem::replace(&mut self.rules, rules) != rules {
            self.now = self.now.max(now);
            self.update_all(|group| group.limiter.on_rate_changed(now, rules.rate));
        }
    }

    pub(crate) fn set_protection(&mut self, protection: Option<Protection>) {
        if self.protection != protection {
            self.protection = protection;
            self.by_share.clear();
            self.update_all(|_| {});
        }
    }

    /// Moves a message that has just been pushed to the front of its group.
    pub(crate) fn on_replayed(&mut self, seq: Seq) {
        self.precedence.replayed.extend(self.group_of(seq).map(|id| (id, seq)));
    }

    /// Runs the timers that are due, and admits further messages.
    pub(crate) fn advance(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        while let Some(&(_, id)) = self.timers.first().filter(|(time, _)| *time <= self.now) {
            self.update(id, |_| {});
        }
        for _ in 0..self.rules.max_groups.min(MAX_ADMITTED_AT_ONCE) {
            match self.at_cursor() {
                None => return self.cursor = None,
                Some(Keyed(message, id)) if !self.may_admit(message.seq, id) => return,
                Some(Keyed(message, id)) => {
                    self.update(id, |group| group.insert(&message));
                    self.cursor = Some(message.seq.next());
                }
            }
        }
    }

    /// Whether [`Self::advance`] has left messages that it could admit.
    pub(crate) fn can_admit(&self) -> bool {
        self.at_cursor().is_some_and(|Keyed(message, id)| self.may_admit(message.seq, id))
    }

    fn may_admit(&self, seq: Seq, id: GroupId) -> bool {
        self.precedence.backlog_end.is_none_or(|end| seq <= end) && self.has_room_for(id)
    }

    fn at_cursor(&self) -> Option<Keyed> {
        self.messages.iter_from(self.cursor?).next()
    }

    /// Parked groups do not count, because they would stop all others for good.
    fn has_room_for(&self, id: GroupId) -> bool {
        self.table.len() - self.parked.len() < self.rules.max_groups as usize || self.contains(id)
    }

    pub(crate) fn contains(&self, id: GroupId) -> bool {
        self.table.contains_key(&id)
    }

    /// The parked groups and their messages.
    pub(crate) fn parked(&self) -> &BTreeMap<GroupId, Seq> {
        &self.parked
    }

    fn is_admitted(&self, seq: Seq) -> bool {
        self.cursor.is_none_or(|cursor| seq < cursor)
    }

    /// Adds a message that is newer than all others.
    pub(crate) fn push(&mut self, message: Message, id: GroupId) {
        self.messages.push(Keyed(message, id));
        self.bytes += u64::from(message.bytes);
        if self.cursor.is_none() && self.may_admit(message.seq, id) {
            self.update(id, |group| group.insert(&message));
        } else {
            self.cursor.get_or_insert(message.seq);
        }
    }

    /// Removes a ready message. A move enters its group in the table even if that is full, because
    /// the cursor may pass the message before it returns.
    pub(crate) fn remove(&mut self, seq: Seq, removal: Removal) -> Option<Message> {
        let Keyed(message, id) = self.messages.remove(seq)?;
        self.bytes -= u64::from(message.bytes);
        if removal == Removal::Discard {
            self.precedence.replayed.remove(&(id, seq));
        } else {
            self.held.insert(seq, (id, Hold::Unsettled));
            self.unsettled += 1;
        }
        self.turns += 1;
        let (now, turn, rate) = (self.now, self.turns, self.rules.rate);
        self.update(id, |group| {
            // A search would load several cache lines, and the first message is the usual one.
            let first = (group.ready.front() == Some(&seq)).then_some(0);
            if let Some(index) = first.or_else(|| group.ready.binary_search(&seq).ok()) {
                group.ready.remove(index);
                group.bytes -= u64::from(message.bytes);
                shrink_if_sparse(&mut group.ready);
            }
            match removal {
                Removal::Discard if !group.has_held() => group.busy_since = None,
                Removal::Discard => {}
                Removal::Move => group.unsettled += 1,
                Removal::Delivery => {
                    group.unsettled += 1;
                    group.turn = turn;
                    group.limiter.charge(now, rate);
                    group.busy_since.get_or_insert(now);
                }
            }
        });
        Some(message)
    }

    pub(crate) fn on_keyless_delivery(&mut self) {
        self.turns += 1;
        self.keyless_turn = self.turns;
    }

    /// Records that an unsettled message waits for a retry. Ignores a message without a key.
    pub(crate) fn on_delayed(&mut self, message: &Message) {
        self.change_hold(message, Hold::Delayed);
    }

    fn change_hold(&mut self, &Message { seq, bytes, .. }: &Message, hold: Hold) {
        if let Some(id) = self.end_hold(seq, |group| group.begin_hold(hold, seq, bytes)) {
            self.held.insert(seq, (id, hold));
        }
    }

    /// Like [`Self::on_delayed`], for good. Returns `false` if the message has no key, or another
    /// one has parked its group.
    pub(crate) fn park(&mut self, message: &Message) -> bool {
        let id = self.group_of(message.seq).filter(|id| !self.parked.contains_key(id));
        let Some(id) = id else { return false };
        self.change_hold(message, Hold::Parked);
        self.parked.insert(id, message.seq);
        true
    }

    /// Returns an unsettled or delayed message to its position in its group. Returns `false` if it
    /// has no key.
    pub(crate) fn put_back(&mut self, message: Message) -> bool {
        let is_admitted = self.is_admitted(message.seq);
        let id = self.end_hold(message.seq, |group| {
            if is_admitted {
                group.insert(&message);
            }
        });
        self.bytes += id.map_or(0, |_| u64::from(message.bytes));
        id.inspect(|id| self.messages.put_back(Keyed(message, *id))).is_some()
    }

    /// Records that a message that was not ready has left the queue or become a dead letter.
    #[inline(never)]
    pub(crate) fn on_finished(&mut self, seq: Seq) {
        let now = self.now;
        let finish = |group: &mut Group| group.busy_since = group.has_held().then_some(now);
        if let Some(id) = self.end_hold(seq, finish) {
            self.precedence.replayed.remove(&(id, seq));
        }
    }

    fn end_hold(&mut self, seq: Seq, then: impl FnOnce(&mut Group)) -> Option<GroupId> {
        let (id, hold) = self.held.remove(&seq)?;
        self.unsettled -= u64::from(hold == Hold::Unsettled);
        if hold == Hold::Parked {
            self.parked.remove(&id);
        }
        self.update(id, |group| {
            group.end_hold(hold, seq);
            then(group);
        });
        Some(id)
    }

    /// Removes the ready and the delayed messages.
    pub(crate) fn clear(&mut self) {
        (self.messages, self.cursor, self.bytes) = (KeyedMessages::default(), None, 0);
        self.held.retain(|_, (_, hold)| *hold == Hold::Unsettled);
        self.parked.clear();
        self.precedence.replayed.retain(|(_, seq)| self.held.contains_key(seq));
        self.update_all(|group| {
            (group.ready, group.delayed) = (VecDeque::new(), BTreeMap::new());
            (group.is_parked, group.bytes) = (false, 0);
            group.busy_since = group.busy_since.filter(|_| group.unsettled > 0);
        });
    }

    /// Restores what a snapshot omits, and passes each ready message to `visit`.
    pub(crate) fn rebuild(&mut self, delayed: &DelayedMessages, mut visit: impl FnMut(&Message)) {
        for Keyed(message, id) in self.messages.iter_from(Seq(0)) {
            visit(&message);
            self.bytes += u64::from(message.bytes);
            if self.is_admitted(message.seq) {
                self.table.entry(id).or_default().insert(&message);
            }
        }
        for (seq, (id, hold)) in &self.held {
            self.parked.extend((*hold == Hold::Parked).then_some((*id, *seq)));
            let bytes = delayed.find(*seq).map_or(0, |message| message.bytes);
            self.table.entry(*id).or_default().begin_hold(*hold, *seq, bytes);
            self.unsettled += u64::from(*hold == Hold::Unsettled);
        }
        self.update_all(|_| {});
    }

    fn update_all(&mut self, change: impl Fn(&mut Group)) {
        for id in self.table.keys().copied().collect::<Vec<_>>() {
            self.update(id, &change);
        }
    }

    /// Changes a group, and files it under its new status. Nothing else changes a status.
    fn update(&mut self, id: GroupId, change: impl FnOnce(&mut Group)) {
        let group = self.table.entry(id).or_insert_with(|| {
            self.turns += 1;
            Group { turn: self.turns, ..Group::default() }
        });
        let protection = self.protection.as_ref();
        if let Some(rank) = protection.and_then(|it| it.drop_rank(group)) {
            self.by_share.remove(&rank);
        }
        change(group);
        self.by_share.extend(protection.and_then(|it| it.drop_rank(group)));
        let is_held_back = protection.is_some_and(|it| it.holds_back(id, group));
        let status = group.classify(&self.rules, is_held_back, self.now);
        match std::mem::replace(&mut group.status, status) {
            previous if previous == status => return,
            Status::Eligible(rank) => _ = self.eligible.remove(&(rank, id)),
            Status::Timed(time) => _ = self.timers.remove(&(time, id)),
            Status::Blocked | Status::Unused => {}
        }
        match status {
            Status::Eligible(rank) => _ = self.eligible.insert((rank, id)),
            Status::Timed(time) => _ = self.timers.insert((time, id)),
            Status::Unused => drop(self.table.remove(&id)),
            Status::Blocked => {}
        }
    }
}
