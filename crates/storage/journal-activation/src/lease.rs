//! Lease timing on the lock holder's side.
//!
//! The lock service may reassign the lock one lease duration after it applied the last renewal. The
//! holder measures from *before it sent* that renewal, on a clock that advances during suspend
//! (`CLOCK_BOOTTIME`), and stops 10% early. It therefore stops before another node can start,
//! regardless of latency, provided that the clock rates differ by less than 10%.
//!
//! A lease that has run out locally is *lapsed*. The holder must not serve, but may still own the
//! lock, for example while the lock service elects a leader. The service accepts a renewal only if
//! it has never released the lock, so the holder may continue after a successful renewal.

use model::time::Millis;

/// A granted lease. Times are milliseconds on `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lease {
    duration: Millis,
    sent_at: Millis,
}

impl Lease {
    /// The shortest duration that leaves time for several renewals.
    pub const MIN_DURATION: Millis = Millis(200);

    /// How long the holder of a lapsed lease waits for a renewal before it gives up the lock.
    /// Covers the detection of a silent metadata leader and the election of its successor.
    pub const GRACE: Millis = Millis(5000);

    /// Creates a lease that was requested at `sent_at`.
    ///
    /// # Panics
    /// Panics if `duration` is below [`Lease::MIN_DURATION`]. Config validation rejects such
    /// values.
    pub fn new(duration: Millis, sent_at: Millis) -> Self {
        assert!(duration >= Self::MIN_DURATION, "a lease of {} ms is too short", duration.0);
        Self { duration, sent_at }
    }

    /// Records a successful renewal sent at `sent_at`. Out-of-order responses have no effect.
    pub fn on_renewed(&mut self, sent_at: Millis) {
        self.sent_at = self.sent_at.max(sent_at);
    }

    /// Whether the holder should still wait for a renewal at `now`.
    pub fn is_renewable(&self, now: Millis) -> bool {
        now.0 < self.expires_at().0.saturating_add(Self::GRACE.0)
    }

    /// The time from which no confirm may be sent.
    pub fn expires_at(&self) -> Millis {
        Millis(self.sent_at.0.saturating_add(self.duration.0 - self.duration.0.div_ceil(10)))
    }

    /// Whether confirms may be sent at `now`.
    pub fn is_usable(&self, now: Millis) -> bool {
        now < self.expires_at()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn holder_expires_lease_early() {
        let mut lease = Lease::new(Millis(2000), Millis(100));
        assert!(lease.is_usable(Millis(1899)) && !lease.is_usable(Millis(1900)));
        lease.on_renewed(Millis(600));
        assert_eq!(lease.expires_at(), Millis(2400));
        lease.on_renewed(Millis(500));
        assert_eq!(lease.expires_at(), Millis(2400), "responses may arrive out of order");
    }

    #[test]
    fn lapsed_lease_is_usable_only_after_recent_renewal() {
        let mut lease = Lease::new(Millis(2000), Millis(100));
        assert!(lease.is_renewable(Millis(6899)) && !lease.is_renewable(Millis(6900)));
        lease.on_renewed(Millis(600));
        assert!(!lease.is_usable(Millis(3000)), "the response was delayed for too long");
        lease.on_renewed(Millis(2600));
        assert!(lease.is_usable(Millis(3000)));
    }

    proptest! {
        /// Holds for any latency, provided that the holder's clock runs at most 10% slower.
        #[test]
        fn holder_expires_before_service(
            duration in 200_u64..60_000,
            sent_at in 0_u64..1_000_000,
            latency in 0_u64..10_000,
            slower_per_mille in 0_u64..=100,
        ) {
            let lease = Lease::new(Millis(duration), Millis(sent_at));
            // The service waits `duration` on its own clock after applying the renewal.
            let local_elapsed = latency + duration * (1000 - slower_per_mille) / 1000;
            prop_assert!(!lease.is_usable(Millis(sent_at + local_elapsed)));
        }
    }
}
