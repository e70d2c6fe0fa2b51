//! The shared metadata snapshot, and the message properties used for routing.

use std::cell::OnceCell;
use std::sync::Arc;

use amq_protocol_types::FieldTable;
use arc_swap::ArcSwap;
use message::delay::DelayRequest;
use message::properties::{MessageExt as _, Properties};
use metadata::objects::Name;
use metadata::objects::queue::{Location, Queue, QueueKind};
use metadata::routes::content::Content;
use metadata::routes::targets::RouteSet;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::message::Message;
use model::time::Millis;
use model::version::INITIAL;

use crate::dead_letter::DeadLetter;

/// Holds the current metadata snapshot, which is read without locks and replaced atomically.
#[derive(Debug)]
pub struct Router {
    /// Shared with the metadata store, which publishes each new state here.
    pub state: Arc<ArcSwap<State>>,
}

/// The message properties that affect how a queue stores and delivers a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeliveryOptions {
    /// A full queue refuses the message whatever its overflow mode.
    pub needs_room: bool,
    pub persistent: bool,
    pub priority: Option<u8>,
    pub ttl: Option<Millis>,
}

impl Router {
    pub fn new(state: State) -> Self {
        Self { state: Arc::new(ArcSwap::from_pointee(state)) }
    }

    /// Returns the current snapshot.
    pub fn state(&self) -> Arc<State> {
        self.state.load_full()
    }

    pub fn is_current(&self, state: &Arc<State>) -> bool {
        Arc::ptr_eq(&self.state.load(), state)
    }

    /// Reads the options of a message that the broker forwards, without validating its properties.
    /// It may have been confirmed, so it is persistent unless it says otherwise.
    pub fn delivery_options(message: &Message) -> DeliveryOptions {
        let properties = message.properties();
        DeliveryOptions {
            needs_room: false,
            persistent: !properties.is_transient(),
            priority: properties.priority,
            ttl: properties.expiration.and_then(|text| parse_expiration(text).ok()),
        }
    }

    /// Whether `message` would reach the `queue` of an MQTT session if it were published now.
    pub fn reaches_session(state: &State, message: &Message, queue: &Queue) -> bool {
        let Some(routes) = state.routes().vhost(&queue.vhost) else { return false };
        let Some(exchange) = routes.exchange(message.exchange()) else { return false };
        let properties = message.properties();
        let copies = properties.recipients("CC").unwrap_or_default();
        let copies = copies.into_iter().filter_map(|key| as_utf8(Some(key)));
        let others = model::mqtt::alternative_keys(&message::mqtt::topic(message));
        let others = others.iter().map(String::as_str);
        let keys: Vec<&str> = copies.chain(others).chain([message.routing_key()]).collect();
        let mut set = RouteSet::default();
        routes.route_keys(exchange, &keys, &MessageContent::new(&properties), &mut set);
        set.targets().iter().any(|target| target.id == queue.id)
    }

    /// Returns the target queues of a dead letter and the routing cost, such as bindings visited.
    /// There are no targets if the exchange does not exist or routing is too expensive.
    pub(crate) fn dead_letter_targets(
        &self,
        vhost: &str,
        exchange: &str,
        dead_letter: &DeadLetter,
        set: &mut RouteSet,
    ) -> (Vec<(QueueId, Name)>, usize) {
        let state = self.state.load();
        let Some(routes) = state.routes().vhost(vhost) else { return (Vec::new(), 0) };
        let Some(exchange) = routes.exchange(exchange) else { return (Vec::new(), 0) };
        let properties = dead_letter.message.properties();
        let keys: Vec<&str> = dead_letter.routing_keys.iter().map(String::as_str).collect();
        let content =
            MessageContent { cluster_version: state.version(), ..MessageContent::new(&properties) };
        let routed = routes.route_keys(exchange, &keys, &content, set);
        let queues = set.targets().iter().filter_map(|target| state.queue_by_id(target.id));
        (queues.map(|queue| (queue.id, Arc::clone(&queue.name))).collect(), routed.steps)
    }
}

/// Exposes message properties to exchanges. Headers are parsed on first use.
#[derive(Debug)]
pub struct MessageContent<'a> {
    properties: &'a Properties<'a>,
    headers: OnceCell<Option<FieldTable>>,
    /// The publisher's node, and the state that locates queues.
    origin: Option<(NodeId, &'a State)>,
    cluster_version: u8,
}

