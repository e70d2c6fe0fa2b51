//! The deliveries with QoS 1 or 2 that the client has not finished acknowledging.
//!
//! The queue of a session redelivers its unacknowledged messages to the next connection, on any node.
//! Their packet IDs follow from their sequence numbers, so they are the same again without being
//! stored. Only the progress of QoS 2 has to be handed over.
//!
//! A client may remember the ID of a message with QoS 2 until `PUBREL`, and discard every other
//! message with that ID as a duplicate. If the progress is lost, any ID may be in that state: it is
//! *doubtful*. Doubtful IDs are released before they are used, a block at a time.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use client_api::request::{Delivery, Unsettled};
use model::id::Seq;
use rmqtt_codec::v5::QoS;
use serde::{Deserialize, Serialize};

use crate::history::{History, Tag};

/// The IDs up to this are derived from sequence numbers. The rest are for messages that are not
/// redelivered, and outnumber the largest `mqtt.prefetch`.
const DERIVED_IDS: u16 = 49_152;
/// The number of consecutive IDs that are released together.
const BLOCK_IDS: u16 = 128;

/// The progress of a delivery with QoS 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// `PUBLISH` was sent.
    Sent,
    /// `PUBREL` was sent.
    Released,
    /// `PUBCOMP` was received, but the queue has not redelivered the message yet.
    Completed,
}

/// A delivery with QoS 2 of an earlier connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Inherited {
    pub(crate) stage: Stage,
    /// The key of its [`Tag`], or else its [`fingerprint`]. `None` if the message is not redelivered.
    pub(crate) fingerprint: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum Origin {
    Queue(Unsettled),
    /// A retained message for the subscription with this filter.
    Retained(String),
}

#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) qos: QoS,
    pub(crate) stage: Stage,
    pub(crate) origin: Origin,
    pub(crate) tag: Option<Tag>,
    pub(crate) fingerprint: Option<u64>,
}

/// The progress of QoS 2 that a connection leaves to the next one.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    unfinished: BTreeMap<NonZeroU16, Inherited>,
    doubtful: Blocks,
    reaction: Reaction,
}

impl Progress {
    /// The progress of a session whose previous connection has left none.
    pub(crate) fn unknown() -> Self {
        Self { doubtful: Blocks::ALL, ..Self::default() }
    }
}

/// A set of blocks of IDs, with one bit for each.
#[derive(Debug, Default, Clone, Copy, Serialize, Deserialize)]
struct Blocks([u64; 8]);

impl Blocks {
    const ALL: Self = Self([u64::MAX; 8]);

    fn contains(&self, id: NonZeroU16) -> bool {
        let block = id.get() / BLOCK_IDS;
        self.0[usize::from(block / 64)] >> (block % 64) & 1 == 1
    }

    fn set(&mut self, id: NonZeroU16, is_member: bool) {
        let block = id.get() / BLOCK_IDS;
        self.0[usize::from(block / 64)] ^=
            u64::from(self.contains(id) != is_member) << (block % 64);
    }
}

/// How the client reacts to a `PUBREL` for an ID that it does not hold.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Reaction {
    #[default]
    Unknown,
    Answers,
    /// One connection has ended during a release, perhaps for another reason.
    Disconnected,
    /// It ignores the packet or disconnects. For one connection, a message that would need a doubtful
    /// ID is delivered with QoS 1.
    DoesNotAnswer,
}

/// A message must wait until the client has sent an acknowledgement.
#[derive(Debug, Default)]
pub(crate) struct Wait {
    /// The IDs for which to send `PUBREL` first.
    pub(crate) release: Vec<NonZeroU16>,
}

#[derive(Debug, Default)]
pub(crate) struct Window {
    pub(crate) in_flight: BTreeMap<NonZeroU16, InFlight>,
    pub(crate) inherited: BTreeMap<NonZeroU16, Inherited>,
    pub(crate) history: History,
    doubtful: Blocks,
    /// The last ID of the block that is being released. The client answers in order.
    releasing: Option<NonZeroU16>,
    reaction: Reaction,
    /// The maximum size of `in_flight`.
    pub(crate) limit: u16,
    /// Whether the low IDs are reserved for the session's queue.
    pub(crate) derives_ids: bool,
    pub(crate) last_id: u16,
}

