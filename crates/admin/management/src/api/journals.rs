//! `/journals`: named journals, either on a single node or replicated as a pair.

use std::collections::BTreeSet;

use admin_api::body::journals::{CopyChange, CopyRequest, Journal, JournalRequest};
use admin_api::body::{NumberOrText, TargetNode};
use admin_api::request::{
    AbandonedDeclarations, AbandonedJournals, AmendCopy, JournalCopies, NodesExt as _,
    VerifyJournal,
};
use axum::http::StatusCode;
use journal_activation::class::CopyClass;
use journal_activation::copy_state::{CopyState, LocalState, StateRecord};
use journal_activation::force::ForcedSequence;
use journal_activation::register::{Incarnation, Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::{AbandonedJournalInfo, CopyAmendment, JournalCopy};
use metadata::command::{Command, JournalChange};
use metadata::declarations::Declarations;
use metadata::objects::journal;
use metadata::state::State;
use model::address::short_node_name;
use model::id::NodeId;
use serde::Serialize;
use utoipa::ToSchema;

use super::access::Access;
use super::activation::{self, describe_risk};
use super::confirmation::check_confirmed;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;
use crate::journals::{JournalInfo, JournalMember, node_name_matches};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Monitoring, handler!(list)),
        Route::new(Access::Monitoring, handler!(get)),
        Route::new(Access::Administrator, handler!(put)),
        Route::new(Access::Administrator, handler!(delete)),
        Route::new(Access::Administrator, handler!(set_backup)),
        Route::new(Access::Administrator, handler!(remove_backup)),
        Route::new(Access::Monitoring, handler!(list_abandoned)),
        Route::new(Access::Administrator, handler!(adopt)),
        Route::new(Access::Administrator, handler!(restore)),
        Route::new(Access::Administrator, handler!(discard)),
    ]
}

/// A journal that exists on the disk of `node`, but not in the metadata.
#[derive(Debug, Serialize, ToSchema)]
struct AbandonedJournal<'a> {
    node: &'a str,
    #[serde(flatten)]
    journal: &'a AbandonedJournalInfo,
}

/// Lists named journals.
#[utoipa::path(get, path = "/journals", params(list::ListParams),
    responses((status = 200, body = Vec<Journal>)))]
async fn list(cx: RequestContext) -> ApiResult {
    list::respond(cx.state.journals().map(|journal| describe(&cx, journal)), &cx.query)
}

/// Returns a journal.
#[utoipa::path(get, path = "/journals/{name}", params(list::ItemParams),
    responses((status = 200, body = Journal)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let journal = cx.state.journal(name).ok_or_else(|| ApiError::missing("Journal", name))?;
    Ok(list::respond_one(describe(&cx, journal), &cx.query))
}

/// Creates a journal on `node` (default: this node) and, for a journal pair, on `backup`.
#[utoipa::path(put, path = "/journals/{name}", request_body = JournalRequest,
    responses((status = 201), (status = 204)))]
async fn put(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let names = cx.node.node_names();
    let JournalRequest { node, backup } = cx.decode()?;
    let node = resolve_node(&cx, &target_node_name(&cx, &node.unwrap_or_default()))?;
    let backup = match backup.as_deref().unwrap_or_default() {
        "" => NodeId(0),
        node_name => resolve_node(&cx, node_name)?,
    };
    if let Some(existing) = cx.state.journal(name) {
        // Repeating an equivalent request succeeds.
        let other = existing.peer_of(existing.home()).unwrap_or(NodeId(0));
        if backup == other && existing.is_on(node) {
            return Ok(ApiResponse::for_put(false));
        }
        return Err(ApiError::bad_request(format!(
            "journal '{name}' already exists on {}",
            existing.nodes().map(|node| names.name_of(node)).collect::<Vec<_>>().join(" and ")
        )));
    }
    let create = JournalChange::Create {
        name: name.into(),
        uid: format!("{:032x}", rand::random::<u128>()).into(),
        node: node.0,
        backup: backup.0,
        incarnation: rand::random(),
    };
    let is_new = cx.submit(Command::ChangeJournal(create)).await?;
    Ok(ApiResponse::for_put(is_new))
}

