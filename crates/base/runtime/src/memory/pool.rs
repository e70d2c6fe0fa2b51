//! A pool of bytes and reservations from it.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};

/// One share is this fraction of a pool.
const SHARE_DIVISOR: u64 = 4;
/// A share may hold this fraction of a pool even if others have filled it.
const GUARANTEE_DIVISOR: u64 = 64;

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
    capacity: AtomicU64,
    used: AtomicU64,
    waiters: Mutex<Waiters>,
    /// The pool of which this one is a share.
    parent: Option<Pool>,
    /// The shares of this pool, by owner.
    shares: Mutex<BTreeMap<Box<str>, Weak<Shared>>>,
}

#[derive(Debug, Default)]
struct Waiters {
    last_ticket: i64,
    queue: BTreeMap<i64, (u64, Waker)>,
}

impl Pool {
    /// Creates an empty pool of `capacity` bytes (at least 1).
    pub fn new(capacity: u64) -> Self {
        Self::with_parent(capacity, None)
    }

    fn with_parent(capacity: u64, parent: Option<Self>) -> Self {
        Self(Arc::new(Shared {
            capacity: AtomicU64::new(capacity.max(1)),
            used: AtomicU64::new(0),
            waiters: Mutex::default(),
            parent,
            shares: Mutex::default(),
        }))
    }

    /// Returns the share of `owner`, such as a user: a pool with a quarter of the
    /// capacity, whose reservations also count towards this pool. An owner that has filled its
    /// share waits there, and not in front of others. Its first 1/64 of this pool is granted until
    /// twice the capacity is in use, so that a few owners together cannot stop the rest.
    #[must_use]
    pub fn share(&self, owner: &str) -> Self {
        let mut shares = self.0.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = shares.get(owner).and_then(Weak::upgrade) {
            return Self(share);
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Self::with_parent(self.capacity() / SHARE_DIVISOR, Some(self.clone()));
        shares.insert(owner.into(), Arc::downgrade(&share.0));
        share
    }

    /// Like [`Self::share`], but with the whole capacity, which the caller must keep up to date.
    pub(crate) fn child(&self) -> Self {
        Self::with_parent(self.capacity(), Some(self.clone()))
    }

    /// The capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.0.capacity.load(SeqCst)
    }

    /// Changes the capacity of this pool and its shares. Existing reservations stay valid.
    pub fn set_capacity(&self, capacity: u64) {
        self.0.capacity.store(capacity.max(1), SeqCst);
        self.serve_waiters();
        let shares = self.0.shares.lock().unwrap_or_else(PoisonError::into_inner);
        for share in shares.values().filter_map(Weak::upgrade) {
            Self(share).set_capacity(capacity / SHARE_DIVISOR);
        }
    }

    /// The bytes that are reserved now.
    pub fn used(&self) -> u64 {
        self.0.used.load(SeqCst)
    }

    /// The bytes left before the pool is full.
    pub fn available(&self) -> u64 {
        self.capacity().saturating_sub(self.used())
    }

    /// Whether this pool, or the pool of which it is a share, has no bytes left.
    pub fn is_full(&self) -> bool {
        self.with_ancestors().any(|pool| pool.available() == 0)
    }

    /// Whether any [`Self::reserve`] is waiting.
    pub fn has_waiters(&self) -> bool {
        !self.waiters().queue.is_empty()
    }

