//! Validates the definitions of upstreams and their sets.

use std::fmt;
use std::time::Duration;

use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::federation::PURPOSE;
use metadata::objects::Name;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::from_json::{self, short_string};
use crate::links::fields::{
    DEFAULT_DELIVERY_LIMIT, DEFAULT_PREFETCH, DEFAULT_RECONNECT_DELAY, Fields, MIN_RECONNECT_DELAY,
    UNREACHABLE_DELIVERY_LIMIT, boolean, count, is_no_ack_mode, nonempty_name, prefetch, seconds,
};
use crate::links::{EndpointUri, Owner};

/// An upstream as the user has set it. The debug output omits the value, which has credentials.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct UpstreamDefinition {
    pub vhost: Name,
    pub name: Name,
    pub value: Value,
    /// The user with whose permissions the links publish; `None` if an administrator set the upstream.
    pub owner: Option<Owner>,
}

impl fmt::Debug for UpstreamDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpstreamDefinition").field("name", &self.name).finish_non_exhaustive()
    }
}

impl UpstreamDefinition {
    pub(super) fn of(parameter: &Parameter) -> Self {
        let Parameter { vhost, name, .. } = parameter;
        let (value, owner) = (parameter.value["definition"].clone(), Owner::of(parameter));
        Self { vhost: Name::clone(vhost), name: Name::clone(name), value, owner }
    }

    /// Applies the keys of a member of a set.
    pub(super) fn overridden_by(mut self, member: &Value) -> Self {
        let keys = member.as_object().into_iter().flatten();
        if let Value::Object(own) = &mut self.value {
            let overrides = keys.filter(|(key, value)| *key != "upstream" && !value.is_null());
            own.extend(overrides.map(|(key, value)| (key.clone(), value.clone())));
        }
        self
    }
}

/// A validated upstream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "UpstreamDefinition", into = "UpstreamDefinition")]
pub struct Upstream {
    pub definition: UpstreamDefinition,
    /// Alternatives with one virtual host, by default that of the definition. Never empty.
    pub uris: Vec<EndpointUri>,
    pub(super) exchange: Option<String>,
    pub(super) queue: Option<String>,
    pub consumer_tag: String,
    pub(super) prefetch: u16,
    pub(super) reconnect_delay: Duration,
    pub(super) delivery_limit: Option<u64>,
    /// At least 1.
    pub max_hops: i16,
    pub trusts_user_id: bool,
    /// Whether a removed exchange link deletes its queue.
    pub cleans_up: bool,
    /// Whether an exchange link may use a queue that this cluster has no record of.
    pub takes_over: bool,
    /// The arguments of the queue of an exchange link. They give it no delivery limit.
    pub queue_arguments: FieldTable,
}

impl From<Upstream> for UpstreamDefinition {
    fn from(upstream: Upstream) -> Self {
        upstream.definition
    }
}

impl TryFrom<UpstreamDefinition> for Upstream {
    /// Contains no credentials.
    type Error = String;

    fn try_from(definition: UpstreamDefinition) -> Result<Self, String> {
        let UpstreamDefinition { vhost, name, value, .. } = &definition;
        let mut fields = Fields::new(name, value)?;
        let uris = fields.uris("uri", vhost)?;
        if uris.iter().any(|uri| uri.vhost != uris[0].vhost) {
            return Err("all URIs of an upstream must name the same virtual host".to_owned());
        }
        // Links always wait for confirms, and have separate connections for messages and bindings.
        fields.take("ack-mode", is_no_ack_mode)?;
        fields.take("bind-nowait", boolean)?;
        fields.take("channel-use-mode", |key, it| is_second(key, it, ["multiple", "single"]))?;
        let keeps = fields
            .take("resource-cleanup-mode", |key, it| is_second(key, it, ["default", "never"]))?;
        let tag = fields.take("consumer-tag", short_string)?.filter(|tag| !tag.is_empty());
        let delay = fields.take("reconnect-delay", seconds)?.unwrap_or(DEFAULT_RECONNECT_DELAY);
        let limit = fields.take("src-delivery-limit", from_json::integer)?;
        let upstream = Self {
            uris,
            exchange: fields.take("exchange", nonempty_name)?,
            queue: fields.take("queue", nonempty_name)?,
            consumer_tag: tag.unwrap_or_else(|| format!("federation-link-{name:.50}")),
            prefetch: fields.take("prefetch-count", prefetch)?.unwrap_or(DEFAULT_PREFETCH),
            reconnect_delay: delay.max(MIN_RECONNECT_DELAY),
            delivery_limit: limit.unwrap_or(DEFAULT_DELIVERY_LIMIT).try_into().ok(),
            max_hops: fields.take("max-hops", hops)?.unwrap_or(1),
            trusts_user_id: fields.take("trust-user-id", boolean)? == Some(true),
            cleans_up: keeps != Some(true),
            takes_over: fields.take("take-over-queue", boolean)?.or(keeps) == Some(true),
            queue_arguments: queue_arguments(&mut fields)?,
            definition: definition.clone(),
        };
        fields.finish().and(Ok(upstream))
    }
}