/// Deletes a journal, which must have no queues.
#[utoipa::path(delete, path = "/journals/{name}", responses((status = 204)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    change(&cx, JournalChange::Delete { name: name.into() }).await
}

/// Makes `node` the backup of a journal.
#[utoipa::path(put, path = "/journals/{name}/backup", request_body = TargetNode,
    responses((status = 204)))]
async fn set_backup(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = resolve_node(&cx, &cx.decode::<TargetNode>()?.node)?;
    change(&cx, JournalChange::SetBackup { name: name.into(), node: node.0 }).await
}

/// Removes the backup of a journal.
///
/// Unless `force=true`, fails if the active node cannot read or repair one of its messages.
#[utoipa::path(delete, path = "/journals/{name}/backup", params(("force" = Option<bool>, Query)),
    responses((status = 204), (status = 412)))]
async fn remove_backup(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    // The metadata names a failed node as active until the backup has taken over.
    let info = fetch_info(&cx, &cx.state, name).await?;
    let is_served = info.active_member().is_some_and(|member| member.node == info.journal.home());
    let has_two_copies = info.journal.paired && info.journal.backup.0 != 0;
    if has_two_copies && !is_served {
        return Err(ApiError::bad_request(format!(
            "cannot remove the backup of journal '{name}': no node serves it, so the backup may \
             have the only usable copy. Wait for the failover, or start the active node"
        )));
    }
    if has_two_copies && !cx.query.is_true("force") {
        verify_copy(&cx, info.journal, info.journal.home()).await?;
        cx.node.sync_metadata().await?;
        if cx.node.state().journal(name).is_some_and(|now| now.home() != info.journal.home()) {
            let reason = format!("journal '{name}' has just failed over; repeat the request");
            return Err(ApiError::unavailable(reason));
        }
    }
    change(&cx, JournalChange::RemoveBackup { name: name.into() }).await
}

/// Fails with 412 unless `node` serves the journal and can read all its messages.
pub(super) async fn verify_copy(
    cx: &RequestContext,
    journal: &journal::Journal,
    node: NodeId,
) -> ApiResult<()> {
    cx.node.call(node, VerifyJournal { uid: journal.uid.to_string() }).await.map_err(|refusal| {
        ApiError::precondition_failed(format!(
            "failed to verify the copy of journal '{}' on {}, which would be the only one: {}; \
             let both nodes run until they are in sync, or use --force to accept a loss",
            journal.name,
            cx.node.node_names().name_of(node),
            ApiError::from(refusal).reason
        ))
    })
}

/// Lists the journals that exist on disk but not in the metadata.
#[utoipa::path(get, path = "/abandoned-journals", params(list::ListParams),
    responses((status = 200, body = Vec<AbandonedJournal<'_>>)))]
async fn list_abandoned(cx: RequestContext) -> ApiResult {
    let reports = cx.node.collect(AbandonedJournals).await;
    let rows = reports.iter().flat_map(|report| {
        report.journals.iter().map(|journal| AbandonedJournal { node: &report.node, journal })
    });
    list::respond(rows, &cx.query)
}

/// Looks up a journal and asks all nodes for the status of its copies.
pub(super) async fn fetch_info<'s>(
    cx: &RequestContext,
    state: &'s State,
    name: &str,
) -> ApiResult<JournalInfo<'s>> {
    let journal = state.journal(name).ok_or_else(|| ApiError::missing("Journal", name))?;
    let reports = cx.node.collect(JournalCopies).await;
    Ok(JournalInfo::new(state, &cx.node.node_names(), &reports, journal))
}

/// Returns the copy on `node`. Fails if the node has no copy or did not respond.
pub(super) fn reachable_copy<'s>(
    info: &'s JournalInfo<'_>,
    node: &str,
) -> ApiResult<(&'s JournalMember, &'s JournalCopy)> {
    let member = info.members.iter().find(|member| member.matches_name(node)).ok_or_else(|| {
        ApiError::bad_request(format!("{node} has no copy of journal '{}'", info.journal.name))
    })?;
    let unreachable = || ApiError::unavailable(format!("{} did not respond", member.name));
    Ok((member, member.copy.as_ref().ok_or_else(unreachable)?))
}

