//! The declarations file stored next to a named journal. It allows the journal's queues to be
//! restored if the metadata is lost.
//!
//! ```text
//!  LVJD 1 <CRC-32 of the JSON, 8 hexadecimal digits>
//!  <JSON>
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::command::{Command, DeclareExchange, InitialMembers, JournalChange};
use crate::objects::Name;
use crate::objects::binding::{Binding, Destination};
use crate::objects::queue::Queue;
use crate::objects::vhost::Vhost;
use crate::state::State;

const MAGIC: &str = "LVJD 1 ";

/// The durable declarations of a journal: its queues, their bindings and the source exchanges.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Declarations {
    /// The journal's name.
    pub name: Name,
    pub uid: Name,
    /// Exchanges that are not predeclared.
    pub exchanges: Vec<DeclareExchange>,
    pub queues: Vec<Queue>,
    /// The bindings to `queues`, excluding those of the default exchange.
    pub bindings: Vec<Binding>,
    /// The highest queue ID that has messages in the journal, or 0 if the journal was not scanned.
    /// A queue declared just before the metadata was lost may be missing from `queues`.
    pub last_queue_id: u64,
}

/// The error returned by [`Declarations::decode`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeclarationsDecodeError(String);

impl Declarations {
    /// Collects the declarations of a journal. Returns `None` if the journal does not exist.
    pub fn from_state(state: &State, name: &str) -> Option<Self> {
        let journal = state.journal(name)?;
        let queues: Vec<Queue> = state
            .queues_in_journal(name)
            .filter(|it| it.durable)
            .map(|it| Queue::clone(it))
            .collect();
        let (mut exchanges, mut bindings) = (Vec::new(), Vec::new());
        let mut seen = BTreeSet::new();
        for queue in &queues {
            let destination = Destination::Queue(Name::clone(&queue.name));
            for binding in state.bindings_to(&queue.vhost, &destination) {
                let source = state.exchange(&queue.vhost, &binding.source);
                let Some(source) = source.filter(|source| source.durable) else { continue };
                bindings.push(Binding::clone(binding));
                if crate::objects::exchange::is_predeclared(&source.name)
                    || !seen.insert((Name::clone(&source.vhost), Name::clone(&source.name)))
                {
                    continue;
                }
                exchanges.push(DeclareExchange {
                    vhost: Name::clone(&source.vhost),
                    name: Name::clone(&source.name),
                    kind: source.kind.as_str().into(),
                    durable: true,
                    auto_delete: source.auto_delete,
                    internal: source.internal,
                    arguments: source.arguments.clone(),
                    user: Name::clone(&source.user_who_performed_action),
                    members: InitialMembers::default(),
                });
            }
        }
        let (name, uid) = (Name::clone(&journal.name), Name::clone(&journal.uid));
        Some(Self { name, uid, exchanges, queues, bindings, last_queue_id: 0 })
    }

    /// Returns the commands that restore the journal on `node`, in order.
    ///
    /// Missing vhosts are created first. The last command restores everything else atomically, so
    /// the sequence can be retried until the journal exists.
    pub fn restore_commands(&self, state: &State, node: u64) -> Vec<Command> {
        let vhosts: BTreeSet<&Name> = self.queues.iter().map(|queue| &queue.vhost).collect();
        let missing = vhosts.into_iter().filter(|vhost| state.vhost(vhost).is_none());
        let mut commands: Vec<Command> =
            missing.map(|vhost| Command::PutVhost(Vhost::named(Name::clone(vhost)))).collect();
        commands.push(Command::ChangeJournal(JournalChange::Adopt {
            name: Name::clone(&self.name),
            uid: Name::clone(&self.uid),
            node,
            exchanges: self.exchanges.clone(),
            queues: self.queues.clone(),
            bindings: self.bindings.clone(),
            last_queue_id: self.last_queue_id,
        }));
        commands
    }

    /// Returns the contents of the declarations file.
    pub fn encode(&self) -> String {
        let json = serde_json::to_string(self).expect("declarations contain only string map keys");
        format!("{MAGIC}{:08x}\n{json}\n", crc32fast::hash(json.as_bytes()))
    }

