//! Effective settings of queues and exchanges, merged from arguments, policy and operator policy.
//!
//! ```text
//!  numeric limits      minimum of argument, policy and operator policy
//!  target group size   maximum of the three, because it is not a limit
//!  stream retention    policy, then argument; at most the operator policy
//!  other settings      argument, then operator policy, then policy
//! ```
//!
//! An [override](crate::overrides) takes the place of both the argument and the policy.

use std::cmp::Reverse;
use std::sync::Arc;

use model::scheduling::Scheduling;
use model::settings::{Deduplication, Overflow, Safeguards};
use model::time::Millis;
use serde_json::{Map, Value};

use crate::checks::arguments::max_age;
use crate::objects::Name;
use crate::objects::exchange::Exchange;
use crate::objects::policy::Policy;
use crate::objects::queue::{Queue, QueueKind};
use crate::pattern::Matcher;
use crate::state::{CompiledPolicy, QueuePolicies, State, VhostState};
use crate::{arguments, copies, deduplication, interval, safeguards, scheduling};

/// The effective settings of a queue.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct QueueSettings {
    /// Message TTL. With `Some(0)`, a message expires unless it is delivered immediately.
    pub ttl: Option<Millis>,
    /// The queue is deleted after being unused for this long.
    pub expires: Option<Millis>,
    /// Maximum number of ready messages.
    pub max_length: Option<u64>,
    /// Maximum total body size of ready messages, or the size that a stream retains.
    pub max_bytes: Option<u64>,
    /// How long a stream retains a message. `None` for other queue types.
    pub max_age: Option<Millis>,
    pub overflow: Overflow,
    /// `Some("")` is the default exchange.
    pub dead_letter_exchange: Option<Name>,
    /// `None` keeps the message's original routing key.
    pub dead_letter_routing_key: Option<Name>,
    /// Retain dead letters until the target queues confirm them. Takes effect only for quorum
    /// queues with `reject-publish` overflow.
    pub dead_letters_at_least_once: bool,
    /// Maximum number of times a message may be requeued; `None` means unlimited.
    pub delivery_limit: Option<u64>,
    /// Delayed retries, delivery limits and message groups.
    pub scheduling: Scheduling,
    /// `None` disables priorities.
    pub max_priority: Option<u8>,
    pub single_active_consumer: bool,
    /// Delivery acknowledgement timeout; `None` uses the node's configuration. Streams have no
    /// timeout.
    pub consumer_timeout: Option<Millis>,
    /// `None` enqueues every message.
    pub deduplication: Option<Deduplication>,
    /// The number of settled messages to remember, once the queue has a Raft group.
    pub history_length: Option<u32>,
    /// `None` for streams, and before cluster version 2.
    pub safeguards: Option<Safeguards>,
    pub policy: Option<Name>,
    pub operator_policy: Option<Name>,
    /// A policy with a dead letter exchange that would apply if the queue's type had all its keys.
    pub skipped_policy: Option<Name>,
    /// The policy merged with the operator policy.
    pub effective_policy_definition: Map<String, Value>,
}

/// The target group size of a quorum queue according to each source; see [`State::target_size`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TargetSizeSources {
    /// `target-group-size` of the policy that applies.
    pub policy: Option<u64>,
    /// `target-group-size` of the operator policy that applies.
    pub operator_policy: Option<u64>,
    /// `x-quorum-target-group-size`.
    pub argument: Option<u64>,
}

const TARGET_SIZE_KEY: &str = "target-group-size";
/// The retained messages of a virtual host without an operator policy. Their topics stay in memory.
const DEFAULT_MAX_RETAINED: u64 = 100_000;
/// The total size of their bodies. Nothing consumes them, so they would otherwise fill the disk.
const DEFAULT_MAX_RETAINED_BYTES: u64 = 64 << 20;
const MAX_LENGTH_KEY: &str = "max-length";
const MAX_BYTES_KEY: &str = "max-length-bytes";
pub(crate) const SHORTAGE_ACTION_KEY: &str = "shortage-action";
pub(crate) const MAX_AGE_KEY: &str = "max-age";

