//! Tests of individual transitions. Multi-node behaviour is covered by `model_check`.

use super::*;
use crate::register::Register;

const TOKEN: FencingToken = FencingToken(7);

fn sequence(number: u64) -> ActivationSequence {
    ActivationSequence::new(number).unwrap()
}

/// A state machine in `phase` with a valid copy at sequence 5.
fn machine_in(phase: Phase) -> ActivationMachine {
    let record =
        StateRecord { state: CopyState::Valid(sequence(5)), incarnation: Some(Incarnation(1)) };
    let local = LocalState { record, is_empty: false, is_initial_member: false };
    let settings = Settings { paired: true, allow_failback: true };
    ActivationMachine { phase, ..ActivationMachine::new(settings, local) }
}

fn step(machine: &mut ActivationMachine, event: Event) -> Vec<Output> {
    let mut out = Vec::new();
    machine.step(event, &mut out);
    out.retain(|output| !matches!(output, Output::Report(_)));
    out
}

fn view(register: i64) -> RegisterView {
    let register = Register::from_signed(register);
    RegisterView { register, incarnation: Incarnation(1), adopted: None, holder: Some(TOKEN) }
}

fn active(mode: ActiveMode) -> ActivationMachine {
    machine_in(Phase::Active { token: TOKEN, mode })
}

#[test]
fn waiting_phases_stop_immediately() {
    for phase in [
        Phase::AwaitingQuorum,
        Phase::Reading { linearizable: false },
        Phase::Backoff,
        Phase::Acquiring,
        Phase::AwaitingSuccessor { sequence: sequence(5) },
        Phase::Blocked(BlockReason::RegisterLost),
    ] {
        let mut machine = machine_in(phase);
        assert_eq!(step(&mut machine, Event::Stop), []);
        assert_eq!(machine.phase, Phase::Stopped);
    }
    let mut machine = machine_in(Phase::Revalidating(TOKEN));
    assert_eq!(step(&mut machine, Event::Stop), [Output::Release(TOKEN)]);
    // The lock is granted after the stop.
    assert_eq!(
        step(&mut machine, Event::Acquired(FencingToken(8))),
        [Output::Release(FencingToken(8))]
    );
}

#[test]
fn stop_waits_for_pending_write() {
    let mut machine = machine_in(Phase::Passive(PassivePhase::Syncing));
    step(&mut machine, Event::SyncDone { sequence: sequence(6) });
    assert_eq!(step(&mut machine, Event::Stop), [Output::Disconnect]);
    assert_ne!(machine.phase, Phase::Stopped);
    let state = CopyState::Valid(sequence(6));
    step(&mut machine, Event::Written(StateRecord { state, incarnation: Some(Incarnation(1)) }));
    assert_eq!(machine.phase, Phase::Stopped);
    assert_eq!(machine.local.record.state, state);
}

#[test]
fn stale_copy_does_not_wait_for_lock() {
    let mut machine = machine_in(Phase::Stopped);
    step(&mut machine, Event::Start);
    assert_eq!(step(&mut machine, Event::Read(view(6))), [Output::DiscoverActive]);
    let mut machine = machine_in(Phase::Revalidating(TOKEN));
    let outputs = step(&mut machine, Event::Read(view(6)));
    assert_eq!(outputs, [Output::Release(TOKEN), Output::DiscoverActive]);
}

/// A stale read must not disqualify the newest copy.
#[test]
fn copy_ahead_triggers_linearizable_read() {
    let mut machine = machine_in(Phase::Stopped);
    step(&mut machine, Event::Start);
    let reread = [Output::Read { linearizable: true }];
    assert_eq!(step(&mut machine, Event::Read(view(4))), reread);
    assert_eq!(step(&mut machine, Event::Read(view(5))), [Output::Acquire]);
    let mut machine = machine_in(Phase::Reading { linearizable: true });
    assert_eq!(step(&mut machine, Event::Read(view(4))), [Output::SetTimer(Timer::Recheck)]);
    assert_eq!(machine.phase, Phase::Blocked(BlockReason::LocalAhead));
    // The block clears without operator intervention.
    assert_eq!(step(&mut machine, Event::Timer(Timer::Recheck)), reread);
    assert_eq!(step(&mut machine, Event::Read(view(5))), [Output::Acquire]);
}

