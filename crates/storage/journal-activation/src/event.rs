//! Inputs to the activation state machine.

use crate::copy_state::StateRecord;
use crate::register::{FencingToken, Incarnation, Register, RegisterView};
use crate::sequence::ActivationSequence;

/// An input to the state machine. The driver performs all outputs of one event before it delivers
/// the next.
///
/// Each register request supersedes the previous request, whose response must then be discarded. A
/// request that was superseded, or whose response was lost, may still take effect at any later
/// time.
///
/// State file writes are never superseded; each gets a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Event {
    /// Starts the state machine, initially or after [`Event::Stop`].
    Start,
    /// Stops cleanly because the node is shutting down or no longer hosts the journal. Never waits
    /// for the metadata quorum.
    Stop,
    /// Switches over to the backup if it is in sync. Caused by an operator command or a drain.
    StepDown {
        /// Whether to rejoin as the successor's backup.
        rejoin: bool,
    },
    /// Creates a register and a sequence for an unpaired journal without interrupting service.
    Pair,

    /// Response to [`crate::output::Output::Read`].
    Read(RegisterView),
    /// Response to [`crate::output::Output::Acquire`]: this node holds the lock.
    Acquired(FencingToken),
    /// Response to [`crate::output::Output::Acquire`]: the lock is already held.
    LockBusy,
    /// Response to a successful [`crate::output::Output::Swap`].
    Swapped { to: Register },
    /// Response to [`crate::output::Output::Swap`]: the value did not match or the fencing token is
    /// outdated. The register still holds `found`.
    SwapRefused { to: Register, found: Option<Register> },
    /// Response to [`crate::output::Output::CreateRegister`]: the register exists with this
    /// incarnation, and this node is its initial member.
    RegisterCreated(Incarnation),
    /// A register request got no response. It may have been applied, or may be applied later.
    Unavailable,
    /// The driver gave up renewing the lease, or the lock service reported the lock as lost.
    LeaseExpired,
    /// The local disk has not completed writes that the in-sync backup completed long ago. The
    /// driver stops renewing the lease.
    DiskStalled,

    /// Response to [`crate::output::Output::Write`]: the file and its directory are synced.
    Written(StateRecord),
    /// A local write or sync failed.
    WriteFailed,
    /// The state file cannot be read or is corrupt.
    Unreadable,

    /// Response to a successful [`crate::output::Output::Load`].
    Loaded,
    /// Response to [`crate::output::Output::Load`]: the journal is damaged beyond recovery.
    LoadFailed,
    /// Response to [`crate::output::Output::Load`]: out of disk space. The load is retried.
    DiskFull,
    /// Response to [`crate::output::Output::Close`]: all queues are closed and no further confirm
    /// can be sent.
    Closed,

    /// Active side: a node requests to become the backup.
    Registration {
        /// Whether the requester is the journal's primary.
        is_primary: bool,
    },
    /// Active side: all existing data has been sent; only new operations follow.
    CopySent,
    /// Active side: the backup has persisted its sequence and acknowledges every operation.
    BackupInSync,
    /// Active side: the backup disconnected, was too slow or was removed by an operator. The
    /// connection is closed and further acknowledgements are ignored.
    BackupLost,
    /// Active side: the cluster has recorded the backup in the metadata.
    BackupAnnounced,

    /// Backup side: an active node accepted the registration.
    Accepted,
    /// Backup side: the registration was declined, or no active node was found.
    NotAccepted,
    /// Backup side: the initial sync is complete and **all received data is durable**. Contains
    /// the active node's sequence.
    SyncDone { sequence: ActivationSequence },
    /// Backup side: the active node is stopping.
    ActiveStopping,
    /// Backup side: the active node has stopped serving and released the lock.
    SwitchedOver,
    /// Backup side: the connection to the active node was lost.
    ActiveLost,

    /// A timer started by [`crate::output::Output::SetTimer`] fired.
    Timer(Timer),
}

/// A timer run by the driver. Setting a running timer restarts it. A timer that does not apply to
/// the current phase is ignored when it fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Delay before retrying the lock or the register, or polling for a successor.
    Retry,
    /// Delay before rereading the register after no active node was found.
    Discovery,
    /// Delay before reclassifying a blocked copy.
    Recheck,
    /// Timeout after [`Event::ActiveStopping`] at which the backup attempts to take over.
    Takeover,
    /// Timeout for [`Event::BackupAnnounced`], after which failback is abandoned.
    Announcement,
    /// Timeout after which a node that stepped down competes for the lock again.
    Successor,
}

impl Timer {
    /// The default duration in milliseconds.
    pub const fn default_ms(self) -> u64 {
        match self {
            Self::Retry => 200,
            Self::Discovery => 2000,
            Self::Recheck => 3000,
            Self::Takeover | Self::Announcement => 60_000,
            Self::Successor => 4000,
        }
    }
}
