//! The expiry time of a journal's lease, checked before every confirm.
//!
//! An expired lease cannot be extended. Acquiring the lock again starts a new lease.

use std::sync::atomic::{AtomicU64, Ordering};

use model::time::Millis;

/// Used for a journal without a second copy, which needs no lease.
const NO_EXPIRY: u64 = u64::MAX;

/// The lease expiry time on [`runtime::lease_clock`], shared between the driver and the shard.
#[derive(Debug, Default)]
pub struct LeaseDeadline {
    /// The first instant at which confirms are no longer allowed. 0 means no lease.
    expires_at: AtomicU64,
}

impl LeaseDeadline {
    /// Allows confirms without a lease.
    pub(crate) fn set_unlimited(&self) {
        self.expires_at.store(NO_EXPIRY, Ordering::Release);
    }

    /// Starts a new lease, replacing the previous deadline.
    pub(crate) fn grant(&self, expires_at: Millis) {
        self.expires_at.store(expires_at.0, Ordering::Release);
    }

    /// Extends the lease unless it has already expired.
    pub fn extend(&self, expires_at: Millis, now: Millis) {
        // The driver is the only writer, and either value is safe for readers.
        let current = self.expires_at.load(Ordering::Acquire);
        if now.0 < current && current != NO_EXPIRY {
            self.expires_at.store(expires_at.0.max(current), Ordering::Release);
        }
    }

    pub(crate) fn expire(&self) {
        self.expires_at.store(0, Ordering::Release);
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
    fn expired_lease_cannot_be_extended() {
        let deadline = LeaseDeadline::default();
        assert!(!deadline.is_valid(Millis(0)));
        deadline.grant(Millis(100));
        assert!(deadline.is_valid(Millis(99)) && !deadline.is_valid(Millis(100)));
        deadline.extend(Millis(200), Millis(99));
        assert!(deadline.is_valid(Millis(199)));
        deadline.extend(Millis(150), Millis(120));
        assert!(deadline.is_valid(Millis(199)), "responses may be reordered");
        deadline.extend(Millis(900), Millis(200));
        assert!(!deadline.is_valid(Millis(201)));
        deadline.grant(Millis(300));
        assert!(deadline.is_valid(Millis(201)));
        deadline.expire();
        deadline.extend(Millis(900), Millis(201));
        assert!(!deadline.is_valid(Millis(201)));
        deadline.set_unlimited();
        assert!(deadline.is_valid(Millis(u64::MAX - 1)));
    }
}
