//! Transitions of the model.

use crate::copy_state::{CopyState, StateRecord};
use crate::event::{Event, Timer};
use crate::gate::ConfirmGate;
use crate::machine::{ActiveMode, AfterClose, PassivePhase, Phase};
use crate::model_check::invariants::class_on_disk;
use crate::model_check::world::{
    Bounds, DriverModel, Link, Node, OperationSet, Request, Swap, World,
};
use crate::output::Output;
use crate::register::{Adoption, Incarnation, Register, RegisterView};
use crate::sequence::ActivationSequence;

/// A transition. `usize` fields are node indices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "stepping down is the standard term")]
pub(super) enum Step {
    Start(usize),
    /// The process dies; unsynced writes survive.
    Crash(usize),
    /// The host loses power; unsynced writes are lost.
    PowerLoss(usize),
    Stop(usize),
    StepDown(usize),
    /// The active node's disk hangs while the backup's disk works.
    StallDisk(usize),
    FailWrite(usize),
    /// The state file is replaced but not synced.
    WriteFile(usize),
    /// The state file becomes durable and the state machine is notified.
    SyncFile(usize),
    /// A register read returns this value.
    Read(usize, Option<i64>),
    Acquire(usize),
    /// The register applies the node's compare-and-set.
    Swap(usize),
    /// The node receives the result of its compare-and-set.
    DeliverResponse(usize),
    /// The pending request times out.
    Unavailable(usize),
    /// The register applies a compare-and-set whose sender no longer waits for the result.
    ApplyDelayed,
    /// The lease expires on a running node, as after a long process pause.
    ExpireLease(usize),
    NotifyLeaseExpiry(usize),
    ExpireLock,
    Loaded(usize),
    Closed(usize),
    Timer(usize),
    SuccessorTimeout(usize),
    /// A passive node (second index) registers with an active node (first index).
    Register(usize, usize),
    /// The active node finishes sending the initial sync.
    CopySent(usize),
    /// The initial sync becomes durable on the backup.
    SyncDone(usize),
    /// The active node receives the backup's in-sync acknowledgement.
    InSync(usize),
    BreakActiveEnd(usize),
    BreakBackupEnd(usize),
    /// The active node writes a client operation.
    Operation(usize),
    Sync(usize),
    Receive(usize),
    Ack(usize),
    Confirm(usize),
    /// The register is lost and, if `true`, recreated at 0.
    LoseRegister(bool),
    /// An operator sets the register.
    Force(u64),
    /// A stopped node is replaced by an empty node with the same name.
    Wipe(usize),
}

impl World {
    /// Appends all enabled transitions in a deterministic order.
    pub(super) fn enabled_steps(&self, bounds: &Bounds, driver: DriverModel, out: &mut Vec<Step>) {
        for index in 0..bounds.nodes {
            self.node_steps(index, bounds, driver, out);
        }
        if let Some((holder, token)) = self.lock {
            let holder = &self.nodes[usize::from(holder)];
            let alive = holder.machine.is_some_and(|machine| machine.token() == Some(token));
            if !alive || !holder.lease_valid || driver == DriverModel::EarlyExpiry {
                out.push(Step::ExpireLock);
            }
        }
        if self.delayed.is_some() {
            out.push(Step::ApplyDelayed);
        }
        // Losing the register is assumed to take longer than any lease.
        let any_lease = self.nodes.iter().any(|node| node.lease_valid);
        if self.register_losses < bounds.register_losses && !any_lease && self.register.is_some() {
            out.extend([Step::LoseRegister(false), Step::LoseRegister(true)]);
        }
        if self.forces < bounds.forces && self.lock.is_none() && !any_lease {
            let sequences =
                self.nodes[..bounds.nodes].iter().filter_map(|node| node.file.state.sequence());
            let mut sequences: Vec<u64> = sequences.map(ActivationSequence::get).collect();
            sequences.sort_unstable();
            sequences.dedup();
            out.extend(sequences.into_iter().map(Step::Force));
        }
    }

