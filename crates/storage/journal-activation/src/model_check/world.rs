//! Global state of the model.

use std::hash::{Hash, Hasher};

use crate::copy_state::{CopyState, LocalState, StateRecord};
use crate::event::Event;
use crate::machine::{ActivationMachine, Phase, Settings};
use crate::register::{Adoption, FencingToken, Incarnation, Register, RegisterView};
use crate::sequence::ActivationSequence;

pub(super) const MAX_NODES: usize = 3;

/// A bit set of client operations.
pub(super) type OperationSet = u8;

/// Limits on the explored state space.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct Bounds {
    pub(super) nodes: usize,
    /// Maximum total of crashes, stops, failed writes and switchovers.
    pub(super) faults: u8,
    /// Maximum number of lease expiries on running nodes.
    pub(super) pauses: u8,
    pub(super) operations: u8,
    pub(super) max_sequence: u64,
    /// A crash may lose unsynced writes.
    pub(super) power_loss: bool,
    /// Non-linearizable reads may return older values.
    pub(super) stale_reads: bool,
    /// Register responses may be lost, and commands may be applied late.
    pub(super) delayed_commands: bool,
    /// Enables clean stops, switchovers, disk stalls and failed writes.
    pub(super) stops_and_disk_faults: bool,
    pub(super) register_losses: u8,
    /// Maximum number of operator-forced values.
    pub(super) forces: u8,
    /// Maximum number of times a stopped node loses its disk.
    pub(super) wipes: u8,
    /// Allows wiping the only copy that has every confirmed operation.
    pub(super) wipe_last_copy: bool,
}

/// Behaviour of the driver and the lock service: correct, or with a contract violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DriverModel {
    Correct,
    /// The service ignores fencing tokens, and confirms skip the lease check.
    NoFencingNorLeaseCheck,
    /// The service checks neither the fencing token nor the expected value.
    UnconditionalWrites,
    /// Confirms skip the lease check.
    NoLeaseCheck,
    /// The lock is reassigned before the holder's lease expires.
    EarlyExpiry,
    /// The backup acknowledges operations before they are durable.
    UnsyncedAcks,
    /// The backup persists its sequence before the copy is durable.
    UnsyncedCopy,
    /// A state file write completes before it is durable.
    UnsyncedFile,
    /// Confirms are sent before the operation is durable locally.
    UnsyncedConfirms,
    /// A wiped node keeps its state file.
    WipeKeepsState,
}

/// The state of all nodes, their links and the register.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) nodes: [Node; MAX_NODES],
    pub(super) register: Option<Register>,
    pub(super) incarnation: Incarnation,
    pub(super) adopted: Option<Adoption>,
    /// The holder's node index and fencing token.
    pub(super) lock: Option<(u8, FencingToken)>,
    /// An in-flight swap that its sender has abandoned.
    pub(super) delayed: Option<Swap>,
    /// Indexed by backup.
    pub(super) links: [Option<Link>; MAX_NODES],
    /// Operations confirmed to clients.
    pub(super) confirmed: OperationSet,
    pub(super) operations: u8,
    pub(super) faults: u8,
    pub(super) pauses: u8,
    pub(super) register_losses: u8,
    pub(super) forces: u8,
    pub(super) wipes: u8,
    /// The node designated to activate the journal first.
    pub(super) initial_member: Option<u8>,
}

/// The process and disk state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Node {
    /// `None` while the process is down.
    pub(super) machine: Option<ActivationMachine>,
    pub(super) file: StateRecord,
    /// An unsynced state file, which survives a crash but not a power loss.
    pub(super) file_unsynced: Option<StateRecord>,
    pub(super) durable: OperationSet,
    pub(super) unsynced: OperationSet,
    /// The pending register request.
    pub(super) request: Option<Request>,
    /// A register response that has not been delivered yet.
    pub(super) response: Option<Event>,
    pub(super) pending_write: Option<StateRecord>,
    /// Whether the lease is valid on the node's own clock.
    pub(super) lease_valid: bool,
    /// The operation awaiting its confirm, if any.
    pub(super) unconfirmed: OperationSet,
    /// Whether the backup has acknowledged `unconfirmed`.
    pub(super) backup_acked: bool,
    /// A linearizable read showed that the copy may be overwritten, and it has not changed since.
    pub(super) verified_obsolete: bool,
}

