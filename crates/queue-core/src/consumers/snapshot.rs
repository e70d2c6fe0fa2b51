//! Snapshot encoding of consumers.
//!
//! ```text
//!  next join order · consumer count · per consumer, by ID:
//!      ID · flags, subscription · join order · unsent bytes · unsettled since
//!      unsettled count, runs · overdue count, sequence numbers
//!      standing credit and its state, if any
//!  priority count · per priority, highest first: rotation length, IDs in rotation order
//!  flags (active, draining) · ID of the active consumer, if any
//! ```
//!
//! Runs are defined in `crate::run_length`. Slot indexes and derived counters are omitted, as are
//! grants, which are 0 between commands.

use std::collections::BTreeSet;

use model::id::{ConsumerId, Seq};

use super::{Consumer, Consumers, SingleActivePolicy};
use crate::command::Subscription;
use crate::credit::Credit;
use crate::error::DecodeError;
use crate::message::NEVER;
use crate::unsettled::Unsettled;
use crate::varint::{self, Reader};

const REQUIRES_GRANTS: u8 = 1;
const NO_ACK: u8 = 1 << 1;
const EXCLUSIVE: u8 = 1 << 2;
const CANCELLED: u8 = 1 << 3;
const DEMAND_SENT: u8 = 1 << 4;
const TIMEOUT: u8 = 1 << 5;
const UNSETTLED_SINCE: u8 = 1 << 6;
const CREDIT: u8 = 1 << 7;

const ACTIVE: u8 = 1;
const DRAINING: u8 = 1 << 1;

/// Exceeds the largest window plus the largest delivery.
const MAX_UNSENT_BYTES: u64 = 1 << 34;

impl Consumers {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, self.next_join_order);
        varint::put_len(out, self.by_id.len());
        for consumer in self.iter() {
            consumer.encode(out);
        }
        varint::put_len(out, self.groups.len());
        for group in &self.groups {
            varint::put_len(out, group.ring.len());
            for slot in &group.ring {
                varint::put(out, self.at(*slot).subscription.consumer.0);
            }
        }
        match self.active() {
            Some(active) => {
                out.push(if self.draining { ACTIVE | DRAINING } else { ACTIVE });
                varint::put(out, active.0);
            }
            None => out.push(0),
        }
    }

    /// Decodes consumers that hold at most `max_unsettled` messages in total.
    pub(crate) fn decode(
        single_active: Option<SingleActivePolicy>,
        mut max_unsettled: u64,
        reader: &mut Reader<'_>,
    ) -> Result<Self, DecodeError> {
        let mut consumers = Self { single_active, ..Self::default() };
        let next_join_order: u64 = reader.take()?;
        if next_join_order > u64::from(u32::MAX) << 16 {
            return Err(DecodeError::Value("subscription counter out of range"));
        }
        let mut last = None;
        for _ in 0..reader.take()? {
            let consumer = Consumer::decode(max_unsettled, reader)?;
            max_unsettled -= consumer.assigned_count() as u64;
            let id = consumer.subscription.consumer;
            if last >= Some(id) || consumer.join_order >= next_join_order {
                return Err(DecodeError::Value("consumers are not in order"));
            }
            last = Some(id);
            consumers.restore(consumer);
        }
        consumers.next_join_order = next_join_order;
        if reader.take()? != consumers.groups.len() as u64 {
            return Err(DecodeError::Value("priority group count does not match the consumers"));
        }
        for index in 0..consumers.groups.len() {
            for _ in 0..reader.take()? {
                let slot = consumers.find(ConsumerId(reader.take()?));
                let slot = slot.ok_or(DecodeError::Value("unknown consumer in the rotation"))?;
                let priority = consumers.groups[index].priority;
                let consumer = consumers.at_mut(slot);
                if consumer.in_rotation || consumer.subscription.priority != priority {
                    return Err(DecodeError::Value(
                        "duplicate or misplaced consumer in the rotation",
                    ));
                }
                consumer.in_rotation = true;
                consumers.groups[index].ring.push_back(slot);
            }
        }
        let flags = reader.flags(ACTIVE | DRAINING)?;
        if flags & ACTIVE != 0 {
            let slot = consumers.find(ConsumerId(reader.take()?));
            let active =
                slot.filter(|slot| single_active.is_some() && consumers.is_eligible(*slot));
            consumers.active =
                Some(active.ok_or(DecodeError::Value("invalid single active consumer"))?);
            consumers.draining = flags & DRAINING != 0;
        } else if flags != 0 {
            return Err(DecodeError::Flags(flags));
        }
        let is_consistent = |slot| consumers.at(slot).in_rotation == consumers.can_receive(slot);
        if !consumers.slots().all(is_consistent) {
            return Err(DecodeError::Value("rotation does not match the consumer states"));
        }
        Ok(consumers)
    }

    fn restore(&mut self, consumer: Consumer) {
        let (cancelled, demand_sent) = (consumer.cancelled, consumer.demand_sent);
        let exclusive = self.exclusive;
        let slot = self.insert(consumer.subscription);
        *self.at_mut(slot) = Consumer { cancelled: false, demand_sent: false, ..consumer };
        if cancelled {
            self.cancel(slot);
            // A cancelled exclusive consumer must not displace a live one restored earlier.
            self.exclusive = exclusive;
        } else if demand_sent {
            self.awaiting_demand -= 1;
        }
        self.at_mut(slot).demand_sent = demand_sent;
    }
}

