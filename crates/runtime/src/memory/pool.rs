//! A pool of bytes and reservations from it.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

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
    waiters: Mutex<Waiters>,
}

#[derive(Debug, Default)]
struct Waiters {
    last_ticket: i64,
    queue: BTreeMap<i64, (u64, Waker)>,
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

    /// Whether any [`Self::reserve`] is waiting.
    pub fn has_waiters(&self) -> bool {
        !self.waiters().queue.is_empty()
    }

    /// Reserves `bytes`, or returns `None` if the pool is full.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        self.try_add(bytes).then(|| Reservation { pool: self.clone(), bytes })
    }

    /// Waits until `bytes` can be reserved, in FIFO order. Waiting while holding a reservation
    /// from the same pool can deadlock.
    pub fn reserve(&self, bytes: u64) -> Reserve {
        Reserve { pool: self.clone(), bytes, has_priority: false, ticket: None }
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
            let mut waiters = self.waiters();
            let mut woken = Vec::new();
            while let Some(first) = waiters.queue.first_entry()
                && self.try_add(first.get().0)
            {
                woken.push(first.remove().1);
            }
            drop(waiters);
            woken.into_iter().for_each(Waker::wake);
        }
    }

    fn try_add(&self, bytes: u64) -> bool {
        let add = |used: u64| used.checked_add(bytes).filter(|_| used < self.capacity());
        self.0.used.fetch_update(SeqCst, SeqCst, add).is_ok()
    }

    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.0.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The future of [`Pool::reserve`]. Dropping it gives up its place in the queue.
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct Reserve {
    pool: Pool,
    bytes: u64,
    has_priority: bool,
    /// The key in `Waiters::queue`. A release that grants the bytes removes the entry.
    ticket: Option<i64>,
}

impl Reserve {
    /// Queues at the front instead of the back.
    pub fn with_priority(mut self) -> Self {
        self.has_priority = true;
        self
    }
}

impl Future for Reserve {
    type Output = Reservation;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reservation> {
        let Self { pool, bytes, has_priority, ticket } = self.get_mut();
        // Under the lock, so that a concurrent release cannot be missed.
        let mut waiters = pool.waiters();
        let key = match ticket.take() {
            Some(key) if waiters.queue.contains_key(&key) => key,
            None if !pool.try_add(*bytes) => {
                waiters.last_ticket += 1;
                if *has_priority { -waiters.last_ticket } else { waiters.last_ticket }
            }
            _ => return Poll::Ready(Reservation { pool: pool.clone(), bytes: *bytes }),
        };
        waiters.queue.insert(key, (*bytes, context.waker().clone()));
        *ticket = Some(key);
        Poll::Pending
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        if self.ticket.is_some_and(|key| self.pool.waiters().queue.remove(&key).is_none()) {
            self.pool.release(self.bytes);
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
    fn waiters_are_served_in_order_and_may_give_up() {
        let pool = Pool::new(10);
        let count = Arc::new(WakeCount::default());
        let waker = Waker::from(Arc::clone(&count));
        let poll = |reserve: &mut Reserve| Pin::new(reserve).poll(&mut Context::from_waker(&waker));
        let held = pool.charge(20);
        let mut all = [pool.reserve(11), pool.reserve(12), pool.reserve(13).with_priority()];
        assert!(all.iter_mut().all(|reserve| poll(reserve).is_pending()));
        let [mut first, second, urgent] = all;
        drop(held);
        assert_eq!((pool.used(), count.0.load(SeqCst)), (13, 1));
        drop(urgent);
        assert_eq!((pool.used(), count.0.load(SeqCst)), (11, 2));
        drop(second);
        assert!(poll(&mut first).is_ready());
        assert_eq!(pool.used(), 0);
    }
}
