//! Commands of the metadata state machine and their encoding.
//!
//! ```text
//!  [version: u8][the command as JSON]
//! ```
//!
//! Field tables are embedded as base64 of their AMQP encoding, so that floats, decimals and
//! non-UTF-8 bytes round-trip exactly.

use amq_protocol_types::{AMQPValue, FieldTable};
use bytes::Bytes;
use model::id::{ConnectionId, NodeId, QueueId};
use model::position::JournalPosition;
use model::version::{self, INITIAL, LATEST};
use serde::{Deserialize, Serialize};

use crate::boot::Bootstrap;
use crate::coordination::CoordinationCommand;
use crate::ids;
use crate::json::{self, JsonError};
use crate::objects::Name;
use crate::objects::binding::Binding;
use crate::objects::client_claim::ClientClaim;
use crate::objects::exchange::ExchangeKind;
use crate::objects::limit::{UserLimit, VhostLimit};
use crate::objects::member::Member;
use crate::objects::node::NodeRole;
use crate::objects::parameter::{GlobalParameter, Parameter};
use crate::objects::permission::{Permission, TopicPermission};
use crate::objects::policy::Policy;
use crate::objects::queue::Queue;
use crate::objects::user::User;
use crate::objects::vhost::Vhost;

/// A change to the metadata.
///
/// `Put…` commands create or replace an object. Deleting a missing exchange, queue or binding is a
/// no-op, as AMQP clients expect. Deleting other missing objects is refused with 404, as the HTTP
/// API requires.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// First boot: creates the default vhost and user atomically. Does nothing if first boot has
    /// already happened, so any new leader may propose it.
    Bootstrap(Bootstrap),
    /// Creates a vhost with its predeclared exchanges, or updates an existing vhost.
    PutVhost(Vhost),
    /// Deletes a vhost and all its objects.
    DeleteVhost {
        name: Name,
    },
    /// Turns message tracing of a vhost on or off.
    SetTracing {
        vhost: Name,
        enabled: bool,
    },
    PutUser(User),
    /// Deletes a user together with the user's permissions and limits.
    DeleteUser {
        name: Name,
    },
    PutPermission(Permission),
    DeletePermission {
        vhost: Name,
        user: Name,
    },
    PutTopicPermission(TopicPermission),
    DeleteTopicPermission {
        vhost: Name,
        user: Name,
        /// `None` deletes all of the user's topic permissions in the vhost.
        exchange: Option<Name>,
    },
    /// A non-passive `exchange.declare`.
    DeclareExchange(DeclareExchange),
    /// Deletes an exchange and all bindings from and to it.
    DeleteExchange {
        vhost: Name,
        name: Name,
        /// Refuse if the exchange is the source of a binding.
        if_unused: bool,
    },
    /// A non-passive `queue.declare`.
    DeclareQueue(DeclareQueue),
    /// Deletes a queue and its bindings, for `queue.delete`, expiry and auto-delete. The caller
    /// checks `if-unused` and `if-empty`.
    DeleteQueue {
        vhost: Name,
        name: Name,
        /// If set, the queue must have this ID. Prevents a delayed command from deleting a newer
        /// queue with the same name.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        id: Option<QueueId>,
        /// Set if the queue has already stopped, to the term in which it did: the boot of its home
        /// node, the term of its journal, or 0 for a queue with a Raft group. The command is refused
        /// in a later term, in which the queue has started again and may have confirmed messages.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        term: Option<u64>,
    },
    /// Replaces a queue whose messages are lost with an empty one on `node` alone, which keeps its
    /// bindings but not its named journal. A no-op for an unknown queue.
    RecreateQueue {
        queue: QueueId,
        node: u64,
    },
    /// Deletes the exclusive queues of a closed connection.
    DeleteExclusiveQueues {
        owner: ConnectionId,
    },
    /// Applies `command` only while `claim` is current, so that a delayed request of a replaced MQTT
    /// connection cannot change the session of its successor. Refused with 320 otherwise.
    Fenced {
        claim: ClientClaim,
        command: Box<Self>,
    },
    /// Replaces or removes the `x-expires` of a queue, for an MQTT session whose client has asked
    /// for another expiry. A no-op for an unknown queue.
    SetQueueExpiry {
        queue: QueueId,
        expires_ms: Option<u64>,
    },
    /// Sets [`model::mqtt::OWNER_ARGUMENT`]. A no-op for an unknown queue.
    SetSessionOwner {
        queue: QueueId,
        owner: String,
    },
    /// Pauses or resumes the deliveries of a classic or quorum queue.
    SetQueuePaused {
        vhost: Name,
        name: Name,
        paused: bool,
    },
    /// Pauses or resumes the deliveries of the messages with one group key.
    SetGroupPaused {
        vhost: Name,
        name: Name,
        group: String,
        paused: bool,
    },
    /// Sets [overrides](crate::overrides) of a queue, and removes those that are `null`.
    ChangeQueue {
        vhost: Name,
        name: Name,
        changes: serde_json::Map<String, serde_json::Value>,
    },
    /// Replaces any earlier claim to the client ID, and returns the state that its session has stored.
    /// From cluster version 2, it must be [fenced](Self::Fenced) to replace a will.
    ClaimClientId(ClientClaim),
    /// Removes the claim, and stores `state` for the next one if the session has a queue. A no-op if
    /// the claim was replaced. If `claim` has a will, it is stored instead of the removed one.
    ReleaseClientId {
        claim: ClientClaim,
        state: Vec<u8>,
    },
    /// Stores `state` like [`Self::ReleaseClientId`], but keeps the claim. Refused if it was replaced.
    SaveSession {
        claim: ClientClaim,
        state: Vec<u8>,
    },
    /// `queue.bind` or `exchange.bind`. A no-op if the binding exists.
    Bind(Binding),
    /// `queue.unbind` or `exchange.unbind`. A no-op if the binding does not exist.
    Unbind(Binding),
    PutPolicy(Policy),
    DeletePolicy {
        vhost: Name,
        name: Name,
    },
    PutOperatorPolicy(Policy),
    DeleteOperatorPolicy {
        vhost: Name,
        name: Name,
    },
    /// Applies all commands or none, for an import. Policies and their dead letter targets that are
    /// only partly replaced could discard messages that both the old and the new ones keep. An
    /// import or restore also uses it to batch commands.
    Atomic(Vec<Self>),
    PutVhostLimit {
        vhost: Name,
        limit: VhostLimit,
        /// A negative value means unlimited.
        value: i64,
    },
    DeleteVhostLimit {
        vhost: Name,
        /// `None` deletes all limits.
        limit: Option<VhostLimit>,
    },
    PutUserLimit {
        user: Name,
        limit: UserLimit,
        /// A negative value means unlimited.
        value: i64,
    },
    DeleteUserLimit {
        user: Name,
        /// `None` deletes all limits.
        limit: Option<UserLimit>,
    },
    PutParameter(Parameter),
    DeleteParameter {
        component: Name,
        vhost: Name,
        name: Name,
    },
    PutGlobalParameter(GlobalParameter),
    DeleteGlobalParameter {
        name: Name,
    },
    /// Registers a boot of a cluster node, or updates the node's record.
    PutNode(PutNode),
    /// Deletes the transient queues of a node whose boot has ended. A no-op if a later boot is
    /// already registered.
    BootEnded {
        id: u64,
        boot: u64,
    },
    /// Deletes the exclusive queues of the MQTT sessions on an unreachable node. Only the logs of
    /// version 0.3.0 contain it.
    EndCleanSessions {
        node: u64,
    },
    /// Removes a node permanently, along with the classic queues and journals stored only on that
    /// node.
    ForgetNode {
        id: u64,
    },
    /// A node enters or leaves maintenance mode.
    SetMaintenance {
        id: u64,
        enabled: bool,
    },
    /// Adds an unstarted member to a quorum queue, replacing a lost member on the same node. A
    /// no-op if the node already has a member that is not lost.
    AddMember {
        queue: QueueId,
        /// The ID of a node that can host queues.
        node: u64,
    },
    /// Like `AddMember` on `to`, and records that the new member replaces the one on `from`.
    /// Refused unless `from` has a member that is not being replaced yet, and `to` has none.
    RelocateMember {
        queue: QueueId,
        from: u64,
        to: u64,
    },
    /// Records that these members have received their group's log. Removed members are skipped.
    MembersStarted(Vec<MemberRef>),
    /// Sets the node to which the leader of each queue returns. Other queues are skipped.
    SetHomes(Vec<(QueueId, NodeId)>),
    /// Records that a member has lost its data and must be replaced on the same node. A no-op for
    /// an unknown member.
    MemberLost(MemberRef),
    /// Shrinks a quorum queue that has permanently lost its majority to this single member, under a
    /// new group address. The other members delete their data.
    ForceShrink(MemberRef),
    /// Records that a member has left its Raft group, so that its node deletes the replica. A no-op
    /// if the member is unknown or was replaced.
    RemoveMember(MemberRef),
    /// Like `RemoveMember`, but only if the member has not started. A member that has received the
    /// log in the meantime may vote and must stay.
    WithdrawMember(MemberRef),
    /// Changes a lock or register.
    Coordinate(CoordinationCommand),
    ChangeJournal(JournalChange),
    /// Raises the [cluster version](model::version). Refused unless every node has registered with
    /// support for it. A no-op for a version that is not higher.
    RaiseVersion(u8),
    Convert(ConversionChange),
}