impl Window {
    pub(crate) fn inherit(&mut self, Progress { unfinished, doubtful, reaction }: Progress) {
        (self.inherited, self.doubtful, self.reaction) = (unfinished, doubtful, reaction);
    }

    /// Chooses the ID of a message, and lowers its QoS if the client could take it for another.
    /// `seq` is given if the message can be redelivered, and `fingerprint` if it may have been sent.
    pub(crate) fn assign_id(
        &mut self,
        seq: Option<Seq>,
        mut qos: QoS,
        fingerprint: Option<u64>,
    ) -> Result<(NonZeroU16, QoS), Wait> {
        if self.in_flight.len() >= self.limit.into() || self.awaits_release() {
            return Err(Wait::default());
        }
        // A copy has another sequence number, but must continue the exchange of the original.
        let id = fingerprint.and_then(|it| self.inherited_id(it));
        let id = id.unwrap_or_else(|| seq.map_or_else(|| self.next_free_id(), derive_id));
        if self.in_flight.contains_key(&id) {
            return Err(Wait::default());
        }
        let is_other = |it: &Inherited| fingerprint.is_none() || it.fingerprint != fingerprint;
        let other = self.inherited.extract_if(id..=id, |_, it| is_other(it)).next();
        let is_held = other.is_some_and(|(_, it)| it.stage != Stage::Completed);
        if is_held {
            self.doubtful.set(id, true);
        }
        let is_new = qos == QoS::ExactlyOnce && !self.inherited.contains_key(&id);
        if is_held || (is_new && self.doubtful.contains(id)) {
            if self.reaction != Reaction::DoesNotAnswer {
                return Err(self.release_block(id));
            }
            qos = QoS::AtLeastOnce;
        }
        if seq.is_none() {
            self.last_id = id.get();
        }
        Ok((id, qos))
    }

    fn inherited_id(&self, fingerprint: u64) -> Option<NonZeroU16> {
        self.inherited.iter().find(|(_, it)| it.fingerprint == Some(fingerprint)).map(|(id, _)| *id)
    }

    /// Whether the exchange of the message with `key` is complete. Fails while it is in flight,
    /// because the client may yet refuse it.
    pub(crate) fn has_finished(&self, key: u64) -> Result<bool, Wait> {
        if self.in_flight.values().any(|it| it.tag.is_some_and(|tag| tag.key == key)) {
            return Err(Wait::default());
        }
        Ok(self.history.contains(key) && self.inherited_id(key).is_none())
    }

    fn next_free_id(&self) -> NonZeroU16 {
        let reserved = if self.derives_ids { DERIVED_IDS } else { 0 };
        let mut last = self.last_id;
        loop {
            last = (last % u16::MAX).max(reserved) + 1;
            if let Some(id) = NonZeroU16::new(last).filter(|id| !self.in_flight.contains_key(id)) {
                return id;
            }
        }
    }

    /// Begins to release the block of `id`, except for the IDs whose progress is known.
    fn release_block(&mut self, id: NonZeroU16) -> Wait {
        let first = id.get() / BLOCK_IDS * BLOCK_IDS;
        let is_known = |id: &NonZeroU16| {
            self.inherited.contains_key(id)
                || self.in_flight.get(id).is_some_and(|it| it.qos == QoS::ExactlyOnce)
        };
        let block = (first..=first + (BLOCK_IDS - 1)).filter_map(NonZeroU16::new);
        let release: Vec<_> = block.filter(|id| !is_known(id)).collect();
        self.releasing = release.last().copied();
        Wait { release }
    }

    pub(crate) fn awaits_release(&self) -> bool {
        self.releasing.is_some() && self.reaction != Reaction::DoesNotAnswer
    }

    pub(crate) fn has_answered_release(&self) -> bool {
        self.reaction == Reaction::Answers
    }

    pub(crate) fn on_release_timeout(&mut self) {
        if self.releasing.is_some() {
            self.reaction = Reaction::DoesNotAnswer;
        }
    }

