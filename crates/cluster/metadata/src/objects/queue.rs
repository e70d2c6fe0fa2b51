//! The metadata record of a queue.

use std::collections::BTreeSet;

use amq_protocol_types::FieldTable;
use model::id::{ConnectionId, KeyspaceId, NodeId, QueueId};
use serde::{Deserialize, Serialize};

use crate::objects::Name;
use crate::objects::member::Member;
use crate::refusal::{Refusal, Result};
use crate::{ids, quoted};

/// A declared queue.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Queue {
    /// Never reused, not even for a queue of the same name.
    pub id: QueueId,
    pub vhost: Name,
    pub name: Name,
    pub kind: QueueKind,
    /// Survives a restart; never set for an exclusive queue.
    pub durable: bool,
    /// Delete the queue when its last consumer is cancelled.
    pub auto_delete: bool,
    /// The only connection that may use the queue. The queue is deleted when that connection
    /// closes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive_owner: Option<ConnectionId>,
    #[serde(with = "crate::arguments::text")]
    pub arguments: FieldTable,
    /// The declaring user.
    pub user_who_performed_action: Name,
    /// The node that serves a queue without a Raft group. The leader of a group returns to it.
    #[serde(default = "ids::no_node", skip_serializing_if = "ids::is_no_node")]
    pub home: NodeId,
    /// The named journal that stores a classic queue. The journal's active node is the home node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<Name>,
    /// The members of the Raft group, initial leader first. Empty for a classic queue without one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
    /// Set while the home node [converts](crate::command::ConversionChange) the queue: the keyspace of
    /// its future member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversion: Option<KeyspaceId>,
    /// Set for a delay queue: the exchange whose pending messages it stores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delayed_exchange: Option<Name>,
    /// The queue delivers nothing until it is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The keys of the message groups that deliver nothing until they are resumed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub paused_groups: BTreeSet<String>,
    /// The [settings that an operator has changed](crate::overrides), by policy key.
    #[serde(default, skip_serializing_if = "serde_json::Map::is_empty")]
    pub overrides: serde_json::Map<String, serde_json::Value>,
}

impl Queue {
    /// The name of the queue that stores the pending messages of a delayed exchange.
    pub fn delay_queue_name(exchange: &str) -> Name {
        format!("amq.delayed.{exchange}").into()
    }

    /// Whether the queue stores the retained MQTT messages of its virtual host. Clients cannot
    /// declare a queue of that name.
    pub fn is_retained_store(&self) -> bool {
        &*self.name == model::mqtt::RETAINED_QUEUE
    }

    /// Whether the queue stores the messages that were set aside in its virtual host.
    pub fn is_set_aside_store(&self) -> bool {
        &*self.name == model::set_aside::QUEUE
    }

    /// Whether the broker has declared the queue for itself. It is then no definition, and clients
    /// cannot use it.
    pub fn is_internal(&self) -> bool {
        self.delayed_exchange.is_some() || self.is_retained_store() || self.is_set_aside_store()
    }

    /// Checks that clients may address the queue.
    ///
    /// # Errors
    /// 403 for an internal queue.
    pub fn check_client_access(&self) -> Result {
        let purpose = match &self.delayed_exchange {
            Some(exchange) => format!("belongs to delayed exchange '{exchange}'"),
            None if self.is_retained_store() => "stores retained MQTT messages".to_owned(),
            None if self.is_set_aside_store() => "stores messages that were set aside".to_owned(),
            None => return Ok(()),
        };
        Err(Refusal::access_refused(format!(
            "{} {purpose} and cannot be used directly",
            quoted::queue(&self.vhost, &self.name)
        )))
    }

