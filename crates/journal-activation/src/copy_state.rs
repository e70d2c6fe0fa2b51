//! The locally recorded state of a journal copy.

use std::fmt;

use crate::register::Incarnation;
use crate::sequence::ActivationSequence;

/// The state of a copy according to its state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CopyState {
    /// There is no state file: the copy is new or of unknown origin.
    Empty,
    /// The copy is complete at this sequence. 0 occurs only before the first activation.
    Valid(ActivationSequence),
    /// An initial sync has started. The copy is unusable until it completes.
    Syncing,
    /// The copy is excluded from activation. Except for [`CopyMark::Damaged`], only an operator can
    /// clear the mark.
    Marked(CopyMark, Option<ActivationSequence>),
}

/// The reason a copy is excluded from activation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CopyMark {
    /// The data directory was restored or copied, and the node has since been given a new identity.
    Reincarnated,
    /// Segments are missing or truncated. The copy is replaced from the active node.
    Damaged,
    /// An operator marked the copy.
    Operator,
}

/// The content of the state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StateRecord {
    pub state: CopyState,
    /// The register incarnation that the sequence belongs to. `None` before a register exists.
    pub incarnation: Option<Incarnation>,
}

/// The local inputs for classifying a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LocalState {
    pub record: StateRecord,
    /// Whether the journal contains no records.
    pub is_empty: bool,
    /// Whether this node incarnation is designated to activate the journal first.
    pub is_initial_member: bool,
}

impl StateRecord {
    /// The record of a node without a state file.
    pub const NONE: Self = Self { state: CopyState::Empty, incarnation: None };
}

impl CopyState {
    /// The activation sequence, if the copy is valid.
    pub fn sequence(self) -> Option<ActivationSequence> {
        match self {
            Self::Valid(sequence) => Some(sequence),
            Self::Empty | Self::Syncing | Self::Marked(..) => None,
        }
    }
}

impl fmt::Display for CopyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("none"),
            Self::Valid(sequence) => write!(f, "{sequence}"),
            Self::Syncing => f.write_str("being copied"),
            Self::Marked(mark, None) => write!(f, "quarantined ({mark})"),
            Self::Marked(mark, Some(sequence)) => write!(f, "quarantined at {sequence} ({mark})"),
        }
    }
}

impl fmt::Display for CopyMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reincarnated => "the data directory was restored or copied",
            Self::Damaged => "the journal is damaged",
            Self::Operator => "by an operator",
        })
    }
}
