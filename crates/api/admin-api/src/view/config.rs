//! The configuration of a running node.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The value that a node currently uses for a configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigSetting {
    /// The dotted name, such as `memory.limit`.
    pub key: String,
    /// The value in the syntax of `--set`, such as `60%`. A secret is replaced by asterisks.
    pub value: String,
    /// Where the value was set, such as `default`, `FILE:LINE`, `command line` or `HTTP API`.
    pub origin: String,
    /// Whether the key can change without a restart.
    pub reloadable: bool,
}

/// The keys whose configured value differed from the value in use when a node reloaded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReloadReport {
    /// Keys whose new value is now in use.
    pub applied: Vec<String>,
    /// Keys that keep their old value until the node restarts.
    pub restart_required: Vec<String>,
}
