//! Callbacks for peer events and incoming traffic.

use bytes::Bytes;
use model::id::NodeId;

use crate::identity::Identity;
use crate::refusal::Refusal;
use crate::responder::Responder;

/// Receives events from [`Links`](crate::links::Links).
///
/// Calls for one peer are sequential: `on_up`, its messages and requests, then `on_down`. Calls for
/// different peers are concurrent. Callbacks must not block, because all I/O with that peer,
/// including pings, stops while they run. They may call any non-blocking method of `Links`.
pub trait Handler: Send + Sync + 'static {
    /// Returns the [`Identity::handshake_info`] for a new handshake, within its size limit, or
    /// `None` for the one in the options.
    fn handshake_info(&self) -> Option<Bytes> {
        None
    }

    /// Returns the changes to this node's status since `sent_version`, at most 128 KiB, and updates
    /// that. Each connection has its own version, which starts at 0.
    ///
    /// The status precedes every write, including pings, and causes none. A peer that receives a
    /// payload therefore knows the status from when it was queued, or a later one.
    fn next_status(&self, _to: NodeId, _sent_version: &mut u64) -> Option<Bytes> {
        None
    }

    /// Delivers the status of an admitted peer, possibly before `on_up` or after a newer status.
    fn on_status(&self, _from: NodeId, _status: &[u8]) {}

    /// Decides whether an authenticated node may connect. Called for configured and unknown nodes
    /// alike; an admitted unknown node becomes a peer.
    ///
    /// # Errors
    /// Returns the refusal, which is sent to a dialing peer and logged on both sides.
    fn admit(&self, _peer: &Identity) -> Result<(), Refusal> {
        Ok(())
    }

    /// A dialed peer refused the handshake and proved that it knows the secret. Called on every
    /// attempt; dialing continues.
    fn on_refused(&self, _peer: &str, _refusal: &Refusal) {}

    /// The link is established in both directions. Strictly alternates with `on_down`.
    fn on_up(&self, peer: &Identity);

    /// The link is down. In-flight messages and requests may or may not have been delivered.
    fn on_down(&self, peer: &Identity, reason: DisconnectReason);

    /// A peer that went down as [`DisconnectReason::Unreachable`] or [`DisconnectReason::TimedOut`]
    /// now seems to be dead: its port refuses connections, another incarnation or a later boot
    /// connected, or it was removed. Called at most once between `on_down` and the next `on_up`.
    fn on_terminated(&self, _peer: &Identity) {}

    /// The peer's port refused a connection. Called after every such dial, even if the peer has not
    /// been up since this node started.
    fn on_not_listening(&self, _peer: &str) {}

    /// Delivers one channel's messages from a single read, in arrival order. The vector is cleared
    /// afterwards. Payloads share the read buffer (about 128 KiB), so copy small payloads that are
    /// kept for long.
    fn on_messages(&self, from: NodeId, channel: u8, batch: &mut Vec<Bytes>);

    /// Delivers a request, after the earlier messages of its channel. The responder may be used
    /// later and from any thread.
    fn on_request(&self, from: NodeId, channel: u8, payload: Bytes, responder: Responder);

    /// A peer task panicked, so that peer's link no longer works. The panic has already been
    /// logged.
    fn on_panic(&self, _error: String) {}
}

/// The reason a link went down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum DisconnectReason {
    /// A connection broke and the peer's port refuses connections, so its process is probably dead.
    #[error("connection lost and reconnect refused")]
    Refused,
    /// A connection broke and could not be re-established.
    #[error("connection lost and peer unreachable")]
    Unreachable,
    /// Nothing was received within `Options::silence_timeout`.
    #[error("silence timeout expired")]
    TimedOut,
    /// A connection broke and was re-established to the same process, so only in-flight data is
    /// lost. `on_up` follows immediately.
    #[error("connection reset")]
    Reset,
    /// Another incarnation or a later boot of the peer connected. `on_up` follows for the new
    /// process.
    #[error("peer restarted")]
    Restarted,
    /// The peer was removed locally.
    #[error("removed")]
    Removed,
}