impl Upstream {
    /// Returns why the owner may not have this upstream, or no longer.
    pub fn owner_refusal(&self, state: &State) -> Option<String> {
        let UpstreamDefinition { vhost, owner, .. } = &self.definition;
        let owner = owner.as_ref()?;
        let may_impersonate = owner.user(state).is_some_and(|user| {
            user.is_administrator() || user.tags.iter().any(|tag| tag == "impersonator")
        });
        let problem = match owner.problem(state, vhost) {
            // The links publish with the owner's permissions, long after its login.
            _ if matches!(owner, Owner::External { .. }) => "is not an internal user",
            None if self.trusts_user_id && !may_impersonate => {
                "needs the impersonator tag for trust-user-id"
            }
            problem => problem?,
        };
        Some(format!(
            "user '{}', who sets the upstream, {problem}; set it as another user",
            owner.name()
        ))
    }

    pub fn belongs_to(&self, user: &str) -> bool {
        self.definition.owner.as_ref().is_some_and(|owner| owner.name() == user)
    }

    /// The policy of `user` could read any queue of the upstream with the credentials of another.
    pub fn borrowing_refusal(&self, user: &str) -> String {
        format!(
            "user '{user}', who sets the policy, did not set upstream '{}'; set the policy as an administrator",
            self.definition.name
        )
    }
}

/// Validates the value of a set. Returns whether a member overrides a key of its upstream.
pub fn check_set(name: &str, value: &Value) -> Result<bool, String> {
    let invalid =
        || format!("{name} should be a list of objects such as {{\"upstream\": \"NAME\"}}");
    let mut has_overrides = false;
    for member in value.as_array().ok_or_else(invalid)? {
        if !member["upstream"].is_string() || member.get("uri").is_some() {
            return Err(invalid());
        }
        let value = json!({"uri": "amqp://"});
        let plain = UpstreamDefinition { vhost: "/".into(), name: name.into(), value, owner: None };
        let upstream = Upstream::try_from(plain.clone().overridden_by(member))?;
        has_overrides |= upstream.definition != plain;
    }
    Ok(has_overrides)
}

fn queue_arguments(fields: &mut Fields<'_>) -> Result<FieldTable, String> {
    let mut arguments = FieldTable::default();
    for key in ["expires", "message-ttl"] {
        if let Some(millis) = fields.take(key, count)? {
            arguments.insert(format!("x-{key}").into(), millis.cast_signed().into());
        }
    }
    let is_quorum =
        fields.take("queue-type", |key, it| is_second(key, it, ["classic", "quorum"]))?;
    let kind = if is_quorum == Some(true) {
        // Each lost connection counts as a failed delivery.
        arguments.insert("x-delivery-limit".into(), UNREACHABLE_DELIVERY_LIMIT.into());
        "quorum"
    } else {
        "classic"
    };
    for (key, text) in [("x-queue-type", kind), PURPOSE] {
        arguments.insert(key.into(), AMQPValue::LongString(text.into()));
    }
    Ok(arguments)
}

fn is_second(key: &str, value: &Value, choices: [&str; 2]) -> Result<bool, String> {
    let index = choices.iter().position(|choice| value == choice);
    index
        .map(|index| index == 1)
        .ok_or_else(|| format!("{key} should be one of [{}]", choices.join(",")))
}

fn hops(key: &str, value: &Value) -> Result<i16, String> {
    let hops = i16::try_from(count(key, value)?).ok().filter(|hops| *hops > 0);
    hops.ok_or_else(|| format!("{key} should be from 1 to {}", i16::MAX))
}
