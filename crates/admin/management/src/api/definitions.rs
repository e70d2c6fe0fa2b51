//! `/definitions`: export and import of metadata.
//!
//! An import adds and replaces objects but never deletes any. Objects that are unchanged are not
//! submitted, so a repeated import continues where it stopped. It has these stages:
//!
//! 1. `plan_import` turns the entries into commands, in the order of `SECTIONS`. It skips names with
//!    the reserved `amq.` prefix, and shovels that are invalid or unsupported.
//! 2. It then moves a queue with `precedes_policies` before the policies, and the shovels and lowered
//!    limits behind everything else.
//! 3. `submit_all` submits them, those of `find_atomic_range` as one command. `SkipRules` says after
//!    which refusals it continues, for the dry run too.
//!
//! A new section needs its entry in `SECTIONS`, with `CLUSTER_SECTIONS` if it belongs to no virtual
//! host, and the arms that the compiler asks for. It also needs the export, `dry_run::stored_object`,
//! the keys of `identity` in the broker's `definitions/history.rs`, and `VHOST_SECTIONS` of `migrate`.

mod arguments;
pub(super) mod batch;
mod dry_run;
mod file;
mod progress;
mod skip_rules;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use admin_api::body::definitions::{
    ImportProgress, ImportResult, Parameter, SkippedDefinition, skip_reason_of_policy_key,
};
use admin_api::body::with_fields;
use admin_api::links::{SHOVEL, StoredShovel};
use admin_api::shared_subscriptions::{is_transient_group, is_transient_membership};
use admin_api::{AdminApi, from_json, version};
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::future::BoxFuture;
use memchr::memmem;
use metadata::boot::INTERNAL_CLUSTER_ID;
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::copies::is_mirroring_key;
use metadata::federation::{UPSTREAM, UPSTREAM_SET};
use metadata::limits::Limits;
use metadata::object_name::ObjectName;
use metadata::objects::Name;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::exchange::is_predeclared;
use metadata::objects::parameter::GlobalParameter;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::refusal::RefusalKind;
use metadata::state::State;
use model::version::V2;
use serde::Deserialize;
use serde_json::{Value, json};

use self::file::{
    BindingDefinition, ClusterDefinitions, Definitions, DefinitionsForm, ExchangeDefinition,
    PolicyDefinition, QueueDefinition, VhostDefinition,
};
use self::skip_rules::SkipRules;
use super::access::Access;
use super::context::RequestContext;
use super::loss::Removal;
use super::overview::format_timestamp;
use super::parameters::GlobalParameterBody;
use super::permissions::{PermissionBody, TopicPermissionBody};
use super::router::{BodyKind, Route, handler};
use super::users::NewUser;
use super::vhosts::VhostMetadata;
use super::{federation, limits, parameters, permissions, policies, shovels, users, vhosts};
use crate::clock::now_ms;
use crate::http::body::{JsonObject, decode, missing_field};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::{validate_name, validate_short_string};
use crate::http::object::Joined;
use crate::http::response::ApiResponse;

/// The arrays of a definitions file, in the order of an import.
const SECTIONS: [(&str, Section); 10] = [
    ("users", Section::Users),
    ("vhosts", Section::Vhosts),
    // Access is granted only after its restrictions.
    ("topic_permissions", Section::TopicPermissions),
    ("permissions", Section::Permissions),
    ("global_parameters", Section::GlobalParameters),
    ("parameters", Section::Parameters),
    ("policies", Section::Policies),
    ("exchanges", Section::Exchanges),
    ("queues", Section::Queues),
    ("bindings", Section::Bindings),
];
/// The number of leading [`SECTIONS`] that the import of a single virtual host ignores.
const CLUSTER_SECTIONS: usize = 5;
/// The number of objects between two log lines about the progress of an import.
const LOG_INTERVAL: usize = 2000;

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

const PREMATURE: &str = "the upgrade has not been finalised";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Administrator, handler!(export)).alias("/all-configuration"),
        Route::new(Access::Administrator, handler!(export_vhost)),
        Route::new(Access::Administrator, handler!(import))
            .changes_policies()
            .body(BodyKind::Definitions)
            .alias("/all-configuration")
            .alias("/definitions/{vhost}")
            .removes(Removal::Import),
        dry_run::route(),
    ]
}

