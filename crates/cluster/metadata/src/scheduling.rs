//! The arguments and policy keys that configure back-off, delivery limits, message groups and the
//! history.
//!
//! A policy key is the argument's name without `x-`. Version 0.3.0 stored these arguments with any
//! value, so an argument that a declaration would be refused for counts as unset.

use std::fmt::{self, Display};

use amq_protocol_types::{AMQPValue, FieldTable};
use model::scheduling::{GroupBy, GroupMode, GroupRules, Grouping, Rate, RatePeriod, Scheduling};
use model::settings::{DelayedRetry, Multiplier, RetryType};
use model::time::Millis;
use serde_json::{Map, Value};

use crate::arguments;
use crate::objects::queue::{Queue, QueueKind};
use crate::overrides::NONE;
use crate::refusal::{Refusal, Result};

// RabbitMQ's keys, which it accepts with any value as arguments.
const RETRY_TYPE: &str = "delayed-retry-type";
const RETRY_MIN: &str = "delayed-retry-min";
const RETRY_MAX: &str = "delayed-retry-max";
const RETRY_TYPE_ARGUMENT: &str = "x-delayed-retry-type";
const RETRY_MIN_ARGUMENT: &str = "x-delayed-retry-min";
const RETRY_MAX_ARGUMENT: &str = "x-delayed-retry-max";

pub(crate) const MULTIPLIER: &str = "delayed-retry-multiplier";
const MULTIPLIER_ARGUMENT: &str = "x-delayed-retry-multiplier";
const JITTER: &str = "delayed-retry-jitter";
const RATE: &str = "delivery-rate";
const BURST: &str = "delivery-burst";
const MAX_UNACKED: &str = "max-unacked";
const GROUP_BY: &str = "group-by";
const GROUP_MODE: &str = "group-mode";
const GROUP_CONCURRENCY: &str = "group-concurrency";
const GROUP_RATE: &str = "group-rate";
const GROUP_BURST: &str = "group-burst";
const GROUP_MAX_LENGTH: &str = "group-max-length";
const ON_DEAD_LETTER: &str = "group-on-dead-letter";
pub(crate) const HISTORY_LENGTH: &str = "history-length";

/// The settings for which [`needs_version_2`] holds.
pub(crate) const V2_SETTINGS: &str = "history-length, group-on-dead-letter, group_id, fractional multipliers and rates for other periods";

/// The jitter of a back-off that has a multiplier.
const DEFAULT_JITTER_PERCENT: u8 = 20;

/// The values accepted for a key. Displays as the end of the sentence "Expected ...".
#[derive(Clone, Copy)]
pub(crate) enum Values {
    /// From the first number to the second.
    Integer(u32, u32),
    Multiplier,
    Rate,
    GroupBy,
    Either(&'static str, &'static str),
}

impl Values {
    pub(crate) fn contains(self, value: &Value) -> bool {
        match self {
            Self::Integer(min, max) => to_integer(value).is_some_and(|n| (min..=max).contains(&n)),
            Self::Multiplier => to_multiplier(value).is_some(),
            Self::Rate => to_rate(value).is_some(),
            Self::GroupBy => value.as_str().and_then(GroupBy::parse).is_some(),
            Self::Either(first, second) => value == first || value == second,
        }
    }
}

impl Display for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(min, max) => write!(f, "an integer from {min} to {max}"),
            Self::Multiplier => f.write_str("a number from 1 to 10"),
            Self::Rate => write!(
                f,
                "a count from 1 to {} per period of up to {} days, such as 100/s, 100/10s, 5/min, \
                 60/h or 1000/d",
                Rate::MAX_COUNT,
                RatePeriod::MAX_DAYS
            ),
            Self::GroupBy => f.write_str(
                "header:NAME, routing-key, property:correlation_id, property:type, \
                 property:app_id, property:group_id or property:user_id",
            ),
            Self::Either(first, second) => write!(f, "{first} or {second}"),
        }
    }
}

/// An argument and its policy key.
pub(crate) struct Key {
    pub(crate) argument: &'static str,
    pub(crate) values: Values,
}