/// Like [`reachable_copy`], but also fails if the journal is active or locked.
fn unlocked_copy<'s>(
    state: &State,
    info: &'s JournalInfo<'_>,
    node: &str,
) -> ApiResult<&'s JournalMember> {
    let (member, _) = reachable_copy(info, node)?;
    let is_locked = state.lock(&info.journal.uid).is_some_and(|lock| lock.holder.is_some());
    if is_locked || info.active_member().is_some() {
        return Err(locked_error(format!(
            "journal '{}' is active or being activated; stop the node that holds its lock first",
            info.journal.name
        )));
    }
    Ok(member)
}

fn locked_error(reason: String) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "locked", reason)
}

/// The `node` of a request, or this node if that is empty.
pub(super) fn target_node_name(cx: &RequestContext, node: &str) -> String {
    if node.is_empty() { cx.node.stats().name } else { node.to_owned() }
}

/// Modifies a copy and returns a description of its previous state. Fails with 409 if the copy is
/// in use.
pub(super) async fn amend_copy(
    cx: &RequestContext,
    member: &JournalMember,
    uid: &str,
    amendment: CopyAmendment,
) -> ApiResult<String> {
    cx.node.call(member.node, AmendCopy { uid: uid.to_owned(), amendment }).await.map_err(
        |refusal| {
            let error = ApiError::from(refusal);
            if error.status == StatusCode::BAD_REQUEST { locked_error(error.reason) } else { error }
        },
    )
}

/// Adopts a copy of a journal.
///
/// For a journal in the metadata, makes the copy on `node` authoritative regardless of its state
/// file. For an abandoned journal, registers it again together with the queues declared in it.
/// Requires `force` and `confirm`.
#[utoipa::path(post, path = "/journals/{name}/adopt", request_body = CopyRequest,
    responses((status = 200, body = CopyChange), (status = 409), (status = 412)))]
async fn adopt(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let request: CopyRequest = cx.decode()?;
    cx.node.sync_metadata().await?;
    let state = cx.node.state();
    if state.journal(name).is_none() {
        return adopt_abandoned(&cx, &state, name, &request).await;
    }
    let info = fetch_info(&cx, &state, name).await?;
    let view = info.view.ok_or_else(|| {
        ApiError::bad_request(format!(
            "journal '{name}' is already registered and never had a backup: there is nothing to \
             adopt"
        ))
    })?;
    let node = target_node_name(&cx, &request.node);
    let member = unlocked_copy(&state, &info, &node)?;
    let other = info.members.iter().find(|other| other.node != member.node);
    if let Some(other) = other.filter(|other| member.is_partial() && other.is_damaged()) {
        return Err(ApiError::bad_request(format!(
            "cannot adopt the copy of journal '{name}' on {}: it has not finished its initial \
             sync. Adopt the damaged copy on {}, which merges both, or stop that node to continue \
             without its messages",
            member.name, other.name
        )));
    }
    let record = member.local_state().map(|local| local.record);
    // A valid copy keeps its sequence and incarnation, so it stays comparable with other copies. A
    // copy that is not valid shares no known history and gets a new incarnation. The state file is
    // written first, so a retry after an interruption finds the same values.
    let recorded = match record {
        Some(StateRecord { state: CopyState::Valid(sequence), incarnation }) => {
            incarnation.map(|incarnation| (sequence, incarnation))
        }
        _ => None,
    };
    let (to, adopted_incarnation) = recorded.unwrap_or_else(|| {
        let known = view.register.map(Register::sequence).or_else(|| record?.state.last_sequence());
        let first = ActivationSequence::ZERO.next();
        (known.map_or(first, |known| known.max(first)), Incarnation(rand::random()))
    });
    let force =
        ForcedSequence { to, adopted_incarnation, incarnation: Incarnation(rand::random()) };
    let mut risks = risks_of_promoting(&info, member, &view, &force);
    let copy_state = member.copy.as_ref().map_or("", |copy| copy.state_file_summary.as_str());
    if member.is_partial() {
        risks.push(format!(
            "the copy on {} has not finished its initial sync: all messages that it has not \
             received will be lost; a saved copy may have more (leveretctl journal restore_copy)",
            member.name
        ));
    } else if recorded.is_none() {
        risks.push(format!(
            "the copy on {} may be incomplete (state file: {copy_state})",
            member.name
        ));
    }
    let needs_merge = record.is_none() || member.is_damaged();
    let unmerged = other.filter(|other| needs_merge && other.copy.is_none());
    if let Some(other) = unmerged {
        risks.push(format!(
            "the copy on {} is unreachable and cannot be merged: messages that are intact only \
             there will be lost; start that node first to keep them",
            other.name
        ));
    }
    let action = format!("adopt the copy of journal '{name}' on {}", member.name);
    check_confirmed(&request, name, &action, &risks)?;
    if !request.dry_run {
        let amendment = CopyAmendment::Adopt {
            sequence: to.get(),
            incarnation: adopted_incarnation.0,
            may_skip_merge: unmerged.is_some(),
        };
        amend_copy(&cx, member, &info.journal.uid, amendment).await?;
        activation::force_register(&cx, &info.journal.uid, &view, &force).await?;
        tracing::warn!(
            journal = %name, node = member.name, sequence = %to, by = cx.actor.as_str(), ?risks,
            "a copy was adopted by an operator"
        );
    }
    let (from, to) = (Some(copy_state.to_owned()), Some(NumberOrText::Number(to.get())));
    Ok(ApiResponse::json(&CopyChange {
        from,
        to,
        ..CopyChange::new(&member.name, &request, risks)
    }))
}