impl Consumer {
    fn encode(&self, out: &mut Vec<u8>) {
        let subscription = &self.subscription;
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        varint::put(out, subscription.consumer.0);
        out.push(
            flag(subscription.requires_grants, REQUIRES_GRANTS)
                | flag(subscription.no_ack, NO_ACK)
                | flag(subscription.exclusive, EXCLUSIVE)
                | flag(self.cancelled, CANCELLED)
                | flag(self.demand_sent, DEMAND_SENT)
                | flag(subscription.timeout.is_some(), TIMEOUT)
                | flag(subscription.credit_bytes > 0, CREDIT)
                | flag(self.unsettled_since != NEVER, UNSETTLED_SINCE),
        );
        varint::put(out, subscription.prefetch.into());
        varint::put_signed(out, subscription.priority.into());
        varint::put(out, subscription.window_bytes.into());
        if let Some(timeout) = subscription.timeout {
            varint::put(out, timeout.0);
        }
        varint::put(out, self.join_order);
        varint::put(out, self.unsent_bytes);
        if self.unsettled_since != NEVER {
            varint::put(out, self.unsettled_since.0);
        }
        self.unsettled.encode(out);
        varint::put_len(out, self.overdue.len());
        let mut previous = 0;
        for seq in &self.overdue {
            varint::put_delta(out, previous, seq.0);
            previous = seq.0;
        }
        if subscription.credit_bytes > 0 {
            varint::put(out, subscription.credit_bytes.into());
            self.credit.encode(out);
        }
    }

    fn decode(max_unsettled: u64, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let consumer = ConsumerId(reader.take()?);
        let flags = reader.byte()?;
        let has = |flag| flags & flag != 0;
        let mut subscription = Subscription {
            consumer,
            requires_grants: has(REQUIRES_GRANTS),
            no_ack: has(NO_ACK),
            exclusive: has(EXCLUSIVE),
            prefetch: reader.take_as()?,
            priority: i32::try_from(reader.signed()?)
                .map_err(|_| DecodeError::Value("consumer priority out of range"))?,
            window_bytes: reader.take_as()?,
            credit_bytes: 0,
            timeout: has(TIMEOUT).then(|| reader.millis()).transpose()?,
        };
        let join_order = reader.take()?;
        let unsent_bytes = reader.take()?;
        let unsettled_since = if has(UNSETTLED_SINCE) { reader.timestamp()? } else { NEVER };
        let unsettled = Unsettled::decode(max_unsettled, reader)?;
        let mut overdue = BTreeSet::new();
        let mut previous = 0;
        for _ in 0..reader.take()? {
            previous = reader.take_delta(previous)?;
            overdue.insert(Seq(previous));
        }
        let cancelled = has(CANCELLED);
        let mut credit = Credit::default();
        if has(CREDIT) {
            subscription.credit_bytes = reader.take_as::<u32>()?.max(1);
            credit = Credit::decode(max_unsettled - unsettled.len() as u64, reader)?;
        }
        if unsent_bytes > MAX_UNSENT_BYTES {
            return Err(DecodeError::Value("unsent bytes of a consumer out of range"));
        }
        if cancelled && (unsettled.is_empty() || !overdue.is_empty()) {
            return Err(DecodeError::Value(
                "cancelled consumer has overdue or no unsettled messages",
            ));
        }
        if has(DEMAND_SENT) && (subscription.no_ack || !subscription.requires_grants) {
            return Err(DecodeError::Value("demand flag on a consumer that requires no grants"));
        }
        Ok(Self {
            subscription,
            join_order,
            unsettled,
            grant: 0,
            demand_sent: has(DEMAND_SENT),
            unsent_bytes,
            credit,
            cancelled,
            overdue,
            unsettled_since,
            in_rotation: false,
        })
    }
}