    /// Handles `PUBREC`, and returns whether the ID is known.
    pub(crate) fn on_received(&mut self, id: NonZeroU16, now: u64) -> bool {
        if let Some(tag) = self.in_flight.get(&id).and_then(|it| it.tag) {
            self.history.insert(tag, now);
        }
        let current = self
            .in_flight
            .get_mut(&id)
            .filter(|it| it.qos == QoS::ExactlyOnce)
            .map(|it| &mut it.stage);
        let stage = current.or_else(|| Some(&mut self.inherited.get_mut(&id)?.stage));
        stage.map(|stage| *stage = Stage::Released).is_some()
    }

    /// Handles `PUBCOMP`, and returns the delivery that it completes.
    pub(crate) fn on_completed(&mut self, id: NonZeroU16) -> Option<InFlight> {
        if self.releasing.take_if(|last| *last == id).is_some() {
            // After a timeout, an ID that the release has left out may have become doubtful.
            self.doubtful.set(id, self.reaction == Reaction::DoesNotAnswer);
            self.reaction = Reaction::Answers;
        }
        match self.inherited.get_mut(&id).filter(|it| it.stage == Stage::Released) {
            Some(Inherited { stage, fingerprint: Some(key) }) if !self.history.contains(*key) => {
                *stage = Stage::Completed;
            }
            Some(_) => _ = self.inherited.remove(&id),
            None => {}
        }
        self.in_flight
            .extract_if(id..=id, |_, it| it.stage == Stage::Released)
            .next()
            .map(|(_, it)| it)
    }

    pub(crate) fn progress(&self) -> Progress {
        let current = self.in_flight.iter().filter(|(_, it)| it.qos == QoS::ExactlyOnce);
        let current = current.map(|(id, &InFlight { stage, fingerprint, .. })| {
            // The client must forget the ID of a message that it does not get again.
            (
                *id,
                Inherited {
                    stage: if fingerprint.is_some() { stage } else { Stage::Released },
                    fingerprint,
                },
            )
        });
        Progress {
            unfinished: self.inherited.clone().into_iter().chain(current).collect(),
            doubtful: self.doubtful,
            reaction: match (self.reaction, self.releasing) {
                (Reaction::Answers, Some(_)) => Reaction::Unknown,
                (Reaction::Unknown, Some(_)) => Reaction::Disconnected,
                (Reaction::Disconnected, Some(_)) => Reaction::DoesNotAnswer,
                (Reaction::DoesNotAnswer, _) => Reaction::Disconnected,
                (reaction, _) => reaction,
            },
        }
    }
}

fn derive_id(seq: Seq) -> NonZeroU16 {
    let index = seq.0.wrapping_sub(1) % u64::from(DERIVED_IDS);
    NonZeroU16::MIN.saturating_add(u16::try_from(index).unwrap_or_default())
}

/// Tells a redelivery without a [`Tag`] from another message with the same packet ID. The sequence
/// number alone does not, because a classic queue may use it again after a restart.
pub(crate) fn fingerprint(delivery: &Delivery) -> u64 {
    let mut hasher = crc32fast::Hasher::new();
    let (queue, seq) = (delivery.queue.0.to_le_bytes(), delivery.seq.0.to_le_bytes());
    for part in [&queue, &seq, delivery.message.route(), delivery.message.body()] {
        hasher.update(part);
    }
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn progress_matches_golden() {
        let unfinished = [
            (1, Stage::Sent, Some(70_000)),
            (2, Stage::Released, None),
            (300, Stage::Completed, Some(9)),
        ]
        .map(|(id, stage, fingerprint)| {
            (NonZeroU16::new(id).unwrap(), Inherited { stage, fingerprint })
        });
        let reactions =
            [Reaction::Unknown, Reaction::Answers, Reaction::Disconnected, Reaction::DoesNotAnswer];
        let samples = reactions.map(|reaction| Progress {
            unfinished: BTreeMap::from(unfinished),
            doubtful: Blocks([1, 2, 3, 4, 5, 6, 7, u64::MAX]),
            reaction,
        });
        golden::assert_values("mqtt-progress", &samples, model::codec::encode, |bytes| {
            model::codec::decode(&bytes).unwrap()
        });
    }
}