/// An argument follows those that it requires, so that an error names the cause.
pub(crate) const KEYS: &[Key] = &[
    Key { argument: MULTIPLIER_ARGUMENT, values: Values::Multiplier },
    Key { argument: "x-delayed-retry-jitter", values: Values::Integer(0, 100) },
    Key { argument: "x-delivery-rate", values: Values::Rate },
    Key { argument: "x-delivery-burst", values: Values::Integer(1, Rate::MAX_COUNT) },
    Key { argument: "x-max-unacked", values: Values::Integer(1, u32::MAX) },
    Key { argument: "x-group-by", values: Values::GroupBy },
    Key { argument: "x-group-mode", values: Values::Either("ordered", "fair") },
    Key { argument: "x-group-concurrency", values: Values::Integer(1, u32::MAX) },
    Key { argument: "x-group-rate", values: Values::Rate },
    Key { argument: "x-group-burst", values: Values::Integer(1, Rate::MAX_COUNT) },
    Key { argument: "x-group-max-length", values: Values::Integer(1, u32::MAX) },
    Key { argument: "x-group-on-dead-letter", values: Values::Either("park", "continue") },
    Key { argument: "x-history-length", values: Values::Integer(1, model::history::MAX_LENGTH) },
];

impl Key {
    /// Looks up a policy key.
    pub(crate) fn find(name: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.name() == name)
    }

    pub(crate) fn name(&self) -> &'static str {
        self.argument.strip_prefix("x-").unwrap_or(self.argument)
    }

    pub(crate) fn is_for_groups(&self) -> bool {
        self.name().starts_with("group-")
    }

    /// Checks the argument against the valid arguments that precede it in [`KEYS`]. The error says
    /// what to change.
    fn check(
        &self,
        value: &Value,
        valid: &Map<String, Value>,
        table: &FieldTable,
        kind: QueueKind,
    ) -> Result<(), String> {
        let require = |is_met: bool, advice: &str| is_met.then_some(()).ok_or(advice.to_owned());
        let require_key =
            |name: &str| require(valid.contains_key(name), &format!("it requires x-{name}"));
        require(
            kind.capabilities().message_groups || !self.is_for_groups(),
            "only quorum queues have message groups; set x-queue-type to quorum",
        )?;
        require(
            kind.capabilities().destructive_reads,
            "only classic and quorum queues limit, retry and record deliveries",
        )?;
        require(self.values.contains(value), &format!("expected {}", self.values))?;
        let min = arguments::integer(table, RETRY_MIN_ARGUMENT).filter(|min| *min > 0);
        match self.name() {
            MULTIPLIER => {
                require(
                    min.is_some() && arguments::integer(table, RETRY_MAX_ARGUMENT) >= min,
                    "it requires a positive x-delayed-retry-min, and an x-delayed-retry-max that \
                     is not smaller",
                )?;
                let is_type = |name: &str| name == "disabled" || RetryType::parse(name).is_some();
                let retry_type = arguments::string(table, RETRY_TYPE_ARGUMENT);
                require(
                    !table.contains_key(RETRY_TYPE_ARGUMENT)
                        || retry_type.as_deref().is_some_and(is_type),
                    "x-delayed-retry-type must be all, failed, returned or disabled",
                )
            }
            JITTER => require(min.is_some(), "it requires a positive x-delayed-retry-min"),
            BURST => require_key(RATE),
            GROUP_BURST => require_key(GROUP_RATE),
            GROUP_MODE | GROUP_RATE | GROUP_MAX_LENGTH => require_key(GROUP_BY),
            ON_DEAD_LETTER => require(has_ordered_groups(valid), "it requires ordered groups"),
            GROUP_CONCURRENCY => require_key(GROUP_BY).and(require(
                value.as_u64() == Some(1) || is_fair(valid),
                "expected 1 in ordered mode; set x-group-mode to fair to allow more",
            )),
            _ => Ok(()),
        }
    }
}

fn to_integer(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok()
}

fn to_rate(value: &Value) -> Option<Rate> {
    Rate::parse(value.as_str()?)
}

/// Accepts a string too, because some clients cannot put a float into a table.
fn to_multiplier(value: &Value) -> Option<Multiplier> {
    Multiplier::new(value.as_f64().or_else(|| value.as_str()?.parse().ok())?)
}

/// Whether a node of 0.4.0 would refuse or ignore any of these `settings`, which are by policy key.
pub(crate) fn needs_version_2(settings: &Map<String, Value>) -> bool {
    settings.iter().any(|(key, value)| is_from_version_2(key, value))
}