    /// Where the messages are stored.
    pub fn location(&self) -> Location<'_> {
        match &self.journal {
            _ if self.kind != QueueKind::Classic || !self.members.is_empty() => Location::RaftGroup,
            Some(journal) => Location::Pair(journal),
            None => Location::Node(self.home),
        }
    }

    /// Whether the queue is stored in the journal of `node`, and nowhere else. Only such a queue is
    /// used without queue RPC.
    pub fn is_local_to(&self, node: NodeId) -> bool {
        self.location() == Location::Node(node)
    }

    /// Whether the queue is stored in a journal pair.
    pub fn is_paired(&self) -> bool {
        matches!(self.location(), Location::Pair(_))
    }

    /// Whether the queue has members, a leader and a log.
    pub fn has_raft_group(&self) -> bool {
        self.location() == Location::RaftGroup
    }

    /// Returns the member on `node`, if any.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    /// Returns the nodes that host a member.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().map(|member| member.node)
    }

    /// Whether `x-single-active-consumer` is enabled.
    pub fn is_single_active(&self) -> bool {
        crate::arguments::boolean(&self.arguments, "x-single-active-consumer").unwrap_or(false)
    }

    /// Returns the queue's keyspace on `node`, or `None` if its Raft group has no member there.
    pub fn keyspace(&self, node: NodeId) -> Option<KeyspaceId> {
        match self.location() {
            Location::Node(_) | Location::Pair(_) => Some(self.id.into()),
            Location::RaftGroup => self.member(node).map(|member| member.keyspace),
        }
    }
}

/// Where a queue stores its messages, which also determines the node that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Location<'a> {
    /// In the journal of this home node.
    Node(NodeId),
    /// In the journal pair of this name, whose active node serves the queue.
    Pair(&'a str),
    /// In the log of the queue's Raft group, whose leader serves the queue.
    RaftGroup,
}

/// The queue type.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    derive_more::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
#[display("{}", self.as_str())]
pub enum QueueKind {
    /// Stored on one node, in a journal pair or in a Raft group.
    Classic,
    /// Replicated by a Raft group.
    Quorum,
    /// Replicated by a Raft group. Consumers read messages without removing them.
    Stream,
}

/// The properties that differ between queue types. Test these, or match exhaustively, instead of
/// comparing a [`QueueKind`], so that a new type has to define its behaviour.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "a table of independent properties")]
pub struct Capabilities {
    /// May be non-durable, exclusive or auto-delete.
    pub temporary: bool,
    /// Supports `x-max-priority`.
    pub max_priority: bool,
    /// Supports RabbitMQ's delayed retries, which have no multiplier.
    pub linear_retry: bool,
    /// Supports `x-group-by`.
    pub message_groups: bool,
    /// Supports the `at-least-once` dead-letter strategy.
    pub at_least_once_dead_letters: bool,
    /// Has a delivery limit even if none is configured.
    pub default_delivery_limit: bool,
    /// Supports `x-message-deduplication`.
    pub deduplication: bool,
    /// Consuming a message removes it. Otherwise `basic.get`, purging, moving, dead-lettering and
    /// redelivery do not apply.
    pub destructive_reads: bool,
}

impl QueueKind {
    pub const fn capabilities(self) -> Capabilities {
        match self {
            Self::Classic => Capabilities {
                temporary: true,
                max_priority: true,
                linear_retry: false,
                message_groups: false,
                at_least_once_dead_letters: false,
                default_delivery_limit: false,
                deduplication: false,
                destructive_reads: true,
            },
            Self::Quorum => Capabilities {
                temporary: false,
                max_priority: false,
                linear_retry: true,
                message_groups: true,
                at_least_once_dead_letters: true,
                default_delivery_limit: true,
                deduplication: true,
                destructive_reads: true,
            },
            Self::Stream => Capabilities {
                temporary: false,
                max_priority: false,
                linear_retry: false,
                message_groups: false,
                at_least_once_dead_letters: false,
                default_delivery_limit: false,
                deduplication: true,
                destructive_reads: false,
            },
        }
    }

    /// Returns the value used in `x-queue-type`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::Classic, Self::Quorum, Self::Stream].into_iter().find(|kind| kind.as_str() == name)
    }
}
