//! The consistent-hash exchange, which selects one binding per message in proportion to the
//! weights.
//!
//! Uses weighted rendezvous hashing: each binding is scored from its own hash and the message's
//! hash, and the lowest score wins. Unlike with a hash ring, shares are exact for any weight and
//! memory does not grow with the weight. Removing a binding remaps only that binding's messages.
//! Scoring costs about 10 ns per binding and message, which is acceptable for the usual dozens of
//! queues.

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments;
use crate::compact_map::CompactMap;
use crate::limits::field_size;
use crate::objects::Name;
use crate::objects::binding::Binding;
use crate::routes::content::Content;
use crate::routes::hop::{BindingId, Hop};
use crate::routes::index;

#[derive(Debug, Clone)]
pub(crate) struct RendezvousTable {
    source: HashSource,
    candidates: CompactMap<BindingId, Candidate>,
}

/// The part of a message that is hashed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum HashSource {
    RoutingKey,
    Header(Name),
    MessageId,
    CorrelationId,
    Timestamp,
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    hash: u64,
    weight: f64,
}

/// Parses a binding key as a positive integer.
pub(crate) fn parse_weight(routing_key: &str) -> Option<u32> {
    routing_key.parse().ok().filter(|&weight| weight > 0)
}

impl RendezvousTable {
    /// Creates an empty table configured by the exchange arguments `hash-header` and
    /// `hash-property`.
    pub(crate) fn new(arguments: &FieldTable) -> Self {
        let source = if let Some(header) = arguments::string(arguments, "hash-header") {
            HashSource::Header(header.as_ref().into())
        } else {
            match arguments::string(arguments, "hash-property").as_deref() {
                Some("message_id") => HashSource::MessageId,
                Some("correlation_id") => HashSource::CorrelationId,
                Some("timestamp") => HashSource::Timestamp,
                _ => HashSource::RoutingKey,
            }
        };
        Self { source, candidates: CompactMap::default() }
    }

    pub(crate) fn depends_only_on_keys(&self) -> bool {
        self.source == HashSource::RoutingKey
    }

    pub(crate) fn bind(&mut self, hop: Hop, binding: &Binding) {
        let weight = f64::from(parse_weight(&binding.routing_key).unwrap_or(1));
        let entry = BindingId::new(hop, binding);
        let hash = entry.hash();
        self.candidates.get_or_insert_with(entry, || Candidate { hash, weight });
    }

    pub(crate) fn unbind(&mut self, hop: &Hop, binding: &Binding) {
        self.candidates.remove(&BindingId::new(hop.clone(), binding));
    }

    /// The cost of [`RendezvousTable::choose`]: hashing the header, if any, and scoring each
    /// binding.
    pub(crate) fn steps(&self, content: &dyn Content) -> usize {
        let header = match &self.source {
            HashSource::Header(name) => {
                content.headers().and_then(|headers| headers.inner().get(&**name))
            }
            _ => None,
        };
        self.candidates.len() + header.map_or(0, |value| field_size(value).bytes / 16)
    }

    /// Selects the destination of a message. A missing header or property is hashed as the empty
    /// string.
    pub(crate) fn choose(&self, routing_keys: &[&str], content: &dyn Content) -> Option<&Hop> {
        let message_hash = match &self.source {
            HashSource::RoutingKey => index::hash(routing_keys.first()?),
            HashSource::Header(name) => {
                hash_value(content.headers().and_then(|headers| headers.inner().get(&**name)))
            }
            HashSource::MessageId => index::hash(content.message_id().unwrap_or_default()),
            HashSource::CorrelationId => index::hash(content.correlation_id().unwrap_or_default()),
            HashSource::Timestamp => content
                .timestamp()
                .map_or_else(|| index::hash(""), |seconds| index::hash(&seconds.to_string())),
        };
        let mut winner = None;
        let mut lowest = f64::INFINITY;
        self.candidates.for_each(|entry, candidate| {
            // The score is exponentially distributed with the weight as its rate, so a binding has
            // the lowest score with a probability proportional to its weight.
            let sample = uniform(model::hash::mix(message_hash ^ candidate.hash));
            let score = -sample.ln() / candidate.weight;
            if score < lowest {
                lowest = score;
                winner = Some(&entry.hop);
            }
        });
        winner
    }
}

/// Maps a hash to the interval `(0, 1]`.
#[expect(clippy::cast_precision_loss, reason = "53 bits fit a double")]
fn uniform(hash: u64) -> f64 {
    ((hash >> 11) + 1) as f64 / (1u64 << 53) as f64
}

fn hash_value(value: Option<&AMQPValue>) -> u64 {
    match value {
        None => index::hash(""),
        Some(AMQPValue::LongString(text)) => index::hash(&text.to_string()),
        Some(value) => index::hash(&arguments::canonical_value(value)),
    }
}

impl BindingId {
    /// Includes the key (the weight), so that two bindings to the same queue are scored
    /// independently and their weights add up.
    fn hash(&self) -> u64 {
        let destination = match &self.hop {
            Hop::Queue(target) => target.id.0,
            Hop::Exchange(name) => index::hash(name) ^ 1 << 63,
        };
        model::hash::mix(destination.wrapping_add(1))
            ^ index::hash(&self.key).rotate_left(1)
            ^ index::hash(&self.arguments).rotate_left(2)
    }
}
