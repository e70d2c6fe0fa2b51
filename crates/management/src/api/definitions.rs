//! `/definitions`: export and import of metadata.
//!
//! An import adds and replaces objects but never deletes any. Queues, exchanges and bindings that
//! already exist with different properties are left unchanged and reported, as are bindings with a
//! missing endpoint. Names with the reserved `amq.` prefix, which other brokers may export, are
//! skipped. Shovels that are invalid or unsupported are skipped and reported.

mod dry_run;

use admin_api::AdminApi;
use admin_api::shovels::{COMPONENT as SHOVEL, StoredShovel};
use axum::http::{HeaderMap, StatusCode, header};
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::policy::Policy;
use metadata::objects::queue::Queue;
use metadata::refusal::RefusalKind;
use metadata::state::State;
use model::id::NodeId;
use serde::Serialize;
use serde_json::{Map, Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::exchanges::definition_to_json;
use super::overview::format_timestamp;
use super::router::{BodyKind, Route};
use super::{limits, parameters, permissions, policies, shovels, users, vhosts};
use crate::clock::now_ms;
use crate::http::body::JsonBody;
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::{validate_name, validate_short_string};
use crate::http::response::ApiResponse;
use crate::http::table;
use crate::version;

/// Prefixes of the policy keys that an import skips, each with the reason.
const UNSUPPORTED_POLICY_KEYS: &[(&str, &str)] = &[
    ("federation-", "federation is not supported"),
    ("ha-", "classic queues are not mirrored; use quorum queues or a journal pair to replicate"),
    ("queue-master-locator", "use queue-leader-locator"),
    ("shards-per-node", "the sharding plugin is not supported"),
    ("routing-key", "the sharding plugin is not supported"),
];

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Administrator, routes!(export)).alias("/all-configuration"),
        Route::new(Access::Administrator, routes!(export_vhost)),
        Route::new(Access::Administrator, routes!(import))
            .body(BodyKind::Definitions)
            .alias("/all-configuration")
            .alias("/definitions/{vhost}"),
        dry_run::route(),
    ]
}

/// Exports the definitions of the cluster.
#[utoipa::path(get, path = "/definitions", params(("download" = Option<String>, Query)))]
async fn export<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let state = &cx.state;
    let vhost_names: Vec<String> = state.vhosts().map(|vhost| vhost.name.to_string()).collect();
    let mut item = export_header(&cx, "cluster");
    item["original_cluster_name"] = json!(cx.node.stats().cluster_name);
    item["users"] = state.users().map(|user| users::to_json(&cx, user)).collect();
    item["vhosts"] = state.vhosts().map(|vhost| vhosts::definition_to_json(vhost)).collect();
    item["global_parameters"] =
        state.global_parameters().map(|parameter| parameters::global_to_json(parameter)).collect();
    let permissions = vhost_names.iter().flat_map(|vhost| state.permissions(vhost));
    item["permissions"] = permissions.map(permissions::to_json).collect();
    let topics = vhost_names.iter().flat_map(|vhost| state.topic_permissions(vhost));
    item["topic_permissions"] = topics.map(|topic| permissions::topic_to_json(topic)).collect();
    add_objects(&cx, &mut item, &vhost_names, true);
    Ok(export_response(&cx, item))
}

/// Exports the definitions of a virtual host.
#[utoipa::path(get, path = "/definitions/{vhost}", params(("download" = Option<String>, Query)))]
async fn export_vhost<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let mut item = export_header(&cx, "single_virtual_host");
    item["original_vhost_name"] = json!(vhost);
    if let Some(found) = cx.state.vhost(vhost) {
        let definition = vhosts::definition_to_json(found);
        item["description"] = definition["description"].clone();
        item["default_queue_type"] = definition["default_queue_type"].clone();
        item["metadata"] = definition["metadata"].clone();
    }
    add_objects(&cx, &mut item, &[vhost.to_owned()], false);
    Ok(export_response(&cx, item))
}

