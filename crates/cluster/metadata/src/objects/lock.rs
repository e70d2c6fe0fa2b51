//! Cluster-wide exclusive locks.

use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// A lock with a lease. Its last fencing token and its value remain after the lock is released.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The guarded resource, such as a journal UID.
    pub id: Name,
    /// The fencing token of the current or most recent holder.
    pub token: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<LockHolder>,
    /// What a holder has stored for the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// The current holder of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    pub node: u64,
    pub boot: u64,
    /// The attempt that acquired the lock. Retrying it returns the same fencing token.
    pub attempt: u64,
    /// The lease duration, counted from each renewal.
    pub lease_ms: u64,
    /// The number of renewals since the lock was acquired.
    pub renewals: u64,
}
