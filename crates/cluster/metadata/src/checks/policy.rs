//! Validation of policy definitions.

use serde_json::{Map, Value};

use self::Constraint::{
    Age, AtLeast, Boolean, HeaderName, Integer, Locator, OneOf, Positive, Text, UpTo,
};
use crate::effective::SHORTAGE_ACTION_KEY;
use crate::limits::MAX_NAME_BYTES;
use crate::objects::policy::Policy;
use crate::objects::queue::QueueKind;
use crate::pattern::Matcher;
use crate::refusal::{Refusal, Result};
use crate::scheduling::{self, Key};
use crate::state::CompiledPolicy;
use crate::{copies, deduplication, federation, interval, placement, spelling};

/// The values accepted for a policy key.
#[derive(Clone, Copy)]
enum Constraint {
    AtLeast(i64),
    /// Like `AtLeast(1)`, with a more specific error message.
    Positive,
    /// From 1 to this maximum.
    UpTo(i64),
    Integer,
    Boolean,
    Text,
    HeaderName,
    Locator,
    OneOf(&'static [&'static str]),
    /// A number with a unit, such as `7D`.
    Age,
    /// Checked together with another key.
    Dependent,
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Setting {
    key: &'static str,
    constraint: Constraint,
    /// Follows "is not a valid" in the error message.
    description: &'static str,
    /// Allowed in operator policies.
    operator: bool,
    /// Supported by classic queues.
    classic: bool,
    /// Supported by quorum queues.
    quorum: bool,
    /// Supported by streams.
    stream: bool,
}

const fn setting(key: &'static str, constraint: Constraint, description: &'static str) -> Setting {
    Setting {
        key,
        constraint,
        description,
        operator: false,
        classic: true,
        quorum: true,
        stream: true,
    }
}

impl Setting {
    const fn for_operators(mut self) -> Self {
        self.operator = true;
        self
    }

    /// A policy with such a key does not apply to classic queues.
    const fn not_classic(mut self) -> Self {
        self.classic = false;
        self
    }

    /// A policy with such a key does not apply to quorum queues.
    const fn not_quorum(mut self) -> Self {
        self.quorum = false;
        self
    }

    /// A policy with such a key does not apply to streams.
    const fn not_stream(mut self) -> Self {
        self.stream = false;
        self
    }
}

/// A key for the mirrored queues of RabbitMQ 3.
const fn mirroring(
    key: &'static str,
    constraint: Constraint,
    description: &'static str,
) -> Setting {
    setting(key, constraint, description).for_operators().not_quorum().not_stream()
}

const OVERFLOW_MODES: &[&str] = &["drop-head", "reject-publish", "reject-publish-dlx"];
const DEAD_LETTER_STRATEGIES: &[&str] = &["at-most-once", "at-least-once"];
const PROMOTION_MODES: &[&str] = &["always", "when-synced"];
const RETRY_TYPES: &[&str] = &["all", "failed", "returned", "disabled"];
const RETRY_TYPE_DESCRIPTION: &str =
    "delayed retry type. Must be one of: all, failed, returned, disabled";