impl State {
    /// Computes the current effective settings of a queue.
    pub fn effective_queue(&self, queue: &Queue) -> QueueSettings {
        let Some(vhost) = self.vhosts.get(&queue.vhost) else { return QueueSettings::default() };
        let [policy, operator] = vhost.policies_of(queue);
        if queue.is_internal() {
            // A policy meant for ordinary queues, such as a TTL, must not drop these messages.
            // The operator's length limits apply, because they only refuse publishes here.
            let limits = operator.cloned().map(|mut policy| {
                policy.definition.retain(|key, _| key == MAX_LENGTH_KEY || key == MAX_BYTES_KEY);
                policy
            });
            let settings = resolve_settings(queue, None, limits.as_ref());
            let default = |limit: u64| queue.is_retained_store().then_some(limit);
            let settings = QueueSettings {
                overflow: Overflow::RejectPublish,
                max_length: settings.max_length.or(default(DEFAULT_MAX_RETAINED)),
                max_bytes: settings.max_bytes.or(default(DEFAULT_MAX_RETAINED_BYTES)),
                dead_letter_exchange: queue.delayed_exchange.clone(),
                dead_letters_at_least_once: queue.delayed_exchange.is_some(),
                ..settings
            };
            return if queue.is_set_aside_store() {
                self.store_settings(queue, settings)
            } else {
                settings
            };
        }
        let understood =
            (!self.has_safeguards()).then(|| scheduling::as_in_version_1(queue)).flatten();
        let mut settings = resolve_settings(understood.as_ref().unwrap_or(queue), policy, operator);
        if self.has_safeguards() && queue.kind.capabilities().destructive_reads {
            settings.skipped_policy = vhost.skipped_policy(queue).map(|it| Name::clone(&it.name));
            settings.safeguards = Some(safeguards::resolve(queue, &settings));
            let (retry, policy) =
                (&mut settings.scheduling.retry, &settings.effective_policy_definition);
            *retry = retry.or_else(|| scheduling::default_retry(queue, policy));
            settings.history_length =
                scheduling::history_length(queue, policy).filter(|_| self.can_keep_history(queue));
        }
        settings
    }

    /// Returns the target group sizes currently configured for a quorum queue.
    pub fn target_size(&self, queue: &Queue) -> TargetSizeSources {
        let Some(vhost) = self.vhosts.get(&queue.vhost) else {
            return TargetSizeSources::default();
        };
        let [policy, operator_policy] = vhost
            .policies_of(queue)
            .map(|policy| policy?.definition.get(TARGET_SIZE_KEY)?.as_u64());
        // RabbitMQ accepts this argument for a stream, but ignores it.
        let argument = arguments::integer(&queue.arguments, "x-quorum-target-group-size")
            .filter(|_| queue.kind == QueueKind::Quorum);
        TargetSizeSources {
            policy,
            operator_policy,
            argument: argument.and_then(|size| u64::try_from(size).ok()),
        }
    }

    /// Whether a policy of `queue` prefers a nack to a wait for memory or disk space.
    pub fn rejects_in_shortage(&self, queue: &Queue) -> bool {
        let Some(vhost) = self.vhosts.get(&queue.vhost) else { return false };
        let policies = vhost.policies_of(queue).into_iter().rev().flatten();
        let mut actions = policies.filter_map(|policy| policy.definition.get(SHORTAGE_ACTION_KEY));
        actions.next().is_some_and(|action| action == "reject-publish")
    }

    /// Returns the compiled pattern of a policy.
    pub fn policy_pattern(&self, vhost: &str, name: &str, operator: bool) -> Option<&Matcher> {
        let vhost = self.vhosts.get(vhost)?;
        let policies = if operator { &vhost.operator_policies } else { &vhost.policies };
        Some(&policies.get(name)?.pattern)
    }

    /// Whether queues of type `kind` support every key of a policy.
    pub fn supports_policy(&self, policy: &Policy, operator: bool, kind: QueueKind) -> bool {
        let Some(vhost) = self.vhosts.get(&policy.vhost) else { return false };
        let policies = if operator { &vhost.operator_policies } else { &vhost.policies };
        policies.get(&policy.name).is_some_and(|policy| policy.supported_kinds.contains(&kind))
    }

