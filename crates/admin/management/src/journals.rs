//! Cluster-wide status of named journals: classifies each copy and explains which nodes may
//! activate. Performs no I/O. A member here is a node assigned to the journal.

use admin_api::body::journals::JournalHealth;
use admin_api::cluster_stats::NodeNames;
use admin_api::member_health::ClusterHealth;
use journal_activation::class::{BlockReason, CopyClass, classify};
use journal_activation::copy_state::LocalState;
use journal_activation::register::{Register, RegisterView};
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::{JournalCopy, JournalState, NodeCopies, StateFileStatus};
use metadata::objects::journal::Journal;
use metadata::state::State;
use model::address::short_node_name;
use model::id::NodeId;

/// A journal and the status of its copies.
#[derive(Debug, Clone)]
pub struct JournalInfo<'s> {
    pub journal: &'s Journal,
    /// The register; `None` if the journal has never had a backup.
    pub view: Option<RegisterView>,
    pub members: Vec<JournalMember>,
    /// Whether the only copy was on a node that has rejoined without its data.
    pub is_lost: bool,
}

/// A node assigned to a journal, with the status of its copy.
#[derive(Debug, Clone)]
pub struct JournalMember {
    pub node: NodeId,
    pub name: String,
    /// `None` if the node did not report a copy.
    pub copy: Option<JournalCopy>,
    /// The classification of the copy against the register, if both are known. A copy with an
    /// unreadable state file is always blocked.
    pub class: Option<CopyClass>,
}

impl<'s> JournalInfo<'s> {
    /// Combines the metadata of `journal` with the copies that the nodes reported.
    pub fn new(
        state: &State,
        names: &NodeNames,
        reports: &[NodeCopies],
        journal: &'s Journal,
    ) -> Self {
        let view = journal.paired.then(|| state.register_view(&journal.uid));
        let find_copy =
            |node: &NodeCopies| node.copies.iter().find(|copy| *copy.uid == *journal.uid).cloned();
        let mut members: Vec<JournalMember> = journal
            .nodes()
            .map(|node| {
                let name = names.name_of(node).to_owned();
                let report = reports.iter().find(|report| report.node == name);
                // A node reports no copy until it has started the journal's driver.
                let copy = report.and_then(find_copy);
                JournalMember { node, name, copy, class: None }
            })
            .collect();
        for member in &mut members {
            member.class = match (&view, member.local_state()) {
                _ if member.is_state_file_unreadable() => {
                    Some(CopyClass::Blocked(BlockReason::Unreadable))
                }
                (Some(view), Some(local)) => Some(classify(&local, view)),
                _ => None,
            };
        }
        let has_one_copy = !journal.paired || members.len() == 1;
        let is_lost = has_one_copy && state.node(journal.node).is_some_and(|node| node.lost);
        Self { journal, view, members, is_lost }
    }

    /// The local state of each member, in order, for assessing the risks of a forced change.
    pub fn local_states(&self) -> Vec<Option<LocalState>> {
        self.members.iter().map(JournalMember::local_state).collect()
    }

    /// The member that reports serving the journal.
    pub fn active_member(&self) -> Option<&JournalMember> {
        self.members.iter().find(|member| member.is_serving())
    }

    pub fn health(&self) -> JournalHealth {
        match self.active_member() {
            Some(member) if self.members.len() == 1 || member.is_replicated() => {
                JournalHealth::Healthy
            }
            Some(_) => JournalHealth::Degraded,
            None if self.members.iter().any(|member| self.may_activate(member)) => {
                JournalHealth::Starting
            }
            None => JournalHealth::Down,
        }
    }

    /// Whether `member` may activate the journal once it holds the lock.
    pub fn may_activate(&self, member: &JournalMember) -> bool {
        match (&self.view, &member.class) {
            (None, _) => member.copy.is_some() && member.node == self.journal.node,
            (Some(_), class) => class.is_some_and(CopyClass::may_activate),
        }
    }

    /// Whether `node` has a copy eligible for activation, and no other node could take over.
    pub fn depends_on(&self, node: NodeId, health: &ClusterHealth) -> bool {
        self.members.iter().any(|member| member.node == node && self.may_activate(member))
            && !self.can_serve_without(node, health)
    }

    /// Whether a node other than `node` has a copy eligible for activation and a working disk.
    pub fn can_serve_without(&self, node: NodeId, health: &ClusterHealth) -> bool {
        let mut others = self.members.iter().filter(|member| member.node != node);
        others.any(|member| self.may_activate(member) && health.is_node_ready(member.node))
    }