/// A request to the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Request {
    Read { linearizable: bool },
    Acquire,
    Swap(Swap),
}

/// A compare-and-set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Swap {
    pub(super) from: Register,
    pub(super) to: Register,
    pub(super) incarnation: Incarnation,
    pub(super) token: FencingToken,
}

/// A connection from an active node to its backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Link {
    pub(super) active: u8,
    /// Whether the active node considers the link open.
    pub(super) active_end: bool,
    /// Whether the backup considers the link open.
    pub(super) backup_end: bool,
    /// An in-flight sync completion, with the sequence and the operations sent before it.
    pub(super) sync_done: Option<(ActivationSequence, OperationSet)>,
    /// Whether the backup's in-sync acknowledgement is in flight.
    pub(super) in_sync: bool,
}

impl Node {
    pub(super) const BLANK: Self = Self {
        machine: None,
        file: StateRecord::NONE,
        file_unsynced: None,
        durable: 0,
        unsynced: 0,
        request: None,
        response: None,
        pending_write: None,
        lease_valid: false,
        unconfirmed: 0,
        backup_acked: false,
        verified_obsolete: false,
    };

    /// A stopped node with a valid copy.
    pub(super) fn with_copy(sequence: u64, operations: OperationSet) -> Self {
        let state = CopyState::Valid(ActivationSequence::new(sequence).unwrap());
        let file = StateRecord { state, incarnation: Some(World::FIRST_INCARNATION) };
        Self { file, durable: operations, ..Self::BLANK }
    }

    pub(super) fn phase(&self) -> Phase {
        self.machine.map_or(Phase::Stopped, |machine| *machine.phase())
    }

    pub(super) fn written(&self) -> OperationSet {
        self.durable | self.unsynced
    }

    /// Whether the gate and the lease allow the node to serve clients.
    pub(super) fn can_confirm(&self, driver: DriverModel) -> bool {
        let checks_lease =
            !matches!(driver, DriverModel::NoLeaseCheck | DriverModel::NoFencingNorLeaseCheck);
        let lease_valid = self.lease_valid || !checks_lease;
        self.machine.is_some_and(|machine| {
            machine.gate().is_open() && (lease_valid || !machine.needs_lease())
        })
    }

    /// Models process startup, which syncs the state file and the journal.
    pub(super) fn start(&mut self, is_initial_member: bool) -> ActivationMachine {
        if let Some(file) = self.file_unsynced.take() {
            self.file = file;
        }
        self.durable |= self.unsynced;
        self.unsynced = 0;
        let local =
            LocalState { record: self.file, is_empty: self.durable == 0, is_initial_member };
        ActivationMachine::new(Settings { paired: true, allow_failback: false }, local)
    }
}

impl World {
    pub(super) const FIRST_INCARNATION: Incarnation = Incarnation(1);

    /// A new journal with register 0 and node 0 as its initial member.
    pub(super) fn new() -> Self {
        Self::stopped(0, &[Node::BLANK; MAX_NODES])
    }

    /// A state in which all processes are down.
    pub(super) fn stopped(register: i64, nodes: &[Node; MAX_NODES]) -> Self {
        let confirmed = nodes.iter().fold(0, |all, node| all | node.durable);
        Self {
            nodes: *nodes,
            register: Register::from_signed(register),
            incarnation: Self::FIRST_INCARNATION,
            adopted: None,
            lock: None,
            delayed: None,
            links: [None; MAX_NODES],
            confirmed,
            operations: u8::try_from(confirmed.count_ones()).unwrap(),
            faults: 0,
            pauses: 0,
            register_losses: 0,
            forces: 0,
            wipes: 0,
            initial_member: Some(0),
        }
    }