/// Another node may have incremented the sequence before the lock was granted.
#[test]
fn read_under_lock_is_linearizable() {
    let mut machine = machine_in(Phase::Acquiring);
    assert_eq!(step(&mut machine, Event::Acquired(TOKEN)), [Output::Read { linearizable: true }]);
}

/// The read that made the node passive may have been stale.
#[test]
fn discard_requires_linearizable_read() {
    let mut machine = machine_in(Phase::Passive(PassivePhase::Discovering));
    assert_eq!(step(&mut machine, Event::Accepted), [Output::Read { linearizable: true }]);
    // A copy that is in sync with the register, or ahead of it, is kept.
    for (register, expected) in [(5, Output::Acquire), (4, Output::SetTimer(Timer::Recheck))] {
        let mut machine = machine;
        assert_eq!(step(&mut machine, Event::Read(view(register))), [Output::Disconnect, expected]);
    }
}

/// Otherwise a crash during the initial sync would leave a partial copy that appears valid.
#[test]
fn copy_is_marked_syncing_before_overwrite() {
    let mut machine = machine_in(Phase::Passive(PassivePhase::Verifying));
    let record = StateRecord { state: CopyState::Syncing, incarnation: Some(Incarnation(1)) };
    assert_eq!(step(&mut machine, Event::Read(view(6))), [Output::Write(record)]);
    assert_eq!(step(&mut machine, Event::Written(record)), [Output::ReceiveCopy]);
}

#[test]
fn second_backup_is_declined() {
    let mut machine = active(ActiveMode::Unreplicated);
    let registration = Event::Registration { is_primary: false };
    assert_eq!(step(&mut machine, registration), [Output::Accept]);
    assert_eq!(step(&mut machine, registration), [Output::Decline]);
    assert_eq!(step(&mut machine_in(Phase::Loading(TOKEN)), registration), [Output::Decline]);
}

/// The backup may already consider itself in sync, so dropping it requires an increment.
#[test]
fn unacknowledged_sync_holds_confirms() {
    let mut machine = active(ActiveMode::Syncing { is_primary: false });
    assert_eq!(machine.gate(), ConfirmGate::LocalOnly);
    let outputs = step(&mut machine, Event::CopySent);
    assert_eq!(outputs, [Output::SetGate(ConfirmGate::Hold), Output::SendSyncDone(sequence(5))]);
    let outputs = step(&mut machine, Event::BackupLost);
    let (from, to) = (Register::Committed(sequence(5)), Register::Claimed(sequence(6)));
    assert_eq!(
        outputs,
        [Output::DropBackup, Output::Swap { from, to, incarnation: Incarnation(1), token: TOKEN }]
    );
    assert_eq!(machine.gate(), ConfirmGate::Hold);
}

/// Until the commit, only operations that the backup acknowledged may be confirmed.
#[test]
fn confirms_wait_for_commit_after_backup_loss() {
    let mut machine = active(ActiveMode::Replicated { failback: false });
    step(&mut machine, Event::BackupLost);
    assert_eq!(machine.gate(), ConfirmGate::Replicated);
    step(&mut machine, Event::Swapped { to: Register::Claimed(sequence(6)) });
    let written =
        StateRecord { state: CopyState::Valid(sequence(6)), incarnation: Some(Incarnation(1)) };
    step(&mut machine, Event::Written(written));
    assert_eq!(machine.gate(), ConfirmGate::Replicated);
    let outputs = step(&mut machine, Event::Swapped { to: Register::Committed(sequence(6)) });
    assert_eq!(outputs, [Output::SetGate(ConfirmGate::LocalOnly)]);
}

