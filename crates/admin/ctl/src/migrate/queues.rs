//! Queue listings, which have the same format on both brokers.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::{is_selected, text};
use crate::client::elements;

pub(super) const PATH: &str = "queues?columns=vhost,name,type,durable,auto_delete,exclusive,\
    arguments,effective_policy_definition,state,messages,messages_ready,messages_delayed,\
    consumers,exclusive_consumer_tag,delivery_limit,first_timestamp,next_offset,message_balance,\
    counters_id,message_stats.publish,message_stats.ack,message_stats.deliver_get,\
    message_stats.deliver_no_ack,message_stats.get_no_ack";

/// RabbitMQ's default for quorum queues.
pub(super) const DEFAULT_DELIVERY_LIMIT: u64 = 20;

/// The virtual host and name of a queue.
pub(super) type Key = (String, String);
pub(super) type Queues = BTreeMap<Key, Queue>;

/// One row of a listing.
#[derive(Debug, Clone)]
pub(super) struct Queue(pub(super) Value);

pub(super) fn key(object: &Value) -> Key {
    (text(object, "vhost").to_owned(), text(object, "name").to_owned())
}

pub(super) fn describe((vhost, name): &Key) -> String {
    format!("queue '{name}' in vhost '{vhost}'")
}

pub(super) fn parse(listing: &Value, only_vhosts: &[String]) -> Queues {
    let rows = elements(listing).iter().filter(|row| is_selected(only_vhosts, text(row, "vhost")));
    rows.map(|row| (key(row), Queue(row.clone()))).collect()
}

impl Queue {
    /// Ready and unacknowledged messages, or `None` without current statistics.
    pub(super) fn messages(&self) -> Option<u64> {
        let is_down = matches!(text(&self.0, "state"), "down" | "crashed" | "stopped" | "minority");
        self.0["messages"].as_u64().filter(|_| !is_down)
    }

    /// Like [`Self::messages`], without the dead letters that a queue on Leveret still forwards.
    pub(super) fn present(&self) -> Option<u64> {
        let present = self.0["message_balance"]["present"].as_u64().filter(|_| !self.is_stream());
        self.messages().map(|all| present.unwrap_or(all))
    }

    /// Like [`Self::messages`], without those that consumers hold.
    pub(super) fn ready(&self) -> Option<u64> {
        let ready = self.0["messages_ready"].as_u64().filter(|_| !self.is_stream());
        self.messages().map(|all| ready.unwrap_or(all))
    }

    /// Whether messages wait for a retry, during which no shovel can take them.
    pub(super) fn has_delayed(&self) -> bool {
        self.0["messages_delayed"].as_u64().is_some_and(|count| count > 0)
    }

    pub(super) fn is_stream(&self) -> bool {
        self.0["type"] == "stream"
    }

    pub(super) fn is_quorum(&self) -> bool {
        self.0["type"] == "quorum"
    }

    /// Whether the queue has an exclusive consumer, or delivers to a single active one.
    pub(super) fn has_sole_consumer(&self) -> bool {
        self.0["arguments"]["x-single-active-consumer"] == true
            || !text(&self.0, "exclusive_consumer_tag").is_empty()
    }

    pub(super) fn consumers(&self) -> u64 {
        self.0["consumers"].as_u64().unwrap_or(0)
    }

    /// A counter of `message_stats`. Both brokers omit counters that have never been incremented.
    pub(super) fn counter(&self, name: &str) -> Option<u64> {
        self.0["message_stats"][name].as_u64()
    }

    /// The number of messages that consumers have removed.
    pub(super) fn consumed(&self) -> Option<u64> {
        let names = ["ack", "deliver_no_ack", "get_no_ack"];
        names.into_iter().filter_map(|name| self.counter(name)).reduce(u64::saturating_add)
    }

