//! Exchanges and exchange types.

use amq_protocol_types::FieldTable;
use serde::{Deserialize, Serialize};

use crate::arguments;
use crate::objects::Name;

/// The delayed exchange that holds the scheduled messages of other exchanges. It is declared on first
/// use, and is the only one with a reserved name that definitions and backups contain.
pub const SCHEDULE_EXCHANGE: &str = "amq.scheduled";

/// Whether every virtual host has an exchange of this name from the start.
pub fn is_predeclared(name: &str) -> bool {
    name.is_empty() || (name.starts_with("amq.") && name != SCHEDULE_EXCHANGE)
}

/// A declared exchange.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Exchange {
    pub vhost: Name,
    /// Empty for the default exchange.
    pub name: Name,
    pub kind: ExchangeKind,
    pub durable: bool,
    /// Delete the exchange when its last outgoing binding is removed, unless it is delayed.
    pub auto_delete: bool,
    /// Clients cannot publish to an internal exchange.
    pub internal: bool,
    #[serde(with = "crate::arguments::text")]
    pub arguments: FieldTable,
    /// The declaring user.
    pub user_who_performed_action: Name,
}

impl Exchange {
    /// Whether the exchange and its bindings to durable objects survive a restart. A delayed
    /// exchange always does, because it holds confirmed messages.
    pub fn survives_restart(&self) -> bool {
        self.durable || self.kind == ExchangeKind::Delayed
    }

    /// Whether the exchange is deleted with its last outgoing binding. A delayed exchange never is:
    /// a restart or a disconnect can remove that binding while messages are pending.
    pub(crate) fn is_deleted_when_unbound(&self) -> bool {
        self.auto_delete && self.kind != ExchangeKind::Delayed
    }

    /// The type that determines how bindings match. It differs from `kind` only for a delayed
    /// exchange.
    pub fn routing_kind(&self) -> ExchangeKind {
        self.kind.routing_kind(&self.arguments).unwrap_or(ExchangeKind::Direct)
    }
}

/// The exchange type, which determines the routing algorithm.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "snake_case")]
#[display("{}", self.as_str())]
pub enum ExchangeKind {
    /// Matches bindings whose key equals the routing key.
    Direct,
    /// Matches every binding.
    Fanout,
    /// Matches dot-separated patterns with the wildcards `*` and `#`.
    Topic,
    /// Matches message headers against binding arguments.
    Headers,
    /// Selects one destination by hash, in proportion to the binding weights.
    #[serde(rename = "x-consistent-hash")]
    ConsistentHash,
    /// Selects one destination by the routing key's hash modulo the number of bindings.
    #[serde(rename = "x-modulus-hash")]
    ModulusHash,
    /// Selects one destination at random.
    #[serde(rename = "x-random")]
    Random,
    /// Like `Random`, but binding keys must be empty, and queues on the publisher's node are
    /// preferred. Unlike in RabbitMQ, other destinations are used if there is no such queue.
    #[serde(rename = "x-local-random")]
    LocalRandom,
    /// Holds messages in its delay queue until they are due, then routes them like the type in the
    /// `x-delayed-type` argument.
    #[serde(rename = "x-delayed-message")]
    Delayed,
    /// A fanout that RabbitMQ's federation links declare on their upstream. It drops messages that
    /// have made too many hops or that come from the downstream.
    #[serde(rename = "x-federation-upstream")]
    FederationUpstream,
}

impl ExchangeKind {
    /// All exchange types, in listing order.
    pub const ALL: [Self; 10] = [
        Self::Direct,
        Self::Fanout,
        Self::Headers,
        Self::Topic,
        Self::ConsistentHash,
        Self::ModulusHash,
        Self::Random,
        Self::LocalRandom,
        Self::Delayed,
        Self::FederationUpstream,
    ];

    /// Returns the type name used in `exchange.declare`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::Random => "x-random",
            Self::LocalRandom => "x-local-random",
            Self::Delayed => "x-delayed-message",
            Self::FederationUpstream => "x-federation-upstream",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    /// Returns `None` if a delayed exchange lacks a known `x-delayed-type`.
    pub(crate) fn routing_kind(self, arguments: &FieldTable) -> Option<Self> {
        match self {
            Self::Delayed => Self::parse(&arguments::string(arguments, "x-delayed-type")?),
            kind => Some(kind),
        }
    }
}