/// Otherwise withheld confirms could be sent while the node is stopping.
#[test]
fn gate_closes_before_other_outputs() {
    let mut machine = active(ActiveMode::Replicated { failback: false });
    let outputs = step(&mut machine, Event::Stop);
    assert_eq!(
        outputs,
        [Output::SetGate(ConfirmGate::Closed), Output::SendStopping, Output::Close]
    );
    // No increment while stopping.
    assert_eq!(step(&mut machine, Event::BackupLost), []);
    let outputs = step(&mut machine, Event::Closed);
    assert_eq!(outputs, [Output::SendSwitchover, Output::Release(TOKEN)]);
    assert_eq!(machine.phase, Phase::Stopped);
}

/// The node must not just reacquire the lock and continue: its peer may have served meanwhile.
#[test]
fn lease_expiry_restarts_activation() {
    for mode in [ActiveMode::Unreplicated, ActiveMode::Replicated { failback: false }] {
        let mut machine = active(mode);
        let outputs = step(&mut machine, Event::LeaseExpired);
        assert_eq!(outputs.first(), Some(&Output::SetGate(ConfirmGate::Closed)));
        let outputs = step(&mut machine, Event::Closed);
        let read = Output::Read { linearizable: false };
        assert_eq!(outputs, [Output::Release(TOKEN), read]);
    }
}

/// The timer triggers the takeover even if the connection stays open.
#[test]
fn backup_takes_over_after_stop_timeout() {
    let mut machine = machine_in(Phase::Passive(PassivePhase::InSync));
    assert_eq!(step(&mut machine, Event::ActiveStopping), [Output::SetTimer(Timer::Takeover)]);
    let outputs = step(&mut machine, Event::Timer(Timer::Takeover));
    assert_eq!(outputs, [Output::Disconnect, Output::Read { linearizable: false }]);
    // Later events do not trigger a second takeover.
    assert_eq!(step(&mut machine, Event::SwitchedOver), []);
    assert_eq!(step(&mut machine, Event::ActiveLost), []);
    assert_eq!(step(&mut machine, Event::Timer(Timer::Takeover)), []);
}

#[test]
fn syncing_backup_does_not_take_over() {
    let record = StateRecord { state: CopyState::Syncing, incarnation: Some(Incarnation(1)) };
    let mut machine = machine_in(Phase::Passive(PassivePhase::Syncing));
    machine.local.record = record;
    step(&mut machine, Event::ActiveLost);
    assert_eq!(step(&mut machine, Event::Read(view(5))), [Output::DiscoverActive]);
}

#[test]
fn sync_done_at_sequence_zero_is_rejected() {
    let mut machine = machine_in(Phase::Passive(PassivePhase::Syncing));
    assert_eq!(
        step(&mut machine, Event::SyncDone { sequence: ActivationSequence::ZERO }),
        [Output::Disconnect]
    );
    assert_eq!(machine.phase, Phase::Blocked(BlockReason::ProtocolViolation));
}