/// A step in turning a classic queue with one copy into a Raft group on the same node. Only that node
/// proposes these. Its next boot ends a conversion, and so does any change to the queue's journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConversionChange {
    /// Allocates the keyspace of the future member on `node`, in place of any earlier one.
    Begin { queue: QueueId, node: u64 },
    /// Makes that member the queue's only one. Refused if its conversion has ended.
    Complete(MemberRef),
    /// Ends a conversion. A no-op if there is none, or it is complete.
    Abandon { queue: QueueId },
}

/// A change to a named journal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum JournalChange {
    /// Creates a journal. If a backup is given, the journal is paired immediately.
    Create {
        name: Name,
        /// A random unique ID of 32 hexadecimal digits.
        uid: Name,
        /// The ID of the node that initially hosts the journal.
        node: u64,
        /// The ID of the backup node, or 0 for no backup.
        backup: u64,
        /// The incarnation of the journal's register.
        incarnation: u64,
    },
    /// Adds a backup node to a single-node journal.
    SetBackup { name: Name, node: u64 },
    /// Assigns queues to the journal after their records were copied into it. Only version 0.4.0 and
    /// earlier ones propose it.
    MoveQueues { uid: Name, queues: Vec<QueueId> },
    /// Removes the passive node from the pair.
    RemoveBackup { name: Name },
    /// Creates the journal's register. Proposed by the active node; idempotent.
    Pair {
        uid: Name,
        initial_node: u64,
        /// The random incarnation of the new register.
        incarnation: u64,
    },
    /// Records that a node has become active for the journal.
    Serve {
        uid: Name,
        node: u64,
        boot: u64,
        /// The fencing token of the journal's lock. Ignored if the journal has no register.
        token: u64,
    },
    /// Registers a journal that exists on a node's disk but not in the metadata, and atomically
    /// restores its declarations. The adopted journal has no backup and no register.
    Adopt {
        name: Name,
        /// The UID of the journal's directory.
        uid: Name,
        node: u64,
        /// The source exchanges of `bindings`. Existing exchanges are left unchanged.
        exchanges: Vec<DeclareExchange>,
        /// The journal's queues. They keep their IDs, under which their messages are stored.
        queues: Vec<Queue>,
        /// The bindings to `queues`.
        bindings: Vec<Binding>,
        /// The highest queue ID that has messages in the journal. New queues must get higher IDs.
        last_queue_id: u64,
    },
    /// Deletes a journal that has no queues, along with its lock and register.
    Delete { name: Name },
    /// Registers a journal into which the running `node` has copied its classic `queues`. Only
    /// version 0.4.0 proposes it.
    Import { name: Name, uid: Name, node: u64, queues: Vec<QueueId> },
    /// Takes the next step in moving a copy. If `from` has the only one, `to` becomes a temporary
    /// backup. Otherwise `from` must be passive, and is removed; unless the backup was temporary
    /// or `to` is 0, `to` replaces it.
    MoveCopy { name: Name, from: u64, to: u64 },
}