    #[expect(clippy::too_many_lines, reason = "a case for each step")]
    fn node_steps(&self, index: usize, bounds: &Bounds, driver: DriverModel, out: &mut Vec<Step>) {
        let node = &self.nodes[index];
        let Some(machine) = &node.machine else {
            out.push(Step::Start(index));
            let has_data = node.file != StateRecord::NONE
                || node.file_unsynced.is_some()
                || node.written() != 0;
            if self.wipes < bounds.wipes
                && has_data
                && (bounds.wipe_last_copy || self.is_redundant(index))
            {
                out.push(Step::Wipe(index));
            }
            return;
        };
        if self.faults < bounds.faults {
            out.push(Step::Crash(index));
            if bounds.power_loss && (node.unsynced != 0 || node.file_unsynced.is_some()) {
                out.push(Step::PowerLoss(index));
            }
            if node.pending_write.is_some() && bounds.stops_and_disk_faults {
                out.push(Step::FailWrite(index));
            }
            if bounds.stops_and_disk_faults {
                out.push(Step::Stop(index));
            }
            if bounds.stops_and_disk_faults
                && matches!(
                    machine.phase(),
                    Phase::Active { mode: ActiveMode::Replicated { .. }, .. }
                )
            {
                out.extend([Step::StepDown(index), Step::StallDisk(index)]);
            }
        }
        if node.pending_write.is_some() {
            out.push(Step::WriteFile(index));
        } else if node.file_unsynced.is_some() {
            out.push(Step::SyncFile(index));
        }
        match node.request {
            Some(Request::Read { linearizable }) => {
                let current = self.register.map(Register::signed);
                out.push(Step::Read(index, current));
                if !linearizable && bounds.stale_reads {
                    out.extend(
                        previous_values(self.register).map(|value| Step::Read(index, Some(value))),
                    );
                }
            }
            Some(Request::Acquire) => out.push(Step::Acquire(index)),
            Some(Request::Swap(_)) => out.push(Step::Swap(index)),
            None => {}
        }
        if node.response.is_some() {
            out.push(Step::DeliverResponse(index));
        }
        if bounds.delayed_commands && (node.response.is_some() || node.request.is_some()) {
            out.push(Step::Unavailable(index));
        }
        if machine.token().is_some() {
            if node.lease_valid && self.pauses < bounds.pauses {
                out.push(Step::ExpireLease(index));
            }
            if !node.lease_valid {
                out.push(Step::NotifyLeaseExpiry(index));
            }
        }
        match *machine.phase() {
            Phase::Loading(_) => out.push(Step::Loaded(index)),
            Phase::Closing { after_close, .. }
                if !matches!(after_close, AfterClose::AwaitWrite { .. }) =>
            {
                out.push(Step::Closed(index));
            }
            Phase::AwaitingQuorum | Phase::Backoff | Phase::Blocked(_)
                if node.request.is_none() =>
            {
                out.push(Step::Timer(index));
            }
            Phase::AwaitingSuccessor { .. } => {
                if node.request.is_none() {
                    out.push(Step::Timer(index));
                }
                out.push(Step::SuccessorTimeout(index));
            }
            Phase::Passive(PassivePhase::Discovering) => {
                out.push(Step::Timer(index));
                for active in (0..bounds.nodes).filter(|active| *active != index) {
                    let accepts_backup = matches!(
                        self.nodes[active].phase(),
                        Phase::Active { mode: ActiveMode::Unreplicated, .. }
                    );
                    if accepts_backup
                        && self.active_link(active).is_none()
                        && self.links[index].is_none()
                    {
                        out.push(Step::Register(active, index));
                    }
                }
            }
            _ => {}
        }
        self.replication_steps(index, driver, out);
        if machine.gate().is_open() && node.unconfirmed == 0 && self.operations < bounds.operations
        {
            out.push(Step::Operation(index));
        }
        if node.unsynced != 0 {
            out.push(Step::Sync(index));
        }
        if node.unconfirmed != 0 && self.may_confirm(index, driver) {
            out.push(Step::Confirm(index));
        }
    }