    /// Reserves `bytes`, or returns `None` if the pool is full.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        self.try_add(bytes).then_some(())?;
        if let Some(parent) = &self.0.parent
            && !self.try_add_guaranteed(bytes)
        {
            let Some(reservation) = parent.try_reserve(bytes) else {
                self.release(bytes);
                return None;
            };
            reservation.forget();
        }
        Some(Reservation { pool: self.clone(), bytes })
    }

    /// Waits until `bytes` can be reserved, in FIFO order. Waiting while holding a reservation
    /// from the same pool can deadlock.
    pub fn reserve(&self, bytes: u64) -> Reserve {
        Reserve { pool: self.clone(), bytes, has_priority: false, ticket: None, in_parent: None }
    }

    /// Accounts for memory that is already allocated, even if the pool is full.
    pub fn charge(&self, bytes: u64) -> Reservation {
        let mut reservation = Reservation { pool: self.clone(), bytes: 0 };
        reservation.resize(bytes);
        reservation
    }

    /// This pool, and the pool of which it is a share.
    pub fn with_ancestors(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |pool| pool.0.parent.as_ref())
    }

    /// Returns bytes to this pool, but not to its parent.
    fn release(&self, bytes: u64) {
        let before = self.0.used.fetch_sub(bytes, SeqCst);
        let capacity = self.capacity();
        if before >= capacity && before - bytes < capacity {
            self.serve_waiters();
        }
    }

    fn serve_waiters(&self) {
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

    fn try_add(&self, bytes: u64) -> bool {
        let add = |used: u64| used.checked_add(bytes).filter(|_| used < self.capacity());
        self.0.used.try_update(SeqCst, SeqCst, add).is_ok()
    }

    /// Adds `bytes`, which this share has granted, to its parent if they are within the guarantee.
    fn try_add_guaranteed(&self, bytes: u64) -> bool {
        let parent = self.0.parent.as_ref().filter(|parent| {
            self.used() <= parent.capacity() / GUARANTEE_DIVISOR
                && parent.used() / 2 < parent.capacity()
        });
        parent.map(|parent| parent.charge(bytes).forget()).is_some()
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
    /// Present while a share has granted the bytes and its parent has not.
    in_parent: Option<Box<Self>>,
}

impl Reserve {
    /// Queues at the front instead of the back.
    pub fn with_priority(mut self) -> Self {
        self.has_priority = true;
        self
    }

    /// Takes the bytes from the pool itself, but not from its parent.
    fn poll_pool(&mut self, context: &Context<'_>) -> Poll<()> {
        let Self { pool, bytes, has_priority, ticket, .. } = self;
        // Under the lock, so that a concurrent release cannot be missed.
        let mut waiters = pool.waiters();
        let key = match ticket.take() {
            Some(key) if waiters.queue.contains_key(&key) => key,
            None if !pool.try_add(*bytes) => {
                waiters.last_ticket += 1;
                if *has_priority { -waiters.last_ticket } else { waiters.last_ticket }
            }
            _ => return Poll::Ready(()),
        };
        waiters.queue.insert(key, (*bytes, context.waker().clone()));
        *ticket = Some(key);
        Poll::Pending
    }
}

impl Future for Reserve {
    type Output = Reservation;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reservation> {
        let this = self.get_mut();
        if this.in_parent.is_none() {
            ready!(this.poll_pool(context));
            let parent = this.pool.0.parent.as_ref();
            let parent = parent.filter(|_| !this.pool.try_add_guaranteed(this.bytes));
            this.in_parent = parent.map(|parent| {
                let mut reserve = parent.reserve(this.bytes);
                reserve.has_priority = this.has_priority;
                Box::new(reserve)
            });
        }
        if let Some(reserve) = &mut this.in_parent {
            ready!(Pin::new(reserve).poll(context)).forget();
            this.in_parent = None;
        }
        Poll::Ready(Reservation { pool: this.pool.clone(), bytes: this.bytes })
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        let is_granted = self.in_parent.is_some()
            || self.ticket.is_some_and(|key| self.pool.waiters().queue.remove(&key).is_none());
        if is_granted {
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

    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Sets the size. Growing always succeeds, like [`Pool::charge`].
    pub fn resize(&mut self, bytes: u64) {
        for pool in self.pool.with_ancestors() {
            if bytes > self.bytes {
                pool.0.used.fetch_add(bytes - self.bytes, SeqCst);
            } else if bytes < self.bytes {
                pool.release(self.bytes - bytes);
            }
        }
        self.bytes = bytes;
    }

    /// Leaves the bytes reserved, for a reservation of a share to return.
    fn forget(mut self) {
        self.bytes = 0;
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
    fn a_small_share_is_served_until_the_pool_is_filled_twice() {
        let pool = Pool::new(640);
        let poll = |mut reserve: Reserve| {
            Pin::new(&mut reserve).poll(&mut Context::from_waker(Waker::noop()))
        };
        let (mut others, share) = (pool.share("greedy").charge(640), pool.share("small"));
        let held = share.try_reserve(6).unwrap();
        assert!(share.try_reserve(5).is_none() && poll(share.reserve(5)).is_pending());
        assert!(poll(share.reserve(4)).is_ready());
        others.resize(1280);
        assert!(share.try_reserve(1).is_none());
        drop((held, others));
        assert_eq!(pool.used(), 0);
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
    fn owner_with_a_full_share_does_not_delay_others() {
        let pool = Pool::new(40);
        let poll =
            |reserve: &mut Reserve| Pin::new(reserve).poll(&mut Context::from_waker(Waker::noop()));
        let held = pool.share("greedy").try_reserve(20).unwrap();
        let mut waiting = pool.share("greedy").reserve(20);
        assert!(poll(&mut waiting).is_pending());
        assert!(poll(&mut pool.share("other").reserve(20)).is_ready());
        assert_eq!(pool.used(), 20);
        drop(held);
        assert!(poll(&mut waiting).is_ready());
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn shares_together_are_bounded_by_their_pool() {
        let pool = Pool::new(40);
        let poll =
            |reserve: &mut Reserve| Pin::new(reserve).poll(&mut Context::from_waker(Waker::noop()));
        let (held, share) = (pool.share("first").charge(40), pool.share("second"));
        assert!(share.is_full() && share.try_reserve(1).is_none());
        let mut all = [share.reserve(1), share.reserve(2), share.reserve(4)];
        assert!(all.iter_mut().all(|reserve| poll(reserve).is_pending()));
        let [before_grant, after_grant, mut served] = all;
        drop(before_grant);
        drop(held);
        drop(after_grant);
        assert_eq!((share.used(), pool.used()), (4, 4));
        assert!(poll(&mut served).is_ready());
        drop(served);
        assert_eq!((share.used(), pool.used()), (0, 0));
    }

    #[test]
    fn raising_the_capacity_serves_the_waiters_of_shares() {
        let pool = Pool::new(40);
        let poll =
            |reserve: &mut Reserve| Pin::new(reserve).poll(&mut Context::from_waker(Waker::noop()));
        let (_held, mut waiting) = (pool.share("a").charge(40), pool.share("a").reserve(1));
        assert!(poll(&mut waiting).is_pending());
        pool.set_capacity(200);
        assert!(poll(&mut waiting).is_ready());
        pool.set_capacity(40);
        assert!(pool.try_reserve(1).is_none());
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
