//! The locally recorded state of a journal copy.

use std::fmt;

use crate::register::Incarnation;
use crate::sequence::ActivationSequence;

/// The state of a copy according to its state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CopyState {
    /// There is no state file: the copy is new or of unknown origin.
    None,
    /// The copy is complete at this sequence. 0 occurs only before the first activation.
    Valid(ActivationSequence),
    /// An initial sync has started. The copy is unusable until it completes.
    Syncing,
    /// Segments are missing or truncated. The copy cannot activate, and is replaced from the active
    /// node. Contains its last sequence, if known.
    Damaged(Option<ActivationSequence>),
    /// The data directory was restored or copied, so the sequence cannot be trusted. The copy is
    /// blocked until an operator adopts or discards it.
    Quarantined(Option<ActivationSequence>),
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

/// The error of [`StateRecord::with_sequence`].
#[derive(Debug, thiserror::Error)]
#[error(
    "the copy is incomplete or has no usable state file; if no other copy is current, run \
     `leveretctl journal adopt JOURNAL --node NODE` while the node is running"
)]
pub struct NeedsAdoption;

impl StateRecord {
    /// The record of a node without a state file.
    pub const NONE: Self = Self { state: CopyState::None, incarnation: None };

    /// Returns the record with the sequence that an operator has chosen.
    ///
    /// # Errors
    /// Fails if the copy needs an adoption, which also repairs it and assigns an incarnation.
    pub fn with_sequence(self, to: ActivationSequence) -> Result<Self, NeedsAdoption> {
        match (self.state, self.incarnation) {
            (CopyState::Valid(_) | CopyState::Quarantined(Some(_)), Some(_)) => {
                Ok(Self { state: CopyState::Valid(to), ..self })
            }
            _ => Err(NeedsAdoption),
        }
    }
}

impl CopyState {
    /// The activation sequence, if the copy is valid.
    pub fn sequence(self) -> Option<ActivationSequence> {
        match self {
            Self::Valid(sequence) => Some(sequence),
            Self::None | Self::Syncing | Self::Damaged(_) | Self::Quarantined(_) => None,
        }
    }

    /// Like [`Self::sequence`], but also for a copy that has since been damaged or quarantined.
    pub fn last_sequence(self) -> Option<ActivationSequence> {
        match self {
            Self::Damaged(sequence) | Self::Quarantined(sequence) => sequence,
            Self::None | Self::Valid(_) | Self::Syncing => self.sequence(),
        }
    }
}

impl fmt::Display for CopyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Valid(sequence) => write!(f, "{sequence}"),
            Self::Syncing => f.write_str("syncing"),
            Self::Damaged(None) => f.write_str("damaged"),
            Self::Damaged(Some(sequence)) => write!(f, "damaged at {sequence}"),
            Self::Quarantined(None) => f.write_str("quarantined"),
            Self::Quarantined(Some(sequence)) => write!(f, "quarantined at {sequence}"),
        }
    }
}