    fn replication_steps(&self, index: usize, driver: DriverModel, out: &mut Vec<Step>) {
        let node = &self.nodes[index];
        if let Some((backup, link)) = self.active_link(index) {
            out.push(Step::BreakActiveEnd(index));
            let copying = self.nodes[backup].phase() == Phase::Passive(PassivePhase::Syncing);
            let syncing =
                matches!(node.phase(), Phase::Active { mode: ActiveMode::Syncing { .. }, .. });
            if link.backup_end && copying && syncing {
                out.push(Step::CopySent(index));
            }
            if link.in_sync
                && matches!(
                    node.phase(),
                    Phase::Active { mode: ActiveMode::FinishingSync { .. }, .. }
                )
            {
                out.push(Step::InSync(index));
            }
        }
        let Some(link) = self.links[index].filter(|link| link.backup_end) else { return };
        out.push(Step::BreakBackupEnd(index));
        if link.sync_done.is_some() && node.phase() == Phase::Passive(PassivePhase::Syncing) {
            out.push(Step::SyncDone(index));
        }
        let active = &self.nodes[usize::from(link.active)];
        if node.phase() == Phase::Passive(PassivePhase::InSync)
            && link.active_end
            && active.unconfirmed != 0
        {
            if node.written() & active.unconfirmed == 0 {
                out.push(Step::Receive(index));
            }
            let stored =
                if driver == DriverModel::UnsyncedAcks { node.written() } else { node.durable };
            let replicated =
                matches!(active.phase(), Phase::Active { mode: ActiveMode::Replicated { .. }, .. });
            if stored & active.unconfirmed != 0 && !active.backup_acked && replicated {
                out.push(Step::Ack(index));
            }
        }
    }

    /// Models the driver's check before it sends a confirm.
    fn may_confirm(&self, index: usize, driver: DriverModel) -> bool {
        let node = &self.nodes[index];
        let Some(machine) = &node.machine else { return false };
        let stored =
            if driver == DriverModel::UnsyncedConfirms { node.written() } else { node.durable };
        let stored_locally = stored & node.unconfirmed != 0;
        node.can_confirm(driver)
            && match machine.gate() {
                ConfirmGate::Closed | ConfirmGate::Hold => false,
                ConfirmGate::Replicated => stored_locally && node.backup_acked,
                ConfirmGate::LocalOnly => stored_locally,
            }
    }

    /// Returns the normalized state after `step`.
    pub(super) fn successor(&self, step: Step, driver: DriverModel) -> Self {
        let mut world = self.clone();
        world.apply(step, driver);
        world.normalize_tokens();
        world
    }