#[test]
fn failback_requires_setting_and_announcement() {
    let primary_backup = ActiveMode::FinishingSync { is_primary: true };
    let mut machine = active(primary_backup);
    let outputs = step(&mut machine, Event::BackupInSync);
    assert_eq!(
        outputs,
        [Output::SetGate(ConfirmGate::Replicated), Output::SetTimer(Timer::Announcement)]
    );
    let mut late = machine;
    assert_eq!(step(&mut late, Event::Timer(Timer::Announcement)), []);
    assert_eq!(step(&mut late, Event::BackupAnnounced), [], "failback has timed out");
    let outputs = step(&mut machine, Event::BackupAnnounced);
    assert_eq!(
        outputs,
        [Output::SetGate(ConfirmGate::Closed), Output::SendStopping, Output::Close]
    );
    let outputs = step(&mut machine, Event::Closed);
    assert_eq!(outputs[..2], [Output::SendSwitchover, Output::Release(TOKEN)]);
    // The node rejoins once the successor commits or times out.
    let retry = [Output::SetTimer(Timer::Retry)];
    for (register, expected) in [(5, &retry[..]), (-6, &retry[..])] {
        let outputs = step(&mut machine, Event::Timer(Timer::Retry));
        assert_eq!(outputs, [Output::Read { linearizable: false }]);
        assert_eq!(step(&mut machine, Event::Read(view(register))), expected);
    }
    let mut slow = machine;
    let read = [Output::Read { linearizable: false }];
    assert_eq!(step(&mut slow, Event::Timer(Timer::Successor)), read);
    step(&mut machine, Event::Timer(Timer::Retry));
    assert_eq!(step(&mut machine, Event::Read(view(6))), read);
    assert_eq!(step(&mut machine, Event::Read(view(6))), [Output::DiscoverActive]);

    let mut refused = active(primary_backup);
    refused.settings.allow_failback = false;
    assert_eq!(step(&mut refused, Event::BackupInSync), [Output::SetGate(ConfirmGate::Replicated)]);
    assert_eq!(step(&mut refused, Event::BackupAnnounced), []);

    // Disabling cancels a pending failback. Re-enabling applies only to the next sync.
    let mut machine = active(primary_backup);
    step(&mut machine, Event::BackupInSync);
    machine.set_allow_failback(false);
    machine.set_allow_failback(true);
    assert_eq!(step(&mut machine, Event::BackupAnnounced), []);
    let mut machine = active(primary_backup);
    machine.set_allow_failback(false);
    assert_eq!(step(&mut machine, Event::BackupInSync), [Output::SetGate(ConfirmGate::Replicated)]);
}

/// The lock is released so that another node can repair the claim.
#[test]
fn failed_write_stops_node() {
    let reason = IncrementReason::BackupLost;
    let mut machine =
        machine_in(Phase::Incrementing { token: TOKEN, step: IncrementStep::WriteFile, reason });
    let outputs = step(&mut machine, Event::WriteFailed);
    assert_eq!(
        outputs,
        [Output::SetGate(ConfirmGate::Closed), Output::Release(TOKEN), Output::Fail]
    );
    assert_eq!(step(&mut machine, Event::WriteFailed), []);
}

/// Loading precedes the increment, so a failure leaves the register unchanged.
#[test]
fn failed_load_releases_lock() {
    let mut machine = machine_in(Phase::Loading(TOKEN));
    assert_eq!(step(&mut machine, Event::LoadFailed), [Output::Release(TOKEN)]);
    assert_eq!(machine.phase, Phase::Blocked(BlockReason::Unloadable));
}

/// The copy is intact, so the load is retried. The condition is reported only once.
#[test]
fn load_is_retried_when_disk_is_full() {
    let mut machine = machine_in(Phase::Loading(TOKEN));
    let mut raw_outputs = Vec::new();
    machine.step(Event::DiskFull, &mut raw_outputs);
    let recheck = Output::SetTimer(Timer::Recheck);
    let blocked = Output::Report(Diagnostic::Blocked(BlockReason::DiskFull, None));
    assert_eq!(raw_outputs, [Output::Release(TOKEN), blocked, recheck]);
    assert_eq!(machine.phase, Phase::Blocked(BlockReason::DiskFull));
    let outputs = step(&mut machine, Event::Timer(Timer::Recheck));
    assert_eq!(outputs, [Output::Read { linearizable: true }]);
    assert_eq!(step(&mut machine, Event::Read(view(5))), [Output::Acquire]);
    step(&mut machine, Event::Acquired(TOKEN));
    assert_eq!(step(&mut machine, Event::Read(view(5))), [Output::Load]);
    raw_outputs.clear();
    machine.step(Event::DiskFull, &mut raw_outputs);
    assert_eq!(raw_outputs, [Output::Release(TOKEN), recheck]);
    // An unpaired journal retries without reading a register.
    let mut machine = machine_in(Phase::Unpaired { serving: false });
    machine.settings.paired = false;
    assert_eq!(step(&mut machine, Event::DiskFull), [recheck]);
    assert_eq!(step(&mut machine, Event::Timer(Timer::Recheck)), [Output::Load]);
    assert_eq!(
        step(&mut machine, Event::Loaded),
        [Output::SetGate(ConfirmGate::LocalOnly), Output::Serve]
    );
}

