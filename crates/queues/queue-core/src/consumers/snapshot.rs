//! Snapshot encoding of consumers.
//!
//! ```text
//!  next join order · consumer count · per consumer, by ID:
//!      header · unsettled count, runs · state of the base credit, if any
//!  priority count · per priority, highest first: rotation length, IDs in rotation order
//!  flags (active, draining, conduct, links) · ID of the active consumer, if any
//!  conduct of each consumer, if any has one
//!  link credit of each consumer and whether it is drained, if any has link credit
//! ```
//!
//! Runs are defined in `crate::run_length`. Slot indexes and derived counters are omitted, as are
//! grants, which are 0 between commands.

use std::collections::BTreeSet;

use model::id::{ConsumerId, Seq};
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Conduct, Consumer, Consumers, Isolation, SingleActivePolicy};
use crate::command::Subscription;
use crate::credit::Credit;
use crate::error::DecodeError;
use crate::unsettled::Unsettled;
use crate::varint::{self, Reader};

const ACTIVE: u8 = 1;
const DRAINING: u8 = 1 << 1;
// These two only from cluster version 2.
const CONDUCT: u8 = 1 << 2;
const LINKS: u8 = 1 << 3;

/// Exceeds the largest window plus the largest delivery.
const MAX_UNSENT_BYTES: u64 = 1 << 34;

/// The part of a consumer's state that has no list of messages with metadata.
#[derive(Serialize, Deserialize)]
struct Header {
    subscription: Subscription,
    join_order: u64,
    demand_sent: bool,
    unsent_bytes: u64,
    cancelled: bool,
    overdue: BTreeSet<Seq>,
    unsettled_since: Timestamp,
}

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
        let has_conduct = self.iter().any(|consumer| consumer.conduct != Conduct::default());
        let has_links = self.iter().any(|consumer| consumer.link_credit.is_some());
        let flags = if has_conduct { CONDUCT } else { 0 } | if has_links { LINKS } else { 0 };
        match self.active() {
            Some(active) => {
                out.push(flags | if self.draining { ACTIVE | DRAINING } else { ACTIVE });
                varint::put(out, active.0);
            }
            None => out.push(flags),
        }
        for consumer in self.iter().filter(|_| has_conduct) {
            varint::put_derived(out, &consumer.conduct);
        }
        for consumer in self.iter().filter(|_| has_links) {
            let is_drained = self.drains.contains(&consumer.subscription.consumer);
            varint::put_derived(out, &(consumer.link_credit, is_drained));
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
                consumers.ready_priorities.insert(priority);
            }
        }
        let flags = reader.flags(ACTIVE | DRAINING | CONDUCT | LINKS)?;
        if flags & ACTIVE != 0 {
            let slot = consumers.find(ConsumerId(reader.take()?));
            let active =
                slot.filter(|slot| single_active.is_some() && consumers.is_eligible(*slot));
            consumers.active =
                Some(active.ok_or(DecodeError::Value("invalid single active consumer"))?);
            consumers.draining = flags & DRAINING != 0;
        } else if flags & DRAINING != 0 {
            return Err(DecodeError::Flags(flags));
        }
        for slot in consumers.slots().filter(|_| flags & CONDUCT != 0).collect::<Vec<_>>() {
            let conduct: Conduct = reader.take_derived()?;
            consumers.has_sole_trial |=
                matches!(conduct.isolation, Some((Isolation::SoleTrial, _)));
            consumers.at_mut(slot).conduct = conduct;
        }
        for slot in consumers.slots().filter(|_| flags & LINKS != 0).collect::<Vec<_>>() {
            let (credit, is_drained): (Option<u32>, bool) = reader.take_derived()?;
            let consumer = consumers.at_mut(slot);
            (consumer.link_credit, consumer.subscription.has_link_credit) =
                (credit, credit.is_some());
            let id = consumer.subscription.consumer;
            consumers.drains.extend(is_drained.then_some(id));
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
            self.cancel(&[slot]);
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
        let header = Header {
            subscription: self.subscription,
            join_order: self.join_order,
            demand_sent: self.demand_sent,
            unsent_bytes: self.unsent_bytes,
            cancelled: self.cancelled,
            overdue: self.overdue.clone(),
            unsettled_since: self.unsettled_since,
        };
        varint::put_derived(out, &header);
        self.unsettled.encode(out);
        if self.subscription.credit_bytes > 0 {
            self.credit.encode(out);
        }
    }

    fn decode(max_unsettled: u64, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let header: Header = reader.take_derived()?;
        let Header { subscription, unsent_bytes, cancelled, overdue, .. } = header;
        let unsettled = Unsettled::decode(max_unsettled, reader)?;
        let credit = if subscription.credit_bytes > 0 {
            Credit::decode(max_unsettled - unsettled.len() as u64, reader)?
        } else {
            Credit::default()
        };
        if unsent_bytes > MAX_UNSENT_BYTES {
            return Err(DecodeError::Value("unsent bytes of a consumer out of range"));
        }
        if cancelled && (unsettled.is_empty() || !overdue.is_empty()) {
            return Err(DecodeError::Value(
                "cancelled consumer has overdue or no unsettled messages",
            ));
        }
        if header.demand_sent && (subscription.no_ack || !subscription.requires_grants) {
            return Err(DecodeError::Value("demand flag on a consumer that requires no grants"));
        }
        Ok(Self {
            subscription,
            join_order: header.join_order,
            unsettled,
            grant: 0,
            link_credit: None,
            demand_sent: header.demand_sent,
            unsent_bytes,
            credit,
            cancelled,
            overdue,
            unsettled_since: header.unsettled_since,
            conduct: Conduct::default(),
            in_rotation: false,
        })
    }
}
