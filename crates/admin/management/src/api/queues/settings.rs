//! `/queues/VHOST/NAME/settings`: the rates, limits and back-off of a queue, where each value comes
//! from, and changes to them while the queue runs.

use std::time::Duration;

use admin_api::WARNING;
use admin_api::stats_query::StatsQuery;
use axum::response::{IntoResponse as _, Response};
use metadata::access::Right;
use metadata::command::Command;
use metadata::effective::QueueSettings;
use metadata::limits::Limits;
use metadata::objects::queue::Queue;
use metadata::overrides::{self, NONE};
use metadata::scheduling::{is_ordered, normalize, to_json};
use metadata::state::State;
use model::id::QueueId;
use serde::Serialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use utoipa::ToSchema;

use crate::api::context::RequestContext;
use crate::api::scheduling::{self, effective_value};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

const OVERRIDE: &str = "override";
const CONVERSION_WAIT: Duration = Duration::from_secs(10);

/// One setting of a queue.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::api) struct QueueSetting {
    /// The policy key, or the name of an argument that has no effect.
    name: String,
    /// The value that applies, or `none`.
    value: String,
    /// `override`, `argument`, `policy 'NAME'`, `operator policy 'NAME'`, `default` or `ignored`.
    source: String,
    /// The other sources and their values, or why the argument is ignored.
    overruled: Vec<String>,
}

fn explain(state: &State, queue: &Queue, settings: &QueueSettings, key: &str) -> QueueSetting {
    let policy = settings.policy.as_ref().and_then(|name| state.policy(&queue.vhost, name));
    let operator = settings
        .operator_policy
        .as_ref()
        .and_then(|name| state.operator_policy(&queue.vhost, name));
    let [policy, operator] =
        [("policy", policy), ("operator policy", operator)].map(|(kind, it)| {
            Some((format!("{kind} '{}'", it?.name), it?.definition.get(key)?.clone()))
        });
    let argument = queue.arguments.inner().get(&*format!("x-{key}"));
    let argument = argument.map(|value| ("argument".to_owned(), to_json(value)));
    let own = queue.overrides.get(key).map(|value| (OVERRIDE.to_owned(), value.clone()));
    let value = effective_value(settings, key).unwrap_or_else(|| NONE.to_owned());
    let (agreeing, others): (Vec<_>, Vec<_>) = [own, operator, argument, policy]
        .into_iter()
        .flatten()
        .map(|(source, given)| (source, normalize(key, &given)))
        .partition(|(_, given)| *given == value);
    QueueSetting {
        name: key.to_owned(),
        value,
        source: agreeing.into_iter().next().map_or("default".to_owned(), |(source, _)| source),
        overruled: others.iter().map(|(source, given)| format!("{source}: {given}")).collect(),
    }
}

/// Describes each key of the policy of `queue` whose value does not apply there.
pub(in crate::api) fn overruled_policy_keys(
    state: &State,
    queue: &Queue,
    settings: &QueueSettings,
) -> Vec<String> {
    let policy = settings.policy.as_ref().and_then(|name| state.policy(&queue.vhost, name));
    let describe = |key: &str| {
        let given = normalize(key, policy?.definition.get(key)?);
        let QueueSetting { value, source, .. } = explain(state, queue, settings, key);
        (given != value).then(|| format!("{key} is {value} ({source}), not {given}"))
    };
    overrides::keys()
        .filter(|_| queue.kind.capabilities().destructive_reads)
        .filter_map(describe)
        .collect()
}

fn list(state: &State, queue: &Queue) -> Vec<QueueSetting> {
    let settings = state.effective_queue(queue);
    let mut rows: Vec<_> =
        overrides::keys().map(|key| explain(state, queue, &settings, key)).collect();
    rows.retain(|it| it.value != NONE || it.source != "default" || !it.overruled.is_empty());
    rows.extend(state.ignored_arguments(queue).into_iter().map(|(name, advice)| QueueSetting {
        name,
        value: NONE.to_owned(),
        source: "ignored".to_owned(),
        overruled: vec![advice],
    }));
    rows
}

/// Lists the rates, limits, back-off and group settings that a queue has, and their sources.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/settings",
    responses((status = 200, body = Vec<QueueSetting>)))]
pub(super) async fn get(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    cx.require_vhost_visible(vhost)?;
    Ok(ApiResponse::json(&list(&cx.state, super::find(&cx, vhost, name)?)))
}

/// Checks that the user may change the queue, and returns the requested change.
pub(in crate::api) async fn requested(cx: &RequestContext) -> ApiResult<Command> {
    let [vhost, name] = cx.params();
    if !cx.user.is_administrator() {
        let access = cx.user.access(&cx.state, vhost).await?;
        cx.user.authorize(&access, |it| it.check_queue(&cx.state, Right::Configure, name)).await?;
    }
    Ok(Command::ChangeQueue { vhost: vhost.into(), name: name.into(), changes: cx.body.clone() })
}

