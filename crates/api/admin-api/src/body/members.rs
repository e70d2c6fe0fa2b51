//! The members and leaders of quorum queues and streams.

use metadata::objects::queue::Queue;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::NumberOrText;
use crate::response;
use crate::view::raft::{MemberReport, RaftMember};

response! {
    /// The Raft status of a member. If it is `noproc` or `nodedown`, the other values are empty
    /// strings.
    #[derive(Deserialize)]
    pub struct QuorumMember(report: &MemberReport, warning: Option<&str>) {
        #[serde(rename = "Node Name")]
        node: String = report.node.clone(),
        /// `leader`, `follower`, `lost`, `failed`, `damaged`, `disk_full`, `noproc` or `nodedown`.
        #[serde(rename = "Raft State")]
        state: String = report.member.map_or_else(str::to_owned, |member| member.state().into()),
        /// `voter`, `promotable` or `unknown`.
        #[serde(rename = "Membership")]
        membership: String = report.member.map_or("", |member| member.role.membership()).into(),
        #[serde(rename = "Term")]
        term: NumberOrText = number(report, |member| member.term),
        #[serde(rename = "Last Log Index")]
        last_index: NumberOrText = number(report, |member| member.last_index),
        #[serde(rename = "Last Log Term")]
        last_term: NumberOrText = number(report, |member| member.last_term),
        #[serde(rename = "Last Written")]
        last_written: NumberOrText = number(report, |member| member.last_index),
        #[serde(rename = "Last Applied")]
        applied_index: NumberOrText = number(report, |member| member.applied_index),
        #[serde(rename = "Commit Index")]
        commit_index: NumberOrText = number(report, |member| member.commit_index),
        #[serde(rename = "Snapshot Index")]
        snapshot_index: NumberOrText = number(report, |member| member.snapshot_index),
        #[serde(rename = "Machine Version")]
        machine_version: Value =
            report.member.map_or("".into(), |member| member.machine_version.into()),
        #[serde(rename = "Hibernated")]
        hibernated: Value = report.member.map_or("".into(), |member| member.hibernated.into()),
    } optional {
        /// Why a voter cannot acknowledge: `lagging`, `disk_full` or `disk_stalled`.
        #[serde(rename = "Warning")]
        warning: String = warning.map(str::to_owned),
    }
}

fn number(report: &MemberReport, read: fn(RaftMember) -> u64) -> NumberOrText {
    NumberOrText::new(report.member.ok().map(read), "")
}

/// The member to add.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"node": "leveret@b"})))]
pub struct AddMemberRequest {
    pub node: String,
    /// `promotable` or `voter`, which are equivalent: a member joins as a learner, and is promoted
    /// before the response.
    pub membership: Option<String>,
}

/// The member to remove, or the one to keep in a forced shrink.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"node": "leveret@b", "force": true})))]
pub struct MemberRequest {
    /// A node name. A removal also accepts the ID of a forgotten node as 16 hexadecimal digits.
    pub node: String,
    /// Skips the safety checks, which can lose confirmed messages.
    #[serde(default)]
    pub force: bool,
}

/// How to remove the members of a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ShrinkRequest {
    /// Skips the safety checks, which can lose confirmed messages.
    #[serde(default)]
    pub force: bool,
}

/// Selects quorum queues and streams by regular expressions. All match by default.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"queue_pattern": "^orders"})))]
pub struct QueueSelection {
    pub vhost_pattern: Option<String>,
    pub queue_pattern: Option<String>,
}

/// The queues to shrink by force.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"queue_pattern": "^orders", "force": true})))]
pub struct ForceShrinkRequest {
    #[serde(flatten)]
    pub queues: QueueSelection,
    /// Must be true: messages stored only on the other members are lost.
    #[serde(default)]
    pub force: bool,
}

/// The queues to add members to.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"count": 3})))]
pub struct GrowRequest {
    #[serde(flatten)]
    pub queues: QueueSelection,
    /// `all`, the default, or `even` for only the queues with an even member count.
    pub strategy: Option<String>,
    /// `promotable` or `voter`, which are equivalent.
    pub membership: Option<String>,
    /// The target number of members. Required unless the path names a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
}

response! {
    /// The outcome of a bulk operation for one queue.
    #[derive(Deserialize)]
    pub struct QueueResult(queue: &Queue, error: Option<&str>) {
        vhost: String = queue.vhost.to_string(),
        name: String = queue.name.to_string(),
        /// `ok`, `lost`, or text that begins with `error: `.
        result: String = error.map_or_else(|| "ok".to_owned(), |error| format!("error: {error}")),
    } optional {
        /// The member count after a membership change; `?` if unknown.
        size: NumberOrText,
    }
}

impl QueueResult {
    pub fn is_ok(&self) -> bool {
        self.result == "ok"
    }
}

/// The distribution of leaders after a rebalance.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RebalanceResult {
    pub nodes: Vec<LeaderCount>,
    /// Leadership transfers that failed.
    pub failed: usize,
}

/// The number of queues that a node leads.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LeaderCount {
    #[serde(rename = "Node name")]
    pub node: String,
    #[serde(rename = "Number of quorum queues")]
    pub count: u64,
}

response! {
    /// Whether a node has started a reconciliation pass.
    #[derive(Deserialize)]
    pub struct ReconciliationResult(node: &str, error: Option<String>) {
        node: String = node.to_owned(),
        /// `ok` or `error`.
        result: String = if error.is_some() { "error" } else { "ok" }.into(),
    } optional {
        reason: String = error,
    }
}