/// Exports the definitions of the cluster.
#[utoipa::path(get, path = "/definitions",
    params(
        ("download" = Option<String>, Query,
            description = "Returns the export as an attachment with this file name."),
    ),
    responses((status = 200, body = Definitions<'_>)))]
async fn export(cx: RequestContext) -> ApiResult {
    let state = &cx.state;
    let names = || state.vhosts().map(|vhost| &*vhost.name);
    let topics = names().flat_map(|vhost| state.topic_permissions(vhost));
    let cluster = ClusterDefinitions {
        users: state.users().map(|user| users::describe(&cx, user)).collect(),
        vhosts: state.vhosts().map(|vhost| VhostDefinition::new(vhost)).collect(),
        permissions: names()
            .flat_map(|name| state.permissions(name))
            .map(PermissionBody::new)
            .collect(),
        topic_permissions: topics.map(|topic| TopicPermissionBody::new(topic)).collect(),
        global_parameters: state
            .global_parameters()
            .map(|it| GlobalParameterBody::new(it))
            .collect(),
    };
    let mut definitions = Definitions { cluster: Some(cluster), ..Definitions::default() };
    for vhost in names() {
        add_objects(&cx, &mut definitions, vhost);
    }
    let origin = json!({"original_cluster_name": cx.node.stats().cluster_name});
    Ok(export_response(&cx, "cluster", &definitions, origin))
}

/// Exports the definitions of a virtual host.
#[utoipa::path(get, path = "/definitions/{vhost}",
    params(
        ("download" = Option<String>, Query,
            description = "Returns the export as an attachment with this file name."),
    ),
    responses((status = 200, body = Definitions<'_>)))]
async fn export_vhost(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_exists(vhost)?;
    let mut definitions = Definitions::default();
    add_objects(&cx, &mut definitions, vhost);
    let metadata = cx.state.vhost(vhost).map(|vhost| VhostMetadata::new(vhost));
    let origin =
        with_fields(json!({"original_vhost_name": vhost, "metadata": metadata}), &metadata);
    Ok(export_response(&cx, "single_virtual_host", &definitions, origin))
}

fn export_response(
    cx: &RequestContext,
    format: &str,
    definitions: &Definitions<'_>,
    origin: Value,
) -> ApiResponse {
    let header = json!({
        "rabbit_version": version::RABBITMQ_VERSION,
        "rabbitmq_version": version::RABBITMQ_VERSION,
        "product_name": version::PRODUCT_NAME,
        "product_version": version::PRODUCT_VERSION,
        "rabbitmq_definition_format": format,
        "explanation": format!(
            "Definitions of {} {} exported by user '{}' at {}",
            version::PRODUCT_NAME, version::PRODUCT_VERSION, cx.username(), format_timestamp(now_ms())
        ),
    });
    let file = Joined(definitions, with_fields(origin, header));
    match cx.query.get("download") {
        Some(name) if !name.is_empty() => ApiResponse::Download(json!(file), name.to_owned()),
        _ => ApiResponse::json(&file),
    }
}

/// Adds the queues, exchanges, bindings, policies and parameters of a virtual host to an export.
fn add_objects<'a>(cx: &'a RequestContext, file: &mut Definitions<'a>, name: &'a str) {
    let (state, vhost) = (&cx.state, file.cluster.is_some().then_some(name));
    // The broker recreates internal queues when they are needed.
    let queues = state.queues(name).filter(|queue| {
        queue.exclusive_owner.is_none() && !queue.is_internal() && !is_transient_group(state, queue)
    });
    file.queues.extend(queues.map(|queue| QueueDefinition::new(queue, vhost, state)));
    let exchanges = state.exchanges(name).filter(|exchange| !is_predeclared(&exchange.name));
    file.exchanges.extend(exchanges.map(|exchange| ExchangeDefinition::new(exchange, vhost)));
    let bindings = state.bindings(name).filter(|binding| match &binding.destination {
        Destination::Queue(queue) => {
            state.queue(name, queue).is_some_and(|queue| queue.exclusive_owner.is_none())
                && !is_transient_membership(state, binding)
        }
        Destination::Exchange(_) => true,
    });
    file.bindings.extend(bindings.map(|binding| BindingDefinition::new(binding, vhost)));
    file.policies.extend(state.policies(name).map(|policy| PolicyDefinition::new(policy, vhost)));
    for parameter in parameters::vhost_parameters(cx, name) {
        file.parameters.push(Parameter { vhost: vhost.map(str::to_owned), ..parameter });
    }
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
        .filter(|kind| kind.to_ascii_lowercase().starts_with("multipart/form-data"))
        .and_then(|kind| kind.split(';').find_map(|it| it.trim().strip_prefix("boundary=")))
        .map(|boundary| boundary.trim_matches('"').to_owned());
    let Some(boundary) = boundary else { return Ok(bytes) };
    // The file need not be UTF-8.
    let file = || {
        let part = &bytes[memmem::find(&bytes, b" name=\"file\"")?..];
        let content = &part[memmem::find(part, b"\r\n\r\n")? + 4..];
        Some(content[..memmem::find(content, format!("\r\n--{boundary}").as_bytes())?].to_vec())
    };
    file().ok_or_else(|| ApiError::bad_request("the form has no part named file"))
}

/// Imports definitions from JSON, or from the `file` part of a multipart form.
///
/// Requires an administrator even for a single virtual host: an import bypasses permission checks
/// and may contain operator policies.
#[utoipa::path(post, path = "/definitions",
    params(
        ("skip_invalid" = Option<bool>, Query,
            description = "Skips and reports malformed and refused objects instead of failing."),
        ("progress" = Option<bool>, Query,
            description = "Responds with 202, and reports the progress in one line per second."),
    ),
    request_body(
        content((Definitions<'_> = "application/json"), (DefinitionsForm = "multipart/form-data")),
    ),
    responses((status = 200, body = ImportResult), (status = 204), (status = 415),
        (status = 202, body = ImportProgress, content_type = "application/x-ndjson")))]
async fn import(cx: RequestContext) -> ApiResult {
    let plan = plan_request(&cx)?;
    if cx.query.is_true("progress") {
        return Ok(progress::stream(cx, plan));
    }
    let skipped = plan.apply(&*cx.node, &cx.actor).await?;
    if skipped.is_empty() {
        return Ok(ApiResponse::NoContent);
    }
    // A partial import succeeds, but reports the skipped objects.
    Ok(ApiResponse::json(&ImportResult { skipped }))
}

/// The objects that are not imported.
type Skipped = Vec<SkippedDefinition>;

fn skip(object: ObjectName, reason: impl Into<String>) -> SkippedDefinition {
    let vhost = object.vhost.as_deref().unwrap_or_default().to_owned();
    SkippedDefinition { object: object.label, vhost, reason: reason.into() }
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
    /// Whether a client receives the list of skipped objects. At a start, they are only logged.
    has_reader: bool,
    /// The number of commands that have been handled.
    done: Arc<AtomicUsize>,
}

impl ImportPlan {
    async fn hash_passwords(mut self, node: &dyn AdminApi) -> ApiResult<Self> {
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
    pub fn apply<'a>(
        self,
        node: &'a dyn AdminApi,
        user: &'a str,
    ) -> BoxFuture<'a, ApiResult<Vec<SkippedDefinition>>> {
        Box::pin(self.submit_all(node, user))
    }

    async fn submit_all(self, node: &dyn AdminApi, user: &str) -> ApiResult<Skipped> {
        let Self { mut commands, mut skipped, reserved, skips_invalid, has_reader, done, .. } =
            self.hash_passwords(node).await?;
        // What is unchanged is not submitted, so the state must be current and durable.
        node.sync_metadata().await?;
        for SkippedDefinition { object, vhost, .. } in reserved {
            tracing::info!(object, vhost, "skipping definition with a reserved name");
        }
        // The parts of an atomic change are checked one by one, and submitted at its end.
        let atomic = find_atomic_range(&node.state(), &commands);
        if !atomic.is_empty() {
            commands.insert(atomic.end, Command::Atomic(Vec::new()));
        }
        let (mut parts, mut draft, mut index) = (Vec::new(), None, 0_usize);
        let rules = SkipRules::new(&node.state(), &commands, skips_invalid, has_reader);
        while let Some(command) = commands.get(index) {
            let is_atomic = matches!(command, Command::Atomic(_));
            let result = if atomic.contains(&index) {
                tokio::task::coop::consume_budget().await;
                let draft = draft.get_or_insert_with(|| State::clone(&node.state()));
                let result = node.dry_run(draft, command.clone(), Limits::Import);
                if result.as_ref().is_ok_and(|created| *created || !is_declaration(command)) {
                    parts.push(command.clone());
                }
                result.map(|_| 1)
            } else if is_atomic {
                let all = Command::Atomic(std::mem::take(&mut parts));
                node.submit_imported(all, user).await.map(|_| 1)
            } else {
                let end = if index < atomic.start { atomic.start } else { commands.len() };
                batch::submit(node, &commands[index..end], user).await
            };
            index += result.as_ref().copied().unwrap_or(1);
            if let Err(refusal) = result {
                let (object, reason) = (name_command(command), refusal.text);
                match refusal.kind {
                    RefusalKind::Unavailable => {
                        let reason = format!("the import stopped at {object}: {reason}");
                        return Err(ApiError::unavailable(reason + "; repeat it to continue"));
                    }
                    kind if rules.allow(&node.state(), command, kind) => {
                        skipped.push(skip(object, reason));
                    }
                    _ => return Err(ApiError::bad_request(format!("{object}: {reason}"))),
                }
            }
            if done.swap(index, Ordering::Relaxed) / LOG_INTERVAL < index / LOG_INTERVAL {
                tracing::info!(done = index, total = commands.len(), "importing definitions");
            }
        }
        for SkippedDefinition { object, vhost, reason } in &skipped {
            tracing::warn!(object, vhost, reason, "definition was not imported");
        }
        Ok(skipped)
    }
}

fn is_declaration(command: &Command) -> bool {
    matches!(command, Command::DeclareQueue(_) | Command::DeclareExchange(_) | Command::Bind(_))
}

/// The commands that must take effect together: from the first that can change the policy of an
/// existing queue, to the last policy or declaration. Empty for an import into a new cluster,
/// which can be very large.
fn find_atomic_range(state: &State, commands: &[Command]) -> Range<usize> {
    let changes_queues = |command: &Command| {
        let (new, old) = match command {
            Command::PutPolicy(new) => (new, state.policy(&new.vhost, &new.name)),
            Command::PutOperatorPolicy(new) => (new, state.operator_policy(&new.vhost, &new.name)),
            _ => return false,
        };
        old != Some(new) && state.queues(&new.vhost).next().is_some()
    };
    let Some(start) = commands.iter().position(changes_queues) else { return 0..0 };
    let last = commands.iter().rposition(|command| {
        matches!(command, Command::PutPolicy(_) | Command::PutOperatorPolicy(_))
            || is_declaration(command)
    });
    start..last.unwrap_or(start) + 1
}

/// The commands of an import that can make existing queues lose messages.
pub(super) fn planned_policies(cx: &RequestContext) -> ApiResult<Vec<Command>> {
    let mut commands = plan_request(cx)?.commands;
    commands.retain(|it| matches!(it, Command::PutPolicy(_) | Command::PutOperatorPolicy(_)));
    Ok(commands)
}

fn plan_request(cx: &RequestContext) -> ApiResult<ImportPlan> {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_exists(vhost)?;
    }
    let skips_invalid = cx.query.is_true("skip_invalid");
    let plan = plan_import(&cx.state, &cx.body, vhost, cx.username(), skips_invalid)?;
    Ok(ImportPlan { has_reader: true, ..plan })
}

/// Parses the definitions of a cluster, or of `vhost` if it is given. `user` becomes the creator
/// of queues and exchanges.
///
/// # Errors
/// Returns 400 if an entry is malformed, unless `skips_invalid` is set.
pub fn plan_import(
    state: &State,
    body: &JsonObject,
    vhost: Option<&str>,
    user: &str,
    skips_invalid: bool,
) -> ApiResult<ImportPlan> {
    let is_known = |key: &str| key.starts_with("rabbit") || SECTIONS.iter().any(|it| it.0 == key);
    if !body.is_empty() && !body.keys().any(|key| is_known(key)) {
        let reason = "these are not definitions: there is no list such as users or queues";
        return Err(ApiError::bad_request(reason));
    }
    let mut plan = ImportPlan { skips_invalid, ..ImportPlan::default() };
    let is_own_export = body.get("product_name").is_some_and(|name| name == version::PRODUCT_NAME);
    let first_section = if vhost.is_some() { CLUSTER_SECTIONS } else { 0 };
    for (key, section) in &SECTIONS[first_section..] {
        for entry in entries(body, key)? {
            let text = |key| entry.get(key).and_then(Value::as_str).unwrap_or_default();
            let (name, object) = (text("name"), name_entry(*section, entry, vhost));
            let is_reserved = match section {
                // Like a backup, an export keeps the durable queues that this broker has named.
                Section::Queues if is_own_export && name.starts_with("amq.gen-") => {
                    entry.get("durable").is_some_and(|durable| durable == false)
                }
                Section::Exchanges if entry.get("name").is_some_and(|name| name == "") => true,
                Section::Exchanges => !name.is_empty() && is_predeclared(name),
                Section::Queues => name.starts_with("amq."),
                _ => false,
            };
            let command_count = plan.commands.len();
            if is_reserved {
                let reason = if name.is_empty() {
                    "the default exchange always exists"
                } else {
                    "names that begin with amq. are reserved"
                };
                plan.reserved.push(skip(object, reason));
            } else if let Err(error) = add_entry(&mut plan, state, *section, entry, vhost, user) {
                // Without its topic permission, a user would have all routing keys.
                if !skips_invalid || matches!(section, Section::TopicPermissions) {
                    return Err(ApiError::bad_request(format!("{object}: {}", error.reason)));
                }
                plan.commands.truncate(command_count);
                plan.skipped.push(skip(object, error.reason));
            }
        }
    }
    // Of the values for one limit the last applies, in whichever order they would be set.
    let mut limits = BTreeSet::new();
    plan.commands.reverse();
    plan.commands.retain(|command| match command {
        Command::PutVhostLimit { vhost, limit, .. } => limits.insert((vhost.clone(), *limit)),
        _ => true,
    });
    plan.commands.reverse();
    let mut queues = BTreeMap::<Name, u64>::new();
    for command in &plan.commands {
        let vhost = match command {
            Command::DeclareQueue(queue) => &queue.vhost,
            Command::DeclareExchange(exchange) if exchange.is_delayed() => &exchange.vhost,
            _ => continue,
        };
        *queues.entry(Name::clone(vhost)).or_default() += 1;
    }
    plan.commands.sort_by_key(|command| match command {
        // Links start at once, and declare the queues that they do not find.
        Command::PutParameter(_) => 1,
        // Objects may have been declared before their limit was lowered.
        Command::PutVhostLimit { vhost, limit, value } => {
            let current = match state.vhost(vhost) {
                Some(_) => state.vhost_limit(vhost, *limit).unwrap_or(u64::MAX),
                // It may get a lower default, so a limit that its queues fit must come first.
                None => queues.get(vhost).copied().unwrap_or(0),
            };
            if u64::try_from(*value).is_ok_and(|value| value < current) { 2 } else { 0 }
        }
        _ => 0,
    });
    Ok(plan)
}

/// Removes the objects that an import of `body` has skipped.
pub fn remove_skipped(body: &mut JsonObject, skipped: &[SkippedDefinition]) {
    let skipped: BTreeSet<_> = skipped.iter().map(|it| (&*it.object, &*it.vhost)).collect();
    for (key, section) in SECTIONS {
        let Some(Value::Array(entries)) = body.get_mut(key) else { continue };
        entries.retain(|entry| {
            let name = entry.as_object().map(|entry| skip(name_entry(section, entry, None), ""));
            name.is_none_or(|it| !skipped.contains(&(&*it.object, &*it.vhost)))
        });
    }
}

/// Tells a binding from the others between the same ends.
fn with_key(name: ObjectName, routing_key: &str) -> ObjectName {
    ObjectName { label: format!("{} with key '{routing_key}'", name.label), ..name }
}

/// Names the object of a command as [`name_entry`] names its entry.
fn name_command(command: &Command) -> ObjectName {
    match command {
        Command::Bind(binding) => with_key(command.object_name(), &binding.routing_key),
        _ => command.object_name(),
    }
}

/// Names an entry, which may be malformed.
fn name_entry(section: Section, entry: &JsonObject, vhost: Option<&str>) -> ObjectName {
    let text = |key| text_field(entry, key).unwrap_or_default();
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
            let name = ObjectName::binding(&text("source"), &text("destination"), vhost.as_ref());
            return with_key(name, &text("routing_key"));
        }
    };
    ObjectName::new(kind, &name, vhost.as_ref())
}

