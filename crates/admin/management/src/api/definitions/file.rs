//! The format of a definitions file.

use admin_api::body::definitions::{Parameter, PolicySettings, User, VhostSettings};
use admin_api::response;
use metadata::objects::binding::Binding;
use metadata::objects::exchange::Exchange;
use metadata::objects::policy::Policy;
use metadata::objects::queue::{Location, Queue};
use metadata::objects::vhost::Vhost;
use metadata::state::State;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use super::arguments::{approximate, encode_inexact};
use crate::api::parameters::GlobalParameterBody;
use crate::api::permissions::{PermissionBody, TopicPermissionBody};
use crate::api::policies;
use crate::api::vhosts::VhostMetadata;

/// Those of a single virtual host have only queues, exchanges, bindings, policies and parameters,
/// without `vhost` fields.
#[derive(Default, Serialize, ToSchema)]
#[schema(examples(json!({"queues": [{"vhost": "/", "name": "invoices", "type": "quorum"}]})))]
pub(super) struct Definitions<'a> {
    #[serde(flatten)]
    pub(super) cluster: Option<ClusterDefinitions<'a>>,
    #[serde(default)]
    pub(super) parameters: Vec<Parameter>,
    #[serde(default)]
    pub(super) policies: Vec<PolicyDefinition<'a>>,
    #[serde(default)]
    pub(super) exchanges: Vec<ExchangeDefinition>,
    #[serde(default)]
    pub(super) queues: Vec<QueueDefinition>,
    #[serde(default)]
    pub(super) bindings: Vec<BindingDefinition>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct ClusterDefinitions<'a> {
    pub(super) users: Vec<User>,
    pub(super) vhosts: Vec<VhostDefinition<'a>>,
    pub(super) permissions: Vec<PermissionBody<'a>>,
    pub(super) topic_permissions: Vec<TopicPermissionBody<'a>>,
    pub(super) global_parameters: Vec<GlobalParameterBody<'a>>,
}

/// A form with a definitions file.
#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the form that `extract_json` parses")]
pub(super) struct DefinitionsForm {
    /// The definitions as JSON.
    file: String,
}

response! {
    /// A virtual host in a definitions file.
    pub(super) struct VhostDefinition<'a>(vhost: &'a Vhost) {
        name: &'a str = &vhost.name,
        #[serde(flatten)]
        settings: VhostSettings = {
            let metadata = VhostMetadata::new(vhost);
            VhostSettings {
                description: Some(vhost.description.clone()),
                tags: Some(vhost.tags.clone()),
                default_queue_type: Some(metadata.default_queue_type.to_owned()),
                protected_from_deletion: Some(vhost.protected),
                tracing: Some(vhost.tracing),
                metadata: json!(metadata).as_object().cloned(),
            }
        },
    }
}

response! {
    /// A policy in a definitions file.
    pub(super) struct PolicyDefinition<'a>(policy: &'a Policy, vhost: Option<&'a str>) {
        name: &'a str = &policy.name,
        #[serde(flatten)]
        settings: PolicySettings = policies::settings(policy),
    } optional {
        vhost: &'a str = vhost,
    }
}

response! {
    /// An exchange in a definitions file.
    #[derive(Deserialize)]
    pub(super) struct ExchangeDefinition(exchange: &Exchange, vhost: Option<&str>) {
        name: String = exchange.name.to_string(),
        /// `direct` by default.
        r#type: Option<String> = Some(exchange.kind.as_str().to_owned()),
        /// True by default.
        durable: Option<bool> = Some(exchange.durable),
        #[serde(default)]
        auto_delete: bool = exchange.auto_delete,
        #[serde(default)]
        internal: bool = exchange.internal,
        #[serde(default)]
        arguments: Map<String, Value> = approximate(&exchange.arguments),
    } optional {
        vhost: String = vhost.map(str::to_owned),
        /// See that of a queue.
        encoded_arguments: String = encode_inexact(&exchange.arguments),
    }
}

response! {
    /// A queue in a definitions file.
    #[derive(Deserialize)]
    pub(super) struct QueueDefinition(queue: &Queue, vhost: Option<&str>, state: &State) {
        name: String = queue.name.to_string(),
        /// `classic`, `quorum` or `stream`.
        r#type: Option<String> = Some(queue.kind.as_str().to_owned()),
        /// True by default.
        durable: Option<bool> = Some(queue.durable),
        #[serde(default)]
        auto_delete: bool = queue.auto_delete,
        #[serde(default)]
        arguments: Map<String, Value> = approximate(&queue.arguments),
    } optional {
        vhost: String = vhost.map(str::to_owned),
        /// The arguments that JSON cannot express, as the entries of an AMQP field table in base64.
        /// They replace the `arguments` of the same names.
        encoded_arguments: String = encode_inexact(&queue.arguments),
        /// Declares the queue before the policies, so that none selects its journal.
        precedes_policies: bool = precedes_policies(queue, state).then_some(true),
    }
}

/// A policy selects a journal only for new queues, and fails them if the journal is missing.
fn precedes_policies(queue: &Queue, state: &State) -> bool {
    matches!(queue.location(), Location::Node(_))
        && state.journal_from_policy(&queue.vhost, &queue.name).is_some()
}

response! {
    /// A binding in a definitions file.
    #[derive(Deserialize)]
    pub(super) struct BindingDefinition(binding: &Binding, vhost: Option<&str>) {
        source: String = binding.source.to_string(),
        destination: String = binding.destination.name().to_string(),
        /// `queue`, which is the default, or `exchange`.
        destination_type: Option<String> = Some(binding.destination.type_name().to_owned()),
        #[serde(default)]
        routing_key: String = binding.routing_key.to_string(),
        #[serde(default)]
        arguments: Map<String, Value> = approximate(&binding.arguments),
    } optional {
        vhost: String = vhost.map(str::to_owned),
        /// See that of a queue.
        encoded_arguments: String = encode_inexact(&binding.arguments),
    }
}