    #[expect(clippy::too_many_lines, reason = "an arm for each step")]
    fn apply(&mut self, step: Step, driver: DriverModel) {
        match step {
            Step::Start(index) => {
                let machine = self.nodes[index].start(self.is_initial_member(index));
                self.nodes[index].machine = Some(machine);
                self.nodes[index].verified_obsolete = false;
                self.deliver(index, Event::Start);
            }
            Step::Crash(index) => {
                self.faults += 1;
                self.kill_process(index);
            }
            Step::PowerLoss(index) => {
                self.faults += 1;
                self.kill_process(index);
                self.nodes[index].unsynced = 0;
                self.nodes[index].file_unsynced = None;
            }
            Step::Stop(index) => {
                self.faults += 1;
                self.deliver(index, Event::Stop);
            }
            Step::StepDown(index) => {
                self.faults += 1;
                self.deliver(index, Event::StepDown { rejoin: true });
            }
            Step::StallDisk(index) => {
                self.faults += 1;
                self.deliver(index, Event::DiskStalled);
            }
            Step::FailWrite(index) => {
                self.faults += 1;
                self.nodes[index].pending_write = None;
                self.deliver(index, Event::WriteFailed);
                self.kill_process(index);
            }
            Step::WriteFile(index) => {
                let node = &mut self.nodes[index];
                let record = node.pending_write.take().expect("a write is pending");
                if driver == DriverModel::UnsyncedFile {
                    // Report completion before the file is durable.
                    node.file_unsynced = Some(record);
                    self.deliver(index, Event::Written(record));
                } else {
                    node.file_unsynced = Some(record);
                }
            }
            Step::SyncFile(index) => {
                let node = &mut self.nodes[index];
                let record = node.file_unsynced.take().expect("the state file is unsynced");
                if !(record.state == CopyState::Syncing) {
                    node.verified_obsolete = false;
                }
                node.file = record;
                if driver != DriverModel::UnsyncedFile {
                    self.deliver(index, Event::Written(record));
                }
            }
            Step::Read(index, value) => self.read(index, value),
            Step::Acquire(index) => {
                self.nodes[index].request = None;
                if self.lock.is_some() {
                    self.deliver(index, Event::LockBusy);
                } else {
                    let token = self.next_token();
                    self.lock = Some((u8::try_from(index).unwrap(), token));
                    self.nodes[index].lease_valid = true;
                    self.deliver(index, Event::Acquired(token));
                }
            }
            Step::Swap(index) => {
                let Some(Request::Swap(swap)) = self.nodes[index].request.take() else {
                    unreachable!("a swap is pending")
                };
                let response = self.swap(swap, driver);
                self.nodes[index].response = Some(response);
            }
            Step::DeliverResponse(index) => {
                let response = self.nodes[index].response.take().expect("a response is pending");
                self.deliver(index, response);
            }
            Step::Unavailable(index) => {
                self.supersede(index);
                self.deliver(index, Event::Unavailable);
            }
            Step::ApplyDelayed => {
                let swap = self.delayed.take().expect("a swap is delayed");
                let _discarded = self.swap(swap, driver);
            }
            Step::ExpireLease(index) => {
                self.pauses += 1;
                self.nodes[index].lease_valid = false;
            }
            Step::NotifyLeaseExpiry(index) => self.deliver(index, Event::LeaseExpired),
            Step::ExpireLock => self.lock = None,
            Step::Loaded(index) => self.deliver(index, Event::Loaded),
            Step::Closed(index) => {
                self.deliver(index, Event::Closed);
            }
            Step::Timer(index) => {
                let timer = match self.nodes[index].phase() {
                    Phase::Blocked(_) => Timer::Recheck,
                    Phase::Passive(_) => Timer::Discovery,
                    _ => Timer::Retry,
                };
                if timer == Timer::Discovery {
                    self.deliver(index, Event::NotAccepted);
                }
                self.deliver(index, Event::Timer(timer));
            }
            Step::SuccessorTimeout(index) => self.deliver(index, Event::Timer(Timer::Successor)),
            Step::Register(active, backup) => {
                self.links[backup] = Some(Link {
                    active: u8::try_from(active).unwrap(),
                    active_end: true,
                    backup_end: true,
                    sync_done: None,
                    in_sync: false,
                });
                self.deliver(active, Event::Registration { is_primary: false });
                self.deliver(backup, Event::Accepted);
            }
            Step::CopySent(index) => self.deliver(index, Event::CopySent),
            Step::SyncDone(index) => {
                let link = self.links[index].as_mut().expect("the link exists");
                let (sequence, operations) =
                    link.sync_done.take().expect("sync completion is in flight");
                let node = &mut self.nodes[index];
                if driver == DriverModel::UnsyncedCopy {
                    node.unsynced = operations;
                } else {
                    node.durable = operations;
                }
                self.deliver(index, Event::SyncDone { sequence });
            }
            Step::InSync(index) => {
                let (backup, _) = self.active_link(index).expect("the link exists");
                self.links[backup].as_mut().expect("the link exists").in_sync = false;
                self.deliver(index, Event::BackupInSync);
            }
            Step::BreakActiveEnd(index) => {
                self.break_active_end(index);
                self.deliver(index, Event::BackupLost);
            }
            Step::BreakBackupEnd(index) => {
                self.break_backup_end(index);
                self.deliver(index, Event::ActiveLost);
            }
            Step::Operation(index) => {
                let operation = 1 << self.operations;
                self.operations += 1;
                let node = &mut self.nodes[index];
                (node.unconfirmed, node.backup_acked) = (operation, false);
                node.unsynced |= operation;
                node.machine.as_mut().expect("the node is running").mark_non_empty();
            }
            Step::Sync(index) => {
                let node = &mut self.nodes[index];
                node.durable |= std::mem::take(&mut node.unsynced);
            }
            Step::Receive(index) => {
                let link = self.links[index].expect("the link exists");
                self.nodes[index].unsynced |= self.nodes[usize::from(link.active)].unconfirmed;
            }
            Step::Ack(index) => {
                let link = self.links[index].expect("the link exists");
                self.nodes[usize::from(link.active)].backup_acked = true;
            }
            Step::Confirm(index) => {
                self.confirmed |= std::mem::take(&mut self.nodes[index].unconfirmed);
                self.nodes[index].backup_acked = false;
            }
            Step::LoseRegister(recreate) => {
                self.register_losses += 1;
                self.lock = None;
                self.register = recreate.then_some(Register::Committed(ActivationSequence::ZERO));
                self.adopted = None;
                self.incarnation = Incarnation(self.incarnation.0 + u64::from(recreate));
            }
            Step::Force(sequence) => self.force(sequence),
            Step::Wipe(index) => {
                self.wipes += 1;
                let file = self.nodes[index].file;
                self.nodes[index] = Node::BLANK;
                if driver == DriverModel::WipeKeepsState {
                    self.nodes[index].file = file;
                }
                if self.is_initial_member(index) {
                    self.initial_member = None;
                }
            }
        }
    }

