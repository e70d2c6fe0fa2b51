//! MQTT topics, and how they and MQTT sessions map to routing keys and queues.

use serde::{Deserialize, Serialize};

/// The queue that stores the retained messages of a virtual host.
pub const RETAINED_QUEUE: &str = "amq.mqtt.retained";
/// The reason for closing a connection that has lost its client ID.
pub const TAKEN_OVER: &str = "another connection has taken over the client ID";
/// Followed by `GROUP/FILTER` in the name of the queue of a shared subscription.
pub const SHARED_QUEUE_PREFIX: &str = "mqtt-shared-";
/// Each member of a shared subscription has a binding to its queue. This argument of the binding
/// names the member's own queue.
pub const MEMBER_ARGUMENT: &str = "x-mqtt-member";
/// The argument that has the filter of a subscription if its binding key does not preserve it.
pub const FILTER_ARGUMENT: &str = "x-mqtt-filter";
/// The argument of a session's queue that names its owner, as `BACKEND:USER`.
pub const OWNER_ARGUMENT: &str = "x-mqtt-owner";
/// RabbitMQ's argument for the options of a subscription. Its entry `qos` defaults to the last digit
/// of the queue's name.
pub const OPTIONS_ARGUMENT: &str = "x-mqtt-subscription-opts";
/// Followed by `GROUP/FILTER` in the filter of a shared subscription.
pub const SHARE_PREFIX: &str = "$share/";
/// The start of the names of [`session_queues`].
pub const SESSION_QUEUE_PREFIX: &str = "mqtt-subscription-";
/// The longest client ID that fits in a queue name, in bytes.
pub const MAX_CLIENT_ID_BYTES: usize = 255 - SESSION_QUEUE_PREFIX.len() - "qos0".len();
/// The largest state that a session may store, in bytes. Each belongs to a queue, so the limit on
/// queues bounds their total.
pub const MAX_SESSION_STATE_BYTES: usize = 64 << 10;
/// The dotted levels of a topic whose combinations [`alternative_keys`] lists.
const MAX_DOTTED_LEVELS: usize = 4;

/// The queue in which 0.3.0 and RabbitMQ kept a session's subscriptions with QoS 0, and the queue
/// for all new subscriptions. The names are RabbitMQ's.
pub fn session_queues(client_id: &str) -> [String; 2] {
    [0, 1].map(|qos| format!("{SESSION_QUEUE_PREFIX}{client_id}qos{qos}"))
}

/// The inverse of [`session_queues`]: the client ID, and the index of the queue.
pub fn parse_session_queue(name: &str) -> Option<(&str, usize)> {
    let (client_id, index) = name.strip_prefix(SESSION_QUEUE_PREFIX)?.rsplit_once("qos")?;
    Some((client_id, ["0", "1"].iter().position(|it| *it == index)?))
}

/// Whether MQTT subscriptions are bound to the queue.
pub fn is_subscription_queue(name: &str) -> bool {
    name.starts_with(SESSION_QUEUE_PREFIX) || name.starts_with(SHARED_QUEUE_PREFIX)
}

/// Whether `text` is free of control characters and noncharacters. Clients may disconnect if they
/// receive one (MQTT 5, section 1.5.4), so a single message would stop them.
pub fn is_valid_string(text: &str) -> bool {
    let is_noncharacter = |code: u32| matches!(code, 0xfdd0..=0xfdef) || code & 0xfffe == 0xfffe;
    !text.chars().any(|character| character.is_control() || is_noncharacter(character.into()))
}

/// Whether messages may be published to `topic`.
pub fn is_valid_topic(topic: &str) -> bool {
    !topic.is_empty() && !topic.contains(['+', '#']) && is_valid_string(topic)
}

/// Whether wildcards occur only as whole levels, and `#` only as the last one.
pub fn is_valid_filter(filter: &str) -> bool {
    let is_valid = |level: &str| matches!(level, "" | "+") || is_valid_topic(level);
    let mut levels = filter.rsplit('/');
    !filter.is_empty()
        && levels.next().is_some_and(|last| last == "#" || is_valid(last))
        && levels.all(is_valid)
}