fn export_header<N: AdminApi>(cx: &RequestContext<N>, format: &str) -> Value {
    json!({
        "rabbit_version": version::RABBITMQ_VERSION,
        "rabbitmq_version": version::RABBITMQ_VERSION,
        "product_name": version::PRODUCT_NAME,
        "product_version": version::PRODUCT_VERSION,
        "rabbitmq_definition_format": format,
        "explanation": format!(
            "Definitions of {} {} exported by user '{}' at {}",
            version::PRODUCT_NAME, version::PRODUCT_VERSION, cx.username(), format_timestamp(now_ms())
        ),
    })
}

fn export_response<N: AdminApi>(cx: &RequestContext<N>, item: Value) -> ApiResponse {
    match cx.query.get("download") {
        Some(name) if !name.is_empty() => ApiResponse::Download(item, name.to_owned()),
        _ => ApiResponse::Json(item),
    }
}

/// Adds the queues, exchanges, bindings, policies and parameters of `vhosts` to an export.
fn add_objects<N: AdminApi>(
    cx: &RequestContext<N>,
    item: &mut Value,
    vhosts: &[String],
    include_vhost: bool,
) {
    let state = &cx.state;
    let strip = |mut value: Value| {
        if !include_vhost && let Value::Object(object) = &mut value {
            object.remove("vhost");
        }
        value
    };
    let queues = vhosts.iter().flat_map(|vhost| state.queues(vhost));
    // The declaration of a delayed exchange recreates its delay queue.
    let queues =
        queues.filter(|queue| queue.exclusive_owner.is_none() && queue.delayed_exchange.is_none());
    item["queues"] = queues.map(|queue| strip(queue_to_json(queue))).collect();
    let exchanges = vhosts.iter().flat_map(|vhost| state.exchanges(vhost));
    let user_defined = exchanges
        .filter(|exchange| !exchange.name.is_empty() && !exchange.name.starts_with("amq."));
    item["exchanges"] = user_defined.map(|exchange| strip(definition_to_json(exchange))).collect();
    let bindings = vhosts.iter().flat_map(|vhost| state.bindings(vhost));
    let exported = bindings.filter(|binding| match &binding.destination {
        Destination::Queue(name) => {
            state.queue(&binding.vhost, name).is_some_and(|queue| queue.exclusive_owner.is_none())
        }
        Destination::Exchange(_) => true,
    });
    item["bindings"] = exported.map(|binding| strip(binding_to_json(binding))).collect();
    let policies = vhosts.iter().flat_map(|vhost| state.policies(vhost));
    item["policies"] = policies.map(|policy| strip(policies::to_json(policy))).collect();
    let parameters = vhosts.iter().flat_map(|vhost| parameters::vhost_parameters(cx, vhost));
    item["parameters"] = parameters.map(strip).collect();
}

fn queue_to_json(queue: &Queue) -> Value {
    json!({
        "name": &*queue.name,
        "vhost": &*queue.vhost,
        "type": queue.kind.as_str(),
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
        "arguments": table::to_json(&queue.arguments),
    })
}

fn binding_to_json(binding: &Binding) -> Value {
    let mut item = super::bindings::to_json(binding);
    if let Value::Object(object) = &mut item {
        object.remove("properties_key");
    }
    item
}

/// Extracts the definitions from a JSON body or from the `file` part of a multipart form.
pub(super) fn extract_json(headers: &HeaderMap, bytes: Vec<u8>) -> ApiResult<Vec<u8>> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    // An HTML form can produce valid JSON under other content types.
    let is_supported = |kind: &str| {
        let kind = kind.to_ascii_lowercase();
        kind.starts_with("application/json") || kind.starts_with("multipart/form-data")
    };
    if !kind.is_none_or(is_supported) {
        return Err(ApiError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported_media_type",
            "send definitions as application/json or multipart/form-data",
        ));
    }
    let boundary = kind
        .filter(|kind| kind.starts_with("multipart/form-data"))
        .and_then(|kind| kind.split_once("boundary="))
        .map(|(_, boundary)| boundary.trim_matches('"').to_owned());
    let Some(boundary) = boundary else { return Ok(bytes) };
    let text = String::from_utf8_lossy(&bytes);
    let file = text
        .split(&format!("--{boundary}"))
        .filter_map(|part| part.split_once("\r\n\r\n"))
        .find(|(part_headers, _)| part_headers.contains("name=\"file\""))
        .map(|(_, content)| content.trim_end_matches("\r\n").to_owned());
    let file = file.ok_or_else(|| ApiError::bad_request("the form has no part named file"))?;
    Ok(file.into_bytes())
}