    pub(super) fn is_initial_member(&self, index: usize) -> bool {
        self.initial_member.map(usize::from) == Some(index)
    }

    /// The result of a linearizable read.
    pub(super) fn view(&self) -> RegisterView {
        RegisterView {
            register: self.register,
            incarnation: self.incarnation,
            adopted: self.adopted,
            holder: self.lock.map(|(_, token)| token),
        }
    }

    /// The backup index and link for which `active` is the open active end.
    pub(super) fn active_link(&self, active: usize) -> Option<(usize, Link)> {
        self.links.iter().enumerate().find_map(|(backup, link)| {
            let link = link.filter(|link| link.active_end && usize::from(link.active) == active)?;
            Some((backup, link))
        })
    }

    /// Renumbers the fencing tokens as 1, 2, … to merge equivalent states. Only their order
    /// matters.
    pub(super) fn normalize_tokens(&mut self) {
        let mut tokens = [FencingToken(0); 2 * MAX_NODES + 2];
        let mut count = 0;
        let mut add = |token: Option<FencingToken>| {
            if let Some(token) = token {
                tokens[count] = token;
                count += 1;
            }
        };
        add(self.lock.map(|(_, token)| token));
        add(self.delayed.map(|swap| swap.token));
        for node in &self.nodes {
            add(node.machine.and_then(|machine| machine.token()));
            add(match node.request {
                Some(Request::Swap(swap)) => Some(swap.token),
                _ => None,
            });
        }
        let tokens = &mut tokens[..count];
        tokens.sort_unstable();
        let normalize = |token: FencingToken| {
            let adjacent = tokens.iter().zip(tokens.iter().skip(1));
            let before =
                adjacent.filter(|(previous, next)| previous != next && **next <= token).count();
            FencingToken(1 + before as u64)
        };
        for node in &mut self.nodes {
            if let Some(machine) = &mut node.machine {
                machine.map_token(normalize);
            }
            if let Some(Request::Swap(swap)) = &mut node.request {
                swap.token = normalize(swap.token);
            }
        }
        if let Some((_, token)) = &mut self.lock {
            *token = normalize(*token);
        }
        if let Some(swap) = &mut self.delayed {
            swap.token = normalize(swap.token);
        }
    }

    /// A fencing token greater than all tokens in use.
    pub(super) fn next_token(&self) -> FencingToken {
        let node_tokens = self.nodes.iter().filter_map(|node| node.machine?.token());
        let request_tokens = self.nodes.iter().filter_map(|node| match node.request {
            Some(Request::Swap(swap)) => Some(swap.token),
            _ => None,
        });
        let lock_token = self.lock.map(|(_, token)| token).into_iter();
        let delayed = self.delayed.map(|swap| swap.token);
        let highest = node_tokens.chain(request_tokens).chain(lock_token).chain(delayed).max();
        FencingToken(highest.map_or(0, |token| token.0) + 1)
    }

    /// A 64-bit hash for the visited set. With four million states, the probability of a collision
    /// is below one in a million.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = StableHasher(0x9e37_79b9_7f4a_7c15);
        self.hash(&mut hasher);
        hasher.finish()
    }
}

/// A hasher that is deterministic across runs.
struct StableHasher(u64);

impl StableHasher {
    fn mix(&mut self, word: u64) {
        let mixed = (self.0 ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
        self.0 = (mixed ^ (mixed >> 32)).wrapping_mul(0xc4ce_b9fe_1a85_ec53).rotate_left(29);
    }
}

impl Hasher for StableHasher {
    fn finish(&self) -> u64 {
        let mut last = StableHasher(self.0);
        last.mix(0x2545_f491_4f6c_dd1d);
        last.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.mix(u64::from(*byte));
        }
    }

    fn write_u8(&mut self, value: u8) {
        self.mix(value.into());
    }

    fn write_u64(&mut self, value: u64) {
        self.mix(value);
    }

    fn write_isize(&mut self, value: isize) {
        self.mix(value.cast_unsigned() as u64);
    }

    fn write_usize(&mut self, value: usize) {
        self.mix(value as u64);
    }
}
