//! An interface for observing the safety-relevant events of a journal pair.

use std::fmt;
use std::sync::Arc;

use journal::op::Op;
use journal_activation::gate::ConfirmGate;
use journal_activation::machine::ActivationMachine;
use journal_replication::confirms::ConfirmRange;

use crate::lease_deadline::LeaseDeadline;

/// Receives events synchronously, for example to check invariants across nodes. Locks may be held
/// during a call, so an observer must not call back into the pair.
pub trait PairObserver: fmt::Debug + Send + Sync {
    /// The replicated journal accepted `ops` as the batch numbered `position`.
    fn on_submitted(&self, position: u64, ops: &[Op]);

    /// The batches at `positions` may now be confirmed under `gate`.
    fn on_released(&self, positions: &ConfirmRange, gate: ConfirmGate);

    /// The journal's shard is sending confirms or deliveries to clients.
    fn on_client_output(&self);

    /// The driver finished a step of the activation state machine.
    fn on_step(&self, machine: &ActivationMachine, lease: &Arc<LeaseDeadline>);
}
