//! The deliveries with QoS 1 or 2 that the client has not finished acknowledging.
//!
//! The queue of a session redelivers its unacknowledged messages to the next connection, on any node.
//! Their packet IDs follow from their sequence numbers, so they are the same again without being
//! stored. Only the progress of QoS 2 has to be handed over.
//!
//! A client may remember the ID of a message with QoS 2 until `PUBREL`, and discard every other
//! message with that ID as a duplicate. If the progress is lost, any ID may be in that state: it is
//! *doubtful*. QoS 2 therefore uses so few IDs that all of them can be released at once.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use client_api::request::{Delivery, Unsettled};
use model::id::Seq;
use rmqtt_codec::v5::QoS;
use serde::{Deserialize, Serialize};

/// The IDs up to this are derived from sequence numbers. The rest are for messages that are not
/// redelivered, and outnumber the largest `mqtt.prefetch`.
const DERIVED_IDS: u16 = 49_152;
/// The highest ID for QoS 2 in a session that can be resumed.
const QOS_2_IDS: u16 = 128;
/// Like [`DERIVED_IDS`], for QoS 2.
const DERIVED_QOS_2_IDS: u16 = 112;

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
    /// See [`fingerprint`]. `None` if the message is not redelivered.
    pub(crate) fingerprint: Option<u32>,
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
    pub(crate) fingerprint: Option<u32>,
}

/// The progress of QoS 2 that a connection leaves to the next one.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    unfinished: BTreeMap<NonZeroU16, Inherited>,
    /// See [`Window::doubtful`].
    doubtful: u128,
    /// Whether the connection ended without any answer to the release of the doubtful IDs.
    is_release_unanswered: bool,
}

impl Progress {
    /// The progress of a session whose previous connection has left none.
    pub(crate) fn unknown() -> Self {
        Self { doubtful: u128::MAX, ..Self::default() }
    }
}

/// The state of releasing the doubtful IDs on this connection.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Release {
    /// `PUBREL` is sent once the client has a subscription with QoS 2.
    Due,
    /// `PUBREL` was sent. A message with QoS 2 waits until its ID is no longer doubtful.
    #[default]
    Sent,
    /// Like `Sent`, and the client has answered for some ID.
    Answered,
    /// The client ignores a `PUBREL` that it does not expect, or disconnects. A message that would
    /// need a doubtful ID is delivered with QoS 1.
    Abandoned,
}

#[derive(Debug, Default)]
pub(crate) struct Window {
    pub(crate) in_flight: BTreeMap<NonZeroU16, InFlight>,
    pub(crate) inherited: BTreeMap<NonZeroU16, Inherited>,
    /// One bit for each ID that the client may hold for a message that the broker no longer knows.
    doubtful: u128,
    release: Release,
    /// The maximum size of `in_flight`.
    pub(crate) limit: u16,
    /// Whether the low IDs are reserved for the session's queue.
    pub(crate) derives_ids: bool,
    pub(crate) last_id: u16,
}

impl Window {
    pub(crate) fn inherit(&mut self, progress: Progress) {
        self.release = match progress {
            Progress { doubtful: 0, .. } => Release::Sent,
            Progress { is_release_unanswered: true, .. } => Release::Abandoned,
            Progress { .. } => Release::Due,
        };
        (self.inherited, self.doubtful) = (progress.unfinished, progress.doubtful);
    }

    /// Returns the doubtful IDs that the caller must now release.
    pub(crate) fn release_doubtful(&mut self) -> Vec<NonZeroU16> {
        if self.release != Release::Due {
            return Vec::new();
        }
        self.release = Release::Sent;
        let ids = (1..=QOS_2_IDS).filter_map(NonZeroU16::new);
        ids.filter(|id| self.is_doubtful(*id)).collect()
    }

    /// Stops waiting for the answers to a release.
    pub(crate) fn abandon_release(&mut self) {
        if self.doubtful != 0 && self.release != Release::Due {
            self.release = Release::Abandoned;
        }
    }