/// For RabbitMQ's keys, the excluded queue types must be those of RabbitMQ 4.3, even where a type
/// ignores the key. Otherwise imported definitions would select other policies.
const SETTINGS: &[Setting] = &[
    setting("alternate-exchange", Text, "alternate exchange name"),
    setting("consumer-disconnected-timeout", AtLeast(0), "consumer disconnected timeout"),
    setting("consumer-timeout", AtLeast(0), "consumer timeout"),
    setting("dead-letter-exchange", Text, "dead letter exchange name").not_stream(),
    setting("dead-letter-routing-key", Text, "dead letter routing key").not_stream(),
    setting("dead-letter-strategy", OneOf(DEAD_LETTER_STRATEGIES), "dead letter strategy")
        .not_classic()
        .not_stream(),
    setting("delivery-limit", Integer, "delivery limit").for_operators().not_classic().not_stream(),
    setting("expires", AtLeast(1), "queue expiry").for_operators().not_stream(),
    setting("message-ttl", AtLeast(0), "message TTL").for_operators().not_stream(),
    setting("max-length", AtLeast(0), "maximum length").for_operators().not_stream(),
    setting("max-length-bytes", AtLeast(0), "maximum length in bytes").for_operators(),
    setting("max-in-memory-length", AtLeast(0), "maximum memory in bytes")
        .for_operators()
        .not_classic()
        .not_stream(),
    setting("max-in-memory-bytes", AtLeast(0), "maximum memory in bytes")
        .for_operators()
        .not_classic()
        .not_stream(),
    setting("overflow", OneOf(OVERFLOW_MODES), "overflow value").for_operators().not_stream(),
    setting("queue-mode", OneOf(&["default", "lazy"]), "queue-mode value")
        .not_quorum()
        .not_stream(),
    setting("queue-version", AtLeast(1), "queue version").for_operators(),
    setting("max-age", Age, "max age").for_operators().not_classic().not_quorum(),
    setting("stream-max-segment-size-bytes", AtLeast(0), "segment size").not_classic().not_quorum(),
    setting("stream-filter-size-bytes", AtLeast(0), "filter size"),
    setting("queue-leader-locator", Locator, "queue leader locator value"),
    setting("initial-cluster-size", AtLeast(0), "cluster size").not_classic().not_quorum(),
    setting("target-group-size", AtLeast(0), "target count")
        .for_operators()
        .not_classic()
        .not_stream(),
    setting("delayed-retry-type", OneOf(RETRY_TYPES), RETRY_TYPE_DESCRIPTION).for_operators(),
    setting("delayed-retry-min", Positive, "delayed retry minimum delay").for_operators(),
    setting("delayed-retry-max", Positive, "delayed retry maximum delay").for_operators(),
    setting("message-deduplication", Boolean, "message deduplication flag").not_classic(),
    // Classic queues ignore these two, so that an operator policy with them still limits all queues.
    setting("cache-size", UpTo(deduplication::MAX_SIZE), "deduplication cache size")
        .for_operators(),
    setting("cache-ttl", UpTo(deduplication::MAX_TTL_MS), "deduplication cache TTL")
        .for_operators(),
    setting("deduplication-header", HeaderName, "deduplication header name").not_classic(),
    setting(SHORTAGE_ACTION_KEY, OneOf(&["wait", "reject-publish"]), "shortage action")
        .for_operators(),
    mirroring(copies::MODE_KEY, OneOf(&["all", "exactly", "nodes"]), "ha-mode value"),
    mirroring(copies::PARAMS_KEY, Constraint::Dependent, "ha-params value"),
    // These have no effect: members always catch up, and only one that has caught up can lead.
    mirroring("ha-sync-mode", OneOf(&["automatic", "manual"]), "ha-sync-mode value"),
    mirroring("ha-sync-batch-size", Positive, "ha-sync-batch-size value"),
    mirroring("ha-promote-on-shutdown", OneOf(PROMOTION_MODES), "ha-promote-on-shutdown value"),
    mirroring("ha-promote-on-failure", OneOf(PROMOTION_MODES), "ha-promote-on-failure value"),
    setting(federation::UPSTREAM, Text, "federation upstream name"),
    setting(federation::UPSTREAM_SET, Text, "federation upstream set name"),
    setting(federation::UPSTREAM_PATTERN, Text, "federation upstream pattern name"),
    setting("x-journal", Text, "journal name").not_quorum().not_stream(),
];

/// Validates a policy and compiles its pattern.
pub(crate) fn compile(policy: Policy, operator: bool) -> Result<CompiledPolicy> {
    let pattern = Matcher::pattern(&policy.pattern).map_err(|error| {
        validation_failed(&format!("pattern should be regular expression but is invalid: {error}"))
    })?;
    check_definition(&policy.definition, operator).map_err(|text| validation_failed(&text))?;
    let mut supported_kinds = vec![QueueKind::Classic, QueueKind::Quorum, QueueKind::Stream];
    supported_kinds.retain(|kind| is_supported_by(&policy.definition, *kind));
    Ok(CompiledPolicy { policy, pattern, supported_kinds })
}

/// Whether queues of this type support every key in the definition.
fn is_supported_by(definition: &Map<String, Value>, kind: QueueKind) -> bool {
    definition.keys().all(|key| {
        // Streams ignore retries and delivery limits, so that an operator policy with them still
        // limits all queues.
        if let Some(key) = Key::find(key) {
            return kind.capabilities().message_groups || !key.is_for_groups();
        }
        SETTINGS.iter().find(|setting| setting.key == key).is_none_or(|setting| match kind {
            QueueKind::Classic => {
                setting.classic
                    || (key == "delivery-limit" && definition.contains_key(scheduling::MULTIPLIER))
            }
            QueueKind::Quorum => setting.quorum,
            QueueKind::Stream => setting.stream,
        })
    })
}

