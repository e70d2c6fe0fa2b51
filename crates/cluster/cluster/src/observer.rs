//! Hooks through which the rest of a node follows the cluster.
//!
//! All hooks are synchronous and must not block.

use metadata::outcome::Outcome;
use metadata::state::State;
use model::id::NodeId;
use model::sequencing::NodeBoot;

use crate::metadata_store::LocalNode;

/// Follows changes to the metadata. Both hooks run under the store's lock, so they see changes in
/// apply order and must not call the store.
pub trait MetadataObserver: Send + Sync {
    /// Called for each change, before `state` becomes visible to connections. `is_live` is `true`
    /// for a single command and `false` for the difference produced by a snapshot.
    ///
    /// Not called for Raft entries and snapshots that are applied during startup.
    fn before_publish(&self, node: &LocalNode, state: &State, outcome: &Outcome, is_live: bool);

    /// Called once a batch of changes is visible.
    fn after_publish(&self);
}

/// Follows the connectivity of peers.
pub trait PeerObserver: Send + Sync + 'static {
    fn on_peer_event(&self, event: PeerEvent);
}

/// A stage in the lifetime of a link, in the order of occurrence.
///
/// `Up` and `Expired` are reported under one lock, so an expiry cannot overtake a reconnect.
#[derive(Debug, Clone, Copy)]
pub enum PeerEvent {
    /// The link can carry messages. Send the peer its initial state now.
    Connected(NodeId),
    /// The peer's grace period, if any, has been cancelled.
    Up(NodeBoot),
    /// Follows `Up`, outside the lock.
    Ready(NodeId),
    /// The link is lost. Discard the state received from the peer now, before elections start.
    Disconnected(NodeId),
    /// The Raft host has been notified of the disconnect.
    Down(NodeId),
    /// The peer seems to have stopped, or its grace period has ended. Also reported for peers
    /// that never connected.
    Expired(NodeId),
}

/// Follows the iterations of the cluster controller.
pub trait ControllerObserver: Send + Sync {
    /// Called after the metadata may have changed, and periodically.
    fn on_wakeup(&self);

    /// Called in every iteration once `state` includes all commands committed before this boot.
    fn on_caught_up(&self, state: &State);
}
