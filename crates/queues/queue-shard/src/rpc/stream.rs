//! The parts of commands that only streams use.

use serde::{Deserialize, Serialize};

/// The activity of one node's consumers since its previous report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamProgress {
    pub delivered: u64,
    pub acknowledged: u64,
    /// The offsets at which tracked consumers would resume, by name.
    pub offsets: Vec<(String, u64)>,
}
