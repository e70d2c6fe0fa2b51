//! Sets the route, headers and properties with which a shovel publishes a message.
//!
//! Headers are edited in their encoded form, so that all others keep their bytes and order.

use admin_api::from_json;
use admin_api::links::{EndpointUri, LinkSpec, Origin, SHOVEL, Target};
use amq_protocol_types::{AMQPValue, FieldTable, LongString};
use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use metadata::objects::parameter::Parameter;
use model::message::Message;

const FORWARD_HEADER: &str = "x-shovelled";
const COPY_HEADERS: [&str; 2] = ["CC", "BCC"];
const TIMESTAMP_HEADER: &str = "x-shovelled-timestamp";
/// The oldest hops are dropped beyond this, so that a cycle of links cannot grow the headers
/// until they no longer fit in a frame.
const MAX_HISTORY_BYTES: usize = 16 << 10;

/// The changes that one shovel makes to every message.
#[derive(Debug)]
pub(crate) struct Rewriter {
    /// `None` keeps the exchange of each message.
    exchange: Option<String>,
    routing_key: Option<String>,
    /// A message with the properties that replace those of each message, if there are any.
    replacements: Option<Message>,
    /// This shovel's item of `x-shovelled`, as an encoded field value.
    hop: Option<Vec<u8>>,
    adds_timestamp: bool,
    /// Whether `CC` and `BCC` would add routes to the routing key of the definition. The message
    /// would then count as routed even if its destination is missing.
    removes_copies: bool,
    dead_letters: DeadLetters,
}

/// Which messages arrive as dead letters, whose `x-death` header chooses the queue of a replay.
#[derive(Debug)]
enum DeadLetters {
    None,
    /// Those that the source has marked as such.
    Marked,
    /// Those with the header, because another broker does not say whether it wrote it.
    WithHeader,
}

impl Rewriter {
    /// `is_administrator` describes the creator of `shovel`.
    pub(crate) fn new(
        spec: &LinkSpec,
        cluster_name: &str,
        shovel: &Parameter,
        is_administrator: bool,
    ) -> Self {
        let destination = &spec.destination;
        let (exchange, routing_key) = match &destination.target {
            Target::Queue { keeps_route: true, .. } => (None, None),
            Target::Queue { queue, .. } => (Some(String::new()), Some(queue.name.clone())),
            Target::Exchange { name, routing_key } => (name.clone(), routing_key.clone()),
        };
        // The parser has checked that these can be encoded.
        let replacements = Some(&destination.publish_properties)
            .filter(|fields| !fields.is_empty())
            .and_then(|fields| from_json::properties(fields, None).ok())
            .map(|properties| Message::from_parts("", "", &properties, &[]));
        let hop = destination.add_forward_headers.then(|| encode_hop(spec, cluster_name, shovel));
        let is_local_queue = matches!(destination.target, Target::Queue { .. })
            && destination.uris.iter().all(|uri| uri.remote.is_none());
        let keeps_dead_letters = is_administrator
            && matches!(destination.target, Target::Queue { keeps_route: true, .. });
        let dead_letters = match (keeps_dead_letters, spec.source.is_remote()) {
            (false, _) => DeadLetters::None,
            (true, false) => DeadLetters::Marked,
            (true, true) => DeadLetters::WithHeader,
        };
        Self {
            removes_copies: routing_key.is_some() && !is_local_queue,
            exchange,
            routing_key,
            replacements,
            hop,
            adds_timestamp: destination.add_timestamp_header,
            dead_letters,
        }
    }

    /// Returns the message to publish, in a buffer of its own. `now_secs` is Unix time.
    pub(crate) fn apply(&self, message: &Message, now_secs: u64) -> Message {
        let properties = self.rewrite_properties(message, now_secs);
        let (exchange, routing_key) = message.raw_route();
        let copy = Message::from_raw_parts(
            self.exchange.as_deref().map_or(exchange, str::as_bytes),
            self.routing_key.as_deref().map_or(routing_key, str::as_bytes),
            properties.as_deref().unwrap_or(message.encoded_properties()),
            message.body(),
        );
        let is_dead_letter = match self.dead_letters {
            DeadLetters::None => false,
            DeadLetters::Marked => message.is_dead_lettered(),
            DeadLetters::WithHeader => message.header("x-death").is_some(),
        };
        if is_dead_letter { copy.mark_dead_lettered() } else { copy }
    }

