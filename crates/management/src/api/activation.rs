//! `/activation`: reads and overrides the coordinated and local activation sequences of journals.
//!
//! Reads are linearizable by default, so they need a majority of the cluster.

use admin_api::AdminApi;
use admin_api::view::copy::{CopyAmendment, register_view};
use axum::http::StatusCode;
use journal_activation::class::CopyClass;
use journal_activation::copy_state::CopyState;
use journal_activation::force::{ForceRisk, ForcedSequence, promotes_copy};
use journal_activation::register::{Incarnation, Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use metadata::command::Command;
use metadata::coordination::CoordinationCommand;
use metadata::objects::Name;
use metadata::state::State;
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::confirmation::Confirmation;
use super::context::RequestContext;
use super::journals::{amend_copy, fetch_info, reachable_copy, target_node_name};
use super::router::Route;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;
use crate::journals::{JournalInfo, JournalMember};

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Monitoring, routes!(list)),
        Route::new(Access::Monitoring, routes!(get)),
        Route::new(Access::Administrator, routes!(set_coordinated)),
        Route::new(Access::Administrator, routes!(set_local)),
    ]
}

/// Lists the activation state of all journals.
///
/// With `stale=true`, uses this node's metadata, which needs no majority and commits no entry.
#[utoipa::path(get, path = "/activation",
    params(list::ListParams, ("stale" = Option<bool>, Query)))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    if !cx.query.is_true("stale") {
        cx.node.sync_metadata().await?;
    }
    let (state, names) = (cx.node.state(), cx.node.node_names());
    let reports = cx.node.all_journal_copies().await;
    let infos = state.journals().map(|journal| JournalInfo::new(&state, &names, &reports, journal));
    list::respond(infos.map(|info| to_json(&cx, &state, &info)), &cx.query)
}

/// Returns the activation state of a journal.
///
/// With `stale=true`, uses this node's metadata, which needs no majority and commits no entry.
#[utoipa::path(get, path = "/activation/{journal}", params(("stale" = Option<bool>, Query)))]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    if !cx.query.is_true("stale") {
        cx.node.sync_metadata().await?;
    }
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    Ok(list::respond_one(to_json(&cx, &state, &info), &cx.query))
}

fn to_json<N: AdminApi>(cx: &RequestContext<N>, state: &State, info: &JournalInfo<'_>) -> Value {
    let names = cx.node.node_names();
    let journal = info.journal;
    let register = info.view.and_then(|view| view.register);
    let lock = state.lock(&journal.uid).and_then(|lock| {
        let holder = lock.holder.as_ref()?;
        let node = names.name_of(model::id::NodeId(holder.node)).to_owned();
        Some(json!({ "node": node, "token": lock.token, "lease": holder.lease_ms }))
    });
    let adopted = info.view.and_then(|view| view.adopted).map(|adopted| {
        json!({ "incarnation": format_incarnation(adopted.incarnation), "sequence": adopted.sequence.get() })
    });
    let copies = info.members.iter().map(|member| {
        let copy = member.copy.as_ref();
        json!({
            "node": member.name,
            "running": copy.is_some(),
            "local_sequence": copy.and_then(|copy| copy.sequence),
            "state_file_summary": copy.map(|copy| &copy.state_file_summary),
            "incarnation": copy.and_then(|copy| copy.incarnation.as_ref()),
            "class": member.class.map(CopyClass::as_str),
            "serves": member.is_serving(),
            "may_activate": info.may_activate(member),
            "state": copy.map(|copy| copy.state),
            "wait_reason": info.wait_reason(member),
            "details": copy,
        })
    });
    json!({
        "journal": &*journal.name,
        "uid": &*journal.uid,
        "paired": journal.paired,
        "coordinated_sequence": register.map(Register::signed),
        "claim_open": matches!(register, Some(Register::Claimed(_))),
        "incarnation": info.view.filter(|_| register.is_some()).map(|view| format_incarnation(view.incarnation)),
        "adopted": adopted,
        "lock": lock,
        "copies": copies.collect::<Vec<_>>(),
        "health": info.health().as_str(),
        "summary": info.summary(),
    })
}

fn format_incarnation(incarnation: Incarnation) -> String {
    format!("{:016x}", incarnation.0)
}

