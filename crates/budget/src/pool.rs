//! A pool of bytes and reservations from it.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};

/// A shared byte counter with a capacity. Clones are the same pool.
///
/// A request of any size is granted while the pool is not full. Small requests therefore cannot
/// starve a large one, and use exceeds the capacity by at most one request.
///
/// Every operation touches a shared atomic: reserve per batch, not per small message.
#[derive(Debug, Clone)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    capacity: u64,
    used: AtomicU64,
    waiters: Mutex<Vec<Waker>>,
}

impl Pool {
    /// Creates an empty pool of `capacity` bytes (at least 1).
    pub fn new(capacity: u64) -> Self {
        let capacity = capacity.max(1);
        Self(Arc::new(Shared { capacity, used: AtomicU64::new(0), waiters: Mutex::default() }))
    }

    /// The capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.0.capacity
    }

    /// The bytes that are reserved now.
    pub fn used(&self) -> u64 {
        self.0.used.load(SeqCst)
    }

    /// The bytes left before the pool is full.
    pub fn available(&self) -> u64 {
        self.capacity().saturating_sub(self.used())
    }

    /// Reserves `bytes`, or returns `None` if the pool is full.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let add = |used: u64| used.checked_add(bytes).filter(|_| used < self.capacity());
        self.0.used.fetch_update(SeqCst, SeqCst, add).ok()?;
        Some(Reservation { pool: self.clone(), bytes })
    }

    /// Like [`Pool::try_reserve`]; after `None`, `waker` is woken once the pool has room.
    pub fn reserve_or_wake(&self, bytes: u64, waker: &Waker) -> Option<Reservation> {
        self.try_reserve(bytes).or_else(|| {
            let mut waiters = self.0.waiters.lock().unwrap_or_else(PoisonError::into_inner);
            // Retried under the lock, so that a concurrent release cannot be missed.
            let reservation = self.try_reserve(bytes);
            if reservation.is_none() && !waiters.iter().any(|known| known.will_wake(waker)) {
                waiters.push(waker.clone());
            }
            reservation
        })
    }

    /// Waits until `bytes` can be reserved. Cancel safe. Waiting while holding a reservation from
    /// the same pool can deadlock.
    pub async fn reserve(&self, bytes: u64) -> Reservation {
        poll_fn(|context| {
            self.reserve_or_wake(bytes, context.waker()).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Accounts for memory that is already allocated, even if the pool is full.
    pub fn charge(&self, bytes: u64) -> Reservation {
        let mut reservation = Reservation { pool: self.clone(), bytes: 0 };
        reservation.resize(bytes);
        reservation
    }

    fn release(&self, bytes: u64) {
        let before = self.0.used.fetch_sub(bytes, SeqCst);
        if before >= self.capacity() && before - bytes < self.capacity() {
            let waiters =
                std::mem::take(&mut *self.0.waiters.lock().unwrap_or_else(PoisonError::into_inner));
            waiters.into_iter().for_each(Waker::wake);
        }
    }
}

/// Bytes reserved from a [`Pool`]; they are returned on drop.
#[derive(Debug)]
#[must_use = "the bytes are returned when the reservation is dropped"]
pub struct Reservation {
    pool: Pool,
    bytes: u64,
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the size. Growing always succeeds, like [`Pool::charge`].
    pub fn resize(&mut self, bytes: u64) {
        if bytes > self.bytes {
            self.pool.0.used.fetch_add(bytes - self.bytes, SeqCst);
        } else if bytes < self.bytes {
            self.pool.release(self.bytes - bytes);
        }
        self.bytes = bytes;
    }

    /// Takes over another reservation from the same pool.
    pub fn merge(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.pool.0, &other.pool.0), "reservations of different pools");
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicU64);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn use_exceeds_the_capacity_by_at_most_one_request() {
        let pool = Pool::new(10);
        let mut small = pool.try_reserve(9).unwrap();
        small.merge(pool.try_reserve(100).unwrap());
        assert!(pool.try_reserve(1).is_none());
        assert_eq!((pool.used(), pool.available()), (109, 0));
        drop(small);
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn a_waiter_is_woken_once_when_the_pool_has_room() {
        let pool = Pool::new(10);
        let count = Arc::new(WakeCount::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut held = pool.charge(20);
        assert!(pool.reserve_or_wake(1, &waker).is_none());
        assert!(pool.reserve_or_wake(1, &waker).is_none());
        held.resize(10);
        assert_eq!(count.0.load(SeqCst), 0);
        held.resize(9);
        assert_eq!(count.0.load(SeqCst), 1);
        assert!(pool.reserve_or_wake(1, &waker).is_some());
    }
}