fn validation_failed(text: &str) -> Refusal {
    Refusal::invalid(format!("Validation failed\n\n{text}\n"))
}

fn check_definition(definition: &Map<String, Value>, operator: bool) -> Result<(), String> {
    if definition.is_empty() {
        return Err("no policy provided".into());
    }
    let mut unknown = Vec::new();
    for (key, value) in definition {
        if !check_value(key, value, operator)? {
            unknown.push((key, format!("{{<<\"{key}\">>,{}}}", format_erlang_term(value))));
        }
    }
    let Some((first, _)) = unknown.first() else {
        check_retry(definition)?;
        copies::check_policy(definition)?;
        federation::check_policy(definition)?;
        return scheduling::check_policy(definition);
    };
    let known = SETTINGS.iter().map(|it| it.key).chain(scheduling::KEYS.iter().map(Key::name));
    let meant = spelling::meant(first, known).filter(|meant| meant != first);
    let advice = meant.map_or_default(|meant| format!("; did you mean {meant}?"));
    let terms: Vec<&str> = unknown.iter().map(|(_, term)| term.as_str()).collect();
    Err(format!("[{}] are not recognised policy settings{advice}", terms.join(",")))
}

/// Validates the value of one key. Returns `false` if this kind of policy has no such key.
pub(crate) fn check_value(key: &str, value: &Value, operator: bool) -> Result<bool, String> {
    let invalid =
        |what: String| Err(format!("{} is not a valid {what}", format_erlang_term(value)));
    if let Some(Key { values, .. }) = Key::find(key).filter(|it| !(operator && it.is_for_groups()))
    {
        return if values.contains(value) {
            Ok(true)
        } else {
            invalid(format!("{key}. Must be {values}"))
        };
    }
    match SETTINGS.iter().find(|setting| setting.key == key && (setting.operator || !operator)) {
        Some(setting) if !satisfies(setting.constraint, value) => {
            let hint = match setting.constraint {
                Positive => ". Must be a positive integer".to_owned(),
                UpTo(max) => format!(". Must be an integer from 1 to {max}"),
                _ => String::new(),
            };
            invalid(format!("{}{hint}", setting.description))
        }
        found => Ok(found.is_some()),
    }
}

/// Checks the dependencies between the `delayed-retry-*` keys.
fn check_retry(definition: &Map<String, Value>) -> Result<(), String> {
    let number = |key: &str| definition.get(key).and_then(Value::as_i64);
    match (number("delayed-retry-min"), number("delayed-retry-max")) {
        (Some(min), Some(max)) if max < min => {
            return Err(format!(
                "delayed-retry-max ({max}) must not be smaller than delayed-retry-min ({min})"
            ));
        }
        (Some(_), _) => return Ok(()),
        (None, _) => {}
    }
    match definition.get("delayed-retry-type").and_then(Value::as_str) {
        None | Some("disabled") => Ok(()),
        Some(retry_type) => {
            Err(format!("delayed-retry-min is required when delayed-retry-type is {retry_type}"))
        }
    }
}

fn satisfies(constraint: Constraint, value: &Value) -> bool {
    match constraint {
        AtLeast(min) => value.as_i64().is_some_and(|value| value >= min),
        Positive => value.as_i64().is_some_and(|value| value > 0),
        UpTo(max) => value.as_i64().is_some_and(|value| (1..=max).contains(&value)),
        Constraint::Dependent => true,
        Boolean => value.is_boolean(),
        Integer => value.is_i64() || value.is_u64(),
        // Limit the length, because every matching queue stores a copy.
        Text => value.as_str().is_some_and(|text| text.len() <= MAX_NAME_BYTES),
        HeaderName => value.as_str().is_some_and(deduplication::is_header_name),
        Locator => value.as_str().and_then(placement::Locator::parse).is_some(),
        OneOf(allowed) => value.as_str().is_some_and(|value| allowed.contains(&value)),
        Age => value.as_str().and_then(interval::parse).is_some(),
    }
}

fn format_erlang_term(value: &Value) -> String {
    match value {
        Value::String(text) => format!("<<\"{text}\">>"),
        Value::Array(values) => {
            format!("[{}]", values.iter().map(format_erlang_term).collect::<Vec<_>>().join(","))
        }
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(key, value)| format!("<<\"{key}\">> => {}", format_erlang_term(value)));
            format!("#{{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}