/// Overrides settings of a classic or quorum queue while it runs, and returns all its settings.
///
/// The body has policy keys. Each value replaces that of the argument and the policy, `"none"` removes
/// a limit, and null removes the override. Other overrides stay. Requires configure permission. Fails
/// with 400 if a value would not take effect.
#[utoipa::path(put, path = "/queues/{vhost}/{name}/settings",
    request_body(content = Object, example = json!({"delivery-rate": "100/s"})),
    responses((status = 200, body = Vec<QueueSetting>)))]
pub(super) async fn change(cx: RequestContext) -> ApiResult<Response> {
    let ([vhost, name], command) = (cx.params(), requested(&cx).await?);
    let mut after = State::clone(&cx.state);
    cx.node.dry_run(&mut after, command.clone(), Limits::Client)?;
    let (before, queue) =
        (super::find(&cx, vhost, name)?, after.check_controlled_queue(vhost, name)?);
    let (old, new) = (cx.state.effective_queue(before), after.effective_queue(&queue));
    let refuse = |problem: String| {
        ApiError::bad_request(format!("cannot change queue '{name}' in vhost '{vhost}': {problem}"))
    };
    for (key, value) in &cx.body {
        check_effect(value, &explain(&after, &queue, &new, key)).map_err(refuse)?;
    }
    if cx.body.get("history-length").is_some_and(Value::is_u64) && !after.can_keep_history(&queue) {
        return Err(refuse("history-length needs a durable queue outside a journal pair".into()));
    }
    let query = StatsQuery {
        only_queues: Some([queue.id.0].into()),
        consumers: true,
        ..StatsQuery::QUEUES
    };
    let info = cx.cluster_stats(query).await.queues.get(&queue.id).cloned();
    if is_ordered(&queue) && info.iter().flat_map(|it| &it.consumers).any(|it| !it.ack_required) {
        return Err(refuse(
            "ordered groups need manual acknowledgements, which a consumer has turned off".into(),
        ));
    }
    let stats = info.as_ref().map(|it| &it.stats);
    let [old_groups, new_groups] = [&old, &new].map(|it| it.scheduling.groups.as_deref());
    // A queue without a leader has no totals.
    let has_parked = stats.and_then(|it| it.groups).is_none_or(|it| it.parked > 0);
    if old_groups.is_some_and(|old| new_groups.is_none_or(|new| old.by != new.by))
        && (has_parked || !queue.paused_groups.is_empty())
    {
        return Err(refuse(
            "to change its key, it must be running, without parked or paused groups".into(),
        ));
    }
    let is_named = cx.body.contains_key("group-mode");
    if old_groups.is_some() && !is_ordered(before) && is_ordered(&queue) && !is_named {
        return Err(refuse("its groups would become ordered; set group-mode too".into()));
    }
    cx.submit(command).await?;
    let mut warnings = scheduling::warnings(&old, &new, stats);
    if timeout(CONVERSION_WAIT, wait_for_history(&cx, queue.id)).await.is_err() {
        warnings.push("The history begins once the queue has been converted for it.".into());
    }
    cx.node.wait_for_settings(queue.id).await?;
    let mut others = scheduling::changes(&old, &new);
    others.retain(|it| it.split_once(':').is_none_or(|(key, _)| !cx.body.contains_key(key)));
    warnings
        .extend((!others.is_empty()).then(|| format!("This also changes {}.", others.join("; "))));
    let warning = (!warnings.is_empty())
        .then(|| [(WARNING, warnings.join(" ").escape_default().to_string())]);
    Ok((warning, ApiResponse::json(&list(&after, &queue))).into_response())
}

/// Waits until a classic queue that is to keep a history has become a Raft group.
async fn wait_for_history(cx: &RequestContext, id: QueueId) {
    let is_pending =
        |state: &State| state.queue_by_id(id).is_some_and(|it| state.lacks_group_for_history(it));
    while is_pending(&cx.node.state()) {
        sleep(Duration::from_millis(50)).await;
    }
}

/// Fails with what to do if the `requested` value is not the one that would apply.
fn check_effect(requested: &Value, result: &QueueSetting) -> Result<(), String> {
    let QueueSetting { name, value, source, .. } = result;
    let advice = match name.as_str() {
        _ if requested.is_null() || source == OVERRIDE => return Ok(()),
        _ if source.starts_with("operator") => &format!("{source} limits it"),
        _ if requested == NONE => "it has a value as long as the settings that use it do",
        "delivery-burst" | "group-burst" => "set the rate too",
        "group-concurrency" if value != NONE => "set group-mode to fair too",
        "group-on-dead-letter" => "it needs ordered groups",
        _ if name.starts_with("group-") => "set group-by too",
        _ => "set delayed-retry-min, a larger delayed-retry-max and delayed-retry-multiplier",
    };
    Err(format!("{name} would be {value}; {advice}"))
}
