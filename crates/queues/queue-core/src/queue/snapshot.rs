//! Snapshot encoding of a queue.
//!
//! ```text
//!  header · arrival times · ready messages · delayed messages · consumers
//!  unsettled `basic.get` messages · pending dead letters · acquired messages
//!  [state of the limits · groups · balance · [additions of version 2]]
//! ```
//!
//! The last part is omitted while it has its default, as in every snapshot of version 0.3.0. The
//! balance then starts with the messages in the snapshot.
//!
//! A decoded queue behaves exactly like the original and encodes to the same bytes. Memory layout
//! and spare capacity are omitted, so replicas with the same history produce identical snapshots.

use model::balance::Balance;
use model::id::Seq;
use model::time::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::Queue;
use super::select::Limits;
use crate::arrivals::ArrivalIndex;
use crate::consumers::Consumers;
use crate::dead_letters::PendingDeadLetters;
use crate::delayed::DelayedMessages;
use crate::error::DecodeError;
use crate::groups::Precedence;
use crate::groups::protection::Protection;
use crate::message::Message;
use crate::notes::Notes;
use crate::queue::ahead::Ahead;
use crate::ready::ReadyMessages;
use crate::settings::Settings;
use crate::unsettled::Unsettled;
use crate::varint::{self, Reader};

/// The part of the state that has no list of messages.
#[derive(Serialize, Deserialize)]
struct Header {
    settings: Settings,
    last_seq: Option<Seq>,
    highest_delivered: Option<Seq>,
    dispatch_deferred: bool,
    expired: bool,
    last_used_at: Timestamp,
    next_timeout: Timestamp,
    unsettled_count: u64,
    evicted: u64,
}

impl Serialize for Queue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = Vec::new();
        self.encode(&mut out);
        serializer.serialize_bytes(&out)
    }
}

impl<'de> Deserialize<'de> for Queue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(Deserialize::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

impl Queue {
    /// Appends a snapshot to `out`. The bytes depend only on the command history, even if the queue
    /// passed through [`Queue::decode`] in between. No message may be paged out.
    ///
    /// A message in a long backlog takes about three bytes, or almost none if its metadata equals
    /// its predecessor's. A TTL or a failed delivery adds a few bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let header = Header {
            settings: self.settings.clone(),
            last_seq: self.last_seq,
            highest_delivered: self.highest_delivered,
            dispatch_deferred: self.dispatch_deferred,
            expired: self.expired,
            last_used_at: self.last_used_at,
            next_timeout: self.next_timeout,
            unsettled_count: self.unsettled_count,
            evicted: self.evicted,
        };
        varint::put_derived(out, &header);
        self.arrivals.encode(out);
        self.ready.encode(out);
        self.delayed.encode(out);
        self.consumers.encode(out);
        self.unsettled_gets.encode(out);
        self.dead_letters.encode(out);
        self.acquired.encode(out);
        let has_counted = self.balance != Balance::starting_with(self.present_count());
        let precedence = self.ready.groups().map(|groups| &groups.precedence);
        let additions = (&self.ahead, &self.notes, precedence.filter(|it| **it != <_>::default()));
        let has_additions = !matches!(additions, (None, None, None));
        if has_counted || self.limits != Limits::default() || self.has_groups() || has_additions {
            varint::put_derived(out, &(self.limits, self.ready.groups(), Some(self.balance)));
        }
        if has_additions {
            varint::put_derived(out, &additions);
        }
    }

    /// Decodes a snapshot written by [`Queue::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let reader = &mut Reader::new(bytes);
        let header: Header = reader.take_derived()?;
        let Header { settings, last_seq, unsettled_count, .. } = header;
        if settings != settings.clone().normalize() {
            return Err(DecodeError::Value("settings are not valid for the queue type"));
        }
        if last_seq == Some(Seq(u64::MAX)) {
            return Err(DecodeError::Value("sequence numbers are exhausted"));
        }
        let arrivals = ArrivalIndex::decode(reader)?;
        let mut ready = ReadyMessages::decode(settings.semantics, reader)?;
        let delayed = DelayedMessages::decode(reader)?;
        let mut consumers =
            Consumers::decode(Self::single_active_policy(&settings), unsettled_count, reader)?;
        let unsettled_gets = Unsettled::decode(unsettled_count, reader)?;
        let dead_letters = PendingDeadLetters::decode(last_seq, reader)?;
        let acquired = Unsettled::decode(unsettled_count, reader)?;
        let (limits, groups, balance): (_, _, Option<Balance>) = if reader.is_empty() {
            (Limits::default(), None, None)
        } else {
            reader.take_derived()?
        };
        let (ahead, notes, precedence): (
            Option<Box<Ahead>>,
            Option<Box<Notes>>,
            Option<Precedence>,
        ) = if reader.is_empty() { (None, None, None) } else { reader.take_derived()? };
        consumers.is_held = ahead.as_ref().is_some_and(|it| it.holds_others_until.is_some());
        reader.finish()?;
        match groups {
            Some(groups) => ready.restore_groups(groups, &delayed),
            None if settings.scheduling.groups.is_some() => return Err(DecodeError::Truncated),
            None => {}
        }
        if let Some(groups) = ready.groups_mut() {
            groups.precedence = precedence.unwrap_or_default();
            groups.set_protection(Protection::of(&settings));
        }
        let mut queue = Self {
            last_seq,
            highest_delivered: header.highest_delivered,
            dispatch_deferred: header.dispatch_deferred,
            expired: header.expired,
            next_timeout: header.next_timeout,
            ready,
            limits,
            arrivals,
            delayed,
            dead_letters,
            consumers,
            ahead,
            notes,
            unsettled_gets,
            acquired,
            unsettled_count,
            evicted: header.evicted,
            ..Self::new(settings, header.last_used_at)
        };
        let unsettled_messages = queue.unsettled_messages();
        if unsettled_messages.len() as u64 != unsettled_count {
            return Err(DecodeError::Value("unsettled count does not match the holders"));
        }
        queue.balance = balance.unwrap_or_else(|| Balance::starting_with(queue.present_count()));
        queue.unsettled_bytes =
            unsettled_messages.iter().map(|message| u64::from(message.bytes)).sum();
        let mut not_ready = unsettled_messages;
        not_ready.extend(queue.delayed.iter());
        not_ready.sort_unstable_by_key(|message| message.seq);
        queue.ready.validate(&not_ready, last_seq)?;
        let is_live = |seq| {
            queue.ready.find(seq).is_some()
                || not_ready.binary_search_by_key(&seq, |message| message.seq).is_ok()
        };
        if queue.dead_letters().any(|(seq, _)| is_live(seq)) {
            return Err(DecodeError::Value("a dead letter is also live"));
        }
        Ok(queue)
    }

    /// Every message for which [`Queue::message_meta`] returns a value, in no particular order.
    pub fn live_seqs(&self) -> impl Iterator<Item = Seq> {
        let not_ready = self.unsettled_messages().into_iter().chain(self.delayed.iter().copied());
        let dead_letters = self.dead_letters().map(|(seq, _)| seq);
        self.ready.seqs().chain(not_ready.map(|message| message.seq)).chain(dead_letters)
    }

    /// All unsettled messages, including those that wait for credit.
    pub(super) fn unsettled_messages(&self) -> Vec<Message> {
        let delivered = self.holders().flat_map(Unsettled::deliveries).map(|(message, _)| message);
        let waiting = self.consumers.iter().flat_map(|consumer| consumer.credit.waiting().iter());
        delivered.chain(waiting.copied()).collect()
    }
}
