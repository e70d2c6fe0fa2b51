//! Effects requested by the activation state machine.

use crate::copy_state::StateRecord;
use crate::diagnostic::Diagnostic;
use crate::event::Timer;
use crate::gate::ConfirmGate;
use crate::register::{FencingToken, Incarnation, Register};
use crate::sequence::ActivationSequence;

/// An effect for the driver to perform. Outputs must be performed in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Output {
    /// Read the register. Response: [`crate::event::Event::Read`] or `Unavailable`.
    Read {
        /// Whether the result must reflect all writes that completed before the request.
        linearizable: bool,
    },
    /// Try once to acquire the lock, then renew it until it is released or lost. Response:
    /// `Acquired`, `LockBusy` or `Unavailable`.
    Acquire,
    /// Release the lock. There is no response; on failure the lease simply expires.
    Release(FencingToken),
    /// Atomically check the fencing token and compare-and-set the register. The driver must not
    /// retry. Response: `Swapped`, `SwapRefused` or `Unavailable`.
    Swap {
        /// The expected value.
        from: Register,
        to: Register,
        /// The expected register incarnation.
        incarnation: Incarnation,
        token: FencingToken,
    },
    /// Create the register at 0 with this node as its initial member. Idempotent. Response:
    /// `RegisterCreated` or `Unavailable`.
    CreateRegister,
    /// Replace the state file, then sync it and its directory. Response: `Written`.
    Write(StateRecord),
    /// Recover the journal and load its queues without serving them. Response: `Loaded`,
    /// `LoadFailed` or `DiskFull`.
    Load,
    /// Close the queues or cancel loading, and drop withheld confirms. Response: `Closed`.
    Close,
    /// Apply a new confirm gate (see [`crate::machine::ActivationMachine::gate`]).
    SetGate(ConfirmGate),
    /// Open the queues to clients.
    Serve,

    /// Active side: accept the registration, and start the initial sync and replication.
    Accept,
    /// Active side: decline the registration.
    Decline,
    /// Active side: notify the backup that the initial sync is complete.
    SendSyncDone(ActivationSequence),
    /// Active side: close the backup's connection.
    DropBackup,
    /// Active side: notify the backup that this node is stopping.
    SendStopping,
    /// Active side: notify the backup that replication has ended and the lock is being released.
    SendSwitchover,

    /// Backup side: find the active node and register with it. Response: `Accepted` or
    /// `NotAccepted`.
    DiscoverActive,
    /// Backup side: save the old copy and receive the initial sync.
    ReceiveCopy,
    /// Backup side: notify the active node that the sequence is durable.
    SendInSync,
    /// Backup side: close the connection to the active node, or cancel discovery.
    Disconnect,

    /// Start or restart a timer.
    SetTimer(Timer),
    /// Report through logs, metrics and health status.
    Report(Diagnostic),
    /// Stop the node because a local write failed.
    Fail,
}