    /// Whether another candidate copy has every confirmed operation.
    fn is_redundant(&self, index: usize) -> bool {
        (0..self.nodes.len()).any(|other| {
            other != index
                && class_on_disk(self, other).may_activate()
                && self.nodes[other].file.state != CopyState::None
                && self.confirmed & !self.nodes[other].durable == 0
        })
    }

    fn read(&mut self, index: usize, value: Option<i64>) {
        let request = self.nodes[index].request.take();
        let register = value.and_then(Register::from_signed);
        let view = RegisterView { register, ..self.view() };
        let node = &mut self.nodes[index];
        let local = node.machine.as_ref().expect("the node is running").local();
        // Computed independently of `classify`, which is under test.
        let behind = match (local.record.state, register) {
            (CopyState::Valid(sequence), Some(Register::Committed(newest))) => sequence < newest,
            (CopyState::Valid(sequence), Some(Register::Claimed(claimed))) => {
                sequence.next() < claimed
            }
            (CopyState::None | CopyState::Syncing, Some(_)) => true,
            (CopyState::Damaged(_) | CopyState::Quarantined(_), _) | (_, None) => false,
        };
        let is_blank =
            local.is_empty && local.record.state == CopyState::Valid(ActivationSequence::ZERO);
        node.verified_obsolete =
            request == Some(Request::Read { linearizable: true }) && (behind || is_blank);
        self.deliver(index, Event::Read(view));
    }

    fn swap(&mut self, Swap { from, to, incarnation, token }: Swap, driver: DriverModel) -> Event {
        let fenced = self.lock.is_none_or(|(_, holder)| holder != token)
            && !matches!(
                driver,
                DriverModel::NoFencingNorLeaseCheck | DriverModel::UnconditionalWrites
            );
        let wrong_incarnation = incarnation != self.incarnation;
        if fenced
            || wrong_incarnation
            || (self.register != Some(from) && driver != DriverModel::UnconditionalWrites)
        {
            return Event::SwapRefused { to, found: self.register };
        }
        self.register = Some(to);
        Event::Swapped { to }
    }

    /// Forces the register. Operations missing from the chosen copies no longer count as confirmed.
    fn force(&mut self, sequence: u64) {
        self.forces += 1;
        let sequence = ActivationSequence::new(sequence).expect("value is in range");
        self.register = Some(Register::Committed(sequence));
        let adopted = self.incarnation_of(sequence);
        let chosen = |node: &&Node| {
            node.file == StateRecord { state: CopyState::Valid(sequence), incarnation: adopted }
        };
        let common = self.nodes.iter().filter(chosen);
        self.confirmed &= common.fold(OperationSet::MAX, |common, node| common & node.durable);
        self.adopted = adopted.map(|incarnation| Adoption { incarnation, sequence });
        self.incarnation = Incarnation(self.incarnation.0 + 1);
    }

    /// The incarnation in the state file of the first copy at `sequence`.
    fn incarnation_of(&self, sequence: ActivationSequence) -> Option<Incarnation> {
        let mut files = self.nodes.iter().map(|node| node.file);
        files.find(|file| file.state == CopyState::Valid(sequence))?.incarnation
    }

