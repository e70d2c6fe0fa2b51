//! Status of the copies of named journals on a node.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::copy_state::{CopyState, LocalState, StateRecord};
use crate::register::Incarnation;
use crate::sequence::ActivationSequence;

/// A node's status for a named journal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JournalCopy {
    /// The journal's UID.
    pub uid: String,
    pub state: JournalState,
    /// The reason that the node is waiting, if any.
    pub reason: Option<String>,
    /// The local activation sequence, or the last one of a damaged or quarantined copy.
    pub sequence: Option<u64>,
    /// A human-readable summary of the state file.
    pub state_file_summary: String,
    /// Operations waiting to be confirmed; 0 unless the node is active.
    pub unconfirmed_operations: u64,
    /// Bytes not yet acknowledged by the backup; 0 unless the node is active.
    pub backup_lag_bytes: usize,
    /// Age of the oldest unacknowledged request, in milliseconds.
    pub backup_lag_ms: u64,
    pub state_file: StateFileStatus,
    /// The register incarnation that the local sequence belongs to, as 16 hexadecimal digits.
    pub incarnation: Option<String>,
    /// Whether the copy contains no data.
    pub empty: bool,
    /// Whether this node may perform the journal's first activation.
    pub initial_member: bool,
    /// Lease time in milliseconds, if this node holds the lock.
    pub lease_ms: Option<u64>,
    pub counts: CopyCounters,
    /// Saved copies, oldest first.
    pub saved: Vec<SavedCopy>,
}

/// The state of a named journal on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JournalState {
    #[default]
    Stopped,
    /// Comparing the copy with the coordinated sequence.
    Starting,
    /// No majority is reachable, or another node holds the lock.
    Waiting,
    /// Loading the queues.
    Loading,
    /// Serving a journal that has never had a backup.
    Unpaired,
    /// Serving a journal that is getting its first backup.
    Pairing,
    /// Incrementing the activation sequence in order to become active.
    Activating,
    /// Serving without a backup.
    ActiveUnreplicated,
    /// Serving, and sending the initial sync.
    ActiveSyncing,
    /// Serving. Confirms wait for the backup to acknowledge the end of the initial sync.
    ActiveFinishingSync,
    /// Serving with a backup that is in sync.
    ActiveReplicated,
    /// Incrementing the activation sequence after the loss of the backup. Confirms wait.
    Incrementing,
    /// Closing the queues.
    Closing,
    /// Waiting for the backup to become active after a switchover.
    AwaitingSuccessor,
    /// Searching for the active node.
    Discovering,
    /// Receiving the initial sync.
    Syncing,
    /// The backup, ready to take over.
    InSync,
    /// The copy is neither served nor overwritten.
    Blocked,
    /// A disk write failed, and the node is stopping.
    Failed,
}

impl fmt::Display for JournalState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A copy that was kept on disk when another copy replaced it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SavedCopy {
    /// The directory name, made of the sequence and an increasing number.
    pub name: String,
    /// The activation sequence, if the copy was valid.
    pub sequence: Option<u64>,
    /// A human-readable summary of the state file.
    pub state_file_summary: String,
    /// The register incarnation that the sequence belongs to.
    pub incarnation: Option<String>,
    /// Size on disk.
    pub bytes: u64,
}

/// A journal that exists on a node's disk but not in the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AbandonedJournalInfo {
    pub name: String,
    pub uid: String,
    /// The activation sequence, if the copy is valid.
    pub sequence: Option<u64>,
    /// A human-readable summary of the state file.
    pub state_file_summary: String,
    /// The number of declared queues; null if the declarations cannot be read.
    pub queues: Option<usize>,
    /// The error from reading the declarations, if any.
    pub reason: Option<String>,
}

/// The abandoned journals on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAbandonedJournals {
    pub node: String,
    pub journals: Vec<AbandonedJournalInfo>,
}

/// The status recorded in a copy's state file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StateFileStatus {
    /// There is no state file.
    #[default]
    None,
    /// The copy is complete.
    Valid,
    /// An initial sync is overwriting the copy.
    Syncing,
    /// Segments of the copy are missing or truncated.
    Damaged,
    /// The data directory was restored or copied, so the sequence cannot be trusted.
    Quarantined,
    /// The state file cannot be read.
    Unreadable,
}

/// Event counters of a journal on one node, since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyCounters {
    pub activations: u64,
    /// Repairs of this node's own uncommitted claim before an activation.
    pub own_claim_repairs: u64,
    /// Repairs of another node's uncommitted claim before an activation.
    pub peer_claim_repairs: u64,
    /// Sequence increments caused by the loss of the backup.
    pub backups_lost: u64,
    /// Takeover attempts, after losing the active node while in sync or after a switchover.
    pub takeovers: u64,
    /// Switchovers to the backup.
    pub switchovers: u64,
    /// Automatic switchovers to the primary. Included in `switchovers`.
    pub failbacks: u64,
    /// Deactivations caused by lease expiry.
    pub leases_lost: u64,
    /// Completed initial syncs.
    pub initial_syncs: u64,
}

/// The journal copies on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCopies {
    pub node: String,
    pub copies: Vec<JournalCopy>,
}

/// An operator's change to a copy. Only allowed while the copy is not in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyAmendment {
    /// Sets the local activation sequence.
    SetSequence { to: u64 },
    /// Marks the copy as valid regardless of its state file, with the sequence and incarnation that
    /// the register is about to adopt.
    Adopt {
        sequence: u64,
        incarnation: u64,
        /// Whether the operator was warned that the other node is unreachable. If not, a damaged
        /// copy is adopted only after that node's copy has been merged into it.
        #[serde(default)]
        may_skip_merge: bool,
    },
    /// Moves the copy to the saved copies, so that an initial sync can replace it.
    Discard,
    /// Replaces the copy with a saved copy.
    Restore {
        /// The directory name of the saved copy.
        name: String,
    },
}

impl JournalCopy {
    /// Whether the node serves the journal.
    pub fn is_serving(&self) -> bool {
        matches!(
            self.state,
            JournalState::Unpaired
                | JournalState::Pairing
                | JournalState::ActiveUnreplicated
                | JournalState::ActiveSyncing
                | JournalState::ActiveFinishingSync
                | JournalState::ActiveReplicated
        )
    }

    /// The copy's state for the activation protocol; `None` if the state file is unreadable.
    pub fn local_state(&self) -> Option<LocalState> {
        let sequence = self.sequence.and_then(ActivationSequence::new);
        let copy_state = match (self.state_file, sequence) {
            (StateFileStatus::None, _) => CopyState::None,
            (StateFileStatus::Valid, Some(sequence)) => CopyState::Valid(sequence),
            (StateFileStatus::Syncing, _) => CopyState::Syncing,
            (StateFileStatus::Damaged, sequence) => CopyState::Damaged(sequence),
            (StateFileStatus::Quarantined, sequence) => CopyState::Quarantined(sequence),
            (StateFileStatus::Valid, None) | (StateFileStatus::Unreadable, _) => return None,
        };
        let parse_incarnation = |text: &String| u64::from_str_radix(text, 16).ok().map(Incarnation);
        let incarnation = self.incarnation.as_ref().and_then(parse_incarnation);
        let record = StateRecord { state: copy_state, incarnation };
        Some(LocalState { record, is_empty: self.empty, is_initial_member: self.initial_member })
    }
}
