//! The commands that a leader has accepted, and the log entries that it builds from them.
//!
//! An entry has the next version if one is due, the settings if they have changed, the leader's own
//! commands, and then the batches of all nodes in the order of their arrival. At most
//! [`MAX_IN_FLIGHT_ENTRIES`] are uncommitted at a time, so commands that arrive meanwhile share the
//! next one.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use model::time::{Millis, Timestamp};
use queue_shard::rpc::command::{self, LEADER_SENDER, QueueCommand};
use queue_shard::settings::TypeSettings;
use tokio::time::Instant;

use super::deferral::Deferral;
use crate::state_machine::QueueStateMachine;

const MAX_IN_FLIGHT_ENTRIES: usize = 2;
/// Delay before an entry that the Raft host did not accept is proposed again.
const RETRY_DELAY: Millis = Millis(5);
/// Acknowledgements may wait for as long as this many commits take, up to a multiple of their delay.
const DEFERRED_ROUNDS: u32 = 3;
const MAX_DELAY_FACTOR: u64 = 10;

/// The queue's settings on their way from the metadata into the log.
#[derive(Debug, Default)]
enum Settings {
    /// The log has them, or an entry in flight.
    #[default]
    Proposed,
    /// They are worth an entry of their own.
    Due(QueueCommand),
    /// They make no difference to an unused queue, and wait for its first command.
    Deferred(QueueCommand),
    /// See [`Proposals::withhold_settings`].
    Withheld,
}

/// What the leader of one term has not yet seen committed.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// See [`command::target_entry_bytes`].
    target_entry_bytes: usize,
    /// How long acknowledgements may wait for another command.
    ack_delay: Millis,
    /// An upgrade that waits for the next command.
    next_version: Option<u8>,
    /// The highest version proposed in this term.
    proposed_version: u8,
    settings: Settings,
    /// The leader's own commands for the next entry.
    internal: Vec<QueueCommand>,
    /// Encoded batches for the next entries.
    batches: VecDeque<Bytes>,
    deferral: Deferral,
    /// Whether a tick has been submitted but not yet committed.
    is_tick_pending: bool,
    /// An entry that the Raft host did not accept, and that must be proposed again.
    rejected: Option<Bytes>,
    /// When each uncommitted entry was proposed.
    in_flight: VecDeque<Instant>,
    commit_latency: Option<Duration>,
}

impl Proposals {
    pub(super) fn new(target_entry_bytes: usize, ack_delay: Millis) -> Self {
        Self { target_entry_bytes, ack_delay, ..Self::default() }
    }

    pub(super) fn target_entry_bytes(&self) -> usize {
        self.target_entry_bytes
    }

    /// The time from the proposal to the commit of the last entry.
    pub(super) fn commit_latency(&self) -> Option<Duration> {
        self.commit_latency
    }

    /// Adds batches that have been checked.
    pub(super) fn push_batches(&mut self, machine: &QueueStateMachine, batches: Bytes) {
        self.deferral.add(machine, &batches);
        self.batches.push_back(batches);
    }

    /// Adds a command of the leader, which overtakes the pending batches.
    pub(super) fn push_internal(&mut self, command: QueueCommand) {
        self.internal.push(command);
    }

    /// Adds a command of the leader that must be applied after all pending batches.
    pub(super) fn push_internal_last(
        &mut self,
        machine: &QueueStateMachine,
        command: &QueueCommand,
    ) {
        let mut batch = BytesMut::new();
        command::write_batch(&mut batch, LEADER_SENDER, 0, std::iter::once(command));
        self.push_batches(machine, batch.freeze());
    }

    /// Whether accepted batches or proposals are not yet reflected in the state machine.
    pub(super) fn has_unapplied(&self) -> bool {
        !self.in_flight.is_empty() || self.rejected.is_some() || !self.batches.is_empty()
    }

    /// Whether the leader itself needs an entry.
    pub(super) fn has_internal(&self) -> bool {
        !self.internal.is_empty() || matches!(self.settings, Settings::Due(_))
    }

    /// Proposes `settings` if they may differ from those in the log.
    pub(super) fn configure(&mut self, machine: &QueueStateMachine, settings: &TypeSettings) {
        // An earlier change may be uncommitted, and this one may revert it.
        let may_change = self.has_unapplied();
        self.settings = match self.settings {
            Settings::Withheld => Settings::Withheld,
            _ if machine.is_new() && !may_change && !settings.can_expire() => {
                Settings::Deferred(QueueCommand::configure(settings))
            }
            _ if may_change || machine.settings() != Some(settings) => {
                Settings::Due(QueueCommand::configure(settings))
            }
            _ => Settings::Proposed,
        };
    }

    /// Keeps a new leader from replacing the settings in the log until [`Self::release_settings`].
    /// If its node has missed a change of the metadata, it would otherwise undo it, and for example
    /// resume a paused queue.
    pub(super) fn withhold_settings(&mut self, machine: &QueueStateMachine) {
        if !machine.is_new() && matches!(self.settings, Settings::Due(_)) {
            self.settings = Settings::Withheld;
        }
    }

    pub(super) fn withholds_settings(&self) -> bool {
        matches!(self.settings, Settings::Withheld)
    }

    pub(super) fn release_settings(
        &mut self,
        machine: &QueueStateMachine,
        settings: &TypeSettings,
    ) {
        self.settings = Settings::Proposed;
        self.configure(machine, settings);
    }

    /// Lets the next entry raise the effective version to `cluster_version`.
    pub(super) fn follow_cluster_version(
        &mut self,
        machine: &QueueStateMachine,
        cluster_version: impl FnOnce() -> u8,
    ) {
        let current = machine.version().max(self.proposed_version);
        if current < machine.max_version() {
            self.next_version = Some(cluster_version()).filter(|next| *next > current);
        }
    }

