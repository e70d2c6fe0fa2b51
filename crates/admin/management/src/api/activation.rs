//! `/activation`: reads and overrides the coordinated and local activation sequences of journals.
//!
//! Reads are linearizable by default, so they need a majority of the cluster.

use admin_api::body::NumberOrText;
use admin_api::body::journals::{
    Activation, ActivationCopy, AdoptedCopy, ClassChange, CopyChange, CopyRequest, JournalLock,
    SequenceChange,
};
use admin_api::request::{JournalCopies, NodesExt as _};
use axum::http::StatusCode;
use journal_activation::class::CopyClass;
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::force::{ForceRisk, ForcedSequence, LOCAL_SEQUENCE_RISK};
use journal_activation::register::{Incarnation, Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::CopyAmendment;
use metadata::command::Command;
use metadata::coordination::CoordinationCommand;
use metadata::objects::Name;
use metadata::state::State;

use super::access::Access;
use super::confirmation::check_confirmed;
use super::context::RequestContext;
use super::journals::{amend_copy, fetch_info, reachable_copy, target_node_name};
use super::router::{Route, handler};
use crate::http::body::missing_field;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;
use crate::journals::{JournalInfo, JournalMember};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Monitoring, handler!(list)),
        Route::new(Access::Monitoring, handler!(get)),
        Route::new(Access::Administrator, handler!(set_coordinated)),
        Route::new(Access::Administrator, handler!(set_local)),
    ]
}

/// Lists the activation state of all journals.
///
/// With `stale=true`, uses this node's metadata, which needs no majority and commits no entry.
#[utoipa::path(get, path = "/activation",
    params(list::ListParams, ("stale" = Option<bool>, Query)),
    responses((status = 200, body = Vec<Activation>)))]
async fn list(cx: RequestContext) -> ApiResult {
    if !cx.query.is_true("stale") {
        cx.node.sync_metadata().await?;
    }
    let (state, names) = (cx.node.state(), cx.node.node_names());
    let reports = cx.node.collect(JournalCopies).await;
    let infos = state.journals().map(|journal| JournalInfo::new(&state, &names, &reports, journal));
    list::respond(infos.map(|info| describe(&cx, &state, &info)), &cx.query)
}

/// Returns the activation state of a journal.
///
/// With `stale=true`, uses this node's metadata, which needs no majority and commits no entry.
#[utoipa::path(get, path = "/activation/{journal}",
    params(("stale" = Option<bool>, Query), list::ItemParams),
    responses((status = 200, body = Activation)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    if !cx.query.is_true("stale") {
        cx.node.sync_metadata().await?;
    }
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    Ok(list::respond_one(describe(&cx, &state, &info), &cx.query))
}

fn describe(cx: &RequestContext, state: &State, info: &JournalInfo<'_>) -> Activation {
    let journal = info.journal;
    let register = info.view.and_then(|view| view.register);
    let lock = state.lock(&journal.uid).and_then(|lock| {
        let holder = lock.holder.as_ref()?;
        let node = cx.node.node_names().name_of(model::id::NodeId(holder.node)).to_owned();
        Some(JournalLock { node, token: lock.token, lease: holder.lease_ms })
    });
    let adopted = info.view.and_then(|view| view.adopted).map(|adopted| AdoptedCopy {
        incarnation: format_incarnation(adopted.incarnation),
        sequence: adopted.sequence.get(),
    });
    let copies = info.members.iter().map(|member| {
        let copy = member.copy.as_ref();
        ActivationCopy {
            node: member.name.clone(),
            running: copy.is_some(),
            local_sequence: copy.and_then(|copy| copy.sequence),
            state_file_summary: copy.map(|copy| copy.state_file_summary.clone()),
            incarnation: copy.and_then(|copy| copy.incarnation.clone()),
            class: class_name(member.class),
            serves: member.is_serving(),
            may_activate: info.may_activate(member),
            state: copy.map(|copy| copy.state),
            wait_reason: info.wait_reason(member),
            details: copy.cloned(),
        }
    });
    Activation {
        journal: journal.name.to_string(),
        uid: journal.uid.to_string(),
        paired: journal.paired,
        coordinated_sequence: register.map(Register::signed),
        claim_open: matches!(register, Some(Register::Claimed(_))),
        incarnation: register.and(info.view).map(|view| format_incarnation(view.incarnation)),
        adopted,
        lock,
        copies: copies.collect(),
        health: info.health(),
        summary: info.summary(),
    }
}

fn class_name(class: Option<CopyClass>) -> Option<String> {
    class.map(|class| class.as_str().to_owned())
}

fn format_incarnation(incarnation: Incarnation) -> String {
    format!("{:016x}", incarnation.0)
}

/// Validates the field `key` of a request.
pub(super) fn parse_sequence(key: &str, sequence: Option<u64>) -> ApiResult<ActivationSequence> {
    ActivationSequence::new_forced(sequence.ok_or_else(|| missing_field(key))?).ok_or_else(|| {
        ApiError::bad_request(format!(
            "'{key}' must be an activation sequence from 0 to {}",
            ActivationSequence::MAX_FORCED
        ))
    })
}