/// Imports definitions from JSON, or from the `file` part of a multipart form.
///
/// Requires an administrator even for a single virtual host: an import bypasses permission checks
/// and may contain operator policies.
#[utoipa::path(post, path = "/definitions", responses((status = 200), (status = 204)))]
async fn import<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let skipped = plan_request(&cx)?.apply(&*cx.node, cx.username()).await?;
    if skipped.is_empty() {
        return Ok(ApiResponse::NoContent);
    }
    // A partial import succeeds, but reports the skipped objects.
    Ok(ApiResponse::Json(json!({ "skipped": skipped })))
}

/// Metadata commands, each with a description of its object for error messages.
type LabeledCommands = Vec<(String, Command)>;
/// The objects that are not imported.
pub type Skipped = Vec<SkippedDefinition>;

/// An object that is not imported.
#[derive(Debug, Serialize)]
pub struct SkippedDefinition {
    /// The type and name, such as `queue 'orders'`.
    object: String,
    vhost: String,
    reason: String,
}

impl SkippedDefinition {
    fn new(object: impl Into<String>, vhost: &str, reason: impl Into<String>) -> Self {
        Self { object: object.into(), vhost: vhost.to_owned(), reason: reason.into() }
    }
}

/// Parsed definitions. Everything is parsed first, so that malformed input changes nothing.
pub struct ImportPlan {
    commands: LabeledCommands,
    /// The plain password of each `PutUser` command, until it is hashed.
    passwords: Vec<Option<String>>,
    skipped: Skipped,
    /// Objects with reserved names, which the response does not report.
    reserved: Skipped,
}

impl ImportPlan {
    async fn hash_passwords(mut self, node: &impl AdminApi) -> ApiResult<Self> {
        let mut passwords = std::mem::take(&mut self.passwords).into_iter();
        for (_, command) in &mut self.commands {
            if let Command::PutUser(user) = command {
                users::set_password(node, user, passwords.next().flatten().as_deref()).await?;
            }
        }
        Ok(self)
    }

    /// Submits the commands on behalf of `user`, and logs and returns what was skipped.
    ///
    /// # Errors
    /// Stops at the first refusal that cannot be skipped; earlier changes remain.
    pub async fn apply(self, node: &impl AdminApi, user: &str) -> ApiResult<Skipped> {
        let Self { commands, mut skipped, reserved, .. } = self.hash_passwords(node).await?;
        for SkippedDefinition { object, vhost, .. } in reserved {
            tracing::info!(object, vhost, "skipping definition with a reserved name");
        }
        for (label, command) in commands {
            let skipped_refusals = skipped_refusals(&command);
            let vhost = vhost_of(&command).unwrap_or_default().to_owned();
            let Err(refusal) = node.submit(command, user).await else { continue };
            let reason = refusal.text;
            match refusal.kind {
                kind if skipped_refusals.contains(&kind) => {
                    skipped.push(SkippedDefinition { object: label, vhost, reason });
                }
                RefusalKind::Unavailable => return Err(ApiError::unavailable(reason)),
                _ => return Err(ApiError::bad_request(format!("{label}: {reason}"))),
            }
        }
        for SkippedDefinition { object, vhost, reason } in &skipped {
            tracing::warn!(object, vhost, reason, "definition was not imported");
        }
        Ok(skipped)
    }
}

/// The refusals of `command` after which an import continues.
fn skipped_refusals(command: &Command) -> &'static [RefusalKind] {
    match command {
        Command::DeclareQueue(_)
        | Command::DeclareExchange(_)
        | Command::Bind(_)
        | Command::PutParameter(_) => &[RefusalKind::Precondition, RefusalKind::NotFound],
        _ => &[],
    }
}