/// A node's registration. A new incarnation replaces a previous incarnation with the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutNode {
    pub id: u64,
    pub name: Name,
    /// The address that peers connect to.
    pub address: String,
    pub role: NodeRole,
    /// The boot number. Must not be lower than the registered boot number.
    pub boot: u64,
    /// The random nonces of the recent boots of this data directory, ending with the current boot.
    /// If the registered nonce is not in the list, that boot ran on a copy of the directory. An
    /// empty list skips the check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boot_nonces: Vec<u64>,
    /// Where earlier boots have left the node's journals, by boot nonce.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boot_ends: Vec<(u64, Vec<JournalPosition>)>,
    /// The failure domain, such as a rack, used to spread quorum queue members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// See [`Node::max_version`](crate::objects::node::Node::max_version).
    #[serde(default, rename = "feature_level", skip_serializing_if = "Option::is_none")]
    pub max_version: Option<u8>,
}

/// The parameters of `exchange.declare`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeclareExchange {
    pub vhost: Name,
    /// The session has already stripped line breaks from the name.
    pub name: Name,
    /// The exchange type as sent by the client, not yet validated.
    pub kind: Name,
    pub durable: bool,
    /// Delete the exchange when its last outgoing binding is removed.
    pub auto_delete: bool,
    /// Clients cannot publish to an internal exchange.
    pub internal: bool,
    #[serde(with = "crate::arguments::text")]
    pub arguments: FieldTable,
    /// The declaring user.
    pub user: Name,
    /// The members of a delayed exchange's queue, assigned by the metadata store.
    #[serde(default, skip_serializing_if = "InitialMembers::is_empty")]
    pub members: InitialMembers,
}