    /// The number of messages that have entered a queue on Leveret. That of a classic queue starts
    /// again with its `counters_id`.
    pub(super) fn arrivals(&self) -> Option<u64> {
        let entered = &self.0["message_balance"]["entered"];
        if self.is_stream() { self.0["next_offset"].as_u64() } else { entered.as_u64() }
    }

    /// The number of messages that have left a queue on Leveret with or without a delivery.
    pub(super) fn exits(&self, is_delivered: bool) -> Option<u64> {
        let delivered = ["acknowledged", "moved", "rejected", "delivery_limit"];
        let left = self.0["message_balance"]["left"].as_object()?.iter();
        let selected = left.filter(|(reason, _)| {
            delivered.contains(&reason.trim_start_matches("dead_lettered_")) == is_delivered
        });
        Some(selected.filter_map(|(_, count)| count.as_u64()).sum())
    }

    /// The failed deliveries after which the queue drops a message; `None` if there is no limit.
    pub(super) fn delivery_limit(&self) -> Option<u64> {
        match &self.0["delivery_limit"] {
            _ if !self.is_quorum() => None,
            // Older versions do not report the effective limit.
            Value::Null => self.setting("delivery-limit").or(Some(DEFAULT_DELIVERY_LIMIT)),
            limit => limit.as_u64(),
        }
    }

    pub(super) fn has_retention(&self) -> bool {
        let ages =
            [&self.0["arguments"]["x-max-age"], &self.0["effective_policy_definition"]["max-age"]];
        self.has_length_limit() || ages.iter().any(|age| age.is_string())
    }

    /// The argument, or else the policy key of the same name, such as `dead-letter-exchange`.
    pub(super) fn value(&self, name: &str) -> Option<&Value> {
        let policy = self.0["effective_policy_definition"].get(name);
        self.0["arguments"].get(format!("x-{name}")).or(policy)
    }

    /// The lower of an argument and the policy key of the same name, such as `message-ttl`.
    pub(super) fn setting(&self, name: &str) -> Option<u64> {
        let argument = self.0["arguments"][format!("x-{name}")].as_u64();
        argument.into_iter().chain(self.0["effective_policy_definition"][name].as_u64()).min()
    }

    pub(super) fn expires(&self) -> Option<Duration> {
        self.setting("expires").map(Duration::from_millis)
    }

    pub(super) fn has_length_limit(&self) -> bool {
        self.setting("max-length").or_else(|| self.setting("max-length-bytes")).is_some()
    }

    /// Whether the queue's settings can remove a message within `age` of its arrival.
    pub(super) fn may_discard(&self, age: Duration) -> bool {
        let ttl = self.setting("message-ttl").map(Duration::from_millis);
        self.drops_head() || ttl.is_some_and(|ttl| ttl <= age)
    }

    /// Whether a length limit removes messages that a consumer could otherwise acknowledge.
    pub(super) fn drops_head(&self) -> bool {
        let argument = self.0["arguments"]["x-overflow"].as_str();
        let policy = self.0["effective_policy_definition"]["overflow"].as_str();
        let rejects = if self.is_quorum() {
            // A quorum queue prefers the policy, and treats `reject-publish-dlx` as `drop-head`.
            policy.or(argument) == Some("reject-publish")
        } else {
            argument.or(policy).is_some_and(|overflow| overflow.starts_with("reject-publish"))
        };
        self.has_length_limit() && !rejects && !self.is_stream()
    }

    /// Why a shovel must not consume from this queue.
    pub(super) fn skip_reason(&self) -> Option<&'static str> {
        if self.0["exclusive"] == true {
            Some("it is exclusive to a connection")
        } else if self.0["auto_delete"] == true {
            Some("it is auto-delete, so a shovel's consumer could delete it")
        } else if self.0["durable"] == false {
            Some("it is transient")
        } else {
            None
        }
    }

    /// The body of a request that declares the queue again.
    pub(super) fn declaration(&self) -> Value {
        let Self(row) = self;
        json!({
            "durable": row["durable"],
            "auto_delete": row["auto_delete"],
            "arguments": row["arguments"],
        })
    }
}