/// Describes the risks of `force` once the copy of `member` has the forced sequence.
fn risks_of_promoting(
    info: &JournalInfo<'_>,
    member: &JournalMember,
    view: &RegisterView,
    force: &ForcedSequence,
) -> Vec<String> {
    let incarnation = Some(force.adopted_incarnation);
    let record = StateRecord { state: CopyState::Valid(force.to), incarnation };
    let promoted = Some(LocalState { record, is_empty: false, is_initial_member: false });
    let copies = info.members.iter().zip(info.local_states());
    let states: Vec<_> =
        copies.map(|(other, old)| if other.node == member.node { promoted } else { old }).collect();
    force.risks(view, &states).iter().map(|risk| describe_risk(info, risk)).collect()
}

/// Recreates the metadata of an abandoned journal from the declarations stored with its copy.
async fn adopt_abandoned(
    cx: &RequestContext,
    state: &State,
    name: &str,
    request: &CopyRequest,
) -> ApiResult {
    let (node, uid) = (&request.node, request.uid.as_deref().unwrap_or_default());
    let reports = cx.node.collect(AbandonedJournals).await;
    let copies: Vec<(&str, &AbandonedJournalInfo)> = reports
        .iter()
        .flat_map(|report| {
            report.journals.iter().map(move |journal| (report.node.as_str(), journal))
        })
        .filter(|(_, journal)| journal.name == name && (uid.is_empty() || journal.uid == uid))
        .collect();
    let uids: BTreeSet<&str> = copies.iter().map(|(_, journal)| journal.uid.as_str()).collect();
    if uids.len() > 1 {
        let uids: Vec<&str> = uids.into_iter().collect();
        return Err(ApiError::bad_request(format!(
            "found several journals named '{name}' on disk; specify the uid, one of {}",
            uids.join(", ")
        )));
    }
    let is_selected = |node_name: &str| node.is_empty() || node_name_matches(node_name, node);
    let chosen = copies
        .iter()
        .filter(|(node_name, _)| is_selected(node_name))
        .max_by_key(|(_, copy)| copy.sequence);
    let Some((node_name, chosen)) = chosen else { return Err(ApiError::not_found()) };
    let id = resolve_node(cx, node_name)?;
    let mut risks = vec![format!(
        "without its metadata, the cluster cannot verify that the copy on {node_name} is current \
         and intact: any confirmed messages that it lacks or cannot read will be lost"
    )];
    for (other, copy) in &copies {
        if copy.sequence > chosen.sequence {
            let sequence = copy.sequence.unwrap_or_default();
            risks.push(format!(
                "the copy on {other} has sequence {sequence}: messages stored only there will be \
                 lost"
            ));
        } else if copy.sequence.is_none() && other != node_name {
            risks.push(format!(
                "the copy on {other} may be newer (state file: {}): messages stored only there \
                 will be lost",
                copy.state_file_summary
            ));
        }
    }
    if chosen.sequence.is_none() {
        risks.push(format!(
            "the copy on {node_name} may be incomplete (state file: {})",
            chosen.state_file_summary
        ));
    }
    let others = cx.node.other_nodes().into_iter().map(|other| (other.name, other.running));
    for (other, is_running) in others.chain([(cx.node.stats().name, true)]) {
        if !is_running || reports.iter().all(|report| report.node != other) {
            risks.push(format!(
                "{other} is unreachable or cannot list its journals, and may have a newer copy"
            ));
        }
    }
    let text = cx.node.call(id, AbandonedDeclarations { uid: chosen.uid.clone() }).await?;
    let declarations = Declarations::decode(text.as_bytes())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    if *declarations.uid != *chosen.uid || *declarations.name != *name {
        let reason = "the declarations stored with the copy belong to another journal";
        return Err(ApiError::bad_request(reason));
    }
    check_confirmed(
        request,
        name,
        &format!("adopt abandoned journal '{name}' from {node_name}"),
        &risks,
    )?;
    if !request.dry_run {
        for command in declarations.restore_commands(state, id.0) {
            cx.submit(command).await?;
        }
        tracing::warn!(
            journal = %name, node = node_name, by = cx.actor.as_str(), ?risks,
            "an abandoned journal was adopted by an operator"
        );
    }
    Ok(ApiResponse::json(&CopyChange {
        uid: Some(chosen.uid.clone()),
        sequence: chosen.sequence,
        queues: Some(declarations.queues.len()),
        bindings: Some(declarations.bindings.len()),
        ..CopyChange::new(node_name, request, risks)
    }))
}

