//! Retries initial syncs that run out of disk space, and removes old copies to free space.
//!
//! Saved copies are removed oldest first. An initial sync removes the last old copy only after
//! repeated failures, and once the active node has verified its own copy.

use std::sync::Arc;

use journal_activation::machine::{PassivePhase, Phase};
use model::time::Millis;
use runtime::{lease_clock, task};
use tokio::task::JoinHandle;

use crate::driver::backup::Stage;
use crate::driver::{Driver, Input, deadline_after};
use crate::transport::Kind;

/// Delay before requesting another initial sync after the disk was full.
const DISK_FULL_RETRY_DELAY: Millis = Millis(5000);

/// How long a pair must be in sync before its saved copies expire. They can hold messages that a
/// forced recovery gave up, so an operator needs time to notice.
pub(super) const SAVED_COPY_LIFETIME: Millis = Millis(24 * 60 * 60 * 1000);

/// How long the backup relies on a verification of the active copy.
const VERIFICATION_VALIDITY: Millis = Millis(5 * 60 * 1000);

/// The backup's record of the initial syncs that have run out of space.
#[derive(Debug, Default)]
pub(super) struct SyncRetry {
    /// No initial sync is requested before this time. Set until a sync has started again.
    not_before: Option<Millis>,
    /// The number of failures since the copies were last in sync.
    failures: u32,
    /// Until when the active copy counts as verified.
    verified_until: Millis,
}

impl SyncRetry {
    pub(super) fn is_postponed(&self, now: Millis) -> bool {
        self.not_before.is_some_and(|until| now < until)
    }

    /// Whether the latest initial sync ran out of space.
    pub(super) fn is_disk_full(&self) -> bool {
        self.not_before.is_some()
    }

    pub(super) fn on_sync_started(&mut self) {
        self.not_before = None;
    }

    pub(super) fn on_peer_verified(&mut self) {
        if self.failures > 0 {
            self.verified_until = deadline_after(VERIFICATION_VALIDITY);
        }
    }

    fn is_peer_verified(&self) -> bool {
        lease_clock::now() < self.verified_until
    }
}

/// The times that decide when saved copies are removed.
#[derive(Debug, Default)]
pub(super) struct Pruning {
    /// Since when both copies have been in sync.
    in_sync_since: Option<Millis>,
    /// No removal starts before this time.
    pub(super) not_before: Millis,
}

impl Driver {
    /// Notes that an initial sync has run out of space. From the second failure on, asks the active
    /// node to verify its copy, unless it has recently done so.
    pub(super) fn postpone_sync(&mut self) {
        let retry = &mut self.sync_retry;
        retry.not_before = Some(deadline_after(DISK_FULL_RETRY_DELAY));
        retry.failures = retry.failures.saturating_add(1);
        let needs_verification = retry.failures >= 2 && !retry.is_peer_verified();
        if needs_verification && let Some(peer) = self.peer() {
            self.cx.transport.send(peer, Kind::Verify.encode(self.new_session(peer), &[]));
        }
    }

    /// Whether the newest old copy may be deleted to make room for an initial sync. It may be the
    /// only copy besides that of the active node, so removing the others is tried first.
    fn may_delete_last_copy(&self) -> bool {
        // Without an active node, a forced recovery may need the stale copy.
        let has_active_peer = self.peer().is_some_and(|peer| self.cx.transport.is_up(peer))
            && !self.lock_client.is_released();
        self.sync_retry.failures >= 2 && has_active_peer && self.sync_retry.is_peer_verified()
    }

    /// Returns the free bytes that an initial sync needs, if all local copies may be removed to get
    /// them. On a full disk, the old copy can be neither marked as syncing nor saved.
    pub(super) fn room_to_make(&self) -> Option<u64> {
        // In this phase, a linearizable read has shown that the copy may be overwritten.
        let is_discardable =
            matches!(self.machine.phase(), Phase::Passive(PassivePhase::Invalidating { .. }));
        let is_closed = self.close_task.as_ref().is_none_or(JoinHandle::is_finished);
        let segments = u64::from(self.cx.settings.reserve_segments) + 2;
        (is_discardable && is_closed && self.may_delete_last_copy())
            .then_some(segments * self.cx.settings.segment_size)
    }

    /// Removes saved copies when they expire or disk space is short.
    pub(super) fn check_saved_copies(&mut self, now: Millis) {
        if self.is_replicated() || *self.machine.phase() == Phase::Passive(PassivePhase::InSync) {
            self.pruning.in_sync_since.get_or_insert(now);
            // A verification applies only to the initial sync for which it was requested.
            (self.sync_retry.failures, self.sync_retry.verified_until) = (0, Millis(0));
        } else {
            self.pruning.in_sync_since = None;
        }
        if let Some((max_copies, reason)) = self.saved_copy_limit(now)
            && self.saved.len() as u64 > max_copies
            && self.pruning.not_before <= now
        {
            tracing::warn!(journal = %self.name, reason, max_copies, "removing saved copies");
            self.pruning.not_before = now + DISK_FULL_RETRY_DELAY;
            self.prune_saved_copies(Some(max_copies));
        }
    }

    /// Returns how many saved copies may remain and why, if there is a reason to remove any.
    fn saved_copy_limit(&self, now: Millis) -> Option<(u64, &'static str)> {
        if self.cx.settings.max_saved_copies.is_some()
            && self.pruning.in_sync_since.is_some_and(|since| since + SAVED_COPY_LIFETIME <= now)
        {
            return Some((0, "they have expired"));
        }
        let has_alarm = self.cx.alarms.local_alarms().disk;
        let max_copies = match (self.machine.phase(), self.backup_stage()) {
            (Phase::Active { .. } | Phase::Passive(PassivePhase::InSync), _) => {
                has_alarm.then_some(0)?
            }
            // A reset is moving the old copy among the saved copies.
            (_, Some(Stage::Resetting(_))) => return None,
            (Phase::Passive(_), _) if self.sync_retry.is_postponed(now) => {
                u64::from(!(has_alarm && self.may_delete_last_copy()))
            }
            (Phase::Passive(_), Some(Stage::Receiving { listener, .. })) => {
                (has_alarm || listener.is_full()).then_some(1)?
            }
            // No active node has accepted this one, so a recovery may need any of the copies.
            _ => return None,
        };
        Some((max_copies, "disk space is short"))
    }

    /// Removes the oldest saved copies in excess of `max_copies`.
    pub(super) fn prune_saved_copies(&self, max_copies: Option<u64>) {
        let (dir, name, sender) = (Arc::clone(&self.dir), self.name.clone(), self.sender.clone());
        task::spawn_blocking(move || {
            if let Err(error) = dir.prune(max_copies) {
                tracing::warn!(journal = %name, %error, "failed to remove a saved copy");
            }
            if let Ok(saved) = dir.saved_copies() {
                drop(sender.send(Input::SavedCopies(saved)));
            }
        });
    }
}