    /// The policy that applies to an exchange, for listings.
    pub fn exchange_policy(&self, exchange: &Exchange) -> Option<&Policy> {
        self.vhosts.get(&exchange.vhost)?.exchange_policy(exchange)
    }
}

impl VhostState {
    /// Returns the policy and the operator policy of a queue. Matches no pattern.
    pub(crate) fn policies_of(&self, queue: &Queue) -> [Option<&Policy>; 2] {
        let policies = self.queue_policies.get(&queue.name);
        [0, 1].map(|index| Some(&policies?[index].as_ref()?.policy))
    }

    /// See [`QueueSettings::skipped_policy`]. Matches no pattern.
    fn skipped_policy(&self, queue: &Queue) -> Option<&Policy> {
        let [applied, _, skipped] = self.queue_policies.get(&queue.name)?;
        let best = best_match(applied.iter().chain(skipped), |_| true)?;
        Arc::ptr_eq(best, skipped.as_ref()?).then_some(&best.policy)
    }

    /// Matches a queue that is being declared against all policies.
    pub(crate) fn match_queue(&self, kind: QueueKind, name: &str) -> QueuePolicies {
        let [policy, operator] = [&self.policies, &self.operator_policies].map(|policies| {
            best_match(policies.values(), |policy| policy.applies_to_queue(kind, name)).cloned()
        });
        let skipped = best_match(self.policies.values(), |it| it.denies_dead_letters(kind, name));
        [policy, operator, skipped.cloned()]
    }

    /// Returns the policy that will apply to a queue once it is declared.
    pub(crate) fn policy_for_new_queue(&self, kind: QueueKind, name: &str) -> Option<&Policy> {
        let best = best_match(self.policies.values(), |policy| policy.applies_to_queue(kind, name));
        best.map(|best| &best.policy)
    }

    fn exchange_policy(&self, exchange: &Exchange) -> Option<&Policy> {
        Some(&self.exchange_policies.get(&exchange.name)?.policy)
    }

    pub(crate) fn alternate_exchange(&self, exchange: &Exchange) -> Option<Name> {
        if let Some(name) = arguments::string(&exchange.arguments, "alternate-exchange") {
            return Some(name.as_ref().into());
        }
        let policy = self.exchange_policy(exchange)?;
        policy.definition.get("alternate-exchange")?.as_str().map(Name::from)
    }
}

impl CompiledPolicy {
    /// A policy does not apply if the queue type does not support one of its keys.
    pub(crate) fn applies_to_queue(&self, kind: QueueKind, name: &str) -> bool {
        self.policy.covers_queue(kind, name)
            && self.supported_kinds.contains(&kind)
            && self.pattern.matches(name)
    }

    /// Whether the policy names a dead letter exchange, but skips the queue because of its type.
    pub(crate) fn denies_dead_letters(&self, kind: QueueKind, name: &str) -> bool {
        !self.supported_kinds.contains(&kind)
            && self.policy.definition.contains_key("dead-letter-exchange")
            && self.policy.covers_queue(kind, name)
            && self.pattern.matches(name)
    }

    pub(crate) fn applies_to_exchange(&self, name: &str) -> bool {
        self.policy.apply_to.covers_exchanges() && self.pattern.matches(name)
    }
}

/// Returns the matching policy with the highest priority. Ties go to the first name.
pub(crate) fn best_match<'p>(
    policies: impl Iterator<Item = &'p Arc<CompiledPolicy>>,
    matches: impl Fn(&CompiledPolicy) -> bool,
) -> Option<&'p Arc<CompiledPolicy>> {
    let rank =
        |entry: &'p Arc<CompiledPolicy>| (entry.policy.priority, Reverse(&entry.policy.name));
    policies.fold(None, |best, policy| {
        let is_better = best.is_none_or(|best| rank(policy) > rank(best)) && matches(policy);
        if is_better { Some(policy) } else { best }
    })
}

fn policy_max_age(definition: &Map<String, Value>) -> Option<Millis> {
    interval::parse(definition.get(MAX_AGE_KEY)?.as_str()?)
}

