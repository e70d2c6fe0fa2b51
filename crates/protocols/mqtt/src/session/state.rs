//! The state that a connection passes to the next one of its session.
//!
//! No packet of a QoS 2 exchange is written before the state that it implies is stored. The next
//! connection can therefore continue after a crash as it does after a disconnection.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use bytes::{Bytes, BytesMut};
use model::codec;
use model::mqtt::MAX_SESSION_STATE_BYTES;
use serde::{Deserialize, Serialize};

use super::Session;
use crate::history::History;
use crate::window::{Origin, Progress, Stage};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Handover {
    /// The IDs of the client's publishes that await `PUBREL`.
    received: Vec<NonZeroU16>,
    sent: Progress,
    /// The filters whose retained messages may not all have arrived.
    retained: BTreeSet<String>,
}

/// Follows the [`Handover`] unless it is empty, which it is before cluster version 2.
type Identities = (BTreeMap<NonZeroU16, u64>, History);

/// How the stored state relates to that of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Saving {
    /// The session ends with its connection, or the cluster cannot store it before then.
    Never,
    Done,
    /// The output waits until the state is stored.
    Due,
    /// Publishes with QoS 2 wait too, because it has new tokens.
    DueWithTokens,
}

impl Saving {
    pub(super) fn request(&mut self) {
        if *self == Self::Done {
            *self = Self::Due;
        }
    }
}

impl Session {
    /// Continues from `state`. If that is missing, a client that `has_ids` may hold any packet ID.
    pub(super) fn load_state(&mut self, mut state: Bytes, has_ids: bool) {
        let handover = codec::take(&mut state).unwrap_or_else(|_| Handover {
            sent: if has_ids { Progress::unknown() } else { Progress::default() },
            ..Handover::default()
        });
        (self.publishes.tokens, self.window.history) =
            codec::decode::<Identities>(&state).unwrap_or_default();
        self.publishes.inherit(handover.received);
        self.window.inherit(handover.sent);
        for filter in handover.retained {
            self.backlog.request_retained(filter);
        }
    }

    pub(super) fn encode_state(&self) -> Bytes {
        // The client may also hold the IDs in flight for other messages.
        let sent =
            if self.client.may_hold_old_ids { Progress::unknown() } else { self.window.progress() };
        let unacknowledged = self.window.in_flight.values().filter_map(|it| match &it.origin {
            Origin::Retained(filter) if it.stage == Stage::Sent => Some(filter.clone()),
            _ => None,
        });
        let mut handover = Handover {
            received: self.publishes.awaiting_release(),
            sent,
            retained: self.backlog.retained_filters().chain(unacknowledged).collect(),
        };
        let identities = (&self.publishes.tokens, &self.window.history);
        if codec::encoded_len(&(&handover, identities)) > MAX_SESSION_STATE_BYTES {
            handover.retained.clear();
        }
        let mut state = BytesMut::new();
        codec::put(&mut state, &handover);
        if !(identities.0.is_empty() && identities.1.is_empty()) {
            codec::put(&mut state, &identities);
        }
        state.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;
    use crate::history::Tag;

    #[test]
    fn handover_matches_golden() {
        let handover = Handover {
            received: vec![NonZeroU16::MIN, NonZeroU16::MAX],
            sent: Progress::unknown(),
            retained: BTreeSet::from(["a/#".to_owned()]),
        };
        golden::assert_values("mqtt-handovers", &[handover], codec::encode, |bytes| {
            codec::decode(&bytes).unwrap()
        });
    }

    #[test]
    fn identities_match_golden() {
        let mut history = History::default();
        for key in [7, u64::MAX] {
            history.insert(Tag { key, publisher: 300, unfinished: 1 }, 0);
        }
        let identities: Identities = (BTreeMap::from([(NonZeroU16::MAX, 9)]), history);
        golden::assert_bytes("mqtt-identities", &[("Identities", codec::encode(&identities))]);
    }
}