    /// Returns `None` if the properties stay as they are.
    fn rewrite_properties(&self, message: &Message, now_secs: u64) -> Option<Vec<u8>> {
        let has_copies =
            |headers| COPY_HEADERS.iter().any(|name| table::get(headers, name).is_some());
        let edits_headers = self.hop.is_some()
            || self.adds_timestamp
            || (self.removes_copies && message.headers().is_some_and(has_copies));
        if !edits_headers && self.replacements.is_none() {
            return None;
        }
        let old = message.properties();
        let new = self.replacements.as_ref().map_or_default(Message::properties);
        let headers =
            edits_headers.then(|| self.rewrite_headers(old.headers.unwrap_or_default(), now_secs));
        let merged = Properties {
            content_type: new.content_type.or(old.content_type),
            content_encoding: new.content_encoding.or(old.content_encoding),
            headers: headers.as_deref().or(old.headers),
            delivery_mode: new.delivery_mode.or(old.delivery_mode),
            priority: new.priority.or(old.priority),
            correlation_id: new.correlation_id.or(old.correlation_id),
            reply_to: new.reply_to.or(old.reply_to),
            expiration: new.expiration.or(old.expiration),
            message_id: new.message_id.or(old.message_id),
            timestamp: new.timestamp.or(old.timestamp),
            kind: new.kind.or(old.kind),
            user_id: new.user_id.or(old.user_id),
            app_id: new.app_id.or(old.app_id),
            cluster_id: new.cluster_id.or(old.cluster_id),
        };
        Some(merged.encode())
    }

    fn rewrite_headers(&self, old: &[u8], now_secs: u64) -> Vec<u8> {
        let mut headers = old.to_vec();
        for name in COPY_HEADERS.iter().filter(|_| self.removes_copies) {
            headers = table::without_key(&headers, name);
        }
        if let Some(hop) = &self.hop {
            let earlier = table::get(old, FORWARD_HEADER).and_then(|value| value.items());
            set_history(&mut headers, FORWARD_HEADER, hop.clone(), earlier.into_iter().flatten());
        }
        if self.adds_timestamp {
            let timestamp = Value { tag: b'l', bytes: &now_secs.to_be_bytes() };
            table::set(&mut headers, TIMESTAMP_HEADER, timestamp);
        }
        headers
    }
}

/// Sets the header `name` to the encoded table `latest`, followed by the `earlier` ones that fit.
pub(crate) fn set_history<'a>(
    headers: &mut Vec<u8>,
    name: &str,
    mut latest: Vec<u8>,
    earlier: impl Iterator<Item = Value<'a>>,
) {
    for item in earlier.filter(|item| item.tag == b'F') {
        if latest.len() + item.bytes.len() > MAX_HISTORY_BYTES {
            break;
        }
        table::put_value(&mut latest, item);
    }
    table::set(headers, name, Value { tag: b'A', bytes: &latest });
}

