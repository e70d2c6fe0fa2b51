//! Renews and releases the lock, and passes the expiry time of its lease to the shard.

use std::sync::Arc;
use std::time::Duration;

use journal_activation::event::Event;
use journal_activation::lease::Lease;
use journal_activation::machine::{ActivationMachine, Phase};
use journal_activation::register::FencingToken;
use journal_activation::replication::message::ActiveMessage;
use model::time::Millis;
use runtime::{lease_clock, task};

use crate::driver::{Driver, Input};
use crate::lease_deadline::LeaseDeadline;
use crate::replicated_journal::ReplicatedJournal;

/// How long to wait for the lock release before notifying the successor anyway.
const SUCCESSOR_NOTIFY_TIMEOUT: Duration = Duration::from_millis(200);

/// This node's lease on the journal's lock.
#[derive(Debug, Default)]
pub(super) struct LeaseState {
    /// The lease that is being renewed.
    held: Option<HeldLease>,
    /// Whether the last tick found the lease lapsed and kept waiting for a renewal.
    pub(super) is_lapsed: bool,
    /// Shared with the shard. Only this module changes it.
    pub(super) deadline: Arc<LeaseDeadline>,
}

#[derive(Debug)]
struct HeldLease {
    token: FencingToken,
    lease: Lease,
    renewal_sent_at: Millis,
    /// Whether the deadline has been set from this lease. That happens only once, so that a
    /// deadline that has ended stays ended.
    is_published: bool,
}

impl LeaseState {
    /// Starts the lease of a lock that was requested at `sent_at`.
    pub(super) fn on_acquired(&mut self, token: FencingToken, duration: Millis, sent_at: Millis) {
        let lease = Lease::new(duration, sent_at);
        self.held = Some(HeldLease { token, lease, renewal_sent_at: sent_at, is_published: false });
    }

    pub(super) fn expires_at(&self) -> Option<Millis> {
        self.held.as_ref().map(|held| held.lease.expires_at())
    }

    /// Sets the deadline that the state machine's current phase allows.
    pub(super) fn update_deadline(&mut self, machine: &ActivationMachine) {
        if let Some(held) = &mut self.held {
            let is_in_use = machine.needs_lease() && machine.token() == Some(held.token);
            if is_in_use && !held.is_published {
                self.deadline.grant(held.lease.expires_at());
            }
            held.is_published = is_in_use;
            if is_in_use {
                return;
            }
        }
        if !machine.needs_lease() && machine.gate().is_open() {
            self.deadline.set_unlimited();
        } else {
            self.deadline.expire();
        }
    }
}

impl Driver {
    /// Releases the lock, and notifies the successor if that completes a switchover.
    pub(super) fn release_lock(&mut self, token: FencingToken) {
        self.lease.held = None;
        let lock_client = Arc::clone(&self.lock_client);
        let notification = self.switchover.successor.take().map(|session| {
            let frame = session.encode_to_backup(&ActiveMessage::SwitchedOver);
            (Arc::clone(&self.cx.transport), session.peer, frame)
        });
        self.release_task = Some(task::spawn(async move {
            let mut release = std::pin::pin!(lock_client.release_and_wait(token));
            let mut is_released = false;
            if let Some((transport, to, frame)) = notification {
                // If notified earlier, the successor would find the lock busy and back off.
                is_released =
                    tokio::time::timeout(SUCCESSOR_NOTIFY_TIMEOUT, &mut release).await.is_ok();
                transport.send(to, frame);
            }
            if !is_released {
                release.await;
            }
        }));
    }

    /// Renews the lease, or gives it up if it has lapsed and no renewal is expected.
    pub(super) fn check_lease(&mut self, now: Millis) {
        let was_lapsed = std::mem::take(&mut self.lease.is_lapsed);
        let Some(held) = &mut self.lease.held else { return };
        if !held.lease.is_usable(now) {
            // Closing waits for the shard, which is paused until the lease ends.
            let is_closing = matches!(self.machine.phase(), Phase::Closing { .. });
            if is_closing || self.watchdog.is_hung || !held.lease.is_renewable(now) {
                return self.give_up_lease(Event::LeaseExpired);
            }
            self.lease.is_lapsed = true;
        }
        let journal = &self.name;
        if self.lease.is_lapsed && !was_lapsed {
            tracing::warn!(%journal, "the lease was not renewed in time; pausing the queues");
        } else if was_lapsed && !self.lease.is_lapsed {
            tracing::info!(%journal, "the lease was renewed; resuming the queues");
        }
        // Three attempts fit into one lease.
        let renewal_interval = Millis(self.lock_client.lease_duration.0 / 4);
        if held.renewal_sent_at + renewal_interval <= now && !self.watchdog.is_hung {
            held.renewal_sent_at = now;
            let (token, sent_at) = (held.token, lease_clock::now());
            let (lock_client, sender) = (Arc::clone(&self.lock_client), self.sender.clone());
            task::spawn(async move {
                let result = lock_client.renew(token).await;
                drop(sender.send(Input::RenewResponse(token, sent_at, result)));
            });
        }
    }

    pub(super) fn on_renew_response(
        &mut self,
        token: FencingToken,
        sent_at: Millis,
        result: Option<bool>,
    ) {
        let Some(held) = self.lease.held.as_mut().filter(|held| held.token == token) else {
            return;
        };
        match result {
            Some(true) => {
                held.lease.on_renewed(sent_at);
                self.lease.deadline.extend(held.lease.expires_at());
                self.with_replicated(ReplicatedJournal::recheck_lease);
            }
            Some(false) => self.on_lock_lost(),
            None => {}
        }
    }

    /// Gives up the lease if the local disk lags behind the backup for longer than
    /// `backup_timeout` plus `sync_delay`. Does nothing if both disks are slow.
    pub(super) fn check_lag_behind_backup(&mut self, now: Millis) {
        let since = self.replicated().and_then(|replicated| replicated.stalled_since());
        let settings = &self.cx.settings;
        let max_stall = Millis::from(settings.backup_timeout) + Millis::from(settings.sync_delay);
        if self.is_replicated() && since.is_some_and(|since| since + max_stall <= now) {
            self.give_up_lease(Event::DiskStalled);
        }
    }

    /// Stops confirming because the metadata group has refused this node's token.
    pub(super) fn on_lock_lost(&mut self) {
        self.lease.deadline.expire();
        self.step(Event::LeaseExpired);
    }

    /// Stops confirming and renewing, so that the lock expires even if closing hangs.
    fn give_up_lease(&mut self, cause: Event) {
        self.lease.held = None;
        self.lease.deadline.expire();
        self.step(cause);
    }
}