fn vhost_of(command: &Command) -> Option<&str> {
    let vhost = match command {
        Command::PutVhostLimit { vhost, .. } => vhost,
        Command::PutPermission(put) => &put.vhost,
        Command::PutTopicPermission(put) => &put.vhost,
        Command::PutPolicy(put) | Command::PutOperatorPolicy(put) => &put.vhost,
        Command::PutParameter(put) => &put.vhost,
        Command::DeclareExchange(declare) => &declare.vhost,
        Command::DeclareQueue(declare) => &declare.vhost,
        Command::Bind(binding) => &binding.vhost,
        _ => return None,
    };
    Some(&**vhost)
}

fn plan_request<N: AdminApi>(cx: &RequestContext<N>) -> ApiResult<ImportPlan> {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_exists(vhost)?;
    }
    plan_import(&cx.state, &cx.body, vhost, cx.username())
}

/// Parses the definitions of a cluster, or of `vhost` if it is given. `user` becomes the creator
/// of queues and exchanges.
///
/// # Errors
/// Returns 400 if an entry is malformed.
pub fn plan_import(
    state: &State,
    body: &JsonBody,
    vhost: Option<&str>,
    user: &str,
) -> ApiResult<ImportPlan> {
    let mut commands = LabeledCommands::new();
    let (mut passwords, mut skipped, mut reserved) = (Vec::new(), Vec::new(), Vec::new());
    if vhost.is_none() {
        for entry in entries(body, "users")? {
            passwords.push(add_user(&mut commands, &entry)?);
        }
        for entry in entries(body, "vhosts")? {
            let name = entry.string("name")?;
            let old = state.vhost(&name).map(AsRef::as_ref);
            let parsed = vhosts::parse(&entry, old, &name)?;
            commands.push((format!("vhost '{name}'"), Command::PutVhost(parsed)));
            add_limits(&mut commands, &name, &JsonBody::from(entry.object("limits")?))?;
        }
        for entry in entries(body, "permissions")? {
            let (vhost, user) = (entry.string("vhost")?, entry.string("user")?);
            let permission = permissions::parse(&entry, &vhost, &user)?;
            let label = format!("permission of '{user}' in '{vhost}'");
            commands.push((label, Command::PutPermission(permission)));
        }
        for entry in entries(body, "topic_permissions")? {
            let (vhost, user) = (entry.string("vhost")?, entry.string("user")?);
            let permission = permissions::parse_topic(&entry, &vhost, &user)?;
            let label = format!("topic permission of '{user}' in '{vhost}'");
            commands.push((label, Command::PutTopicPermission(permission)));
        }
        for entry in entries(body, "global_parameters")? {
            let name = entry.string("name")?;
            let value = entry.get("value").cloned().unwrap_or_default();
            let parameter = GlobalParameter { name: name.as_str().into(), value };
            let label = format!("global parameter '{name}'");
            commands.push((label, Command::PutGlobalParameter(parameter)));
        }
    }
    for entry in entries(body, "parameters")? {
        add_parameter(state, &mut commands, &entry, &target_vhost(&entry, vhost)?, &mut skipped)?;
    }
    for entry in entries(body, "policies")? {
        let (vhost, name) = (target_vhost(&entry, vhost)?, entry.string("name")?);
        let label = format!("policy '{name}'");
        let policy =
            retain_supported(policies::parse(&entry, &vhost, &name)?, &label, &mut skipped);
        commands.extend(policy.map(|policy| (label, Command::PutPolicy(policy))));
    }
    for entry in unreserved_entries(body, "exchange", vhost, &mut reserved)? {
        let declaration = parse_exchange(&entry, &target_vhost(&entry, vhost)?, user)?;
        let label = format!("exchange '{}'", declaration.name);
        commands.push((label, Command::DeclareExchange(declaration)));
    }
    for entry in unreserved_entries(body, "queue", vhost, &mut reserved)? {
        let declaration = parse_queue(&entry, &target_vhost(&entry, vhost)?, user)?;
        let label = format!("queue '{}'", declaration.name);
        commands.push((label, Command::DeclareQueue(declaration)));
    }
    for entry in entries(body, "bindings")? {
        let binding = parse_binding(&entry, &target_vhost(&entry, vhost)?)?;
        if !binding.source.is_empty() {
            let label = format!("binding {} -> {}", binding.source, binding.destination.name());
            commands.push((label, Command::Bind(binding)));
        }
    }
    // Shovels come last, because they start at once and declare the queues that they do not find.
    commands.sort_by_key(|(_, command)| matches!(command, Command::PutParameter(_)));
    Ok(ImportPlan { commands, passwords, skipped, reserved })
}

