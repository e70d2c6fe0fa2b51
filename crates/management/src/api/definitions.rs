//! `/definitions`: export and import of metadata.
//!
//! An import adds and replaces objects but never deletes any. Queues, exchanges and bindings that
//! already exist with different properties are left unchanged and reported, as are bindings with a
//! missing endpoint. Names with the reserved `amq.` prefix, which other brokers may export, are
//! skipped. Shovels that are invalid or unsupported are skipped and reported.

mod arguments;
mod dry_run;

use admin_api::AdminApi;
use admin_api::shovels::{COMPONENT as SHOVEL, StoredShovel};
use axum::http::{HeaderMap, StatusCode, header};
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::object_name::ObjectName;
use metadata::objects::Name;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::policy::Policy;
use metadata::objects::queue::{Location, Queue};
use metadata::refusal::RefusalKind;
use metadata::state::State;
use model::id::NodeId;
use serde::Serialize;
use serde_json::{Value, json};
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
use crate::version;

/// Prefixes of the policy keys that an import skips, each with the reason.
const UNSUPPORTED_POLICY_KEYS: &[(&str, &str)] = &[
    ("federation-", "federation is not supported"),
    ("ha-", "classic queues are not mirrored; use quorum queues or a journal pair to replicate"),
    ("queue-master-locator", "use queue-leader-locator"),
    ("shards-per-node", "the sharding plugin is not supported"),
    ("routing-key", "the sharding plugin is not supported"),
];

/// The arrays of a definitions file, in the order of an import.
const SECTIONS: [(&str, Section); 10] = [
    ("users", Section::Users),
    ("vhosts", Section::Vhosts),
    ("permissions", Section::Permissions),
    ("topic_permissions", Section::TopicPermissions),
    ("global_parameters", Section::GlobalParameters),
    ("parameters", Section::Parameters),
    ("policies", Section::Policies),
    ("exchanges", Section::Exchanges),
    ("queues", Section::Queues),
    ("bindings", Section::Bindings),
];
/// The number of leading [`SECTIONS`] that the import of a single virtual host ignores.
const CLUSTER_SECTIONS: usize = 5;

#[derive(Clone, Copy)]
enum Section {
    Users,
    Vhosts,
    Permissions,
    TopicPermissions,
    GlobalParameters,
    Parameters,
    Policies,
    Exchanges,
    Queues,
    Bindings,
}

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
    item["queues"] = queues.map(|queue| strip(queue_to_json(state, queue))).collect();
    let exchanges = vhosts.iter().flat_map(|vhost| state.exchanges(vhost));
    let user_defined = exchanges
        .filter(|exchange| !exchange.name.is_empty() && !exchange.name.starts_with("amq."));
    item["exchanges"] = user_defined
        .map(|exchange| strip(arguments::export(definition_to_json(exchange), &exchange.arguments)))
        .collect();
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

fn queue_to_json(state: &State, queue: &Queue) -> Value {
    let mut item = json!({
        "name": &*queue.name,
        "vhost": &*queue.vhost,
        "type": queue.kind.as_str(),
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
    });
    // A policy selects a journal only for new queues, and fails them if the journal is missing.
    if matches!(queue.location(), Location::Node(_))
        && state.journal_from_policy(&queue.vhost, &queue.name).is_some()
    {
        item["precedes_policies"] = true.into();
    }
    arguments::export(item, &queue.arguments)
}

fn binding_to_json(binding: &Binding) -> Value {
    let mut item = super::bindings::to_json(binding);
    if let Value::Object(object) = &mut item {
        object.remove("properties_key");
    }
    arguments::export(item, &binding.arguments)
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
#[utoipa::path(post, path = "/definitions", params(("skip_invalid" = Option<bool>, Query)),
    responses((status = 200), (status = 204)))]
async fn import<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let skipped = plan_request(&cx)?.apply(&*cx.node, cx.username()).await?;
    if skipped.is_empty() {
        return Ok(ApiResponse::NoContent);
    }
    // A partial import succeeds, but reports the skipped objects.
    Ok(ApiResponse::Json(json!({ "skipped": skipped })))
}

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
    fn new(object: ObjectName, reason: impl Into<String>) -> Self {
        let vhost = object.vhost.as_deref().unwrap_or_default().to_owned();
        Self { object: object.label, vhost, reason: reason.into() }
    }
}