/// Replaces the copy on `node` with the saved copy that has `sequence`.
///
/// The restored copy becomes authoritative. Requires `force` and `confirm`.
#[utoipa::path(post, path = "/journals/{name}/restore-copy", request_body = CopyRequest,
    responses((status = 200, body = CopyChange), (status = 409), (status = 412)))]
async fn restore(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let request: CopyRequest = cx.decode()?;
    let to = activation::parse_sequence("sequence", request.sequence)?;
    cx.node.sync_metadata().await?;
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    let view = info.view.ok_or_else(|| {
        ApiError::bad_request(format!(
            "journal '{name}' never had a backup, so it has no saved copies"
        ))
    })?;
    let node = target_node_name(&cx, &request.node);
    let member = unlocked_copy(&state, &info, &node)?;
    let saved = member.copy.as_ref().map_or_default(|copy| copy.saved.as_slice());
    // If several match, use the most recently saved copy.
    let saved_copy = saved.iter().rev().find(|copy| copy.sequence == Some(to.get()));
    let local = member.local_state().map(|local| local.record);
    let adopted_incarnation = match (saved_copy, local) {
        (Some(saved_copy), _) => {
            let incarnation = saved_copy.incarnation.as_ref();
            Incarnation(
                incarnation.and_then(|text| u64::from_str_radix(text, 16).ok()).unwrap_or(0),
            )
        }
        // An earlier attempt restored the copy but was interrupted before it set the register.
        (None, Some(StateRecord { state: CopyState::Valid(sequence), incarnation }))
            if sequence == to =>
        {
            incarnation.unwrap_or(Incarnation(0))
        }
        (None, _) => {
            let available: Vec<&str> = saved.iter().map(|copy| copy.name.as_str()).collect();
            return Err(ApiError::bad_request(format!(
                "no saved copy with sequence {to} on {} (available: {})",
                member.name,
                if available.is_empty() { "none".to_owned() } else { available.join(", ") }
            )));
        }
    };
    let force =
        ForcedSequence { to, adopted_incarnation, incarnation: Incarnation(rand::random()) };
    let mut risks = risks_of_promoting(&info, member, &view, &force);
    risks.push(match saved_copy {
        Some(saved_copy) => format!(
            "all messages confirmed after copy {} ({} bytes) was last in sync will be lost",
            saved_copy.name, saved_copy.bytes
        ),
        None => format!("all messages confirmed after sequence {to} will be lost"),
    });
    let action = format!("restore a saved copy of journal '{name}' on {}", member.name);
    check_confirmed(&request, name, &action, &risks)?;
    let copy = saved_copy.map(|saved_copy| saved_copy.name.clone());
    let mut from = member.copy.as_ref().map(|copy| copy.state_file_summary.clone());
    if !request.dry_run {
        if let Some(saved_copy) = saved_copy {
            let amendment = CopyAmendment::Restore { name: saved_copy.name.clone() };
            from = Some(amend_copy(&cx, member, &info.journal.uid, amendment).await?);
        }
        activation::force_register(&cx, &info.journal.uid, &view, &force).await?;
        tracing::warn!(
            journal = %name, node = member.name, copy, by = cx.actor.as_str(), ?risks,
            "a saved copy was restored by an operator"
        );
    }
    let change = CopyChange::new(&member.name, &request, risks);
    let to = Some(NumberOrText::Number(to.get()));
    Ok(ApiResponse::json(&CopyChange { copy, from, to, ..change }))
}