fn merge_operator_policy(definition: &mut Map<String, Value>, operator: &Map<String, Value>) {
    let rate = scheduling::lowest_rate([definition, operator]);
    if operator.contains_key(copies::MODE_KEY) {
        definition.remove(copies::PARAMS_KEY);
    }
    for (key, value) in operator {
        if key == MAX_AGE_KEY
            && policy_max_age(definition).is_some_and(|age| Some(age) < policy_max_age(operator))
        {
            continue;
        }
        let is_lower_bound = key == "delayed-retry-min" || key == TARGET_SIZE_KEY;
        let merged = match (definition.get(key).and_then(Value::as_i64), value.as_i64()) {
            // A negative delivery limit means unlimited, so the other value is stricter.
            (Some(regular), Some(operator)) if regular < 0 => operator.into(),
            (Some(regular), Some(operator)) if operator < 0 => regular.into(),
            // For a lower bound, the larger value is stricter.
            (Some(regular), Some(operator)) if is_lower_bound => regular.max(operator).into(),
            (Some(regular), Some(operator)) => regular.min(operator).into(),
            _ => value.clone(),
        };
        definition.insert(key.clone(), merged);
    }
    definition.extend(rate);
}

/// Applies if neither an argument nor a policy sets a delivery limit.
const DEFAULT_DELIVERY_LIMIT: u64 = 20;

