//! Channels of the peer links. A channel number must never be reused for another purpose.

use std::sync::Arc;

use bytes::Bytes;
use model::id::NodeId;
use peer::frame::PRIORITY;
use peer::responder::Responder;

/// Request/response traffic between Raft hosts.
pub(crate) const RAFT_REQUESTS: u8 = 1;
/// One-way messages between Raft hosts.
pub(crate) const RAFT_MESSAGES: u8 = 2;
/// Leader probes and vote requests of all Raft groups.
pub(crate) const RAFT_ELECTIONS: u8 = PRIORITY | RAFT_REQUESTS;
/// Heartbeats and log replication of the metadata group.
pub(crate) const METADATA_RAFT_MESSAGES: u8 = PRIORITY | RAFT_MESSAGES;
/// Commands sent to a queue's leader.
pub const QUEUE_COMMANDS: u8 = 3;
/// Responses from a queue's leader to the nodes of its publishers and consumers.
pub const QUEUE_RESPONSES: u8 = 4;
/// Proposals sent to the metadata leader.
pub(crate) const METADATA: u8 = PRIORITY | 5;
/// Announcements of queue leadership.
pub const LEADER_ANNOUNCEMENTS: u8 = 6;
/// Status, bootstrap, join and leave requests.
pub(crate) const FORMATION: u8 = 7;
/// Management operations executed on another node.
pub const ADMIN_REQUESTS: u8 = 8;
/// The sender's alarms and marked queues.
pub(crate) const ALARMS: u8 = 9;
/// Traffic between the two nodes of a journal pair.
pub const PAIRS: u8 = 10;
/// Message bodies fetched from another replica of a quorum queue.
pub const BODY_FETCH: u8 = 11;
/// Direct reply-to messages, and checks whether a reply consumer exists.
pub const DIRECT_REPLIES: u8 = 12;
/// Requests for the number of connections or channels of a user or vhost.
pub const CLIENT_COUNTS: u8 = 13;
/// Reads of stream messages from a member.
pub const STREAM_READS: u8 = 14;
/// Renewals of read leases, and reports of the applied metadata index.
pub(crate) const READ_LEASES: u8 = PRIORITY | 15;
/// Requests for the readings of a node's clocks.
pub(crate) const CLOCKS: u8 = PRIORITY | 16;
/// Probes of an unreachable node through another peer.
pub(crate) const PROBES: u8 = PRIORITY | 0x11;
/// Announcements of a clean stop.
pub(crate) const STOPPING: u8 = PRIORITY | 0x12;
/// Requests to close an MQTT connection and hand over its session.
pub const SESSION_TAKEOVERS: u8 = 19;
/// The size of the queues that the sender serves, for storage limits.
pub(crate) const STORAGE: u8 = 20;
/// The channels on which each queue has a flow.
pub const QUEUE_FLOWS: [u8; 4] = [QUEUE_COMMANDS, QUEUE_RESPONSES, BODY_FETCH, STREAM_READS];
/// One more than the highest channel that can have a [`ChannelHandler`].
pub(super) const COUNT: usize = SESSION_TAKEOVERS as usize + 1;

/// Receives the traffic of one or more channels, each flow in order. The methods run on the link's
/// task and must not block. By default they log and drop the traffic.
pub trait ChannelHandler: Send + Sync + 'static {
    fn on_message(&self, from: NodeId, channel: u8, _message: Bytes) {
        tracing::warn!(%from, channel, "dropping peer message on a request channel");
    }

    /// The response may be sent later. Dropping the responder fails the peer's request.
    fn on_request(self: Arc<Self>, from: NodeId, channel: u8, _request: Bytes, _: Responder) {
        tracing::warn!(%from, channel, "dropping peer request on a message channel");
    }
}