fn add_entry(
    plan: &mut ImportPlan,
    state: &State,
    section: Section,
    entry: &JsonObject,
    vhost: Option<&str>,
    user: &str,
) -> ApiResult<()> {
    let ImportPlan { commands, passwords, skipped, .. } = plan;
    let (vhost, name) = (target_vhost(entry, vhost), text_field(entry, "name"));
    match section {
        Section::Users => {
            let name: Name = name?.into();
            let NewUser { user, password, limits } = users::parse(entry, &name)?;
            commands.push(Command::PutUser(user));
            passwords.push(password);
            for (limit, value) in limits {
                commands.push(Command::PutUserLimit { user: name.clone(), limit, value });
            }
        }
        Section::Vhosts => {
            let name = name?;
            // The files of a directory can each define a part.
            let planned = commands.iter().rev().find_map(|command| match command {
                Command::PutVhost(vhost) if *vhost.name == name => Some(vhost),
                _ => None,
            });
            let old = planned.or(state.vhost(&name).map(AsRef::as_ref));
            commands.push(Command::PutVhost(vhosts::parse(entry, old, &name)?));
            add_limits(commands, &name, decode::<VhostLimits>(entry)?.limits)?;
        }
        Section::Permissions => {
            let permission = permissions::parse(entry, &vhost?, &text_field(entry, "user")?)?;
            commands.push(Command::PutPermission(permission));
        }
        Section::TopicPermissions => {
            let permission = permissions::parse_topic(entry, &vhost?, &text_field(entry, "user")?)?;
            state.check_namesakes(&permission)?;
            let command = Command::PutTopicPermission(permission);
            // `config check` only plans, and must find an expression that would stop the start.
            command.encode_checked()?;
            commands.push(command);
        }
        // Clusters that import one file must remain distinct.
        Section::GlobalParameters
            if entry.get("name").is_some_and(|it| it == INTERNAL_CLUSTER_ID) => {}
        Section::GlobalParameters => {
            let value = entry.get("value").cloned().unwrap_or_default();
            let parameter = GlobalParameter { name: name?.into(), value };
            commands.push(Command::PutGlobalParameter(parameter));
        }
        Section::Parameters => add_parameter(state, commands, entry, &vhost?, skipped)?,
        Section::Policies => {
            let policy = policies::parse(entry, &vhost?, &name?)?;
            commands
                .extend(retain_supported(state, policy, "policy", skipped).map(Command::PutPolicy));
        }
        Section::Exchanges => {
            commands.push(Command::DeclareExchange(parse_exchange(decode(entry)?, &vhost?, user)?));
        }
        Section::Queues => {
            let is_policy = |command: &Command| matches!(command, Command::PutPolicy(_));
            let queue: QueueDefinition = decode(entry)?;
            let index = if queue.precedes_policies == Some(true) {
                commands.iter().position(is_policy)
            } else {
                None
            };
            let declare = Command::DeclareQueue(parse_queue(queue, &vhost?, user)?);
            commands.insert(index.unwrap_or(commands.len()), declare);
        }
        Section::Bindings => {
            let binding = parse_binding(decode(entry)?, &vhost?)?;
            if !binding.source.is_empty() {
                commands.push(Command::Bind(binding));
            }
        }
    }
    Ok(())
}