/// Parsed definitions. Everything is parsed first, so that malformed input changes nothing.
#[derive(Default)]
pub struct ImportPlan {
    commands: Vec<Command>,
    /// The plain password of each `PutUser` command, until it is hashed.
    passwords: Vec<Option<String>>,
    skipped: Skipped,
    /// Objects with reserved names, which the response does not report.
    reserved: Skipped,
    /// Whether malformed and refused objects are skipped instead of failing the import.
    skips_invalid: bool,
}

impl ImportPlan {
    async fn hash_passwords(mut self, node: &impl AdminApi) -> ApiResult<Self> {
        let mut passwords = std::mem::take(&mut self.passwords).into_iter();
        for command in &mut self.commands {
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
        let Self { commands, mut skipped, reserved, skips_invalid, .. } =
            self.hash_passwords(node).await?;
        for SkippedDefinition { object, vhost, .. } in reserved {
            tracing::info!(object, vhost, "skipping definition with a reserved name");
        }
        for command in commands {
            let (object, skipped_refusals) = (command.object_name(), skipped_refusals(&command));
            let Err(refusal) = node.submit_imported(command, user).await else { continue };
            let reason = refusal.text;
            match refusal.kind {
                RefusalKind::Unavailable => {
                    return Err(ApiError::unavailable(format!("{object}: {reason}")));
                }
                kind if skips_invalid || skipped_refusals.contains(&kind) => {
                    skipped.push(SkippedDefinition::new(object, reason));
                }
                _ => return Err(ApiError::bad_request(format!("{object}: {reason}"))),
            }
        }
        for SkippedDefinition { object, vhost, reason } in &skipped {
            tracing::warn!(object, vhost, reason, "definition was not imported");
        }
        Ok(skipped)
    }
}

/// The refusals of `command` after which every import continues.
fn skipped_refusals(command: &Command) -> &'static [RefusalKind] {
    match command {
        Command::DeclareQueue(_)
        | Command::DeclareExchange(_)
        | Command::Bind(_)
        | Command::PutParameter(_) => &[RefusalKind::Precondition, RefusalKind::NotFound],
        _ => &[],
    }
}

fn plan_request<N: AdminApi>(cx: &RequestContext<N>) -> ApiResult<ImportPlan> {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_exists(vhost)?;
    }
    plan_import(&cx.state, &cx.body, vhost, cx.username(), cx.query.is_true("skip_invalid"))
}

/// Parses the definitions of a cluster, or of `vhost` if it is given. `user` becomes the creator
/// of queues and exchanges.
///
/// # Errors
/// Returns 400 if an entry is malformed, unless `skips_invalid` is set.
pub fn plan_import(
    state: &State,
    body: &JsonBody,
    vhost: Option<&str>,
    user: &str,
    skips_invalid: bool,
) -> ApiResult<ImportPlan> {
    let mut plan = ImportPlan { skips_invalid, ..ImportPlan::default() };
    let is_own_export = body.get("product_name").is_some_and(|name| name == version::PRODUCT_NAME);
    let first_section = if vhost.is_some() { CLUSTER_SECTIONS } else { 0 };
    for (key, section) in &SECTIONS[first_section..] {
        for entry in entries(body, key)? {
            let text = |key| entry.get(key).and_then(Value::as_str).unwrap_or_default();
            let (name, object) = (text("name"), name_entry(*section, &entry, vhost));
            let is_reserved = match section {
                // Like a backup, an export keeps the durable queues that this broker has named.
                Section::Queues if is_own_export && name.starts_with("amq.gen-") => {
                    entry.get("durable").is_some_and(|durable| durable == false)
                }
                Section::Queues | Section::Exchanges => name.starts_with("amq."),
                _ => false,
            };
            let command_count = plan.commands.len();
            if is_reserved {
                let reason = "names that begin with amq. are reserved";
                plan.reserved.push(SkippedDefinition::new(object, reason));
            } else if let Err(error) = add_entry(&mut plan, state, *section, &entry, vhost, user) {
                if !skips_invalid {
                    return Err(ApiError::bad_request(format!("{object}: {}", error.reason)));
                }
                plan.commands.truncate(command_count);
                plan.skipped.push(SkippedDefinition::new(object, error.reason));
            }
        }
    }
    plan.commands.sort_by_key(|command| match command {
        // Shovels start at once, and declare the queues that they do not find.
        Command::PutParameter(_) => 1,
        // Objects may have been declared before their limit was lowered.
        Command::PutVhostLimit { vhost, limit, value } => {
            let current = state.vhost_limit(vhost, *limit).unwrap_or(u64::MAX);
            if u64::try_from(*value).is_ok_and(|value| value < current) { 2 } else { 0 }
        }
        _ => 0,
    });
    Ok(plan)
}