    /// Delivers an event to a node's state machine and performs the outputs.
    fn deliver(&mut self, index: usize, event: Event) {
        let Some(machine) = &mut self.nodes[index].machine else { return };
        let mut outputs = Vec::new();
        machine.step(event, &mut outputs);
        for output in outputs {
            self.perform_output(index, output);
        }
        // The process exits when its state machine stops.
        if matches!(self.nodes[index].phase(), Phase::Stopped) && event != Event::Start {
            self.kill_process(index);
        }
    }

    fn perform_output(&mut self, index: usize, output: Output) {
        let node = &mut self.nodes[index];
        match output {
            Output::Read { linearizable } => {
                self.supersede(index);
                self.nodes[index].request = Some(Request::Read { linearizable });
            }
            Output::Acquire => {
                self.supersede(index);
                self.nodes[index].request = Some(Request::Acquire);
            }
            Output::Swap { from, to, incarnation, token } => {
                self.supersede(index);
                self.nodes[index].request =
                    Some(Request::Swap(Swap { from, to, incarnation, token }));
            }
            Output::Release(token) => {
                node.lease_valid = false;
                if self.lock.is_some_and(|(_, holder)| holder == token) {
                    self.lock = None;
                }
            }
            Output::Write(record) => node.pending_write = Some(record),
            Output::Close => {
                (node.unconfirmed, node.backup_acked) = (0, false);
                self.supersede(index);
            }
            Output::ReceiveCopy => (node.durable, node.unsynced) = (0, 0),
            Output::SendSyncDone(sequence) => {
                let operations = node.written();
                if let Some((backup, _)) = self.active_link(index) {
                    self.links[backup].as_mut().expect("the link exists").sync_done =
                        Some((sequence, operations));
                }
            }
            Output::SendInSync => {
                if let Some(link) = &mut self.links[index] {
                    link.in_sync = true;
                }
            }
            Output::DropBackup | Output::SendSwitchover => self.break_active_end(index),
            Output::Disconnect => self.break_backup_end(index),
            Output::CreateRegister => unreachable!("the model has only paired journals"),
            // These outputs do not change the model's state. Responses and timers are separate
            // steps.
            Output::Load
            | Output::SetGate(_)
            | Output::Serve
            | Output::Accept
            | Output::Decline
            | Output::SendStopping
            | Output::DiscoverActive
            | Output::SetTimer(_)
            | Output::Report(_)
            | Output::Fail => {}
        }
    }

    /// Abandons the node's pending request. A swap may still be applied later.
    fn supersede(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.response = None;
        if let Some(Request::Swap(swap)) = node.request.take() {
            self.delayed = Some(swap);
        }
    }

    fn kill_process(&mut self, index: usize) {
        self.supersede(index);
        self.break_active_end(index);
        self.break_backup_end(index);
        if let Some(link) = &mut self.links[index] {
            (link.sync_done, link.in_sync) = (None, false);
        }
        let node = &mut self.nodes[index];
        *node = Node {
            file: node.file,
            file_unsynced: node.file_unsynced,
            durable: node.durable,
            unsynced: node.unsynced,
            verified_obsolete: node.verified_obsolete,
            ..Node::BLANK
        };
    }

    fn break_active_end(&mut self, active: usize) {
        for link in &mut self.links {
            if let Some(current) = link.filter(|link| usize::from(link.active) == active) {
                *link = current.backup_end.then_some(Link { active_end: false, ..current });
            }
        }
    }

    fn break_backup_end(&mut self, backup: usize) {
        if let Some(link) = &mut self.links[backup] {
            (link.backup_end, link.sync_done, link.in_sync) = (false, None, false);
            if !link.active_end {
                self.links[backup] = None;
            }
        }
    }
}

/// Up to four previous register values, newest first.
fn previous_values(register: Option<Register>) -> impl Iterator<Item = i64> {
    let previous = |value: &i64| match *value {
        0 => None,
        value if value < 0 => Some(-value - 1),
        value => Some(-value),
    };
    std::iter::successors(register.map(Register::signed), previous).skip(1).take(4)
}