/// Returns the objects in the array `key`. A missing array counts as empty.
fn entries<'a>(body: &'a JsonObject, key: &str) -> ApiResult<Vec<&'a JsonObject>> {
    let objects = match body.get(key) {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(Value::Array(items)) => items.iter().map(Value::as_object).collect(),
        Some(_) => None,
    };
    objects.ok_or_else(|| ApiError::bad_request(format!("{key} must be a list of objects")))
}

/// Returns one of the fields that name an entry, even if its other fields are malformed.
fn text_field(entry: &JsonObject, key: &str) -> ApiResult<String> {
    let value =
        entry.get(key).filter(|value| !value.is_null()).ok_or_else(|| missing_field(key))?;
    from_json::string(key, value).map_err(ApiError::bad_request)
}

/// The virtual host from the request path if given, otherwise the entry's `vhost` field.
fn target_vhost(entry: &JsonObject, vhost: Option<&str>) -> ApiResult<String> {
    match vhost {
        Some(vhost) => Ok(vhost.to_owned()),
        None => text_field(entry, "vhost"),
    }
}

/// The limits that older exports have in the entry of a virtual host.
#[derive(Deserialize)]
struct VhostLimits {
    #[serde(default)]
    limits: BTreeMap<String, Option<i64>>,
}

fn add_limits(
    commands: &mut Vec<Command>,
    vhost: &str,
    limits: BTreeMap<String, Option<i64>>,
) -> ApiResult<()> {
    for (name, value) in limits {
        let (limit, value) = (limits::parse_vhost_limit(&name)?, value.unwrap_or(-1));
        commands.push(Command::PutVhostLimit { vhost: vhost.into(), limit, value });
    }
    Ok(())
}

