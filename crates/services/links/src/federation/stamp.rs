//! Sets the route and the headers with which a federation link publishes a message, as RabbitMQ does.

use admin_api::links::federation::{FederationKind, FederationLink};
use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use metadata::objects::Name;
use metadata::routes::federation::HOPS_HEADER;
use model::message::Message;

use crate::endpoint::Upstream;
use crate::rewrite::set_history;

/// A typical upper bound on the bytes that a stamp adds.
pub(crate) const MAX_STAMP_BYTES: usize = 384;
const VISIT_COUNT: &str = "visit-count";

/// The changes that one connection of a link makes to every message.
#[derive(Debug)]
pub(crate) struct Stamp {
    kind: FederationKind,
    /// The local exchange or queue.
    name: Name,
    trusts_user_id: bool,
    /// The encoded fields of the link's entry in [`HOPS_HEADER`] that are the same for all messages.
    origin: Vec<u8>,
}

impl Stamp {
    pub(crate) fn new(link: &FederationLink, upstream: &Upstream) -> Self {
        let mut origin = Vec::new();
        let mut add =
            |key: &str, text: &str| table::append(&mut origin, key, Value::string(text.as_bytes()));
        add("uri", &upstream.uri);
        add(&link.kind.to_string(), link.upstream_name());
        if link.kind == FederationKind::Exchange {
            add("cluster-name", &upstream.cluster_name);
            add("vhost", &link.uri().vhost);
        }
        let (name, trusts_user_id) = (Name::clone(&link.name), link.upstream.trusts_user_id);
        Self { kind: link.kind, name, trusts_user_id, origin }
    }

    /// Returns the message to publish, in a buffer of its own.
    pub(crate) fn apply(&self, message: &Message, is_redelivered: bool) -> Message {
        let (old, (exchange, key)) = (message.properties(), message.raw_route());
        let old_headers = old.headers.unwrap_or_default();
        let trail = table::get(old_headers, HOPS_HEADER);
        let earlier = || trail.and_then(|it| it.items()).into_iter().flatten();
        let (mut headers, mut entry) = (old_headers.to_vec(), self.origin.clone());
        table::append(
            &mut entry,
            "redelivered",
            Value { tag: b't', bytes: &[is_redelivered.into()] },
        );
        // Queues may pass a message back and forth, so each has only one entry, with a count.
        let is_own = |it: &Value<'_>| {
            let text = |table, key| table::get(table, key).and_then(|value| value.as_string());
            self.kind == FederationKind::Queue
                && ["uri", "queue"].iter().all(|key| text(it.bytes, key) == text(&self.origin, key))
        };
        let route = if self.kind == FederationKind::Queue {
            let visits = earlier()
                .find(is_own)
                .and_then(|it| table::get(it.bytes, VISIT_COUNT)?.as_integer());
            let visits = visits.unwrap_or(0).saturating_add(1).to_be_bytes();
            table::append(&mut entry, VISIT_COUNT, Value { tag: b'l', bytes: &visits });
            if earlier().next().is_none() {
                table::set(&mut headers, "x-original-exchange", Value::string(exchange));
                table::set(&mut headers, "x-original-routing-key", Value::string(key));
            }
            if let Some(copies) = table::get(old_headers, "CC") {
                table::remove(&mut headers, "CC");
                table::set(&mut headers, "x-original-cc", copies);
            }
            (&[][..], self.name.as_bytes())
        } else {
            (self.name.as_bytes(), key)
        };
        let mut latest = Vec::with_capacity(entry.len() + 5);
        table::put_value(&mut latest, Value { tag: b'F', bytes: &entry });
        set_history(&mut headers, HOPS_HEADER, latest, earlier().filter(|it| !is_own(it)));
        let user_id = old.user_id.filter(|_| self.trusts_user_id);
        let properties = Properties { headers: Some(&headers), user_id, ..old }.encode();
        Message::from_raw_parts(route.0, route.1, &properties, message.body())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use admin_api::from_json;
    use serde_json::json;

    use super::*;

    /// The link of the local object `x`.
    pub(crate) fn link(kind: &str, upstream: &serde_json::Value) -> FederationLink {
        let upstream = json!({"vhost": "/", "name": "origin", "value": upstream});
        let link = json!({"kind": kind, "name": "x", "cluster_name": "here", "upstream": upstream});
        serde_json::from_value(link).unwrap()
    }

    fn stamp(kind: &str, trusts: bool) -> Stamp {
        let definition = json!({"uri": "amqp://far/up", kind: "remote", "trust-user-id": trusts});
        let upstream =
            Upstream { uri: "amqp://far".into(), cluster_name: "there".into(), ..<_>::default() };
        Stamp::new(&link(kind, &definition), &upstream)
    }

    fn original() -> Message {
        let (headers, user_id) = (Some(b"\x02CCA\0\0\0\0".as_slice()), Some(b"u".as_slice()));
        Message::from_parts(
            "e",
            "k",
            &Properties { headers, user_id, ..<_>::default() }.encode(),
            b"b",
        )
    }

    fn check(message: &Message, route: (&str, &str), headers: &serde_json::Value) {
        let expected = from_json::table(headers.as_object().unwrap()).unwrap();
        assert_eq!(table::parse(message.headers().unwrap()).unwrap(), expected);
        assert_eq!((message.exchange(), message.routing_key()), route);
    }

    #[test]
    fn exchange_link_keeps_the_key_and_only_a_trusted_user_id() {
        for trusts in [false, true] {
            let message = stamp("exchange", trusts).apply(&original(), true);
            let hop = json!({
                "uri": "amqp://far", "exchange": "remote", "cluster-name": "there", "vhost": "up", "redelivered": true,
            });
            check(&message, ("x", "k"), &json!({"CC": [], "x-received-from": [hop]}));
            assert_eq!(message.properties().user_id.is_some(), trusts);
        }
    }

    #[test]
    fn queue_link_records_the_first_route_and_counts_its_visits() {
        let stamp = stamp("queue", false);
        let message = stamp.apply(&stamp.apply(&original(), true), false);
        let hop =
            json!({"uri": "amqp://far", "queue": "remote", "redelivered": false, "visit-count": 2});
        let headers = json!({
            "x-original-exchange": "e", "x-original-routing-key": "k", "x-original-cc": [], "x-received-from": [hop],
        });
        check(&message, ("", "x"), &headers);
    }
}