#[test]
fn unreadable_state_file_blocks_copy() {
    let mut machine = machine_in(Phase::Stopped);
    assert_eq!(step(&mut machine, Event::Unreadable), []);
    assert_eq!(machine.phase, Phase::Blocked(BlockReason::Unreadable));
    assert_eq!(step(&mut machine, Event::Timer(Timer::Recheck)), []);
}

#[test]
fn pairing_does_not_interrupt_service() {
    let local = LocalState { record: StateRecord::NONE, is_empty: false, is_initial_member: false };
    let mut machine =
        ActivationMachine::new(Settings { paired: false, allow_failback: false }, local);
    assert_eq!(step(&mut machine, Event::Start), [Output::Load]);
    let outputs = step(&mut machine, Event::Loaded);
    assert_eq!(outputs, [Output::SetGate(ConfirmGate::LocalOnly), Output::Serve]);
    assert!(!machine.needs_lease());
    let record_zero =
        StateRecord { state: CopyState::Valid(ActivationSequence::ZERO), incarnation: None };
    assert_eq!(step(&mut machine, Event::Pair), [Output::Write(record_zero)]);
    assert_eq!(step(&mut machine, Event::Written(record_zero)), [Output::CreateRegister]);
    // Pairing retries while the metadata quorum is unavailable.
    assert_eq!(step(&mut machine, Event::Unavailable), [Output::SetTimer(Timer::Retry)]);
    assert_eq!(step(&mut machine, Event::Timer(Timer::Retry)), [Output::CreateRegister]);
    assert_eq!(step(&mut machine, Event::RegisterCreated(Incarnation(1))), [Output::Acquire]);
    let (from, to) =
        (Register::Committed(ActivationSequence::ZERO), Register::Claimed(sequence(1)));
    let outputs = step(&mut machine, Event::Acquired(TOKEN));
    assert_eq!(outputs, [Output::Swap { from, to, incarnation: Incarnation(1), token: TOKEN }]);
    let record_one =
        StateRecord { state: CopyState::Valid(sequence(1)), incarnation: Some(Incarnation(1)) };
    assert_eq!(step(&mut machine, Event::Swapped { to }), [Output::Write(record_one)]);
    assert!(!machine.needs_lease());
    let outputs = step(&mut machine, Event::Written(record_one));
    let (from, to) = (Register::Claimed(sequence(1)), Register::Committed(sequence(1)));
    assert_eq!(outputs, [Output::Swap { from, to, incarnation: Incarnation(1), token: TOKEN }]);
    assert_eq!(step(&mut machine, Event::Swapped { to }), []);
    assert_eq!(machine.phase, Phase::Active { token: TOKEN, mode: ActiveMode::Unreplicated });
    assert!(machine.needs_lease());
}

/// A restored journal's state file refers to a deleted register. Pairing must reset it so that the
/// initial member can resume after an interruption.
#[test]
fn pairing_restored_journal_resets_state_file() {
    for old in [6, 0] {
        let record = StateRecord {
            state: CopyState::Valid(sequence(old)),
            incarnation: Some(Incarnation(7)),
        };
        let local = LocalState { record, is_empty: false, is_initial_member: false };
        let mut machine =
            ActivationMachine::new(Settings { paired: false, allow_failback: false }, local);
        step(&mut machine, Event::Start);
        step(&mut machine, Event::Loaded);
        let record_zero =
            StateRecord { state: CopyState::Valid(ActivationSequence::ZERO), incarnation: None };
        assert_eq!(step(&mut machine, Event::Pair), [Output::Write(record_zero)]);
        assert_eq!(step(&mut machine, Event::Written(record_zero)), [Output::CreateRegister]);
        assert_eq!(step(&mut machine, Event::RegisterCreated(Incarnation(1))), [Output::Acquire]);
        step(&mut machine, Event::Acquired(TOKEN));
        let outputs = step(&mut machine, Event::Unavailable);
        assert_eq!(outputs, [Output::SetGate(ConfirmGate::Closed), Output::Close]);
        step(&mut machine, Event::Closed);
        assert_eq!(step(&mut machine, Event::Read(view(0))), [Output::Acquire]);
        // A new process resumes too, using only the state file.
        let local = LocalState { is_initial_member: true, ..machine.local };
        let mut machine =
            ActivationMachine::new(Settings { paired: true, allow_failback: false }, local);
        step(&mut machine, Event::Start);
        assert_eq!(step(&mut machine, Event::Read(view(0))), [Output::Acquire]);
    }
}

