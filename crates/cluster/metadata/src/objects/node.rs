//! Cluster nodes.

use model::id::NodeId;
use model::position::JournalPosition;
use serde::{Deserialize, Serialize};

use crate::objects::Name;

/// A registered node. A node whose data directory was wiped registers as a new incarnation with the
/// same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Identifies this incarnation of the node.
    pub id: NodeId,
    pub name: Name,
    /// A compact ID used in connection IDs. Starts at 1 and is never reused.
    pub number: u16,
    /// The `host:port` that peers connect to.
    pub address: String,
    pub role: NodeRole,
    /// The latest registered boot number.
    pub boot: u64,
    /// The random nonce of that boot, or 0 if the node did not report a nonce.
    #[serde(default, skip_serializing_if = "model::is_zero")]
    pub boot_nonce: u64,
    /// The boots that were registered just before that one, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_boots: Vec<EarlierBoot>,
    /// The failure domain, such as a rack, used to spread quorum queue members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// A newer incarnation has taken this node's name, so this incarnation cannot rejoin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// In maintenance mode a node avoids leadership and gets no new queues. Cleared by a restart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub maintenance: bool,
    /// The newest [cluster version](model::version) that the registered boot supports.
    #[serde(default, rename = "feature_level", skip_serializing_if = "Option::is_none")]
    pub max_version: Option<u8>,
}

/// A registered boot that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierBoot {
    pub boot: u64,
    pub nonce: u64,
    /// The positions from which the node has continued, as far as it has reported them.
    pub ends: Vec<JournalPosition>,
}

impl Node {
    const MAX_EARLIER_BOOTS: usize = 512;
    /// The number of boots that keep their [`EarlierBoot::ends`], which can be large.
    const MAX_BOOTS_WITH_ENDS: usize = 16;

    /// Returns [`Self::earlier_boots`] for a registration of `boot`.
    pub(crate) fn boots_before(
        &self,
        boot: u64,
        boot_ends: Vec<(u64, Vec<JournalPosition>)>,
    ) -> Vec<EarlierBoot> {
        let mut boots = self.earlier_boots.clone();
        if self.boot < boot && self.boot_nonce != 0 {
            let ends = boot_ends.into_iter().find(|(nonce, _)| *nonce == self.boot_nonce);
            let (_, ends) = ends.unwrap_or_default();
            boots.push(EarlierBoot { boot: self.boot, nonce: self.boot_nonce, ends });
        }
        if let Some(earlier) = boots.iter_mut().nth_back(Self::MAX_BOOTS_WITH_ENDS) {
            earlier.ends.clear();
        }
        boots.split_off(boots.len().saturating_sub(Self::MAX_EARLIER_BOOTS))
    }

    /// Whether `boot` is too old for [`Self::has_skipped`] to decide.
    pub fn has_evicted(&self, boot: u64) -> bool {
        self.earlier_boots.len() == Self::MAX_EARLIER_BOOTS && boot < self.earlier_boots[0].boot
    }

    /// Whether this record proves that the given boot was never registered, and never will be.
    pub fn has_skipped(&self, boot: u64, nonce: u64) -> bool {
        let oldest = self.earlier_boots.first().map_or(self.boot, |earlier| earlier.boot);
        (oldest..=self.boot).contains(&boot)
            && self.boot_nonce != nonce
            && self.earlier_boots.iter().all(|earlier| earlier.nonce != nonce)
    }

    /// Whether the registered boot is later than `boot` or ran on a different copy of the data
    /// directory. See [`PutNode`](crate::command::PutNode) for `boot_nonces`.
    pub fn supersedes(&self, boot: u64, boot_nonces: &[u64]) -> bool {
        let has_nonces = self.boot_nonce != 0 && !boot_nonces.is_empty();
        self.boot > boot || has_nonces && !boot_nonces.contains(&self.boot_nonce)
    }

    /// Whether `boot_nonces`, which ends at `boot`, reaches back to the registered boot. If not,
    /// either this record is outdated or the directory is a copy that has booted many times.
    pub fn is_within_boot_history(&self, boot: u64, boot_nonces: &[u64]) -> bool {
        self.boot + boot_nonces.len() as u64 > boot
    }

    /// Whether the node can store journal copies and quorum queue members.
    pub fn can_host_queues(&self) -> bool {
        self.role == NodeRole::Full && !self.lost
    }

    pub fn accepts_new_queues(&self) -> bool {
        self.can_host_queues() && !self.maintenance
    }
}

/// The role of a node in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// Replicates the metadata and hosts queues.
    Full,
    /// Votes in the metadata Raft group but hosts no queues.
    Witness,
}

impl NodeRole {
    /// Returns the name used in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Witness => "witness",
        }
    }
}