    /// When the state machine needs a tick that has not been submitted.
    pub(super) fn tick_deadline(&self, machine: &QueueStateMachine) -> Option<Timestamp> {
        machine.next_deadline().filter(|_| !self.is_tick_pending)
    }

    /// Submits a tick unless one is pending.
    pub(super) fn tick(&mut self) {
        if !std::mem::replace(&mut self.is_tick_pending, true) {
            self.internal.push(QueueCommand::Tick);
        }
    }

    /// When the batches that wait for another command must be proposed.
    pub(super) fn deferral_deadline(&self) -> Option<Timestamp> {
        self.deferral.deadline()
    }

    /// When a rejected entry is proposed again, if the queue was last used or ticked at `used_at`.
    pub(super) fn retry_deadline(&self, used_at: Timestamp) -> Option<Timestamp> {
        self.rejected.is_some().then(|| used_at + RETRY_DELAY)
    }

    /// Builds the next entry, if commands are due and the in-flight limit allows it. `last_command`
    /// is called only if there is room for a new entry, and may add a command of the leader.
    pub(super) fn next_entry(
        &mut self,
        machine: &QueueStateMachine,
        now: Timestamp,
        last_command: impl FnOnce() -> Option<QueueCommand>,
    ) -> Option<Bytes> {
        if self.in_flight.len() >= MAX_IN_FLIGHT_ENTRIES {
            return None;
        }
        let entry = self.rejected.take().or_else(|| {
            self.internal.extend(last_command());
            let (is_busy, delay) = (!self.in_flight.is_empty(), self.deferral_delay());
            let is_due = self.has_internal()
                || !(self.batches.is_empty()
                    || self.deferral.try_defer(machine, is_busy, now, delay));
            is_due.then(|| self.build_entry(machine.version(), now))
        })?;
        self.in_flight.push_back(Instant::now());
        Some(entry)
    }

    /// On a busy node, a publisher's next message takes longer than `ack_delay`. Acknowledgements would
    /// then get entries of their own, and make the node busier still.
    fn deferral_delay(&self) -> Millis {
        let rounds = Millis::from(self.commit_latency.unwrap_or_default() * DEFERRED_ROUNDS);
        rounds.clamp(self.ack_delay, Millis(self.ack_delay.0 * MAX_DELAY_FACTOR))
    }

    fn build_entry(&mut self, version: u8, now: Timestamp) -> Bytes {
        self.proposed_version = self.next_version.unwrap_or(self.proposed_version);
        let upgrade = self.next_version.take().map(QueueCommand::Version);
        let settings = match std::mem::take(&mut self.settings) {
            Settings::Due(command) | Settings::Deferred(command) => Some(command),
            unchanged @ (Settings::Proposed | Settings::Withheld) => {
                self.settings = unchanged;
                None
            }
        };
        // The settings may need the new version.
        self.internal.splice(0..0, upgrade.into_iter().chain(settings));
        let (count, size) = self.batches_for_entry();
        let mut entry = BytesMut::with_capacity(command::ENTRY_HEADER_LEN + size + 64);
        command::begin_entry(&mut entry, version, now);
        if !self.internal.is_empty() {
            command::write_batch(&mut entry, LEADER_SENDER, 0, self.internal.iter());
            self.internal.clear();
        }
        for batch in self.batches.drain(..count) {
            entry.put_slice(&batch);
        }
        if self.batches.is_empty() {
            self.deferral = Deferral::default();
        }
        entry.freeze()
    }

    /// The number and total size of the pending batches that make up the next entry.
    ///
    /// A batch above the target size is a single large message. It gets an entry of its own,
    /// because reading a message usually loads its whole entry.
    fn batches_for_entry(&self) -> (usize, usize) {
        let target = self.target_entry_bytes;
        let (mut count, mut size) = (0, 0);
        for batch in &self.batches {
            if count > 0 && (size >= target || batch.len() > target) {
                break;
            }
            (count, size) = (count + 1, size + batch.len());
        }
        (count, size)
    }

    /// Keeps the latest entry, which the Raft host did not accept, to retry it within this term.
    pub(super) fn on_rejected(&mut self, entry: Bytes) {
        self.rejected = Some(entry);
        self.in_flight.pop_back();
    }

    /// Records the commit of the oldest entry in flight.
    pub(super) fn on_committed(&mut self) {
        self.commit_latency = self.in_flight.pop_front().map(|proposed_at| proposed_at.elapsed());
        self.is_tick_pending = self.internal.iter().any(|it| matches!(it, QueueCommand::Tick));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_wait_longer_while_commits_are_slow() {
        for (ack_delay, latency, expected) in
            [(20, 1, 20), (20, 30, 90), (20, 5000, 200), (0, 30, 0)]
        {
            let mut proposals = Proposals::new(10, Millis(ack_delay));
            proposals.commit_latency = Some(Duration::from_millis(latency));
            assert_eq!(proposals.deferral_delay(), Millis(expected));
        }
    }

    #[test]
    fn large_message_gets_an_entry_of_its_own() {
        let mut proposals = Proposals::new(10, Millis(0));
        proposals.batches = [4, 4, 4, 4, 99, 4].map(|size| Bytes::from(vec![0; size])).into();
        for expected in [(3, 12), (1, 4), (1, 99), (1, 4)] {
            assert_eq!(proposals.batches_for_entry(), expected);
            proposals.batches.drain(..expected.0);
        }
    }
}