/// The initial member reactivates without operator intervention (`docs/design/journal-pairs.md`).
#[test]
fn interrupted_pairing_resumes() {
    for (register, expected) in [(0, IncrementStep::Claim), (-1, IncrementStep::RepairFile)] {
        let record =
            StateRecord { state: CopyState::Valid(ActivationSequence::ZERO), incarnation: None };
        let local = LocalState { record, is_empty: false, is_initial_member: true };
        let mut machine =
            ActivationMachine::new(Settings { paired: true, allow_failback: false }, local);
        step(&mut machine, Event::Start);
        assert_eq!(step(&mut machine, Event::Read(view(register))), [Output::Acquire]);
        step(&mut machine, Event::Acquired(TOKEN));
        assert_eq!(step(&mut machine, Event::Read(view(register))), [Output::Load]);
        step(&mut machine, Event::Loaded);
        assert!(matches!(machine.phase, Phase::Incrementing { step, .. } if step == expected));
    }
}

#[test]
fn diagnostics_include_coordinated_sequence() {
    let diagnostic =
        Diagnostic::NotCandidate(crate::class::CopyClass::Stale, Register::from_signed(6));
    assert_eq!(
        diagnostic.to_string(),
        "this copy is stale (sequence 6 committed), so it is not served"
    );
    let diagnostic = Diagnostic::Blocked(BlockReason::RegisterLost, None);
    assert!(diagnostic.to_string().contains("coordinated sequence was lost"), "{diagnostic}");
}

#[test]
fn disk_stall_yields_to_in_sync_backup() {
    let mut machine = active(ActiveMode::Replicated { failback: false });
    let outputs = step(&mut machine, Event::DiskStalled);
    assert_eq!(outputs, [Output::SetGate(ConfirmGate::Closed), Output::DropBackup, Output::Close]);
    // If the disk recovers, the node waits for the successor instead of requesting the lock.
    let outputs = step(&mut machine, Event::Closed);
    let timers = [Output::SetTimer(Timer::Successor), Output::SetTimer(Timer::Retry)];
    assert_eq!(outputs, [Output::Release(TOKEN), timers[0], timers[1]]);
    assert_eq!(machine.phase, Phase::AwaitingSuccessor { sequence: sequence(5) });
    // The successor commits the next sequence, which ends the wait.
    step(&mut machine, Event::Timer(Timer::Retry));
    let outputs = step(&mut machine, Event::Read(view(6)));
    assert_eq!(outputs, [Output::Read { linearizable: false }]);
    // Without a successor, the node competes again after the timeout.
    machine.phase = Phase::AwaitingSuccessor { sequence: sequence(5) };
    let outputs = step(&mut machine, Event::Timer(Timer::Successor));
    assert_eq!(outputs, [Output::Read { linearizable: false }]);
    // A stop takes precedence.
    let mut machine = active(ActiveMode::Replicated { failback: false });
    step(&mut machine, Event::DiskStalled);
    step(&mut machine, Event::Stop);
    assert_eq!(step(&mut machine, Event::Closed), [Output::Release(TOKEN)]);
    assert_eq!(machine.phase, Phase::Stopped);
    for mode in [ActiveMode::Unreplicated, ActiveMode::Syncing { is_primary: true }] {
        assert_eq!(step(&mut active(mode), Event::DiskStalled), []);
    }
}
