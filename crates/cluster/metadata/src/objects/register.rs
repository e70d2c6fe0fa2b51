//! Cluster-wide compare-and-set registers.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// A 64-bit register. An absent register is distinct from a register with the value 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    /// The associated resource, such as a journal UID.
    pub id: Name,
    pub value: i64,
    /// Changes when the register is recreated or forced.
    pub incarnation: u64,
    /// Set if an operator forced this incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<RegisterAdoption>,
    /// The ID of the node that created the register.
    pub initial_node: u64,
    /// The cluster ID under which the register was created or forced.
    pub cluster_id: u64,
}

/// The starting point of a forced register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterAdoption {
    /// The previous incarnation that the register continues from.
    pub incarnation: u64,
    /// The value that was forced.
    pub value: i64,
}
