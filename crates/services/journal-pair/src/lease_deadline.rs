//! The expiry time of a journal's lease, checked before every confirm.
//!
//! A lease whose time has run out is *lapsed*: the shard pauses until the driver extends or ends the
//! lease. An ended lease cannot be extended. Acquiring the lock again starts a new lease.

use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use model::time::Millis;
use parking_lot::Mutex;

/// Used for a journal without a second copy, which needs no lease.
const NO_EXPIRY: u64 = u64::MAX;

/// The lease expiry time on [`runtime::lease_clock`], shared between the driver and the shard.
#[derive(Debug, Default)]
pub struct LeaseDeadline {
    /// The first instant at which confirms are no longer allowed. 0 means no lease.
    expires_at: AtomicU64,
    /// The last nonzero value of `expires_at`.
    last_expiry: AtomicU64,
    /// Woken when `expires_at` changes.
    shard: Mutex<Option<Waker>>,
}

impl LeaseDeadline {
    /// Allows confirms without a lease.
    pub(crate) fn set_unlimited(&self) {
        self.set(NO_EXPIRY);
    }

    /// Starts a new lease, replacing the previous deadline.
    pub(crate) fn grant(&self, expires_at: Millis) {
        self.set(expires_at.0);
    }

    /// Extends the lease unless it has ended.
    pub fn extend(&self, expires_at: Millis) {
        // The driver is the only writer, and either value is safe for readers.
        let current = self.expires_at.load(Ordering::Acquire);
        if current != 0 {
            self.set(expires_at.0.max(current));
        }
    }

    /// Ends the lease.
    pub(crate) fn expire(&self) {
        self.set(0);
    }

    fn set(&self, expires_at: u64) {
        if expires_at != 0 {
            self.last_expiry.store(expires_at, Ordering::Release);
        }
        if self.expires_at.swap(expires_at, Ordering::AcqRel) != expires_at
            && let Some(shard) = self.shard.lock().take()
        {
            shard.wake();
        }
    }

    /// Pending while the lease is lapsed; otherwise returns whether it is valid. In either case the
    /// task is woken by the next change.
    pub(crate) fn poll_valid(&self, context: &Context<'_>, now: Millis) -> Poll<bool> {
        *self.shard.lock() = Some(context.waker().clone());
        if self.is_valid(now) {
            Poll::Ready(true)
        } else if self.expires_at.load(Ordering::Acquire) == 0 {
            Poll::Ready(false)
        } else {
            Poll::Pending
        }
    }

    /// Returns whether the time of the latest lease, ended or not, has run out.
    pub(crate) fn has_lapsed(&self, now: Millis) -> bool {
        self.last_expiry.load(Ordering::Acquire) <= now.0
    }

    /// Returns whether confirms are allowed at `now`.
    pub fn is_valid(&self, now: Millis) -> bool {
        now.0 < self.expires_at.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_lease_lapses_at_its_expiry_time() {
        let deadline = LeaseDeadline::default();
        deadline.set_unlimited();
        deadline.expire();
        assert!(!deadline.has_lapsed(Millis(100)));
        deadline.grant(Millis(100));
        deadline.expire();
        assert!(!deadline.has_lapsed(Millis(99)) && deadline.has_lapsed(Millis(100)));
    }

    #[test]
    fn ended_lease_cannot_be_extended() {
        let deadline = LeaseDeadline::default();
        assert!(!deadline.is_valid(Millis(0)));
        deadline.grant(Millis(100));
        assert!(deadline.is_valid(Millis(99)) && !deadline.is_valid(Millis(100)));
        deadline.extend(Millis(200));
        assert!(deadline.is_valid(Millis(199)));
        deadline.extend(Millis(150));
        assert!(deadline.is_valid(Millis(199)), "responses may be reordered");
        assert!(!deadline.is_valid(Millis(201)));
        deadline.grant(Millis(300));
        assert!(deadline.is_valid(Millis(201)));
        deadline.expire();
        deadline.extend(Millis(900));
        assert!(!deadline.is_valid(Millis(201)));
        deadline.set_unlimited();
        assert!(deadline.is_valid(Millis(u64::MAX - 1)));
    }
}
