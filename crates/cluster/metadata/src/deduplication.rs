//! The arguments and policy keys that configure message deduplication.
//!
//! A policy key is the argument's name without `x-`.

use std::fmt::Display;

use amq_protocol_types::{AMQPValue, FieldTable};
use model::settings::{Deduplication, DeduplicationWindow};
use model::time::Millis;
use serde_json::{Map, Value};

use crate::arguments;
use crate::limits::MAX_NAME_BYTES;
use crate::objects::queue::QueueKind;
use crate::refusal::{Refusal, Result};

/// Enables deduplication: a boolean, or the string `true` or `false`.
pub(crate) const ENABLED: &str = "x-message-deduplication";
/// The number of keys in the window.
pub(crate) const SIZE: &str = "x-cache-size";
/// How long a key stays in the window, in milliseconds.
pub(crate) const TTL: &str = "x-cache-ttl";
/// The name of the header that holds the key. This is also the default name.
pub(crate) const HEADER: &str = "x-deduplication-header";

/// The size of a window that is configured without one.
const DEFAULT_SIZE: u32 = 1_000_000;
/// Bounds the memory of a replica and the size of its snapshots.
pub(crate) const MAX_SIZE: i64 = 10_000_000;
/// Ten years.
pub(crate) const MAX_TTL_MS: i64 = 10 * 365 * 24 * 3600 * 1000;

fn policy_key(argument: &str) -> &str {
    argument.strip_prefix("x-").unwrap_or(argument)
}

/// The plugin for RabbitMQ also accepts a string, and clients rely on that.
fn parse_flag(value: &AMQPValue) -> Option<bool> {
    match value {
        AMQPValue::Boolean(flag) => Some(*flag),
        _ => std::str::from_utf8(arguments::as_bytes(value)?).ok()?.parse().ok(),
    }
}

fn enabled_argument(arguments: &FieldTable) -> Option<bool> {
    arguments.inner().get(ENABLED).and_then(parse_flag)
}

pub(crate) fn is_header_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
}

/// Whether a declaration enables deduplication.
fn is_requested(arguments: &FieldTable) -> bool {
    enabled_argument(arguments) == Some(true)
}

/// Whether both declarations enable deduplication or neither does, however they spell it.
pub(crate) fn have_same_flag(left: &FieldTable, right: &FieldTable) -> bool {
    is_requested(left) == is_requested(right)
}

/// Merges a queue's arguments with its policy. The operator policy limits a window but never creates
/// one, which would make the queue drop more messages than its owner asked for.
pub(crate) fn resolve(
    kind: QueueKind,
    table: &FieldTable,
    policy: &Map<String, Value>,
    operator_policy: &Map<String, Value>,
) -> Option<Deduplication> {
    let from_policy = |key| policy.get(policy_key(key));
    if !enabled_argument(table).or_else(|| from_policy(ENABLED)?.as_bool())? {
        return None;
    }
    let number = |key, max| {
        let values = [arguments::integer(table, key), from_policy(key).and_then(Value::as_i64)];
        values.into_iter().flatten().filter(|value| (1..=max).contains(value)).min()
    };
    let (size, ttl) = (number(SIZE, MAX_SIZE), number(TTL, MAX_TTL_MS));
    // Without a window, a key is held until its message is consumed, which a stream never does.
    let has_window = size.is_some() || ttl.is_some() || !kind.capabilities().destructive_reads;
    let limited = |key, value: Option<i64>| {
        let limit = operator_policy.get(policy_key(key)).and_then(Value::as_i64);
        value.into_iter().chain(limit).min()
    };
    let size = limited(SIZE, size.or(Some(DEFAULT_SIZE.into())));
    let window = has_window.then(|| DeduplicationWindow {
        size: size.and_then(|size| u32::try_from(size).ok()).unwrap_or(DEFAULT_SIZE),
        ttl: limited(TTL, ttl).map(|ttl| Millis(ttl.unsigned_abs())),
    });
    let argument = arguments::string(table, HEADER);
    let names = [argument.as_deref(), from_policy(HEADER).and_then(Value::as_str)];
    let header = names.into_iter().flatten().find(|name| is_header_name(name)).unwrap_or(HEADER);
    Some(Deduplication { header: header.to_owned(), window })
}

/// Validates the deduplication arguments of `object`, a new queue.
///
/// # Errors
/// 406 if a value is invalid or the queue type cannot deduplicate.
pub(crate) fn check(object: &impl Display, table: &FieldTable, kind: QueueKind) -> Result {
    let require = |key: &str, is_valid: bool, advice: &str| {
        if is_valid || !table.contains_key(key) {
            return Ok(());
        }
        Err(Refusal::precondition(format!("invalid arg '{key}' for {object}: {advice}")))
    };
    require(ENABLED, enabled_argument(table).is_some(), "expected true or false")?;
    if !kind.capabilities().deduplication {
        let advice =
            "only quorum queues and streams deduplicate messages; set x-queue-type to quorum";
        return require(ENABLED, !is_requested(table), advice);
    }
    for (key, max) in [(SIZE, MAX_SIZE), (TTL, MAX_TTL_MS)] {
        let is_valid = arguments::integer(table, key).is_some_and(|n| (1..=max).contains(&n));
        require(key, is_valid, &format!("expected an integer from 1 to {max}"))?;
    }
    let is_valid = arguments::string(table, HEADER).is_some_and(|name| is_header_name(&name));
    require(HEADER, is_valid, &format!("expected a name of 1 to {MAX_NAME_BYTES} bytes"))
}