/// Adds a parameter. Definitions also encode limits and operator policies as parameters.
fn add_parameter(
    state: &State,
    commands: &mut Vec<Command>,
    entry: &JsonObject,
    vhost: &str,
    skipped: &mut Skipped,
) -> ApiResult<()> {
    let (component, name) = (text_field(entry, "component")?, text_field(entry, "name")?);
    let object = name_entry(Section::Parameters, entry, Some(vhost));
    let value = entry.get("value").cloned().unwrap_or_default();
    let unchanged =
        state.parameter(&component, vhost, &name).filter(|old| old.value["definition"] == value);
    let owner = || shovels::imported_owner(entry, unchanged.map(AsRef::as_ref));
    match (component.as_str(), &value) {
        ("vhost-limits", Value::Object(values)) => {
            add_limits(commands, vhost, decode(values)?)?;
        }
        ("operator_policy", Value::Object(values)) => {
            let policy = policies::parse(values, vhost, &name)?;
            let policy = retain_supported(state, policy, "operator policy", skipped);
            commands.extend(policy.map(Command::PutOperatorPolicy));
        }
        (SHOVEL, _) => match shovels::validate(&name, &value) {
            Ok(_) => {
                let old = unchanged.and_then(|old| StoredShovel::from_parameter(old));
                let shovel = StoredShovel::new(value.clone(), owner()?, old.as_ref(), now_ms());
                commands.push(Command::PutParameter(shovel.into_parameter(vhost, &name)));
            }
            Err(reason) => skipped.push(skip(object, reason)),
        },
        (UPSTREAM | UPSTREAM_SET, _) if state.version() < V2 => {
            skipped.push(skip(object, PREMATURE));
        }
        (UPSTREAM | UPSTREAM_SET, _) => {
            match federation::parameter([&component, vhost, &name], &value, owner()?.as_ref()) {
                Ok(parameter) => commands.push(Command::PutParameter(parameter)),
                Err(reason) => skipped.push(skip(object, reason)),
            }
        }
        // A parameter of an unsupported plugin must not fail the whole import.
        _ => {
            let reason = format!("{component} parameters are not supported");
            skipped.push(skip(object, reason));
        }
    }
    Ok(())
}