impl<'a> MessageContent<'a> {
    pub fn new(properties: &'a Properties<'a>) -> Self {
        Self { properties, headers: OnceCell::new(), origin: None, cluster_version: INITIAL }
    }

    /// Makes `x-local-random` exchanges prefer the queues on `node`.
    #[must_use]
    pub fn published_on(self, node: NodeId, state: &'a State) -> Self {
        Self { origin: Some((node, state)), cluster_version: state.version(), ..self }
    }
}

impl Content for MessageContent<'_> {
    fn headers(&self) -> Option<&FieldTable> {
        let parse = || self.properties.header_table();
        self.headers.get_or_init(parse).as_ref()
    }

    fn message_id(&self) -> Option<&str> {
        as_utf8(self.properties.message_id)
    }

    fn correlation_id(&self) -> Option<&str> {
        as_utf8(self.properties.correlation_id)
    }

    fn timestamp(&self) -> Option<u64> {
        self.properties.timestamp
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn is_local(&self, queue: QueueId) -> bool {
        let Some((node, state)) = self.origin else { return false };
        state.queue_by_id(queue).is_some_and(|queue| match queue.location() {
            Location::Node(home) => home == node,
            Location::Pair(journal) => state.journal(journal).is_some_and(|it| it.home() == node),
            Location::RaftGroup if queue.kind == QueueKind::Classic => queue.home == node,
            Location::RaftGroup => queue.member(node).is_some(),
        })
    }

    fn is_delayed(&self) -> bool {
        self.properties
            .headers
            .and_then(DelayRequest::parse)
            .is_some_and(|it| it.version() <= self.cluster_version)
    }
}

fn as_utf8(bytes: Option<&[u8]>) -> Option<&str> {
    bytes.and_then(|bytes| std::str::from_utf8(bytes).ok())
}

/// An invalid `expiration` property. Displays as RabbitMQ's error term.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpirationError {
    #[error("no_integer")]
    NoInteger,
    #[error("{{leftover_string,{0:?}}}")]
    TrailingText(String),
    #[error("{{value_negative,{0}}}")]
    Negative(i128),
    #[error("{{value_too_big,{0}}}")]
    TooLarge(String),
}

/// Parses an `expiration` property as decimal milliseconds.
pub fn parse_expiration(text: &[u8]) -> Result<Millis, ExpirationError> {
    /// Ten years, as in RabbitMQ.
    const MAX_EXPIRATION_MS: i128 = 315_360_000_000;
    let text = String::from_utf8_lossy(text);
    let sign = usize::from(text.starts_with(['-', '+']));
    let digits = text.chars().skip(sign).take_while(char::is_ascii_digit).count();
    let (number, rest) = text.split_at_checked(sign + digits).unwrap_or((&text, ""));
    if digits == 0 {
        return Err(ExpirationError::NoInteger);
    }
    if !rest.is_empty() {
        return Err(ExpirationError::TrailingText(rest.to_owned()));
    }
    match number.parse::<i128>() {
        Ok(value) if value < 0 => Err(ExpirationError::Negative(value)),
        Ok(value) if value <= MAX_EXPIRATION_MS => {
            Ok(Millis(u64::try_from(value).unwrap_or_default()))
        }
        _ => Err(ExpirationError::TooLarge(number.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expirations_are_decimal_milliseconds() {
        assert_eq!(parse_expiration(b"0"), Ok(Millis(0)));
        assert_eq!(parse_expiration(b"60000"), Ok(Millis(60_000)));
        assert_eq!(parse_expiration(b"99999999999"), Ok(Millis(99_999_999_999)));
        for (bad, reason) in [
            (&b""[..], "no_integer"),
            (b"ten", "no_integer"),
            (b" 1", "no_integer"),
            (b"1.5", "{leftover_string,\".5\"}"),
            (b"-1", "{value_negative,-1}"),
            (b"999999999999", "{value_too_big,999999999999}"),
        ] {
            assert_eq!(parse_expiration(bad).unwrap_err().to_string(), reason, "{bad:?}");
        }
    }
}