/// `queue` without the arguments that a node of 0.4.0 ignores, if it has any. Version 0.3.0 stored them.
pub(crate) fn as_in_version_1(queue: &Queue) -> Option<Queue> {
    let mut valid = parse(&queue.arguments, queue.kind).valid;
    valid.retain(|key, value| is_from_version_2(key, value));
    (!valid.is_empty()).then(|| {
        let mut arguments = queue.arguments.inner().clone();
        arguments.retain(|name, _| !valid.contains_key(name.as_str().trim_start_matches("x-")));
        Queue { arguments: arguments.into(), ..queue.clone() }
    })
}

fn is_from_version_2(key: &str, value: &Value) -> bool {
    let is_new_rate = |text: &str| !["/s", "/min", "/h"].iter().any(|unit| text.ends_with(unit));
    match key {
        MULTIPLIER => !value.is_u64() && to_multiplier(value).is_some(),
        RATE | GROUP_RATE => to_rate(value).and(value.as_str()).is_some_and(is_new_rate),
        GROUP_BY => value == GroupBy::GROUP_ID,
        key => key == ON_DEAD_LETTER || key == HISTORY_LENGTH,
    }
}

/// A setting as the effective settings would show it, for comparisons with those.
pub fn normalize(key: &str, value: &Value) -> String {
    let parsed = match key {
        MULTIPLIER => to_multiplier(value).map(|it| it.to_string()),
        RATE | GROUP_RATE => to_rate(value).map(|it| it.to_string()),
        "delivery-limit" if value.as_i64().is_some_and(i64::is_negative) => Some(NONE.to_owned()),
        RETRY_TYPE if value == "disabled" => Some(NONE.to_owned()),
        _ => value.as_str().map(str::to_owned),
    };
    parsed.unwrap_or_else(|| value.to_string())
}

fn is_fair(settings: &Map<String, Value>) -> bool {
    settings.get(GROUP_MODE).and_then(Value::as_str) == Some(GroupMode::Fair.as_str())
}

/// Converts a number or a string. Any other argument becomes `null`.
pub fn to_json(value: &AMQPValue) -> Value {
    let text = || std::str::from_utf8(arguments::as_bytes(value)?).ok().map(Value::from);
    match *value {
        AMQPValue::Float(number) => number.into(),
        AMQPValue::Double(number) => number.into(),
        AMQPValue::DecimalValue(it) => (f64::from(it.value) / 10_f64.powi(it.scale.into())).into(),
        _ => arguments::as_integer(value).map(Value::from).or_else(text).unwrap_or_default(),
    }
}