/// Returns the objects in the array `key`. A missing array counts as empty.
fn entries(body: &JsonBody, key: &str) -> ApiResult<Vec<JsonBody>> {
    let not_objects = || ApiError::bad_request(format!("{key} must be a list of objects"));
    match body.get(key) {
        None => Ok(Vec::new()),
        Some(Value::Array(items)) => items
            .iter()
            .map(|item| item.as_object().cloned().map(JsonBody::from).ok_or_else(not_objects))
            .collect(),
        Some(_) => Err(not_objects()),
    }
}

/// Returns the entries of one `kind`. Names with the `amq.` prefix go to `reserved` instead.
fn unreserved_entries(
    body: &JsonBody,
    kind: &str,
    vhost: Option<&str>,
    reserved: &mut Skipped,
) -> ApiResult<Vec<JsonBody>> {
    let mut entries = entries(body, &format!("{kind}s"))?;
    entries.retain(|entry| {
        let name = entry.get("name").and_then(Value::as_str).unwrap_or_default();
        let is_unreserved = !name.starts_with("amq.");
        if !is_unreserved {
            let vhost = target_vhost(entry, vhost).unwrap_or_default();
            let reason = "names that begin with amq. are reserved";
            reserved.push(SkippedDefinition::new(format!("{kind} '{name}'"), &vhost, reason));
        }
        is_unreserved
    });
    Ok(entries)
}

/// The virtual host from the request path if given, otherwise the entry's `vhost` field.
fn target_vhost(entry: &JsonBody, vhost: Option<&str>) -> ApiResult<String> {
    match vhost {
        Some(vhost) => Ok(vhost.to_owned()),
        None => entry.string("vhost"),
    }
}

/// Returns the user's plain password, if the entry has one.
fn add_user(commands: &mut LabeledCommands, entry: &JsonBody) -> ApiResult<Option<String>> {
    let name = entry.string("name")?;
    let (user, password) = users::parse(entry, &name)?;
    commands.push((format!("user '{name}'"), Command::PutUser(user)));
    for (limit, value) in users::parse_limits(entry)? {
        let user = name.as_str().into();
        let label = format!("limit '{}' of user '{name}'", limit.as_str());
        commands.push((label, Command::PutUserLimit { user, limit, value }));
    }
    Ok(password)
}

fn add_limits(commands: &mut LabeledCommands, vhost: &str, limits: &JsonBody) -> ApiResult<()> {
    for name in limits.keys() {
        let value = limits.integer(name)?.unwrap_or(-1);
        let limit = limits::parse_vhost_limit(name)?;
        let command = Command::PutVhostLimit { vhost: vhost.into(), limit, value };
        commands.push((format!("limit '{name}' of vhost '{vhost}'"), command));
    }
    Ok(())
}

/// Adds a parameter. Definitions also encode limits and operator policies as parameters.
fn add_parameter(
    state: &State,
    commands: &mut LabeledCommands,
    entry: &JsonBody,
    vhost: &str,
    skipped: &mut Skipped,
) -> ApiResult<()> {
    let (component, name) = (entry.string("component")?, entry.string("name")?);
    let label = format!("parameter '{component}/{name}'");
    let value = entry.get("value").cloned().unwrap_or_default();
    match (component.as_str(), &value) {
        ("vhost-limits", Value::Object(values)) => {
            add_limits(commands, vhost, &JsonBody::from(values.clone()))?;
        }
        ("operator_policy", Value::Object(values)) => {
            let values = JsonBody::from(values.clone());
            let policy = retain_supported(policies::parse(&values, vhost, &name)?, &label, skipped);
            commands.extend(policy.map(|policy| (label, Command::PutOperatorPolicy(policy))));
        }
        (SHOVEL, _) => match shovels::validate(&name, &value) {
            Ok(_) => {
                // An import must not lift the restrictions of a shovel's creator.
                let old = shovels::find(state, vhost, &name).filter(|old| old.definition == value);
                let exported = entry.get("owner").and_then(Value::as_str).map(str::to_owned);
                let owner = exported.or_else(|| old.as_ref()?.owner.clone());
                let shovel = StoredShovel::new(value.clone(), owner, old.as_ref(), now_ms());
                commands.push((label, Command::PutParameter(shovel.into_parameter(vhost, &name))));
            }
            Err(reason) => skipped.push(SkippedDefinition::new(label, vhost, reason)),
        },
        // A parameter of an unsupported plugin must not fail the whole import.
        _ => {
            let reason = format!("{component} parameters are not supported");
            skipped.push(SkippedDefinition::new(label, vhost, reason));
        }
    }
    Ok(())
}

