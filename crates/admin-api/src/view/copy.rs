//! Status of the copies of named journals on a node.

use journal_activation::copy_state::{CopyMark, CopyState, LocalState, StateRecord};
use journal_activation::register::{Adoption, FencingToken, Incarnation, Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use metadata::state::State;
use serde::{Deserialize, Serialize};

/// Reads a journal's register and lock holder from the metadata.
pub fn register_view(state: &State, uid: &str) -> RegisterView {
    let reading = state.coordination_view(uid);
    let register = reading.register.and_then(|register| Register::from_signed(register.value));
    let incarnation = reading.register.map_or(reading.cluster_id, |register| register.incarnation);
    let adopted = reading.register.and_then(|register| register.adopted).and_then(|adopted| {
        let sequence = Register::from_signed(adopted.value)?.sequence();
        Some(Adoption { incarnation: Incarnation(adopted.incarnation), sequence })
    });
    let holder = reading.lock_token.map(FencingToken);
    RegisterView { register, incarnation: Incarnation(incarnation), adopted, holder }
}

/// A node's status for a named journal. The field names are part of the HTTP API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalCopy {
    /// The journal's UID.
    pub uid: String,
    /// The driver's state, such as `active, replicated`.
    pub state: String,
    /// The reason that the node is waiting, if any.
    pub reason: Option<String>,
    /// The local activation sequence, if the copy is valid.
    pub sequence: Option<u64>,
    /// A human-readable summary of the state file.
    pub standing: String,
    /// Operations waiting to be confirmed; 0 unless the node is active.
    pub held: u64,
    /// Bytes not yet acknowledged by the backup; 0 unless the node is active.
    pub unanswered_bytes: usize,
    /// Age of the oldest unacknowledged request, in milliseconds.
    pub unanswered_ms: u64,
    pub file: StateFileStatus,
    /// The register incarnation that the local sequence belongs to, as 16 hexadecimal digits.
    pub incarnation: Option<String>,
    /// Whether the copy contains no data.
    pub vacant: bool,
    /// Whether this node may perform the journal's first activation.
    pub founder: bool,
    /// Lease time in milliseconds, if this node holds the lock.
    pub lease_ms: Option<u64>,
    pub counts: CopyCounters,
    /// Saved copies, oldest first.
    pub saved: Vec<SavedCopy>,
}

/// A copy that was kept on disk when another copy replaced it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedCopy {
    /// The directory name, made of the sequence and an increasing number.
    pub name: String,
    /// The activation sequence, if the copy was valid.
    pub sequence: Option<u64>,
    /// A human-readable summary of the state file.
    pub standing: String,
    /// The register incarnation that the sequence belongs to.
    pub incarnation: Option<String>,
    /// Size on disk.
    pub bytes: u64,
}

/// A journal that exists on a node's disk but not in the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbandonedJournalInfo {
    pub name: String,
    pub uid: String,
    /// The activation sequence, if the copy is valid.
    pub sequence: Option<u64>,
    /// A human-readable summary of the state file.
    pub standing: String,
    /// The number of declared queues; `None` if the declarations cannot be read.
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateFileStatus {
    /// There is no state file.
    #[default]
    None,
    /// The copy is complete.
    Valid,
    /// An initial sync is overwriting the copy.
    Copying,
    /// Segments of the copy are missing or truncated.
    Incomplete,
    /// The copy is marked: it may not activate, for a reason not listed here.
    #[serde(rename = "set_aside")]
    Quarantined,
    /// The state file cannot be read.
    Damaged,
}

/// Event counters of a journal on one node, since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyCounters {
    pub activations: u64,
    /// Repairs of this node's own uncommitted claim before an activation.
    pub self_repairs: u64,
    /// Repairs of another node's uncommitted claim before an activation.
    pub auto_repairs: u64,
    /// Sequence increments caused by the loss of the backup.
    pub detachments: u64,
    /// Takeover attempts, after losing the active node while in sync or after a switchover.
    pub takeovers: u64,
    /// Switchovers to the backup.
    pub hand_overs: u64,
    /// Automatic switchovers to the primary. Included in `hand_overs`.
    pub failbacks: u64,
    /// Deactivations caused by lease expiry.
    pub leases_lost: u64,
    /// Completed initial syncs.
    pub copies: u64,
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
    SetSequence {
        to: u64,
        /// Whether the operator accepted the risk of losing messages.
        forced: bool,
    },
    /// Marks the copy as valid regardless of its state file, with the sequence and incarnation that
    /// the register is about to adopt.
    Adopt { sequence: u64, incarnation: u64 },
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
        self.state.starts_with("active") || self.state == "single" || self.state == "pairing"
    }

    /// The copy's state for the activation protocol; `None` if the state file is unreadable.
    pub fn local_state(&self) -> Option<LocalState> {
        let sequence = self.sequence.and_then(ActivationSequence::new);
        let copy_state = match (self.file, sequence) {
            (StateFileStatus::None, _) => CopyState::Empty,
            (StateFileStatus::Valid, Some(sequence)) => CopyState::Valid(sequence),
            (StateFileStatus::Copying, _) => CopyState::Syncing,
            (StateFileStatus::Incomplete, sequence) => {
                CopyState::Marked(CopyMark::Damaged, sequence)
            }
            // The reason that the copy was marked does not matter here.
            (StateFileStatus::Quarantined, sequence) => {
                CopyState::Marked(CopyMark::Operator, sequence)
            }
            (StateFileStatus::Valid, None) | (StateFileStatus::Damaged, _) => return None,
        };
        let parse_incarnation = |text: &String| u64::from_str_radix(text, 16).ok().map(Incarnation);
        let incarnation = self.incarnation.as_ref().and_then(parse_incarnation);
        let record = StateRecord { state: copy_state, incarnation };
        Some(LocalState { record, is_empty: self.vacant, is_initial_member: self.founder })
    }
}