/// The arguments of a queue that are in [`KEYS`].
#[derive(Default)]
struct Parsed {
    /// By policy key.
    valid: Map<String, Value>,
    /// Each argument's name, and what to change.
    invalid: Vec<(&'static str, String)>,
}

fn parse(table: &FieldTable, kind: QueueKind) -> Parsed {
    let mut parsed = Parsed::default();
    // Listings resolve the settings of every queue, and most have no other argument.
    if table.inner().keys().all(|key| key.as_str() == "x-queue-type") {
        return parsed;
    }
    for key in KEYS {
        let Some(value) = table.inner().get(key.argument).map(to_json) else { continue };
        match key.check(&value, &parsed.valid, table, kind) {
            Ok(()) => drop(parsed.valid.insert(key.name().to_owned(), value)),
            Err(advice) => parsed.invalid.push((key.argument, advice)),
        }
    }
    parsed
}

/// Validates the arguments of `object`, a new queue, and returns them by policy key.
///
/// # Errors
/// 406 if a value or a combination is invalid, or if the queue type lacks the feature.
pub(crate) fn check(
    object: &impl Display,
    table: &FieldTable,
    kind: QueueKind,
) -> Result<Map<String, Value>> {
    let Parsed { valid, invalid } = parse(table, kind);
    let Some((key, advice)) = invalid.first() else { return Ok(valid) };
    Err(Refusal::precondition(format!("invalid arg '{key}' for {object}: {advice}")))
}

/// Refuses RabbitMQ's retry arguments for a queue type that backs off only with a multiplier.
pub(crate) fn check_linear_retry(object: &str, table: &FieldTable, kind: QueueKind) -> Result {
    let keys = [RETRY_MAX_ARGUMENT, RETRY_MIN_ARGUMENT, RETRY_TYPE_ARGUMENT];
    let is_allowed = kind.capabilities().linear_retry || table.contains_key(MULTIPLIER_ARGUMENT);
    let Some(key) = keys.iter().find(|key| !is_allowed && table.contains_key(key)) else {
        return Ok(());
    };
    Err(Refusal::precondition(format!(
        "invalid arg '{key}' for {object} of queue type rabbit_{kind}_queue; add {MULTIPLIER_ARGUMENT}"
    )))
}

/// Removes the arguments of this module that a declaration would be refused for.
pub fn without_invalid_arguments(table: &FieldTable, kind: QueueKind) -> FieldTable {
    let mut entries = table.inner().clone();
    for (key, _) in parse(table, kind).invalid {
        entries.remove(key);
    }
    entries.into()
}

/// Checks the dependencies between the keys of a policy, whose values are valid.
pub(crate) fn check_policy(definition: &Map<String, Value>) -> Result<(), String> {
    let has = |key: &str| definition.contains_key(key);
    if has(MULTIPLIER) && !(has(RETRY_MIN) && has(RETRY_MAX)) {
        return Err(format!("{MULTIPLIER} requires {RETRY_MIN} and {RETRY_MAX}"));
    }
    if (has(GROUP_BY) || has(GROUP_MODE)) && !is_fair(definition) {
        return Err(format!(
            "{GROUP_MODE} must be fair in a policy with {GROUP_BY} or {GROUP_MODE}, because \
             another policy could replace it. For ordered groups, declare the queue with x-{GROUP_BY}, \
             or use `leveretctl change_queue`"
        ));
    }
    Ok(())
}

/// The delivery rate and the burst that two sets of policy keys allow together, by policy key.
pub(crate) fn lowest_rate(sources: [&Map<String, Value>; 2]) -> Map<String, Value> {
    let rates = sources.iter().filter_map(|keys| keys.get(RATE));
    let rate = rates.max_by_key(|rate| to_rate(rate).map(Rate::interval_nanos));
    // A rate without a burst has a burst of 1, which another source must not raise.
    let bursts = sources.iter().filter_map(|keys| {
        keys.get(BURST).and_then(to_integer).or(keys.contains_key(RATE).then_some(1))
    });
    let burst = bursts.min().filter(|_| sources.iter().any(|keys| keys.contains_key(BURST)));
    let values = [(RATE, rate.cloned()), (BURST, burst.map(Value::from))];
    values.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

/// Whether `queue` has message groups in `ordered` mode, which no policy can change.
pub fn is_ordered(queue: &Queue) -> bool {
    has_ordered_groups(&own_settings(queue))
}

pub(crate) fn declares_order(table: &FieldTable, kind: QueueKind) -> bool {
    has_ordered_groups(&parse(table, kind).valid)
}

/// The valid arguments of a queue with its overrides, by policy key.
fn own_settings(queue: &Queue) -> Map<String, Value> {
    let mut settings = parse(&queue.arguments, queue.kind).valid;
    queue.apply_overrides(&mut settings);
    settings
}

/// Whether an ordered queue parks a group instead of continuing without a message. `None` unless it
/// has chosen.
pub(crate) fn chooses_parking(queue: &Queue, policy: &Map<String, Value>) -> Option<bool> {
    Some(Sources { own: own_settings(queue), policy }.first(ON_DEAD_LETTER)? == "park")
}

pub(crate) fn history_length(queue: &Queue, policy: &Map<String, Value>) -> Option<u32> {
    Sources { own: own_settings(queue), policy }.all(HISTORY_LENGTH).filter_map(to_integer).min()
}

fn has_ordered_groups(arguments: &Map<String, Value>) -> bool {
    arguments.contains_key(GROUP_BY) && !is_fair(arguments)
}

/// Merges a queue's arguments with `policy`, which includes the operator policy.
pub(crate) fn resolve(queue: &Queue, policy: &Map<String, Value>) -> Scheduling {
    if queue.is_internal() || !queue.kind.capabilities().destructive_reads {
        return Scheduling::default();
    }
    let sources = Sources { own: own_settings(queue), policy };
    let limits = lowest_rate([&sources.own, policy]);
    let burst = limits.get(BURST).and_then(to_integer).unwrap_or(1);
    Scheduling {
        retry: sources.retry(queue),
        is_paused: queue.is_paused,
        rate: limits.get(RATE).and_then(to_rate).map(|rate| Rate { burst, ..rate }),
        max_unacked: sources.all(MAX_UNACKED).filter_map(to_integer).min(),
        groups: sources.groups().map(Box::new),
    }
}

/// The back-off of a queue for which [`resolve`] finds none. An ordered queue would otherwise use up
/// its delivery limit within milliseconds of an outage.
pub(crate) fn default_retry(queue: &Queue, policy: &Map<String, Value>) -> Option<DelayedRetry> {
    let own = Some(own_settings(queue)).filter(has_ordered_groups)?;
    let mut policy = policy.clone();
    for (key, default) in [(RETRY_MIN, 1_000), (RETRY_MAX, 60_000), (MULTIPLIER, 2)] {
        if !queue.arguments.contains_key(&format!("x-{key}")) && !queue.overrides.contains_key(key)
        {
            policy.entry(key).or_insert(default.into());
        }
    }
    Sources { own, policy: &policy }.retry(queue)
}

/// The valid arguments of a queue and its policy, both by policy key.
struct Sources<'a> {
    own: Map<String, Value>,
    policy: &'a Map<String, Value>,
}

impl Sources<'_> {
    fn all(&self, key: &str) -> impl Iterator<Item = &Value> {
        self.own.get(key).into_iter().chain(self.policy.get(key))
    }