fn parse_target_sequence<N: AdminApi>(cx: &RequestContext<N>) -> ApiResult<ActivationSequence> {
    let to = cx.body.required_integer("to")?;
    let to = u64::try_from(to).ok().and_then(ActivationSequence::new_forced);
    to.ok_or_else(|| {
        ApiError::bad_request(format!(
            "'to' must be an activation sequence from 0 to {}",
            ActivationSequence::MAX_FORCED
        ))
    })
}

/// Sets the coordinated sequence of a journal to `to`.
///
/// `node` selects a copy if several have that sequence. A change that may lose messages requires
/// `force`, and the journal's name as `confirm`. `dry_run` only reports the effect on each copy.
#[utoipa::path(put, path = "/activation/{journal}/coordinated",
    responses((status = 200), (status = 409), (status = 412)))]
async fn set_coordinated<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let confirmation = Confirmation::from_request(&cx, name)?;
    let to = parse_target_sequence(&cx)?;
    cx.node.sync_metadata().await?;
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    let view = info.view.ok_or_else(|| {
        ApiError::bad_request(format!(
            "journal '{name}' never had a backup, so it has no coordinated sequence"
        ))
    })?;
    let node_name = cx.body.string_or("node", "")?;
    let force = ForcedSequence {
        to,
        adopted_incarnation: incarnation_to_adopt(&info, to, &node_name)?
            .unwrap_or(view.incarnation),
        incarnation: Incarnation(rand::random()),
    };
    let from = view.register.map(Register::signed);
    let risks = force.risks(&view, &info.local_states());
    let risks: Vec<String> = risks.iter().map(|risk| describe_risk(&info, risk)).collect();
    let register = from.map_or("absent".to_owned(), |from| from.to_string());
    let action =
        format!("set the coordinated sequence of journal '{name}' from {register} to {to}");
    confirmation.check(&action, &risks)?;
    if !confirmation.dry_run {
        force_register(&cx, &info.journal.uid, &view, &force).await?;
        tracing::warn!(
            journal = %name, from, to = %force.to, by = cx.username(), ?risks,
            "the coordinated sequence was set by an operator"
        );
    }
    let copies = info.members.iter().map(|member| {
        let after = member.local_state().map(|local| force.classify(&local));
        let class = |class: Option<CopyClass>| class.map(CopyClass::as_str);
        json!({ "node": member.name, "before": class(member.class), "after": class(after) })
    });
    Ok(ApiResponse::Json(json!({
        "from": from, "to": force.to.get(), "risks": risks,
        "copies": copies.collect::<Vec<_>>(), "done": !confirmation.dry_run,
    })))
}

/// Overwrites the journal's register.
///
/// Fails with 409 if a node holds the lock, or if the register no longer matches `expected`, from
/// which the risks were assessed.
pub(super) async fn force_register<N: AdminApi>(
    cx: &RequestContext<N>,
    uid: &Name,
    expected: &RegisterView,
    force: &ForcedSequence,
) -> ApiResult<()> {
    let initial_node = cx.node.state().journal_by_uid(uid).map_or(0, |journal| journal.node.0);
    let value = Register::Committed(force.to).signed();
    let change = CoordinationCommand::Force {
        id: Name::clone(uid),
        expected: expected.register.map(|register| (register.signed(), expected.incarnation.0)),
        value,
        incarnation: force.incarnation.0,
        adopted_incarnation: force.adopted_incarnation.0,
        initial_node,
    };
    cx.submit(Command::Coordinate(change)).await?;
    let state = cx.node.state();
    let current = register_view(&state, uid);
    if current.incarnation == force.incarnation {
        return Ok(());
    }
    if let Some(holder) = state.lock(uid).and_then(|lock| lock.holder.as_ref()) {
        let node = cx.node.node_names().name_of(model::id::NodeId(holder.node)).to_owned();
        let reason = format!(
            "the coordinated sequence was not changed: {node} holds the journal's lock; stop \
             that node first"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, "locked", reason));
    }
    let format_register =
        |view: &RegisterView| view.register.map_or("absent".to_owned(), |value| value.to_string());
    let reason = format!(
        "the coordinated sequence was not changed: it was modified concurrently (expected {}, \
         found {}), so the risks may differ; repeat the request",
        format_register(expected),
        format_register(&current)
    );
    Err(ApiError::new(StatusCode::CONFLICT, "changed", reason))
}

