//! The configuration and placement of a queue.

use std::sync::Arc;

use journal_activation::file::JournalUid;
use metadata::objects::Name;
use metadata::objects::member::Member;
use metadata::objects::queue::{Location, Queue};
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::mqtt;
use model::sequencing::NodeBoot;
use model::settings::NodeDefaults;

use crate::settings::TypeSettings;

/// The parts of a queue's declaration and effective policies that its shard needs.
#[derive(Debug, Clone)]
pub struct QueueSpec {
    pub id: QueueId,
    pub vhost: Name,
    pub name: Name,
    /// Whether persistent messages survive a restart.
    pub durable: bool,
    /// Whether transient messages are stored and recovered too, because the queue's named journal
    /// is about to leave a drained node.
    pub keeps_transient: bool,
    pub settings: TypeSettings,
    pub dead_letter: Option<DeadLetterTarget>,
    pub placement: Placement,
}

impl QueueSpec {
    /// Builds the shard's description of `queue`, with policies and defaults resolved.
    pub fn new(state: &State, queue: &Queue, defaults: NodeDefaults) -> Self {
        // Several nodes verify each other's clocks.
        let is_unverified = || state.has_safeguards() && state.supported_versions().count() == 1;
        let defaults =
            NodeDefaults { downtime: defaults.downtime.filter(|_| is_unverified()), ..defaults };
        let effective = state.effective_queue(queue);
        let settings = TypeSettings::new(queue, &effective, defaults);
        let dead_letter = effective.dead_letter_exchange.map(|exchange| DeadLetterTarget {
            exchange,
            routing_key: effective.dead_letter_routing_key,
        });
        let journal = queue.journal.as_deref().and_then(|name| state.journal(name));
        let host = journal.and_then(|journal| state.node(journal.home()));
        Self {
            id: queue.id,
            vhost: Arc::clone(&queue.vhost),
            name: Arc::clone(&queue.name),
            durable: queue.durable,
            keeps_transient: host.is_some_and(|node| node.maintenance),
            placement: match queue.location() {
                Location::Node(home) => Placement::Home(home),
                Location::Pair(_) => journal_owner(state, queue)
                    .map_or(Placement::Home(queue.home), Placement::Paired),
                Location::RaftGroup => {
                    Placement::Quorum { members: queue.members.clone(), initial_leader: None }
                }
            },
            dead_letter: dead_letter.filter(|_| settings.queue().is_some()),
            settings,
        }
    }
}

/// Whom a queue serves, as far as that changes how it treats its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueRole {
    Ordinary,
    /// The broker has made it for the subscriptions of one client, such as an MQTT session.
    Subscriber,
    /// Like [`Self::Subscriber`], for a subscription that several clients share.
    SubscriberGroup,
}

impl QueueRole {
    pub fn of(name: &str) -> Self {
        if !mqtt::is_subscription_queue(name) {
            Self::Ordinary
        } else if mqtt::parse_session_queue(name).is_some() {
            Self::Subscriber
        } else {
            Self::SubscriberGroup
        }
    }
}

/// Where a queue's messages are stored.
#[derive(Debug, Clone)]
pub enum Placement {
    /// In the journal of the home node.
    Home(NodeId),
    /// In a journal pair.
    Paired(JournalOwner),
    /// In the log of a Raft group.
    Quorum {
        members: Vec<Member>,
        /// For a newly declared queue, the node boot that leads it from the start, if that boot is
        /// still running.
        initial_leader: Option<NodeBoot>,
    },
}

impl Placement {
    /// Whether the queue is stored only in the journal of node `local_id`.
    pub fn is_local(&self, local_id: NodeId) -> bool {
        matches!(*self, Self::Home(home) if home == local_id)
    }

    /// The journal pair that stores the queue, if any.
    pub fn journal(&self) -> Option<JournalOwner> {
        if let Self::Paired(owner) = self { Some(*owner) } else { None }
    }

    /// Whether the queue has a Raft group.
    pub fn is_group(&self) -> bool {
        matches!(self, Self::Quorum { .. })
    }

    /// The members of the queue's Raft group; empty if it has none.
    pub fn members(&self) -> &[Member] {
        if let Self::Quorum { members, .. } = self { members } else { &[] }
    }
}

/// A journal pair and the node that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalOwner {
    pub journal: JournalUid,
    /// The node boot that was most recently recorded as active.
    pub active_node: Option<NodeBoot>,
    /// The number that the metadata assigned to that activation. Queue RPC uses it as the leader's
    /// term.
    pub term: u64,
}

/// A queue's dead-letter exchange and optional routing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterTarget {
    pub exchange: Name,
    pub routing_key: Option<Name>,
}

/// Returns the named journal that stores `queue` and the boot on which it is active.
pub fn journal_owner(state: &State, queue: &Queue) -> Option<JournalOwner> {
    let journal = state.journal(queue.journal.as_deref()?)?;
    let active_node =
        journal.active.map(|active| NodeBoot { node: NodeId(active.node), boot: active.boot });
    Some(JournalOwner { journal: parse_uid(&journal.uid)?, active_node, term: journal.term })
}

/// Parses the hexadecimal journal UID used in the metadata.
pub fn parse_uid(text: &str) -> Option<JournalUid> {
    u128::from_str_radix(text, 16).ok().map(JournalUid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_hex_uid() {
        assert_eq!(
            parse_uid("0123456789abcdef0011223344556677").unwrap().to_string(),
            "0123456789abcdef0011223344556677"
        );
        assert_eq!(parse_uid("no uid"), None);
    }
}