/// Removes the deduplication arguments that a declaration would be refused for. They have no
/// effect, but a backup can hold them, and must still be restorable.
pub fn without_invalid_arguments(table: &FieldTable, kind: QueueKind) -> FieldTable {
    let mut entries = table.inner().clone();
    entries.retain(|key, value| {
        let mut single = FieldTable::default();
        single.insert(key.clone(), value.clone());
        check(key, &single, kind).is_ok()
    });
    entries.into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::command::{Command, DeclareQueue};
    use crate::fixture::{StateExt, integer, policy, queue, state, table, text};

    const TRUE: AMQPValue = AMQPValue::Boolean(true);

    #[test]
    fn arguments_and_policy_are_merged() {
        let merge = |arguments, policy: Value| {
            let settings =
                resolve(QueueKind::Quorum, &arguments, policy.as_object().unwrap(), &Map::new())?;
            let window = settings.window.map(|window| (window.size, window.ttl.map(|ttl| ttl.0)));
            Some((settings.header, window))
        };
        let enabled = json!({"message-deduplication": true});
        assert_eq!(merge(table([(SIZE, integer(5))]), json!({})), None);
        assert_eq!(merge(table([(ENABLED, text("false"))]), enabled.clone()), None);
        assert_eq!(merge(table([(SIZE, integer(-1))]), enabled), Some((HEADER.into(), None)));
        assert_eq!(
            merge(table([(ENABLED, text("true"))]), json!({"cache-ttl": 9})),
            Some((HEADER.into(), Some((DEFAULT_SIZE, Some(9)))))
        );
        let arguments = table([(ENABLED, TRUE), (SIZE, integer(5)), (HEADER, text("id"))]);
        assert_eq!(
            merge(arguments, json!({"cache-size": 3, "deduplication-header": "other"})),
            Some(("id".into(), Some((3, None))))
        );
    }

    #[test]
    fn operator_policy_limits_a_window_but_neither_creates_nor_enlarges_it() {
        let mut state = state();
        let limits = json!({"cache-size": 2_000_000, "cache-ttl": 9, "max-length": 1});
        state.apply(Command::PutOperatorPolicy(policy("limits", ".*", 0, limits))).unwrap();
        let mut window = |name: &str, key, value| {
            let arguments =
                table([("x-queue-type", text("quorum")), (ENABLED, TRUE), (key, integer(value))]);
            let declare = Command::DeclareQueue(DeclareQueue { arguments, ..queue(name) });
            let queue = state.apply(declare).unwrap().queue.unwrap();
            let window = state.effective_queue(&queue).deduplication.unwrap().window;
            window.map(|window| (window.size, window.ttl))
        };
        assert_eq!(window("a", SIZE, 3_000_000), Some((2_000_000, Some(Millis(9)))));
        assert_eq!(window("b", TTL, 5), Some((DEFAULT_SIZE, Some(Millis(5)))));
        assert_eq!(window("c", "x-max-length", 5), None);
        let classic = state.add_queue("classic");
        assert_eq!(state.effective_queue(&classic).max_length, Some(1));
    }

    #[test]
    fn redeclaration_compares_the_meaning_of_the_flag() {
        let declare = |flag| {
            let arguments = table([("x-queue-type", text("quorum")), (ENABLED, flag)]);
            Command::DeclareQueue(DeclareQueue { arguments, ..queue("q") })
        };
        let mut state = state();
        state.apply(declare(text("true"))).unwrap();
        state.apply(declare(TRUE)).unwrap();
        state.apply(declare(text("false"))).unwrap_err();
    }

    #[test]
    fn invalid_values_and_classic_queues_are_refused() {
        for (kind, key, value, is_valid) in [
            ("quorum", ENABLED, TRUE, true),
            ("quorum", ENABLED, integer(1), false),
            ("quorum", SIZE, integer(0), false),
            ("quorum", SIZE, integer(10_000_001), false),
            ("quorum", TTL, text("5"), false),
            ("quorum", HEADER, text(""), false),
            ("classic", ENABLED, TRUE, false),
            ("classic", ENABLED, AMQPValue::Boolean(false), true),
        ] {
            let arguments = table([("x-queue-type", text(kind)), (key, value)]);
            let declare = Command::DeclareQueue(DeclareQueue { arguments, ..queue("q") });
            let result = state().apply(declare).map(drop);
            assert_eq!(result.is_ok(), is_valid, "{kind} {key}: {result:?}");
        }
    }

    #[test]
    fn only_invalid_arguments_are_removed() {
        let arguments = table([(ENABLED, TRUE), (SIZE, integer(0))]);
        let kept = |kind| without_invalid_arguments(&arguments, kind);
        assert_eq!(kept(QueueKind::Quorum), table([(ENABLED, TRUE)]));
        assert_eq!(kept(QueueKind::Classic), table([(SIZE, integer(0))]));
    }
}
