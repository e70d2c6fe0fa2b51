//! Runtime parameters: JSON values that this crate stores without interpreting them.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// The global parameter that exists while a restore is unfinished. Its value identifies the run.
pub const RESTORE_PARAMETER: &str = "restore_in_progress";

/// The prefix of the global parameters in which nodes keep their own records. They describe this
/// cluster only, so listings, exports and restores omit them.
pub const INTERNAL_PREFIX: &str = "leveret_internal.";

/// A runtime parameter scoped to a component and a vhost.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Parameter {
    /// The owning component, such as `shovel`.
    pub component: Name,
    pub vhost: Name,
    pub name: Name,
    pub value: serde_json::Value,
}

/// A cluster-wide parameter, such as `cluster_name`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GlobalParameter {
    pub name: Name,
    pub value: serde_json::Value,
}
