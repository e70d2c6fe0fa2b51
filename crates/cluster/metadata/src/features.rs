//! Features that every node must support before any node may use them.
//!
//! A release has a *feature level*, which equals its highest queue state machine version. Nodes
//! announce it when they connect. The node that proposes a command checks the levels; applying a
//! command never depends on them.

use crate::command::Command;

/// A feature that nodes of a lower feature level lack.
#[derive(Debug, Clone, Copy)]
pub struct Feature {
    /// A plural noun for error messages.
    pub name: &'static str,
    /// The lowest feature level that includes the feature.
    pub level: u8,
    /// The version of the commands that use the feature.
    pub command_version: u8,
    pub is_used_by: fn(&Command) -> bool,
}

/// The features above level 1, newest first. Level 1 includes everything up to the first release.
const FEATURES: &[Feature] = &[];

impl Command {
    /// The newest feature that the command uses, if any.
    pub fn required_feature(&self) -> Option<Feature> {
        match self {
            Self::Fenced { command, .. } => command.required_feature(),
            Self::Atomic(parts) => {
                parts.iter().filter_map(Self::required_feature).max_by_key(|feature| feature.level)
            }
            _ => FEATURES.iter().copied().find(|feature| (feature.is_used_by)(self)),
        }
    }
}