/// Sets the coordinated sequence of a journal to `to`.
///
/// `node` selects a copy if several have that sequence. Requires `force`, and the journal's name as
/// `confirm`. `dry_run` only reports the effect on each copy.
#[utoipa::path(put, path = "/activation/{journal}/coordinated", request_body = CopyRequest,
    responses((status = 200, body = SequenceChange), (status = 409), (status = 412)))]
async fn set_coordinated(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let request: CopyRequest = cx.decode()?;
    let to = parse_sequence("to", request.to)?;
    cx.node.sync_metadata().await?;
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    let view = info.view.ok_or_else(|| {
        ApiError::bad_request(format!(
            "journal '{name}' never had a backup, so it has no coordinated sequence"
        ))
    })?;
    let force = ForcedSequence {
        to,
        adopted_incarnation: incarnation_to_adopt(&info, to, &request.node)?
            .unwrap_or(view.incarnation),
        incarnation: Incarnation(rand::random()),
    };
    let from = view.register.map(Register::signed);
    let risks = force.risks(&view, &info.local_states());
    let risks: Vec<String> = risks.iter().map(|risk| describe_risk(&info, risk)).collect();
    let register = from.map_or("absent".to_owned(), |from| from.to_string());
    let action =
        format!("set the coordinated sequence of journal '{name}' from {register} to {to}");
    check_confirmed(&request, name, &action, &risks)?;
    if !request.dry_run {
        force_register(&cx, &info.journal.uid, &view, &force).await?;
        tracing::warn!(
            journal = %name, from, to = %force.to, by = cx.actor.as_str(), ?risks,
            "the coordinated sequence was set by an operator"
        );
    }
    let copies = info.members.iter().map(|member| {
        let after = member.local_state().map(|local| force.classify(&local));
        let (before, after) = (class_name(member.class), class_name(after));
        ClassChange { node: member.name.clone(), before, after }
    });
    let (copies, done) = (copies.collect(), !request.dry_run);
    Ok(ApiResponse::json(&SequenceChange { done, risks, from, to: to.get(), copies }))
}

/// Overwrites the journal's register.
///
/// Fails with 409 if a node holds the lock, or if the register no longer matches `expected`, from
/// which the risks were assessed.
pub(super) async fn force_register(
    cx: &RequestContext,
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
    let current = state.register_view(uid);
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
        [] if !node.is_empty() => Err(ApiError::bad_request(format!(
            "no reachable, valid copy with sequence {to} on {node}"
        ))),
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
        ForceRisk::BecomesEligible(index) => format!(
            "the cluster cannot verify that the copy on {} is current: any confirmed messages that \
             it lacks will be lost",
            name(index)
        ),
        ForceRisk::BecomesIneligible(index) => {
            format!("the copy on {} will no longer be eligible for activation", name(index))
        }
        ForceRisk::Newer(index, sequence) => format!(
            "the copy on {} has sequence {sequence}: messages stored only there will be lost",
            name(index)
        ),
        ForceRisk::Unavailable(index) => {
            format!("the copy on {} is unreachable and may be newer than the others", name(index))
        }
        ForceRisk::UnknownAge(index) => format!(
            "the copy on {} has no sequence and may be newer: messages stored only there will be \
             lost",
            name(index)
        ),
        ForceRisk::NoCandidate => "no reachable copy will be eligible for activation".to_owned(),
    }
}

/// Sets the sequence of an unused copy to `to`.
///
/// `node` defaults to this node. Requires `force` and `confirm`.
#[utoipa::path(put, path = "/activation/{journal}/local", request_body = CopyRequest,
    responses((status = 200, body = CopyChange), (status = 409), (status = 412)))]
async fn set_local(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let request: CopyRequest = cx.decode()?;
    let to = parse_sequence("to", request.to)?;
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    let (member, copy) = reachable_copy(&info, &target_node_name(&cx, &request.node))?;
    let risks = vec![LOCAL_SEQUENCE_RISK.to_owned()];
    let action = format!(
        "set the sequence of the copy of journal '{name}' on {} from {} to {to}",
        member.name, copy.state_file_summary
    );
    let record = copy.local_state().map_or(StateRecord::NONE, |local| local.record);
    record
        .with_sequence(to)
        .map_err(|error| ApiError::bad_request(format!("cannot {action}: {error}")))?;
    check_confirmed(&request, name, &action, &risks)?;
    let mut from = copy.state_file_summary.clone();
    if !request.dry_run {
        let amendment = CopyAmendment::SetSequence { to: to.get() };
        from = amend_copy(&cx, member, &info.journal.uid, amendment).await?;
        tracing::warn!(
            journal = %name, node = member.name, %from, to = %to, by = cx.actor.as_str(),
            "the local sequence was set by an operator"
        );
    }
    let (from, to) = (Some(from), Some(NumberOrText::Number(to.get())));
    Ok(ApiResponse::json(&CopyChange {
        from,
        to,
        ..CopyChange::new(&member.name, &request, risks)
    }))
}