/// Discards the unused copy on `node`, which then runs an initial sync from the active node.
///
/// Requires `force` and `confirm`.
#[utoipa::path(post, path = "/journals/{name}/discard-copy", request_body = CopyRequest,
    responses((status = 200, body = CopyChange), (status = 409), (status = 412)))]
async fn discard(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let request: CopyRequest = cx.decode()?;
    cx.node.sync_metadata().await?;
    let state = cx.node.state();
    let info = fetch_info(&cx, &state, name).await?;
    let node = target_node_name(&cx, &request.node);
    let (member, copy) = reachable_copy(&info, &node)?;
    let mut risks = Vec::new();
    if info.may_activate(member) {
        risks.push(format!("the copy on {} is eligible for activation", member.name));
    } else if info.active_member().is_none() {
        risks.push(format!(
            "the journal has no active node: the copy on {} may be the only remaining copy",
            member.name
        ));
    } else if let Some(CopyClass::Blocked(reason)) = member.class {
        risks.push(format!(
            "the copy on {} is blocked ({reason}): messages stored only there will be lost",
            member.name
        ));
    }
    let action = format!("discard the copy of journal '{name}' on {}", member.name);
    check_confirmed(&request, name, &action, &risks)?;
    let mut from = copy.state_file_summary.clone();
    if !request.dry_run {
        from = amend_copy(&cx, member, &info.journal.uid, CopyAmendment::Discard).await?;
        tracing::warn!(
            journal = %name, node = member.name, %from, by = cx.actor.as_str(),
            "a copy was discarded by an operator"
        );
    }
    let (from, to) = (Some(from), Some(NumberOrText::new(None, "none")));
    Ok(ApiResponse::json(&CopyChange {
        from,
        to,
        ..CopyChange::new(&member.name, &request, risks)
    }))
}

async fn change(cx: &RequestContext, change: JournalChange) -> ApiResult {
    cx.submit(Command::ChangeJournal(change)).await?;
    Ok(ApiResponse::NoContent)
}

/// Looks up a node by name, ignoring any `prefix@`.
fn resolve_node(cx: &RequestContext, name: &str) -> ApiResult<NodeId> {
    let node_id = cx.state.node_by_name(short_node_name(name)).map(|node| node.id);
    node_id
        .ok_or_else(|| ApiError::bad_request(format!("there is no node '{name}' in the cluster")))
}

fn describe(cx: &RequestContext, journal: &journal::Journal) -> Journal {
    let names = cx.node.node_names();
    let name = |node: NodeId| names.name_of(node).to_owned();
    let register = cx.state.coordination_view(&journal.uid).register;
    Journal {
        name: journal.name.to_string(),
        uid: journal.uid.to_string(),
        active: journal.active.map(|served| name(NodeId(served.node))).filter(|active| {
            !cx.node.other_nodes().iter().any(|other| other.name == *active && !other.running)
        }),
        backup: journal.peer_of(journal.home()).map(name),
        nodes: journal.nodes().map(name).collect(),
        paired: journal.paired,
        coordinated_sequence: register.map(|register| register.value),
        queues: cx.state.queues_in_journal(&journal.name).count(),
        term: journal.term,
        here: cx.node.journal_copies().into_iter().find(|copy| *copy.uid == *journal.uid),
    }
}
