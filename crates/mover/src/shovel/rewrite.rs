//! Sets the route, headers and properties with which a shovel publishes a message.
//!
//! Headers are edited in their encoded form, so that all others keep their bytes and order.

use admin_api::from_json;
use admin_api::shovels::{EndpointUri, Origin, ShovelSpec, Target};
use amq_protocol_types::{AMQPValue, FieldTable, LongString};
use amqp_codec::properties::{MessageHeaders, Properties};
use amqp_codec::table;
use model::message::Message;

const FORWARD_HEADER: &str = "x-shovelled";
const TIMESTAMP_HEADER: &str = "x-shovelled-timestamp";
/// The oldest hops are dropped beyond this, so that a cycle of shovels cannot grow the headers
/// until they no longer fit in a frame.
const MAX_HISTORY_BYTES: usize = 16 << 10;

/// The changes that one shovel makes to every message.
#[derive(Debug)]
pub(super) struct Rewriter {
    /// `None` keeps the exchange of each message.
    exchange: Option<String>,
    routing_key: Option<String>,
    /// The encoded properties that replace those of each message, if there are any.
    replacements: Option<Vec<u8>>,
    /// This shovel's item of `x-shovelled`, as an encoded field value.
    hop: Option<Vec<u8>>,
    adds_timestamp: bool,
    /// Whether dead letters stay dead letters, whose `x-death` chooses the queue of a replay.
    keeps_dead_letters: bool,
    /// Another broker does not say whether it wrote that header.
    has_remote_source: bool,
}

impl Rewriter {
    /// `vhost` and `name` identify the shovel, and `is_administrator` describes its creator.
    pub(super) fn new(
        spec: &ShovelSpec,
        cluster_name: &str,
        vhost: &str,
        name: &str,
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
            .and_then(|fields| from_json::properties(fields, None).ok());
        let hop =
            destination.add_forward_headers.then(|| encode_hop(spec, cluster_name, vhost, name));
        let keeps_dead_letters = is_administrator
            && matches!(destination.target, Target::Queue { keeps_route: true, .. });
        Self {
            exchange,
            routing_key,
            replacements,
            hop,
            adds_timestamp: destination.add_timestamp_header,
            keeps_dead_letters,
            has_remote_source: spec.source.is_remote(),
        }
    }

    /// Returns the message to publish, in a buffer of its own. `now_secs` is Unix time.
    pub(super) fn apply(&self, message: &Message, now_secs: u64) -> Message {
        let properties = self.rewrite_properties(message.properties(), now_secs);
        let (exchange, routing_key) = message.raw_route();
        let copy = Message::from_raw_parts(
            self.exchange.as_deref().map_or(exchange, str::as_bytes),
            self.routing_key.as_deref().map_or(routing_key, str::as_bytes),
            properties.as_deref().unwrap_or(message.properties()),
            message.body(),
        );
        let has_deaths = || self.has_remote_source && message.header("x-death").is_some();
        let is_dead_letter =
            self.keeps_dead_letters && (message.is_dead_lettered() || has_deaths());
        if is_dead_letter { copy.mark_dead_lettered() } else { copy }
    }

    /// Returns `None` if the properties stay as they are.
    fn rewrite_properties(&self, encoded: &[u8], now_secs: u64) -> Option<Vec<u8>> {
        let adds_headers = self.hop.is_some() || self.adds_timestamp;
        if !adds_headers && self.replacements.is_none() {
            return None;
        }
        let old = Properties::parse_unchecked(encoded).ok()?;
        let new = self.replacements.as_deref().and_then(|bytes| Properties::parse(bytes).ok());
        let new = new.unwrap_or_default();
        let headers =
            adds_headers.then(|| self.rewrite_headers(old.headers.unwrap_or_default(), now_secs));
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
        if let Some(hop) = &self.hop {
            // The latest hop comes first, as in RabbitMQ.
            let mut history = hop.clone();
            let earlier = table::get(old, FORWARD_HEADER).and_then(|value| value.items());
            for item in earlier.into_iter().flatten().filter(|item| item.tag == b'F') {
                if history.len() + item.bytes.len() > MAX_HISTORY_BYTES {
                    break;
                }
                history.extend(encode_sized(b'F', item.bytes));
            }
            set_header(&mut headers, FORWARD_HEADER, &encode_sized(b'A', &history));
        }
        if self.adds_timestamp {
            let value = [b"l".as_slice(), now_secs.to_be_bytes().as_slice()].concat();
            set_header(&mut headers, TIMESTAMP_HEADER, &value);
        }
        headers
    }
}

/// Describes the shovel with RabbitMQ's keys. Of several alternative URIs, it names the first.
fn encode_hop(spec: &ShovelSpec, cluster_name: &str, vhost: &str, name: &str) -> Vec<u8> {
    let mut hop = FieldTable::default();
    let mut add = |key: &str, text: Option<&str>| {
        if let Some(text) = text {
            hop.insert(key.into(), AMQPValue::LongString(LongString::from(text)));
        }
    };
    add("shovelled-by", Some(cluster_name));
    add("shovel-type", Some("dynamic"));
    add("shovel-name", Some(name));
    add("shovel-vhost", Some(vhost));
    add("src-uri", spec.source.uris.first().map(EndpointUri::to_string).as_deref());
    add("dest-uri", spec.destination.uris.first().map(EndpointUri::to_string).as_deref());
    match &spec.source.origin {
        Origin::Queue(queue) => add("src-queue", Some(queue.name.as_str())),
        Origin::Exchange { name, binding_key } => {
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

/// Encodes a field value of a type that has a length prefix.
fn encode_sized(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).expect("the history is shorter than 4 GiB");
    [[tag].as_slice(), length.to_be_bytes().as_slice(), content].concat()
}

/// Replaces or adds a header. `value` includes its type tag.
fn set_header(headers: &mut Vec<u8>, name: &str, value: &[u8]) {
    *headers = table::without_key(headers, name);
    headers.push(u8::try_from(name.len()).expect("a header name is a short string"));
    headers.extend_from_slice(name.as_bytes());
    headers.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rewriter(name: &str, mut definition: Value) -> Rewriter {
        definition["src-uri"] = json!("amqp://user:secret@remote/v");
        definition["src-queue"] = json!("a");
        definition["dest-uri"] = json!("amqp://");
        Rewriter::new(&ShovelSpec::parse(name, &definition).unwrap(), "cluster", "/", name, true)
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
            assert_eq!(result.properties(), original.properties());
            assert_eq!(result.body(), original.body());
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
            let spec = ShovelSpec::parse("n", &definition).unwrap();
            let shovel = Rewriter::new(&spec, "cluster", "/", "n", is_administrator);
            let results = [&marked, &unmarked, &plain].map(|message| shovel.apply(message, 0));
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
        assert_eq!(Properties::parse(result.properties()), Ok(expected));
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
        let properties = Properties::parse(current.properties()).unwrap();
        let length = properties.header(FORWARD_HEADER).unwrap().bytes.len();
        assert!(length.abs_diff(MAX_HISTORY_BYTES) < 256, "{length}");
    }
}