/// Removes and reports the keys of RabbitMQ features that Leveret lacks. Returns `None` if no other
/// key remains.
fn retain_supported(mut policy: Policy, label: &str, skipped: &mut Skipped) -> Option<Policy> {
    let vhost = policy.vhost.to_string();
    let was_empty = policy.definition.is_empty();
    policy.definition.retain(|key, _| {
        let found = UNSUPPORTED_POLICY_KEYS.iter().find(|(prefix, _)| key.starts_with(prefix));
        if let Some((_, reason)) = found {
            skipped.push(SkippedDefinition::new(format!("{key} of {label}"), &vhost, *reason));
        }
        found.is_none()
    });
    if !was_empty && policy.definition.is_empty() {
        let reason = "none of its keys is supported, so the whole policy is skipped";
        skipped.push(SkippedDefinition::new(label, &vhost, reason));
        return None;
    }
    Some(policy)
}

fn parse_exchange(entry: &JsonBody, vhost: &str, user: &str) -> ApiResult<DeclareExchange> {
    Ok(DeclareExchange {
        vhost: vhost.into(),
        name: validate_name("exchange", entry.string("name")?)?.into(),
        kind: entry.string_or("type", "direct")?.into(),
        durable: entry.bool_or("durable", true)?,
        auto_delete: entry.bool_or("auto_delete", false)?,
        internal: entry.bool_or("internal", false)?,
        arguments: table::from_json(&entry.object("arguments")?)?,
        user: user.into(),
        members: InitialMembers::default(),
    })
}

fn parse_queue(entry: &JsonBody, vhost: &str, user: &str) -> ApiResult<DeclareQueue> {
    let mut arguments: Map<String, Value> = entry.object("arguments")?;
    // An export has the actual type of a queue that was declared with the default type.
    if let Some(kind) = entry.get("type")
        && arguments.get("x-queue-type").is_none_or(|name| name == "" || name == "undefined")
    {
        arguments.insert("x-queue-type".to_owned(), kind.clone());
    }
    Ok(DeclareQueue {
        vhost: vhost.into(),
        name: validate_name("queue", entry.string("name")?)?.into(),
        generated: true,
        durable: entry.bool_or("durable", true)?,
        auto_delete: entry.bool_or("auto_delete", false)?,
        exclusive_owner: None,
        arguments: table::from_json(&arguments)?,
        user: user.into(),
        // Placement is filled in when the command is submitted.
        home: NodeId(0),
        members: Vec::new(),
        offline_members: Vec::new(),
    })
}

fn parse_binding(entry: &JsonBody, vhost: &str) -> ApiResult<Binding> {
    let destination = entry.string("destination")?.as_str().into();
    Ok(Binding {
        vhost: vhost.into(),
        source: entry.string("source")?.into(),
        destination: match entry.string_or("destination_type", "queue")?.as_str() {
            "queue" => Destination::Queue(destination),
            "exchange" => Destination::Exchange(destination),
            other => {
                return Err(ApiError::bad_request(format!("unknown destination_type: {other}")));
            }
        },
        routing_key: validate_short_string("routing_key", entry.string_or("routing_key", "")?)?
            .into(),
        arguments: table::from_json(&entry.object("arguments")?)?,
    })
}