/// See [`DeclareQueue::members`] and [`DeclareQueue::offline_members`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMembers {
    pub nodes: Vec<NodeId>,
    pub offline: Vec<NodeId>,
}

impl InitialMembers {
    fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }
}

/// The parameters of `queue.declare`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeclareQueue {
    pub vhost: Name,
    /// The session has already stripped line breaks from the name. The caller replaces an empty
    /// name with `amq.gen-…` and sets `generated`.
    pub name: Name,
    /// The broker generated the name, so the reserved prefix is allowed.
    pub generated: bool,
    /// Ignored for exclusive queues.
    pub durable: bool,
    /// Delete the queue when its last consumer is cancelled.
    pub auto_delete: bool,
    /// The declaring connection, if the queue is exclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive_owner: Option<ConnectionId>,
    #[serde(with = "crate::arguments::text")]
    pub arguments: FieldTable,
    /// The declaring user.
    pub user: Name,
    /// The home node of a classic queue, assigned by the metadata store.
    #[serde(default = "ids::no_node", skip_serializing_if = "ids::is_no_node")]
    pub home: NodeId,
    /// The member nodes of a quorum queue, initial leader first. See [`crate::placement`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<NodeId>,
    /// The subset of `members` that is down. These members do not bootstrap the group and start
    /// when their node returns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offline_members: Vec<NodeId>,
}

/// Uniquely identifies a member of a quorum queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberRef {
    pub queue: QueueId,
    pub node: u64,
    /// The member's keyspace in the node's journal.
    pub keyspace: u64,
}

impl MemberRef {
    pub fn new(queue: QueueId, member: &Member) -> Self {
        Self { queue, node: member.node.0, keyspace: member.keyspace.0 }
    }
}

/// The error returned by [`Command::decode`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandDecodeError {
    /// Written by a newer release. Other replicas may have applied it, so it must not be skipped.
    #[error("{0}")]
    Unsupported(String),
    /// Invalid in a known version. Every replica rejects it.
    #[error("{0}")]
    Malformed(String),
}

impl DeclareExchange {
    /// Whether this declares an `x-delayed-message` exchange.
    pub fn is_delayed(&self) -> bool {
        *self.kind == *ExchangeKind::Delayed.as_str()
    }
}

impl DeclareQueue {
    /// Declares a durable queue for the broker or for an import, so `name` may have a reserved
    /// prefix. The metadata store decides the placement.
    pub fn privileged(vhost: Name, name: Name, arguments: FieldTable, user: Name) -> Self {
        Self {
            vhost,
            name,
            generated: true,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            user,
            home: NodeId(0),
            members: Vec::new(),
            offline_members: Vec::new(),
        }
    }

    /// Declares the queue that stores the retained MQTT messages of `vhost`.
    pub fn retained_store(vhost: Name, user: Name) -> Self {
        Self::store(vhost, model::mqtt::RETAINED_QUEUE, user)
    }

    /// Declares the queue that stores the messages that are set aside in `vhost`.
    pub fn set_aside_store(vhost: Name) -> Self {
        Self::store(vhost, model::set_aside::QUEUE, "leveret".into())
    }

    fn store(vhost: Name, name: &str, user: Name) -> Self {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        Self::privileged(vhost, name.into(), arguments, user)
    }
}

impl Command {
    /// The lowest cluster version that can express the command.
    fn version(&self) -> u8 {
        self.required_feature().map_or(INITIAL, |feature| feature.version)
    }

    /// Encodes the command for the journal.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![self.version()];
        serde_json::to_writer(&mut out, self).expect("commands contain only string map keys");
        Bytes::from(out)
    }

    /// Returns a command that changes nothing. Its result proves that a majority can commit, and
    /// that the local state includes all earlier commands.
    pub fn barrier() -> Self {
        Self::MembersStarted(Vec::new())
    }

    /// Decodes the output of [`Command::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandDecodeError> {
        match bytes.split_first() {
            Some((&version @ INITIAL..=LATEST, bytes)) => {
                let command: Self = json::decode(bytes).map_err(|error| match error {
                    JsonError::Malformed(_) => CommandDecodeError::Malformed(error.to_string()),
                    JsonError::UnknownField(_) => {
                        CommandDecodeError::Unsupported(error.to_string())
                    }
                })?;
                // An older release proposed this command, and its replicas have refused it.
                if command.version() > version {
                    let reason = format!("the command is not valid in version {version}");
                    return Err(CommandDecodeError::Malformed(reason));
                }
                Ok(command)
            }
            Some((version, _)) => Err(CommandDecodeError::Unsupported(version::too_new(*version))),
            None => Err(CommandDecodeError::Malformed("empty command".into())),
        }
    }
}
