//! The selection of statistics that a request needs.

use model::id::QueueId;
use serde::{Deserialize, Serialize};

/// Selects the statistics to collect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent selection flags")]
pub struct StatsQuery {
    /// Query all nodes instead of only the local node.
    #[serde(skip)]
    pub cluster_wide: bool,
    /// Queues, each with its exclusive or single active consumer.
    pub queues: bool,
    /// All consumers of those queues. Clients decide how large this is, so select few queues.
    pub consumers: bool,
    /// Quorum queue members, used to determine which are online.
    pub members: bool,
    /// Only this queue.
    pub only_queue: Option<u64>,
    /// Only these queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_queues: Option<Vec<u64>>,
    /// [`NodeReport::queue_sums`](crate::view::report::NodeReport::queue_sums), in place of `queues`.
    #[serde(default)]
    pub queue_sums: bool,
    /// [`NodeReport::queue_counts`](crate::view::report::NodeReport::queue_counts), in place of `queues`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub queue_counts: bool,
    /// Connections, and the traffic of each virtual host.
    pub connections: bool,
    /// Only the connections with these names. Like the next two fields, it only saves work: a node
    /// may report more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_connections: Option<Vec<String>>,
    /// Only the connections of users with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_user: Option<String>,
    #[serde(default, skip_serializing_if = "ClientDetail::is_full")]
    pub client_detail: ClientDetail,
    /// The channels of those connections.
    pub channels: bool,
    /// Node statistics.
    pub nodes: bool,
    /// Exchange counters.
    pub exchanges: bool,
    /// Read the oldest message of classic queues from disk if their timestamp needs it.
    pub head_timestamps: bool,
    /// Whether the query is for a user who is not an administrator. Its reports take turns with
    /// those for other such users. The serialised name is part of the peer protocol.
    #[serde(rename = "for_tenant")]
    pub for_non_administrator: bool,
}

/// How much a query needs to know about each connection. Asking for its status wakes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClientDetail {
    #[default]
    Full,
    /// Only what identifies it and its user.
    Names,
    /// Only [`NodeReport::client_gauges`](crate::view::report::NodeReport::client_gauges).
    Sums,
}

impl ClientDetail {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "called by serde")]
    fn is_full(&self) -> bool {
        *self == Self::Full
    }
}

impl StatsQuery {
    /// Everything except `consumers`, `exchanges`, `head_timestamps`, and the sums and counts of queues.
    pub const ALL: Self = Self {
        cluster_wide: true,
        queues: true,
        consumers: false,
        members: true,
        only_queue: None,
        only_queues: None,
        queue_sums: false,
        queue_counts: false,
        connections: true,
        only_connections: None,
        only_user: None,
        client_detail: ClientDetail::Full,
        channels: true,
        nodes: true,
        exchanges: false,
        head_timestamps: false,
        for_non_administrator: false,
    };
    /// All counters, for the sampler.
    pub const TOTALS: Self = Self { members: false, exchanges: true, ..Self::ALL };
    pub const EXCHANGES: Self =
        Self { queues: false, connections: false, nodes: false, ..Self::TOTALS };
    pub const QUEUES: Self =
        Self { connections: false, nodes: false, head_timestamps: true, ..Self::ALL };
    /// Connections and their channels.
    pub const CHANNELS: Self = Self { queues: false, nodes: false, ..Self::ALL };
    pub const CONNECTIONS: Self = Self { channels: false, ..Self::CHANNELS };
    pub const NODES: Self = Self { queues: false, connections: false, ..Self::ALL };

    /// Sums over queues and connections.
    pub const SUMS: Self =
        Self { queue_sums: true, client_detail: ClientDetail::Sums, ..Self::CHANNELS };

    pub const QUEUE_COUNTS: Self = Self { queue_counts: true, exchanges: false, ..Self::EXCHANGES };

    /// One connection and its channels.
    pub fn connection(name: &str) -> Self {
        Self { only_connections: Some(vec![name.to_owned()]), ..Self::CHANNELS }
    }

    /// One queue and its consumers.
    pub fn queue(queue: QueueId) -> Self {
        Self { only_queue: Some(queue.0), consumers: true, ..Self::QUEUES }
    }

    /// The consumers of these queues.
    pub fn consumers_of(queues: Vec<u64>) -> Self {
        Self { only_queues: Some(queues), consumers: true, head_timestamps: false, ..Self::QUEUES }
    }

    /// Restricts the query to the local node.
    #[must_use]
    pub fn local_only(self) -> Self {
        Self { cluster_wide: false, ..self }
    }

    /// The query without the ways to save work that a node of cluster version 1 would refuse.
    #[must_use]
    pub fn for_version_1(self) -> Self {
        let client_detail = ClientDetail::Full;
        Self { queue_counts: false, only_connections: None, only_user: None, client_detail, ..self }
    }

    /// The queues to which the query is restricted, in ascending order; `None` means all queues.
    pub fn selected_queues(&self) -> Option<Vec<QueueId>> {
        let ids = self.only_queue.map(|id| vec![id]).or_else(|| self.only_queues.clone())?;
        let mut ids: Vec<QueueId> = ids.into_iter().map(QueueId).collect();
        ids.sort_unstable();
        ids.dedup();
        Some(ids)
    }
}