/// The incarnation of the copies with sequence `to`, restricted to `node` unless that is empty.
/// Returns `None` if no such copy is reachable.
fn incarnation_to_adopt(
    info: &JournalInfo<'_>,
    to: ActivationSequence,
    node: &str,
) -> ApiResult<Option<Incarnation>> {
    let is_selected = |member: &&JournalMember| node.is_empty() || member.matches_name(node);
    let mut incarnations: Vec<(Incarnation, &str)> = Vec::new();
    for member in info.members.iter().filter(is_selected) {
        if let Some(local) = member.local_state()
            && local.record.state == CopyState::Valid(to)
            && let Some(incarnation) = local.record.incarnation
            && incarnations.iter().all(|(known, _)| *known != incarnation)
        {
            incarnations.push((incarnation, &member.name));
        }
    }
    match incarnations.as_slice() {
        [] if !node.is_empty() => {
            Err(ApiError::bad_request(format!("no reachable copy with sequence {to} on {node}")))
        }
        [] => Ok(None),
        [(incarnation, _)] => Ok(Some(*incarnation)),
        several => {
            let names: Vec<&str> = several.iter().map(|(_, name)| *name).collect();
            Err(ApiError::bad_request(format!(
                "the copies with sequence {to} on {} have different histories; specify the node \
                 whose copy to keep",
                names.join(" and ")
            )))
        }
    }
}

pub(super) fn describe_risk(info: &JournalInfo<'_>, risk: &ForceRisk) -> String {
    let name = |index: usize| info.members.get(index).map_or("?", |member| &*member.name);
    match *risk {
        ForceRisk::Rollback { confirmed } => format!(
            "messages may have been confirmed under sequence {confirmed}: they will be lost \
             unless a copy with the new sequence contains them"
        ),
        ForceRisk::BecomesIneligible(index) => {
            format!("the copy on {} will no longer be eligible for activation", name(index))
        }
        ForceRisk::Newer(index, sequence) => format!(
            "the copy on {} has sequence {sequence}: it will be blocked, and messages stored only \
             there will be lost",
            name(index)
        ),
        ForceRisk::Unavailable(index) => {
            format!("the copy on {} is unreachable and may be newer than the others", name(index))
        }
        ForceRisk::NoCandidate => "no reachable copy will be eligible for activation".to_owned(),
    }
}

/// Sets the sequence of an unused copy to `to`.
///
/// `node` defaults to this node. Increasing the sequence requires `force` and `confirm`.
#[utoipa::path(put, path = "/activation/{journal}/local",
    responses((status = 200), (status = 409), (status = 412)))]
async fn set_local<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let confirmation = Confirmation::from_request(&cx, name)?;
    let to = parse_target_sequence(&cx)?;
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    let (member, copy) = reachable_copy(&info, &target_node_name(&cx)?)?;
    let copy_state = copy.local_state().map(|local| local.record.state);
    let mut risks = Vec::new();
    if copy_state.is_none_or(|copy_state| promotes_copy(copy_state, to)) {
        risks.push(
            "a higher sequence may allow this copy to activate and overwrite the other copies; \
             confirmed messages that it lacks would be lost"
                .to_owned(),
        );
    }
    let action = format!(
        "set the sequence of the copy of journal '{name}' on {} from {} to {to}",
        member.name, copy.state_file_summary
    );
    confirmation.check(&action, &risks)?;
    let mut from = copy.state_file_summary.clone();
    if !confirmation.dry_run {
        let amendment = CopyAmendment::SetSequence { to: to.get(), forced: confirmation.confirmed };
        from = amend_copy(&cx, member, &info.journal.uid, amendment).await?;
        tracing::warn!(
            journal = %name, node = member.name, %from, to = %to, by = cx.username(),
            "the local sequence was set by an operator"
        );
    }
    Ok(ApiResponse::Json(json!({
        "node": member.name, "from": from, "to": to.get(), "risks": risks,
        "done": !confirmation.dry_run,
    })))
}