/// Removes and reports the keys of RabbitMQ features that Leveret lacks. Returns `None` if no other
/// key remains.
fn retain_supported(
    state: &State,
    mut policy: Policy,
    kind: &str,
    skipped: &mut Skipped,
) -> Option<Policy> {
    let object = ObjectName::new(kind, &policy.name, Some(&policy.vhost));
    let was_empty = policy.definition.is_empty();
    // These keys keep a policy from quorum queues and streams, which must not get its other keys.
    let is_premature = |key: &str| is_mirroring_key(key) && state.version() < V2;
    let is_classic_only = |key: &String| is_premature(key) || key == "queue-master-locator";
    let serves_exchanges =
        policy.apply_to.covers_exchanges() && policy.definition.contains_key("alternate-exchange");
    if policy.definition.keys().any(is_classic_only)
        && matches!(policy.apply_to, ApplyTo::All | ApplyTo::Queues)
        && !serves_exchanges
    {
        policy.apply_to = ApplyTo::ClassicQueues;
    }
    policy.definition.retain(|key, _| {
        let premature = (is_premature(key) || (key.starts_with(UPSTREAM) && state.version() < V2))
            .then_some(PREMATURE);
        let found = premature.or_else(|| skip_reason_of_policy_key(key));
        if let Some(reason) = found {
            let part = ObjectName { label: format!("{key} of {}", object.label), ..object.clone() };
            skipped.push(skip(part, reason));
        }
        found.is_none()
    });
    if !was_empty && policy.definition.is_empty() {
        let reason = "none of its keys is supported, so the whole policy is skipped";
        skipped.push(skip(object, reason));
        return None;
    }
    Some(policy)
}