    /// Parses a declarations file.
    pub fn decode(bytes: &[u8]) -> Result<Self, DeclarationsDecodeError> {
        let invalid = |reason: &str| DeclarationsDecodeError(reason.to_owned());
        let text = std::str::from_utf8(bytes).map_err(|_| invalid("invalid UTF-8"))?;
        let (header, json) = text.split_once('\n').ok_or_else(|| invalid("file is truncated"))?;
        let checksum =
            header.strip_prefix(MAGIC).ok_or_else(|| invalid("unsupported format version"))?;
        let json = json.trim_end();
        let checksum =
            u32::from_str_radix(checksum, 16).map_err(|_| invalid("malformed checksum"))?;
        if checksum != crc32fast::hash(json.as_bytes()) {
            return Err(invalid("checksum mismatch"));
        }
        serde_json::from_str(json).map_err(|error| DeclarationsDecodeError(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{DeclareQueue, PutNode};
    use crate::fixture::{StateExt as _, exchange, queue, state, table, text};
    use crate::objects::node::NodeRole;

    const UID: &str = "0123456789abcdef0011223344556677";

    fn state_with_node() -> State {
        let mut state = state();
        let (name, address) = ("a".into(), "x:1".to_owned());
        let (role, boot_nonces) = (NodeRole::Full, Vec::new());
        let put = PutNode {
            id: 7,
            name,
            address,
            role,
            boot: 1,
            zone: None,
            max_version: None,
            boot_nonces,
            boot_ends: Vec::new(),
        };
        state.apply(Command::PutNode(put)).unwrap();
        state
    }

    #[test]
    fn journal_is_restored_into_new_metadata() {
        let mut old = state_with_node();
        let create = JournalChange::Create {
            name: "j".into(),
            uid: UID.into(),
            node: 7,
            backup: 0,
            incarnation: 5,
        };
        old.apply(Command::ChangeJournal(create)).unwrap();
        old.apply(Command::PutVhost(Vhost::named("v"))).unwrap();
        let declare = DeclareQueue {
            vhost: "v".into(),
            arguments: table([("x-journal", text("j"))]),
            ..queue("q")
        };
        old.apply(Command::DeclareQueue(declare)).unwrap();
        for (name, durable) in [("mine", true), ("passing", false)] {
            let declare = DeclareExchange { vhost: "v".into(), durable, ..exchange(name, "topic") };
            old.apply(Command::DeclareExchange(declare)).unwrap();
        }
        for source in ["mine", "passing", "amq.direct"] {
            let binding = Binding {
                vhost: "v".into(),
                source: source.into(),
                destination: Destination::Queue("q".into()),
                routing_key: "k".into(),
                arguments: table([("x", text("y"))]),
            };
            old.apply(Command::Bind(binding)).unwrap();
        }
        let original = Declarations::from_state(&old, "j").unwrap();
        assert_eq!(
            (original.exchanges.len(), original.bindings.len(), original.queues.len()),
            (1, 2, 1)
        );
        assert_eq!(Declarations::from_state(&old, "other"), None);
        let decoded = Declarations::decode(original.encode().as_bytes()).unwrap();
        assert_eq!(decoded, original);

        let mut new = state_with_node();
        let commands = decoded.restore_commands(&new, 7);
        let [Command::PutVhost(_), adopt] = &commands[..] else { panic!("{commands:?}") };
        // A restore that was interrupted after the first command can be retried.
        new.apply(commands[0].clone()).unwrap();
        assert_eq!(decoded.restore_commands(&new, 7), std::slice::from_ref(adopt));
        // An existing exchange with the same name rejects the binding. Nothing is restored, so a
        // retry remains possible.
        let other = DeclareExchange { vhost: "v".into(), ..exchange("mine", "x-consistent-hash") };
        new.apply(Command::DeclareExchange(other)).unwrap();
        new.expect_refusal(adopt.clone());
        assert!(new.journal("j").is_none() && new.queue("v", "q").is_none());
        let (vhost, name) = ("v".into(), "mine".into());
        new.apply(Command::DeleteExchange { vhost, name, if_unused: false }).unwrap();
        new.apply(adopt.clone()).unwrap();
        assert_eq!(Declarations::from_state(&new, "j").as_ref(), Some(&original));
        assert!(new.exchange("v", "passing").is_none());
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let state = {
            let mut state = state_with_node();
            let create = JournalChange::Create {
                name: "j".into(),
                uid: UID.into(),
                node: 7,
                backup: 0,
                incarnation: 5,
            };
            state.apply(Command::ChangeJournal(create)).unwrap();
            state
        };
        let text = Declarations::from_state(&state, "j").unwrap().encode();
        for offset in 0..text.trim_end().len() {
            let mut bytes = text.clone().into_bytes();
            bytes[offset] ^= 1;
            assert!(Declarations::decode(&bytes).is_err(), "byte {offset}");
            assert!(Declarations::decode(&text.as_bytes()[..offset]).is_err(), "cut at {offset}");
        }
    }
}
