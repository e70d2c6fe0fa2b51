//! The deliveries with QoS 1 or 2 that the client has not finished acknowledging.
//!
//! The queue of a session redelivers its unacknowledged messages to the next connection, on any node.
//! Their packet IDs follow from their sequence numbers, so they are the same again without being
//! stored. Only the progress of QoS 2 has to be handed over.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use client_api::request::{Delivery, Unsettled};
use rmqtt_codec::v5::QoS;
use serde::{Deserialize, Serialize};

/// The IDs up to this are derived from sequence numbers. The rest are for messages that are not
/// redelivered, and outnumber the largest `mqtt.prefetch`.
const DERIVED_IDS: u16 = 49_152;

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

#[derive(Debug, Default)]
pub(crate) struct Window {
    pub(crate) in_flight: BTreeMap<NonZeroU16, InFlight>,
    pub(crate) inherited: BTreeMap<NonZeroU16, Inherited>,
    /// The maximum size of `in_flight`.
    pub(crate) limit: u16,
    /// Whether the low IDs are reserved for the session's queue.
    pub(crate) derives_ids: bool,
    pub(crate) last_id: u16,
}

impl Window {
    /// The ID for a message of the session's queue, which may be in use.
    pub(crate) fn derive_id(delivery: &Delivery) -> NonZeroU16 {
        let index = delivery.seq.0.wrapping_sub(1) % u64::from(DERIVED_IDS);
        NonZeroU16::MIN.saturating_add(u16::try_from(index).unwrap_or_default())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.in_flight.len() >= self.limit.into()
    }

    /// An ID that is not in flight, for any other message.
    pub(crate) fn allocate_id(&mut self) -> NonZeroU16 {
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

    /// The state to hand over to the next connection.
    pub(crate) fn unfinished(&self) -> BTreeMap<NonZeroU16, Inherited> {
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
        self.inherited.clone().into_iter().chain(current).collect()
    }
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