/// Names an entry, which may be malformed.
fn name_entry(section: Section, entry: &JsonBody, vhost: Option<&str>) -> ObjectName {
    let text = |key| entry.string(key).unwrap_or_default();
    let vhost = target_vhost(entry, vhost).ok().map(Name::from);
    let (kind, name) = match section {
        Section::Users => ("user", text("name")),
        Section::Vhosts => ("vhost", text("name")),
        Section::Permissions => ("permission of", text("user")),
        Section::TopicPermissions => ("topic permission of", text("user")),
        Section::GlobalParameters => ("global parameter", text("name")),
        Section::Parameters => ("parameter", format!("{}/{}", text("component"), text("name"))),
        Section::Policies => ("policy", text("name")),
        Section::Exchanges => ("exchange", text("name")),
        Section::Queues => ("queue", text("name")),
        Section::Bindings => {
            return ObjectName::binding(&text("source"), &text("destination"), vhost.as_ref());
        }
    };
    ObjectName::new(kind, &name, vhost.as_ref())
}

fn add_entry(
    plan: &mut ImportPlan,
    state: &State,
    section: Section,
    entry: &JsonBody,
    vhost: Option<&str>,
    user: &str,
) -> ApiResult<()> {
    let ImportPlan { commands, passwords, skipped, .. } = plan;
    let (vhost, name) = (target_vhost(entry, vhost), entry.string("name"));
    match section {
        Section::Users => passwords.push(add_user(commands, entry)?),
        Section::Vhosts => {
            let name = name?;
            let old = state.vhost(&name).map(AsRef::as_ref);
            commands.push(Command::PutVhost(vhosts::parse(entry, old, &name)?));
            add_limits(commands, &name, &JsonBody::from(entry.object("limits")?))?;
        }
        Section::Permissions => {
            let permission = permissions::parse(entry, &vhost?, &entry.string("user")?)?;
            commands.push(Command::PutPermission(permission));
        }
        Section::TopicPermissions => {
            let permission = permissions::parse_topic(entry, &vhost?, &entry.string("user")?)?;
            commands.push(Command::PutTopicPermission(permission));
        }
        Section::GlobalParameters => {
            let value = entry.get("value").cloned().unwrap_or_default();
            let parameter = GlobalParameter { name: name?.into(), value };
            commands.push(Command::PutGlobalParameter(parameter));
        }
        Section::Parameters => add_parameter(state, commands, entry, &vhost?, skipped)?,
        Section::Policies => {
            let policy = policies::parse(entry, &vhost?, &name?)?;
            commands.extend(retain_supported(policy, "policy", skipped).map(Command::PutPolicy));
        }
        Section::Exchanges => {
            commands.push(Command::DeclareExchange(parse_exchange(entry, &vhost?, user)?));
        }
        Section::Queues => {
            let is_policy = |command: &Command| matches!(command, Command::PutPolicy(_));
            let index = if entry.bool_or("precedes_policies", false)? {
                commands.iter().position(is_policy)
            } else {
                None
            };
            let declare = Command::DeclareQueue(parse_queue(entry, &vhost?, user)?);
            commands.insert(index.unwrap_or(commands.len()), declare);
        }
        Section::Bindings => {
            let binding = parse_binding(entry, &vhost?)?;
            if !binding.source.is_empty() {
                commands.push(Command::Bind(binding));
            }
        }
    }
    Ok(())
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

/// The virtual host from the request path if given, otherwise the entry's `vhost` field.
fn target_vhost(entry: &JsonBody, vhost: Option<&str>) -> ApiResult<String> {
    match vhost {
        Some(vhost) => Ok(vhost.to_owned()),
        None => entry.string("vhost"),
    }
}

/// Returns the user's plain password, if the entry has one.
fn add_user(commands: &mut Vec<Command>, entry: &JsonBody) -> ApiResult<Option<String>> {
    let name = entry.string("name")?;
    let (user, password) = users::parse(entry, &name)?;
    commands.push(Command::PutUser(user));
    for (limit, value) in users::parse_limits(entry)? {
        commands.push(Command::PutUserLimit { user: name.as_str().into(), limit, value });
    }
    Ok(password)
}

fn add_limits(commands: &mut Vec<Command>, vhost: &str, limits: &JsonBody) -> ApiResult<()> {
    for name in limits.keys() {
        let value = limits.integer(name)?.unwrap_or(-1);
        let limit = limits::parse_vhost_limit(name)?;
        commands.push(Command::PutVhostLimit { vhost: vhost.into(), limit, value });
    }
    Ok(())
}

/// Adds a parameter. Definitions also encode limits and operator policies as parameters.
fn add_parameter(
    state: &State,
    commands: &mut Vec<Command>,
    entry: &JsonBody,
    vhost: &str,
    skipped: &mut Skipped,
) -> ApiResult<()> {
    let (component, name) = (entry.string("component")?, entry.string("name")?);
    let object = name_entry(Section::Parameters, entry, Some(vhost));
    let value = entry.get("value").cloned().unwrap_or_default();
    match (component.as_str(), &value) {
        ("vhost-limits", Value::Object(values)) => {
            add_limits(commands, vhost, &JsonBody::from(values.clone()))?;
        }
        ("operator_policy", Value::Object(values)) => {
            let values = JsonBody::from(values.clone());
            let policy = policies::parse(&values, vhost, &name)?;
            let policy = retain_supported(policy, "operator policy", skipped);
            commands.extend(policy.map(Command::PutOperatorPolicy));
        }
        (SHOVEL, _) => match shovels::validate(&name, &value) {
            Ok(_) => {
                let old = shovels::find(state, vhost, &name).filter(|old| old.definition == value);
                let owner = shovels::imported_owner(entry, old.as_ref())?;
                let shovel = StoredShovel::new(value.clone(), owner, old.as_ref(), now_ms());
                commands.push(Command::PutParameter(shovel.into_parameter(vhost, &name)));
            }
            Err(reason) => skipped.push(SkippedDefinition::new(object, reason)),
        },
        // A parameter of an unsupported plugin must not fail the whole import.
        _ => {
            let reason = format!("{component} parameters are not supported");
            skipped.push(SkippedDefinition::new(object, reason));
        }
    }
    Ok(())
}

/// Removes and reports the keys of RabbitMQ features that Leveret lacks. Returns `None` if no other
/// key remains.
fn retain_supported(mut policy: Policy, kind: &str, skipped: &mut Skipped) -> Option<Policy> {
    let object = ObjectName::new(kind, &policy.name, Some(&policy.vhost));
    let was_empty = policy.definition.is_empty();
    policy.definition.retain(|key, _| {
        let found = UNSUPPORTED_POLICY_KEYS.iter().find(|(prefix, _)| key.starts_with(prefix));
        if let Some((_, reason)) = found {
            let part = ObjectName { label: format!("{key} of {}", object.label), ..object.clone() };
            skipped.push(SkippedDefinition::new(part, *reason));
        }
        found.is_none()
    });
    if !was_empty && policy.definition.is_empty() {
        let reason = "none of its keys is supported, so the whole policy is skipped";
        skipped.push(SkippedDefinition::new(object, reason));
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
        arguments: arguments::import(entry, entry.object("arguments")?)?,
        user: user.into(),
        members: InitialMembers::default(),
    })
}

fn parse_queue(entry: &JsonBody, vhost: &str, user: &str) -> ApiResult<DeclareQueue> {
    let mut fields = entry.object("arguments")?;
    // An export has the actual type of a queue that was declared with the default type.
    if let Some(kind) = entry.get("type")
        && fields.get("x-queue-type").is_none_or(|name| name == "" || name == "undefined")
    {
        fields.insert("x-queue-type".to_owned(), kind.clone());
    }
    Ok(DeclareQueue {
        vhost: vhost.into(),
        name: validate_name("queue", entry.string("name")?)?.into(),
        generated: true,
        durable: entry.bool_or("durable", true)?,
        auto_delete: entry.bool_or("auto_delete", false)?,
        exclusive_owner: None,
        arguments: arguments::import(entry, fields)?,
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
        arguments: arguments::import(entry, entry.object("arguments")?)?,
    })
}