fn resolve_settings(
    queue: &Queue,
    policy: Option<&Policy>,
    operator_policy: Option<&Policy>,
) -> QueueSettings {
    let (kind, arguments) = (queue.kind, &queue.arguments);
    let empty = Map::new();
    let [regular, operator] =
        [policy, operator_policy].map(|policy| policy.map_or(&empty, |policy| &policy.definition));
    let mut definition = policy.map_or_default(|policy| policy.definition_for(queue));
    definition.retain(|key, _| !queue.overrides.contains_key(key));
    merge_operator_policy(&mut definition, operator);
    let number = |argument: &str, key: &str| {
        let argument = queue.own_integer(argument);
        let policy = definition.get(key).and_then(Value::as_i64);
        [argument, policy].into_iter().flatten().filter_map(|value| u64::try_from(value).ok()).min()
    };
    let policy_text = |key: &str| definition.get(key).and_then(Value::as_str).map(Name::from);
    let text = |argument: &str, key: &str| {
        arguments::string(arguments, argument).map(Name::from).or_else(|| policy_text(key))
    };
    let millis = |argument: &str, key: &str| number(argument, key).map(Millis);
    let scheduling = scheduling::resolve(queue, &definition);
    let has_default_limit = kind.capabilities().default_delivery_limit
        || scheduling.retry.is_some_and(|retry| retry.multiplier.is_some());
    // An explicit negative limit disables the default.
    let has_explicit_limit =
        queue.sets("x-delivery-limit") || definition.contains_key("delivery-limit");
    let overflow = match kind {
        QueueKind::Classic => text("x-overflow", "overflow"),
        // For quorum queues, the policy takes precedence over the argument.
        QueueKind::Quorum => policy_text("overflow").or_else(|| text("x-overflow", "overflow")),
        QueueKind::Stream => None,
    };
    let overflow = match (kind, overflow.and_then(|name| Overflow::parse(&name))) {
        // Quorum queues do not support this mode and fall back to the default.
        (QueueKind::Quorum, Some(Overflow::RejectPublishDlx)) => Overflow::DropHead,
        (_, overflow) => overflow.unwrap_or_default(),
    };
    // As in RabbitMQ, a policy can raise the retention limits of a stream.
    let max_bytes = if kind == QueueKind::Stream && regular.contains_key(MAX_BYTES_KEY) {
        definition.get(MAX_BYTES_KEY).and_then(Value::as_u64)
    } else {
        number("x-max-length-bytes", MAX_BYTES_KEY)
    };
    let sets_max_age = regular.contains_key(MAX_AGE_KEY);
    let max_ages = [max_age(arguments).filter(|_| !sets_max_age), policy_max_age(&definition)];
    QueueSettings {
        ttl: millis("x-message-ttl", "message-ttl"),
        expires: millis("x-expires", "expires"),
        max_length: number("x-max-length", MAX_LENGTH_KEY),
        max_bytes,
        max_age: max_ages.into_iter().flatten().min(),
        overflow,
        dead_letter_exchange: text("x-dead-letter-exchange", "dead-letter-exchange"),
        dead_letter_routing_key: text("x-dead-letter-routing-key", "dead-letter-routing-key"),
        dead_letters_at_least_once: kind.capabilities().at_least_once_dead_letters
            && text("x-dead-letter-strategy", "dead-letter-strategy").as_deref()
                == Some("at-least-once"),
        delivery_limit: number("x-delivery-limit", "delivery-limit").or_else(|| {
            (has_default_limit && !has_explicit_limit).then_some(DEFAULT_DELIVERY_LIMIT)
        }),
        scheduling,
        max_priority: arguments::integer(arguments, "x-max-priority")
            .filter(|_| kind.capabilities().max_priority)
            .and_then(|value| u8::try_from(value).ok())
            .filter(|&value| value > 0),
        single_active_consumer: arguments::boolean(arguments, "x-single-active-consumer")
            .unwrap_or(false),
        consumer_timeout: millis("x-consumer-timeout", "consumer-timeout")
            .filter(|_| kind.capabilities().destructive_reads),
        deduplication: deduplication::resolve(kind, arguments, regular, operator)
            .filter(|_| kind.capabilities().deduplication),
        history_length: None,
        safeguards: None,
        skipped_policy: None,
        policy: policy.map(|policy| Name::clone(&policy.name)),
        operator_policy: operator_policy.map(|policy| Name::clone(&policy.name)),
        effective_policy_definition: definition,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::command::{Command, DeclareQueue};
    use crate::fixture::{StateExt, integer, queue, state, table, text};
    use crate::objects::policy::{ApplyTo, Policy};

    fn policy(target: u64) -> Policy {
        let Value::Object(definition) = json!({"target-group-size": target}) else {
            unreachable!()
        };
        Policy {
            vhost: "/".into(),
            name: "p".into(),
            pattern: String::new(),
            definition,
            priority: 0,
            apply_to: ApplyTo::QuorumQueues,
            owner: None,
        }
    }

    #[test]
    fn largest_target_group_size_wins() {
        let mut state = state();
        let quorum =
            table([("x-queue-type", text("quorum")), ("x-quorum-target-group-size", integer(3))]);
        let declare = DeclareQueue { arguments: quorum, ..queue("q") };
        let queue = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap();
        let expected = |policy, operator_policy| TargetSizeSources {
            policy,
            operator_policy,
            argument: Some(3),
        };
        assert_eq!(state.target_size(&queue), expected(None, None));
        let outcome = state.apply(Command::PutPolicy(policy(7))).unwrap();
        assert_eq!(outcome.queues_changed, [queue.id], "the reconciler must be notified");
        state.apply(Command::PutOperatorPolicy(policy(5))).unwrap();
        assert_eq!(state.target_size(&queue), expected(Some(7), Some(5)));
        let merged = state.effective_queue(&queue).effective_policy_definition;
        assert_eq!(json!(merged), json!({"target-group-size": 7}));
        let delete = Command::DeletePolicy { vhost: "/".into(), name: "p".into() };
        assert_eq!(state.apply(delete).unwrap().queues_changed, [queue.id]);
        assert_eq!(state.target_size(&queue), expected(None, Some(5)));
        // Zero is accepted and sets no target. Classic queues have no target size.
        state.apply(Command::PutOperatorPolicy(policy(0))).unwrap();
        assert_eq!(state.target_size(&queue), expected(None, Some(0)));
        let classic = state.add_queue("classic");
        assert_eq!(state.target_size(&classic), TargetSizeSources::default());
        let arguments =
            table([("x-queue-type", text("stream")), ("x-quorum-target-group-size", integer(3))]);
        let declare = DeclareQueue { arguments, ..crate::fixture::queue("s") };
        let stream = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap();
        assert_eq!(state.target_size(&stream), TargetSizeSources::default());
    }
}