    fn first(&self, key: &str) -> Option<&Value> {
        self.all(key).next()
    }

    fn retry(&self, queue: &Queue) -> Option<DelayedRetry> {
        let small = |key: &str| u8::try_from(self.first(key)?.as_u64()?).ok();
        let multiplier = self.first(MULTIPLIER).and_then(to_multiplier);
        if multiplier.is_none() && !queue.kind.capabilities().linear_retry {
            return None;
        }
        let delays = |argument: &str, key: &str| {
            let own = queue.own_integer(argument).and_then(|delay| u64::try_from(delay).ok());
            own.into_iter().chain(self.policy.get(key).and_then(Value::as_u64))
        };
        let own_type = arguments::string(&queue.arguments, RETRY_TYPE_ARGUMENT);
        let own_type = queue.overrides.get(RETRY_TYPE).map_or(own_type.as_deref(), Value::as_str);
        let retry_type = match own_type.or_else(|| self.policy.get(RETRY_TYPE)?.as_str()) {
            Some(name) => RetryType::parse(name)?,
            None => multiplier.and(Some(RetryType::Failed))?,
        };
        // Without a minimum delay, delayed retry is disabled. RabbitMQ requires the minimum in
        // policies but not in arguments.
        let min = delays(RETRY_MIN_ARGUMENT, RETRY_MIN).max().filter(|min| *min > 0)?;
        let max = delays(RETRY_MAX_ARGUMENT, RETRY_MAX).min().map_or(min, |max| max.max(min));
        let default_jitter = if multiplier.is_some() { DEFAULT_JITTER_PERCENT } else { 0 };
        let jitter_percent = small(JITTER).unwrap_or(default_jitter);
        Some(DelayedRetry {
            retry_type,
            min: Millis(min),
            max: Millis(max),
            multiplier,
            jitter_percent,
        })
    }

    fn groups(&self) -> Option<Grouping> {
        let by = GroupBy::parse(self.first(GROUP_BY)?.as_str()?)?;
        let number = |key: &str| self.first(key).and_then(to_integer);
        let (mode, concurrency) = if has_ordered_groups(&self.own) {
            (GroupMode::Ordered, Some(1))
        } else {
            (GroupMode::Fair, number(GROUP_CONCURRENCY))
        };
        let rate = self.first(GROUP_RATE).and_then(to_rate);
        let rate = rate.map(|rate| Rate { burst: number(GROUP_BURST).unwrap_or(1), ..rate });
        let max_length = number(GROUP_MAX_LENGTH).map(u64::from);
        let rules = GroupRules { mode, concurrency, rate, max_length, ..GroupRules::UNLIMITED };
        Some(Grouping { by, rules })
    }
}

#[cfg(test)]
mod tests;