fn parse_exchange(
    entry: ExchangeDefinition,
    vhost: &str,
    user: &str,
) -> ApiResult<DeclareExchange> {
    Ok(DeclareExchange {
        vhost: vhost.into(),
        name: validate_name("exchange", entry.name)?.into(),
        kind: entry.r#type.as_deref().unwrap_or("direct").into(),
        durable: entry.durable.unwrap_or(true),
        auto_delete: entry.auto_delete,
        internal: entry.internal,
        arguments: arguments::import(entry.arguments, entry.encoded_arguments)?,
        user: user.into(),
        members: InitialMembers::default(),
    })
}

fn parse_queue(entry: QueueDefinition, vhost: &str, user: &str) -> ApiResult<DeclareQueue> {
    let mut fields = entry.arguments;
    // An export has the actual type of a queue that was declared with the default type.
    if let Some(kind) = entry.r#type
        && fields.get("x-queue-type").is_none_or(|name| name == "" || name == "undefined")
    {
        fields.insert("x-queue-type".to_owned(), kind.into());
    }
    let name = validate_name("queue", entry.name)?.into();
    let arguments = arguments::import(fields, entry.encoded_arguments)?;
    Ok(DeclareQueue {
        durable: entry.durable.unwrap_or(true),
        auto_delete: entry.auto_delete,
        ..DeclareQueue::privileged(vhost.into(), name, arguments, user.into())
    })
}

fn parse_binding(entry: BindingDefinition, vhost: &str) -> ApiResult<Binding> {
    let destination = entry.destination.into();
    Ok(Binding {
        vhost: vhost.into(),
        source: entry.source.into(),
        destination: match entry.destination_type.as_deref().unwrap_or("queue") {
            "queue" => Destination::Queue(destination),
            "exchange" => Destination::Exchange(destination),
            other => {
                return Err(ApiError::bad_request(format!("unknown destination_type: {other}")));
            }
        },
        routing_key: validate_short_string("routing_key", entry.routing_key)?.into(),
        arguments: arguments::import(entry.arguments, entry.encoded_arguments)?,
    })
}