/// Whether `topic` matches `filter`. A leading wildcard does not match a topic that starts with `$`.
pub fn matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = topic.as_bytes().split(|byte| *byte == b'/');
    for pattern in filter.as_bytes().split(|byte| *byte == b'/') {
        if pattern == b"#" {
            return true;
        }
        if !levels.next().is_some_and(|level| pattern == b"+" || pattern == level) {
            return false;
        }
    }
    levels.next().is_none()
}

/// The text with which every topic that matches `filter` starts.
pub fn literal_prefix(filter: &str) -> &str {
    let prefix = filter.split(['+', '#']).next().unwrap_or_default();
    // `a/#` also matches `a`.
    prefix.strip_suffix('/').filter(|_| filter.len() == prefix.len() + 1).unwrap_or(prefix)
}

/// The routing key of a topic, or the binding key of a filter, as in RabbitMQ.
pub fn routing_key(topic: &str) -> String {
    let key = topic.replace('/', ".");
    if key.contains('+') { key.replace('+', "*") } else { key }
}

/// Like [`routing_key`], but each level is one word, in which `/` stands for a dot. No two topics
/// have the same exact key.
pub fn exact_key(topic: &str) -> String {
    let translate = |character| match character {
        '/' => '.',
        '.' => '/',
        '+' => '*',
        other => other,
    };
    topic.chars().map(translate).collect()
}

/// The filter without the group of a shared subscription.
pub fn without_group(filter: &str) -> &str {
    let shared = filter.strip_prefix(SHARE_PREFIX).and_then(|shared| shared.split_once('/'));
    shared.map_or(filter, |(_, filter)| filter)
}

/// The topic of a message that has only a routing key.
pub fn topic_of_key(routing_key: &str) -> String {
    routing_key.replace('.', "/")
}

/// The filter of a subscription that has only a binding key.
pub fn filter_of_key(binding_key: &str) -> String {
    let levels = binding_key.split('.').map(|word| if word == "*" { "+" } else { word });
    levels.collect::<Vec<_>>().join("/")
}

/// Further keys by which a topic must be routed, so that `+` matches a level that contains dots.
///
/// Such a level is several words of the routing key, but one word of these keys. A filter may spell
/// out some of these levels and have `+` for others, so there is a key for each combination.
pub fn alternative_keys(topic: &str) -> Vec<String> {
    if !topic.contains('.') {
        return Vec::new();
    }
    let dotted =
        topic.split('/').filter(|level| level.contains('.')).count().min(MAX_DOTTED_LEVELS);
    let key = |joined: usize| {
        let mut bits = (0..).map(|index: usize| joined >> index.min(dotted - 1) & 1);
        let words = topic.split('/').map(|level| {
            let is_joined = level.contains('.') && bits.next() == Some(1);
            if is_joined { level.replace('.', "/") } else { level.to_owned() }
        });
        words.collect::<Vec<_>>().join(".")
    };
    (1..1 << dotted).map(key).collect()
}

/// Selects retained messages, in the order of their topics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicCursor {
    pub filter: String,
    /// The last topic that was read; empty at the start.
    pub after: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_match_as_in_the_examples_of_the_specification() {
        for (filter, topic, expected) in [
            ("sport/tennis/#", "sport/tennis", true),
            ("sport/tennis/#", "sport/tennis/a/b", true),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("+", "/finance", false),
            ("#", "$SYS/a", false),
            ("+/a", "$SYS/a", false),
            ("$SYS/#", "$SYS/a", true),
            ("a/b", "a.b", false),
        ] {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
            assert!(!expected || topic.starts_with(literal_prefix(filter)), "{filter} {topic}");
        }
    }

    #[test]
    fn wildcards_must_be_whole_levels() {
        assert!(["#", "+", "/", "a//+/#", "a/*"].into_iter().all(is_valid_filter));
        assert!(!["", "a#", "#/a", "a/+b", "a\0"].into_iter().any(is_valid_filter));
    }

    #[test]
    fn each_combination_of_dotted_levels_has_a_key() {
        assert!(alternative_keys("a/b").is_empty());
        assert_eq!(alternative_keys("a.b/c/d.e"), ["a/b.c.d.e", "a.b.c.d/e", "a/b.c.d/e"]);
        let many = alternative_keys("a.a/b.b/c.c/d.d/e.e");
        assert_eq!((many.len(), many[14].as_str()), (15, "a/a.b/b.c/c.d/d.e/e"));
    }
}
