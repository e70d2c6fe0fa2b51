//! Named journals and their activation.

use journal_activation::status::{JournalCopy, JournalState};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::NumberOrText;
use crate::response;

/// A named journal.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Journal {
    pub name: String,
    pub uid: String,
    /// The nodes that have a copy.
    pub nodes: Vec<String>,
    /// The active node according to the metadata, unless it is down or cut off.
    pub active: Option<String>,
    pub backup: Option<String>,
    /// Whether the journal has ever had a backup.
    pub paired: bool,
    /// Negative while a claim is open.
    pub coordinated_sequence: Option<i64>,
    pub queues: usize,
    /// Increases whenever a node begins to serve the journal.
    pub term: u64,
    /// The copy on the node that answered.
    pub here: Option<JournalCopy>,
}

/// The nodes of a new journal.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"node": "leveret@a", "backup": "leveret@b"})))]
pub struct JournalRequest {
    /// Defaults to the node that receives the request.
    pub node: Option<String>,
    /// The second node of a journal pair.
    pub backup: Option<String>,
}

/// Which copies of a journal may serve it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Activation {
    pub journal: String,
    pub uid: String,
    pub health: JournalHealth,
    /// The status in one line, with the action to take if the journal is down.
    pub summary: String,
    /// Whether the journal has ever had a backup.
    pub paired: bool,
    /// Negative while a claim is open.
    pub coordinated_sequence: Option<i64>,
    pub claim_open: bool,
    /// 16 hexadecimal digits.
    pub incarnation: Option<String>,
    pub adopted: Option<AdoptedCopy>,
    pub lock: Option<JournalLock>,
    pub copies: Vec<ActivationCopy>,
}

/// The overall status of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JournalHealth {
    /// Active, and the backup, if configured, is in sync.
    Healthy,
    /// Active, but the backup is not in sync.
    Degraded,
    /// Inactive, but a copy is eligible for activation.
    Starting,
    /// Inactive, and no reachable copy is eligible for activation.
    Down,
}

/// The copy that an operator made authoritative.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct AdoptedCopy {
    pub sequence: u64,
    pub incarnation: String,
}

/// The holder of a journal's lock.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct JournalLock {
    pub node: String,
    /// The fencing token.
    pub token: u64,
    /// In milliseconds.
    pub lease: u64,
}

/// One copy of a journal.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ActivationCopy {
    pub node: String,
    /// Whether the node reported its copy.
    pub running: bool,
    pub serves: bool,
    /// Whether the copy is eligible for activation.
    pub may_activate: bool,
    /// Why the copy does not serve.
    pub wait_reason: Option<String>,
    /// How the copy compares with the coordinated sequence: `in_sync`, `in_sync_own_claim`,
    /// `in_sync_peer_claim`, `stale`, `blank`, `incomplete` or `blocked`.
    pub class: Option<String>,
    pub state: Option<JournalState>,
    pub local_sequence: Option<u64>,
    pub incarnation: Option<String>,
    pub state_file_summary: Option<String>,
    /// The copy as its node reports it.
    pub details: Option<JournalCopy>,
}

/// A change to a copy. One that may lose messages fails with 412 unless it has `force` and
/// `confirm`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(examples(json!({"node": "leveret@b", "to": 1, "sequence": 1, "dry_run": true})))]
pub struct CopyRequest {
    /// The node of the copy.
    pub node: String,
    pub force: bool,
    /// The name of the journal.
    pub confirm: String,
    /// Reports the effect without changing anything.
    pub dry_run: bool,
    /// To set an activation sequence: its new value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// To restore a saved copy: its activation sequence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// To adopt one of several abandoned journals with the same name: its UID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
}

response! {
    /// The effect of a change to a copy.
    #[derive(Deserialize)]
    pub struct CopyChange(node: &str, request: &CopyRequest, risks: Vec<String>) {
        node: String = node.to_owned(),
        /// False for a dry run.
        done: bool = !request.dry_run,
        risks: Vec<String> = risks,
    } optional {
        /// The previous state of the copy.
        from: String,
        /// The new sequence, or `none` for a discarded copy.
        to: NumberOrText,
        /// The name of the restored copy.
        copy: String,
        /// The UID of an abandoned journal.
        uid: String,
        /// The sequence of an abandoned journal, if its copy is valid.
        sequence: u64,
        /// The number of queues in an abandoned journal.
        queues: usize,
        /// The number of bindings in an abandoned journal.
        bindings: usize,
    }
}

/// The effect of setting a coordinated sequence.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct SequenceChange {
    /// False for a dry run.
    pub done: bool,
    pub risks: Vec<String>,
    pub from: Option<i64>,
    pub to: u64,
    pub copies: Vec<ClassChange>,
}

/// The `class` of a copy before and after a change.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ClassChange {
    pub node: String,
    pub before: Option<String>,
    pub after: Option<String>,
}
