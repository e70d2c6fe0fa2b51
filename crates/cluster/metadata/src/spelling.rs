//! Finds the arguments of a queue that do not do what they seem to: misspellings of Leveret's own, and
//! those that need another setting.

use amq_protocol_types::FieldTable;
use serde_json::{Map, Value};

use crate::checks::arguments::EQUIVALENCE_KEYS;
use crate::deduplication::{ENABLED, HEADER, SIZE, TTL};
use crate::objects::queue::{Queue, QueueKind};
use crate::scheduling::{self, KEYS, MULTIPLIER};
use crate::state::State;

pub(crate) const HISTORY_LENGTH: &str = "x-history-length";
pub(crate) const NO_HISTORY: &str = "it needs a durable queue outside a journal pair";
const RETRY_TYPE: &str = "x-delayed-retry-type";
const RETRY_MIN: &str = "x-delayed-retry-min";
const RETRY_MAX: &str = "x-delayed-retry-max";

/// The one of `names` that `text` was probably meant to be. Case, separators and the prefix `x-` do not
/// count. Short names allow one mistake and long ones two, so that `x-group-id` stays the user's own.
pub(crate) fn meant(text: &str, names: impl Iterator<Item = &'static str>) -> Option<&'static str> {
    let plain = |name: &str| {
        let name = name.to_lowercase().replace(['_', '.', ' '], "-");
        name.strip_prefix("x-").unwrap_or(&name).to_owned()
    };
    let text = plain(text);
    let distances = names
        .filter(|name| name.len().abs_diff(text.len()) <= 4)
        .map(|name| (strsim::damerau_levenshtein(&text, &plain(name)), name));
    distances
        .min()
        .filter(|(distance, name)| *distance <= 1 + name.len() / 16)
        .map(|(_, name)| name)
}

/// Each argument that has no effect, and what to change. `policy` has the keys of other sources.
pub(crate) fn ignored_arguments(
    table: &FieldTable,
    kind: QueueKind,
    policy: &Map<String, Value>,
) -> Vec<(String, String)> {
    let own = [RETRY_TYPE, RETRY_MIN, RETRY_MAX, ENABLED, SIZE, TTL, HEADER];
    let own = || own.into_iter().chain(KEYS.iter().map(|key| key.argument));
    let has = |argument: &str| {
        table.contains_key(argument) || policy.contains_key(argument.trim_start_matches("x-"))
    };
    let backs_off = || {
        has(&format!("x-{MULTIPLIER}"))
            || scheduling::declares_order(table, kind)
            || has(RETRY_TYPE)
    };
    let is_disabled =
        crate::arguments::string(table, RETRY_TYPE).is_some_and(|it| it == "disabled");
    let advise = |name: &str| match name {
        SIZE | TTL | HEADER if !has(ENABLED) => Some(format!("it has no effect without {ENABLED}")),
        RETRY_MIN | RETRY_MAX if !backs_off() => {
            Some(format!("it has no effect without x-{MULTIPLIER} or {RETRY_TYPE}"))
        }
        RETRY_TYPE
            if !is_disabled && !has(RETRY_MIN) && !scheduling::declares_order(table, kind) =>
        {
            Some(format!("it has no effect without {RETRY_MIN}"))
        }
        _ if EQUIVALENCE_KEYS.contains(&name) || own().any(|known| known == name) => None,
        _ => meant(name, own()).map(|known| format!("it is unknown; did you mean {known}?")),
    };
    table
        .inner()
        .keys()
        .filter_map(|name| Some((name.to_string(), advise(name.as_str())?)))
        .collect()
}

impl State {
    /// Each argument of `queue` that has no effect, and what to change.
    pub fn ignored_arguments(&self, queue: &Queue) -> Vec<(String, String)> {
        let mut others = queue.overrides.clone();
        let policies = self.vhosts.get(&queue.vhost).map_or_default(|it| it.policies_of(queue));
        others.extend(policies.into_iter().flatten().flat_map(|it| it.definition.clone()));
        let mut ignored = ignored_arguments(&queue.arguments, queue.kind, &others);
        // RabbitMQ accepts a misspelling of its own arguments, so a declaration must too.
        let unknown =
            queue.arguments.inner().keys().filter(|it| !EQUIVALENCE_KEYS.contains(&it.as_str()));
        for name in unknown.map(ToString::to_string) {
            let known = meant(&name, EQUIVALENCE_KEYS.iter().copied());
            if let Some(known) = known.filter(|_| ignored.iter().all(|(other, _)| *other != name)) {
                ignored.push((name, format!("it is unknown; did you mean {known}?")));
            }
        }
        if queue.arguments.contains_key(HISTORY_LENGTH) && !self.can_keep_history(queue) {
            ignored.push((HISTORY_LENGTH.into(), NO_HISTORY.into()));
        }
        ignored
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::command::{Command, DeclareQueue};
    use crate::fixture::{integer, text};

    fn advice(names: &[&str], policy: &Value) -> Vec<String> {
        let value =
            |name: &str| if name == "x-group-by" { text("routing-key") } else { integer(1) };
        let entries = names.iter().map(|name| ((*name).into(), value(name)));
        let table = entries.collect::<std::collections::BTreeMap<_, _>>().into();
        let found = ignored_arguments(&table, QueueKind::Quorum, policy.as_object().unwrap());
        found.into_iter().map(|(_, advice)| advice).collect()
    }

    #[test]
    fn a_misspelling_gets_the_right_name() {
        for (wrong, right) in [
            ("x-group_by", "x-group-by"),
            ("group-by", "x-group-by"),
            ("X-Groupby", "x-group-by"),
            ("x-delayed-retry-multipler", "x-delayed-retry-multiplier"),
            ("x-message-deduplicaiton", "x-message-deduplication"),
            ("x-history-lenght", "x-history-length"),
        ] {
            let expected = format!("it is unknown; did you mean {right}?");
            assert_eq!(advice(&[wrong], &json!({})), [expected]);
        }
    }

    #[test]
    fn the_arguments_of_others_are_left_alone() {
        let names =
            ["x-group-id", "x-group-name", "x-max-length", "x-delivery-mode", "x-ha-policy"];
        assert_eq!(advice(&names, &json!({})), [""; 0]);
    }

    #[test]
    fn a_misspelt_argument_of_rabbitmq_is_accepted_and_reported() {
        let mut state = crate::fixture::state();
        let names = KEYS.iter().map(|key| key.argument).chain([ENABLED, SIZE, TTL, HEADER]);
        assert!(
            names
                .into_iter()
                .all(|it| meant(it, EQUIVALENCE_KEYS.iter().copied())
                    .is_none_or(|known| known == it))
        );
        let arguments = crate::fixture::table([("x-dead-letter-exchnage", text("dlx"))]);
        let declare = DeclareQueue { arguments, ..crate::fixture::queue("q") };
        state.check_scheduling_arguments(&declare, crate::limits::Limits::Client).unwrap();
        let queue = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap();
        assert!(state.ignored_arguments(&queue)[0].1.ends_with("x-dead-letter-exchange?"));
    }

    #[test]
    fn an_argument_that_needs_another_names_it_unless_a_policy_sets_that() {
        for (names, needed, policy) in [
            (&[TTL][..], ENABLED, json!({"message-deduplication": true})),
            (&[RETRY_MIN], "x-delayed-retry-multiplier", json!({"delayed-retry-type": "all"})),
            (&[RETRY_TYPE], RETRY_MIN, json!({"delayed-retry-min": 5})),
        ] {
            assert!(advice(names, &json!({}))[0].contains(needed), "{names:?}");
            assert_eq!(advice(names, &policy), [""; 0]);
        }
        assert_eq!(advice(&["x-group-by", RETRY_MAX], &json!({})), [""; 0]);
    }
}