    /// Explains why `member` is not serving the journal. Returns `None` if it is.
    pub fn wait_reason(&self, member: &JournalMember) -> Option<String> {
        if member.is_serving() {
            return None;
        }
        if self.is_lost && member.node == self.journal.node {
            return Some("the node rejoined without its data".to_owned());
        }
        let Some(copy) = &member.copy else { return Some("the node did not respond".to_owned()) };
        let class = match member.class {
            None => None,
            Some(CopyClass::Stale) => Some(format!(
                "its copy is stale: it has sequence {}, but {} is required",
                copy.state_file_summary,
                self.required_sequence()
            )),
            Some(CopyClass::Blank) => Some("it has no copy yet".to_owned()),
            Some(CopyClass::Incomplete) if copy.state_file == StateFileStatus::Damaged => Some(
                "its copy has lost data: segments are missing, truncated or corrupt".to_owned(),
            ),
            Some(CopyClass::Incomplete) => Some("its copy is not complete".to_owned()),
            Some(CopyClass::Blocked(reason)) => Some(reason.to_string()),
            Some(CopyClass::InSync | CopyClass::InSyncOwnClaim | CopyClass::InSyncPeerClaim) => {
                None
            }
        };
        class.or_else(|| match &copy.reason {
            Some(reason) => Some(format!("{}: {reason}", copy.state)),
            None => Some(copy.state.to_string()),
        })
    }

    /// Describes the sequences with which a copy may activate.
    fn required_sequence(&self) -> String {
        match self.view.and_then(|view| view.register) {
            None => "an unknown sequence".to_owned(),
            Some(Register::Committed(sequence)) => sequence.to_string(),
            Some(Register::Claimed(sequence)) => {
                let previous =
                    ActivationSequence::new(sequence.get() - 1).unwrap_or(ActivationSequence::ZERO);
                format!("{previous} or {sequence}")
            }
        }
    }

    /// A one-line status for operators. If the journal is down, it includes the action to take.
    pub fn summary(&self) -> String {
        let names = |predicate: &dyn Fn(&JournalMember) -> bool| {
            let members = self.members.iter().filter(|member| predicate(member));
            members.map(|member| &*member.name).collect::<Vec<_>>().join(" and ")
        };
        match self.health() {
            JournalHealth::Healthy => {
                format!("served by {}", names(&JournalMember::is_serving))
            }
            JournalHealth::Degraded => format!(
                "served by {} without replication; {} is not in sync",
                names(&JournalMember::is_serving),
                names(&|member| !member.is_serving())
            ),
            JournalHealth::Starting => {
                format!(
                    "no active node; {} may activate",
                    names(&|member| self.may_activate(member))
                )
            }
            JournalHealth::Down if self.is_lost => format!(
                "no active node, and the only copy is lost: unless `leveret reincarnate` left a \
                 copy to recover, delete the journal's queues, run `leveretctl journal delete \
                 '{}'`, and create the journal and its queues again",
                self.journal.name
            ),
            JournalHealth::Down => {
                let unreachable = names(&|member| member.copy.is_none());
                if unreachable.is_empty() {
                    "no active node, and no copy may activate: an operator must choose the copy to \
                     keep (leveretctl activation list)"
                        .to_owned()
                } else {
                    format!(
                        "no active node, and no reachable copy may activate: start {unreachable}"
                    )
                }
            }
        }
    }
}

/// Whether `name` equals `node`, ignoring any `prefix@`.
pub(crate) fn node_name_matches(node: &str, name: &str) -> bool {
    short_node_name(node) == short_node_name(name)
}

impl JournalMember {
    pub(crate) fn matches_name(&self, node: &str) -> bool {
        node_name_matches(&self.name, node)
    }

    pub fn local_state(&self) -> Option<LocalState> {
        self.copy.as_ref()?.local_state()
    }

    pub fn is_serving(&self) -> bool {
        self.copy.as_ref().is_some_and(JournalCopy::is_serving)
    }

    /// Whether the copy is neither served nor overwritten until an operator discards or adopts it.
    pub(crate) fn needs_operator(&self) -> bool {
        matches!(self.class, Some(CopyClass::Blocked(reason)) if reason != BlockReason::Unreadable)
    }

    /// Whether the copy has lost data, so that adopting it merges the other copy.
    pub(crate) fn is_damaged(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.state_file == StateFileStatus::Damaged)
    }

    /// Whether the copy's initial sync has not started or not finished.
    pub(crate) fn is_partial(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| match copy.state_file {
            StateFileStatus::None => copy.empty,
            status => status == StateFileStatus::Syncing,
        })
    }

    fn is_replicated(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.state == JournalState::ActiveReplicated)
    }

    fn is_state_file_unreadable(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.state_file == StateFileStatus::Unreadable)
    }
}