    pub(crate) fn is_doubtful(&self, id: NonZeroU16) -> bool {
        self.doubtful & bit(id) != 0
    }

    pub(crate) fn awaits_release(&self) -> bool {
        matches!(self.release, Release::Sent | Release::Answered)
    }

    /// Chooses the ID of a message; `None` if it must wait for an acknowledgement. `seq` is given if
    /// the message can be redelivered.
    pub(crate) fn choose_id(&mut self, seq: Option<Seq>, qos: QoS) -> Option<NonZeroU16> {
        if self.in_flight.len() >= self.limit.into() {
            return None;
        }
        let id = match (seq, qos) {
            (Some(seq), QoS::ExactlyOnce) => derive_id(seq, DERIVED_QOS_2_IDS),
            (Some(seq), _) => derive_id(seq, DERIVED_IDS),
            (None, QoS::ExactlyOnce) if self.derives_ids => (DERIVED_QOS_2_IDS + 1..=QOS_2_IDS)
                .filter_map(NonZeroU16::new)
                .find(|id| !self.in_flight.contains_key(id))?,
            (None, _) => self.allocate_id(),
        };
        (!self.in_flight.contains_key(&id)).then_some(id)
    }

    fn allocate_id(&mut self) -> NonZeroU16 {
        let reserved = if self.derives_ids { DERIVED_IDS } else { 0 };
        loop {
            self.last_id = (self.last_id % u16::MAX).max(reserved) + 1;
            if let Some(id) =
                NonZeroU16::new(self.last_id).filter(|id| !self.in_flight.contains_key(id))
            {
                return id;
            }
        }
    }

    /// Forgets an earlier message with this ID, unless it has `fingerprint`. Returns whether its
    /// `PUBREL` has yet to be sent.
    pub(crate) fn forget_other(&mut self, id: NonZeroU16, fingerprint: Option<u32>) -> bool {
        let is_other = |it: &Inherited| fingerprint.is_none() || it.fingerprint != fingerprint;
        let other = self.inherited.extract_if(id..=id, |_, it| is_other(it)).next();
        let stage = other.map(|(_, it)| it.stage);
        if stage.is_some_and(|stage| stage != Stage::Completed) {
            self.doubtful |= bit(id);
        }
        stage == Some(Stage::Sent)
    }

    /// Handles `PUBREC`, and returns whether the ID is known.
    pub(crate) fn on_received(&mut self, id: NonZeroU16) -> bool {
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
        if self.is_doubtful(id) && self.release == Release::Sent {
            self.release = Release::Answered;
        }
        self.doubtful &= !bit(id);
        match self.inherited.get_mut(&id).filter(|it| it.stage == Stage::Released) {
            Some(Inherited { stage, fingerprint: Some(_) }) => *stage = Stage::Completed,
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
            is_release_unanswered: self.release == Release::Sent,
        }
    }
}

fn derive_id(seq: Seq, count: u16) -> NonZeroU16 {
    let index = seq.0.wrapping_sub(1) % u64::from(count);
    NonZeroU16::MIN.saturating_add(u16::try_from(index).unwrap_or_default())
}

/// The bit of an ID in [`Window::doubtful`]; none for an ID above [`QOS_2_IDS`].
fn bit(id: NonZeroU16) -> u128 {
    1_u128.checked_shl(u32::from(id.get()) - 1).unwrap_or(0)
}

/// Tells a redelivery from another message with the same packet ID. The sequence number alone does
/// not, because a classic queue may use it again after a restart.
pub(crate) fn fingerprint(delivery: &Delivery) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    let (queue, seq) = (delivery.queue.0.to_le_bytes(), delivery.seq.0.to_le_bytes());
    for part in [&queue, &seq, delivery.message.route(), delivery.message.body()] {
        hasher.update(part);
    }
    hasher.finalize()
}
