//! Controls which operations may be confirmed to clients.

/// The condition under which a node may currently confirm and deliver.
///
/// If [`crate::machine::ActivationMachine::needs_lease`] is true, the lease must also be usable at
/// the time of sending (see [`crate::lease`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConfirmGate {
    /// Nothing is accepted, confirmed or delivered.
    Closed,
    /// Operations are accepted and executed, but confirms are withheld.
    Hold,
    /// Operations are confirmed once durable locally and on the backup. During the increment that
    /// follows a backup loss, only earlier acknowledgements count.
    Replicated,
    /// Operations are confirmed once durable locally.
    LocalOnly,
}

impl ConfirmGate {
    /// Whether clients are served.
    pub fn is_open(self) -> bool {
        self != Self::Closed
    }
}