/// Describes the shovel with RabbitMQ's keys. Of several alternative URIs, it names the first.
fn encode_hop(spec: &LinkSpec, cluster_name: &str, shovel: &Parameter) -> Vec<u8> {
    let mut hop = FieldTable::default();
    let mut add = |key: &str, text: Option<&str>| {
        if let Some(text) = text {
            hop.insert(key.into(), AMQPValue::LongString(LongString::from(text)));
        }
    };
    add("shovelled-by", Some(cluster_name));
    add("shovel-type", Some(if &*shovel.component == SHOVEL { "dynamic" } else { "static" }));
    add("shovel-name", Some(&shovel.name));
    add("shovel-vhost", Some(&shovel.vhost));
    add("src-uri", spec.source.uris.first().map(EndpointUri::to_string).as_deref());
    add("dest-uri", spec.destination.uris.first().map(EndpointUri::to_string).as_deref());
    match &spec.source.origin {
        Origin::Queue(queue) => add("src-queue", Some(queue.name.as_str())),
        Origin::Exchange { name, binding_key, .. } => {
            add("src-exchange", Some(name.as_str()));
            add("src-exchange-key", Some(binding_key.as_str()));
        }
    }
    match &spec.destination.target {
        Target::Queue { queue, .. } => add("dest-queue", Some(queue.name.as_str())),
        Target::Exchange { name, routing_key } => {
            add("dest-exchange", name.as_deref());
            add("dest-exchange-key", routing_key.as_deref());
        }
    }
    [b"F".as_slice(), table::encode(&hop).as_slice()].concat()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn shovel(name: &str) -> Parameter {
        Parameter {
            component: SHOVEL.into(),
            vhost: "/".into(),
            name: name.into(),
            value: Value::Null,
        }
    }

    fn rewriter(name: &str, mut definition: Value) -> Rewriter {
        definition["src-uri"] = json!("amqp://user:secret@remote/v");
        definition["src-queue"] = json!("a");
        definition["dest-uri"] = json!("amqp://");
        Rewriter::new(
            &LinkSpec::of_shovel(name, &definition).unwrap(),
            "cluster",
            &shovel(name),
            true,
        )
    }

    fn message(properties: Properties<'_>) -> Message {
        Message::from_parts("x", "k", &properties.encode(), b"body")
    }

    #[test]
    fn route_follows_the_target() {
        let cases = [
            (json!({"dest-queue": "b"}), ("", "b")),
            (json!({"dest-queue": "b", "dest-keep-route": true}), ("x", "k")),
            (json!({}), ("x", "k")),
            (json!({"dest-exchange": "y"}), ("y", "k")),
            (json!({"dest-exchange-key": "l"}), ("x", "l")),
            (json!({"dest-exchange": "", "dest-exchange-key": ""}), ("", "")),
        ];
        let original = message(Properties { priority: Some(1), ..Properties::default() });
        for (definition, route) in cases {
            let result = rewriter("n", definition).apply(&original, 0);
            assert_eq!((result.exchange(), result.routing_key()), route);
            assert_eq!(result.encoded_properties(), original.encoded_properties());
            assert_eq!(result.body(), original.body());
        }
    }

    #[test]
    fn publisher_cannot_add_routes_to_a_defined_routing_key() {
        let headers = Some(b"\x02CCA\0\0\0\0\x03BCCA\0\0\0\0".as_slice());
        let original = message(Properties { headers, ..Properties::default() });
        for (uri, key, is_kept) in [
            ("amqp://far", "dest-queue", false),
            ("amqp://", "dest-exchange-key", false),
            ("amqp://", "dest-queue", true),
            ("amqp://far", "dest-exchange", true),
        ] {
            let definition =
                json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": uri, key: "b"});
            let spec = LinkSpec::of_shovel("n", &definition).unwrap();
            let result = Rewriter::new(&spec, "cluster", &shovel("n"), true).apply(&original, 0);
            let expected = if is_kept { headers } else { Some([].as_slice()) };
            assert_eq!(
                Properties::find_headers(result.encoded_properties()),
                expected,
                "{definition}"
            );
        }
    }

    #[test]
    fn only_an_administrator_who_keeps_the_route_keeps_dead_letters() {
        let headers = Some(b"\x07x-deathA\0\0\0\0".as_slice());
        let unmarked = message(Properties { headers, ..Properties::default() });
        let (marked, plain) =
            (unmarked.clone().mark_dead_lettered(), message(Properties::default()));
        for (uri, keeps_route, is_administrator, expected) in [
            ("amqp://remote", true, true, [true, true, false]),
            ("amqp://", true, true, [true, false, false]),
            ("amqp://remote", true, false, [false; 3]),
            ("amqp://remote", false, true, [false; 3]),
        ] {
            let definition = json!({"src-uri": uri, "src-queue": "a", "dest-uri": "amqp://",
                                    "dest-queue": "b", "dest-keep-route": keeps_route});
            let spec = LinkSpec::of_shovel("n", &definition).unwrap();
            let rewriter = Rewriter::new(&spec, "cluster", &shovel("n"), is_administrator);
            let results = [&marked, &unmarked, &plain].map(|message| rewriter.apply(message, 0));
            assert_eq!(results.map(|result| result.is_dead_lettered()), expected, "{definition}");
        }
    }

    #[test]
    fn publish_properties_replace_only_the_named_properties() {
        let original = Properties {
            correlation_id: Some(b"\xff"),
            headers: Some(b"\x01\xffV"),
            delivery_mode: Some(1),
            ..Properties::default()
        };
        let definition = json!({"dest-publish-properties": {"delivery_mode": 2, "type": "t"}});
        let result = rewriter("n", definition).apply(&message(original), 0);
        let expected = Properties { delivery_mode: Some(2), kind: Some(b"t"), ..original };
        assert_eq!(Properties::parse(result.encoded_properties()), Ok(expected));
    }

    #[test]
    fn each_shovel_prepends_its_hop_and_replaces_the_timestamp() {
        let definition =
            json!({"dest-queue": "b", "add-forward-headers": true, "add-timestamp-header": true});
        let other_headers = b"\x01zV\x01\xffV";
        let original =
            message(Properties { headers: Some(other_headers), ..Properties::default() });
        let first = rewriter("first", definition.clone()).apply(&original, 1);
        let second = rewriter("second", definition).apply(&first, 2);

        let headers = second.headers().unwrap();
        let added = headers.strip_prefix(other_headers.as_slice()).unwrap();
        let hop = |name: &str| {
            json!({
                "shovelled-by": "cluster", "shovel-type": "dynamic", "shovel-name": name,
                "shovel-vhost": "/", "src-uri": "amqp://remote:5672/v", "dest-uri": "amqp://",
                "src-queue": "a", "dest-queue": "b",
            })
        };
        let expected =
            json!({"x-shovelled": [hop("second"), hop("first")], "x-shovelled-timestamp": 2});
        assert_eq!(table::entries(added).count(), 2);
        assert_eq!(
            table::parse(added).unwrap(),
            from_json::table(expected.as_object().unwrap()).unwrap()
        );
    }

    #[test]
    fn history_is_bounded_in_a_cycle() {
        let shovel = rewriter("n", json!({"add-forward-headers": true}));
        let mut current = message(Properties::default());
        for _ in 0..200 {
            current = shovel.apply(&current, 0);
        }
        let properties = current.properties();
        let length = properties.header(FORWARD_HEADER).unwrap().bytes.len();
        assert!(length.abs_diff(MAX_HISTORY_BYTES) < 256, "{length}");
    }
}
