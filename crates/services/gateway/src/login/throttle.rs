//! Slows down password guessing by source address (`docs/design/access.md`).
//!
//! Failures fill two leaky buckets: one for the source, and one for the source and user. The delay
//! comes before the password check, so a client learns nothing by hanging up early.
//!
//! Any name may be an external user, so an attacker could get a new bucket for each attempt.
//! External names that have not logged in from a source therefore share a third bucket.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// One failure is forgotten per interval.
const LEAK_INTERVAL: Duration = Duration::from_millis(250);
/// Logins are delayed from this many remembered failures.
const DELAY_THRESHOLD: u32 = 10;
const DELAY: Duration = Duration::from_secs(1);
/// Capacity of a bucket. Only parallel guessing fills it, because it leaks during the delay.
const MAX_FAILURES: u32 = 30;
/// Concurrent checks for a user who is not established. Without a limit, any number of guesses
/// could start before a slow backend reports the first failure.
const MAX_PENDING: u32 = 16;
/// The same for all new external users of a source. It matches the concurrency of the HTTP backend,
/// so that many valid users can reconnect at once.
const MAX_PENDING_NEW_EXTERNAL: u32 = 64;
const PENDING_POLL_INTERVAL: Duration = Duration::from_millis(20);
const PENDING_TIMEOUT: Duration = Duration::from_secs(10);
/// Buckets in each of the two generations of the table, which take about 4 MiB together.
const GENERATION_SIZE: usize = 25_000;

/// The user or group of users for which a bucket counts failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Subject {
    /// The source as a whole. Also stands for names that cannot exist.
    Source,
    /// An internal user, by incarnation.
    Internal(u64),
    /// A name that only an external backend can know, by hash.
    External(u64),
    /// All external names that are not established.
    NewExternal,
}

type Key = (IpAddr, Subject);

#[derive(Debug, Clone, Copy)]
struct Bucket {
    /// When all failures will have been forgotten.
    empty_at: Instant,
    /// The user has logged in from this source before.
    established: bool,
    /// Checks in progress.
    pending: u32,
}

impl Bucket {
    fn empty() -> Self {
        Self { empty_at: Instant::now(), established: false, pending: 0 }
    }

    fn has_at_least(self, failures: u32) -> bool {
        self.empty_at > Instant::now() + LEAK_INTERVAL * (failures - 1)
    }

    fn add_failure(&mut self, capacity: u32) {
        let now = Instant::now();
        let full = now + LEAK_INTERVAL * capacity;
        self.empty_at = (self.empty_at.max(now) + LEAK_INTERVAL).min(full);
    }
}

/// A bounded map: buckets that go unused for a whole generation are dropped, except for a limited
/// number of established ones.
#[derive(Debug, Default)]
struct Table {
    current: HashMap<Key, Bucket>,
    previous: HashMap<Key, Bucket>,
}

impl Table {
    /// Reads without inserting, so that refused attempts cannot evict established users.
    fn get(&self, key: Key) -> Bucket {
        let bucket = self.current.get(&key).or_else(|| self.previous.get(&key));
        bucket.copied().unwrap_or_else(Bucket::empty)
    }

    fn bucket(&mut self, key: Key) -> &mut Bucket {
        if self.current.len() >= GENERATION_SIZE {
            // A flood of new names must not evict the users who have been connected all along.
            let established = self.previous.drain().filter(|(_, bucket)| bucket.established);
            let kept = established.take(GENERATION_SIZE / 2).collect();
            self.previous = std::mem::replace(&mut self.current, kept);
        }
        self.current
            .entry(key)
            .or_insert_with(|| self.previous.remove(&key).unwrap_or_else(Bucket::empty))
    }
}

/// Recent login failures on this node, over all protocols.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<Table>);

impl Throttle {
    /// Waits until a password may be checked.
    /// Returns `None` if the attempt is refused without a check.
    pub(super) async fn acquire(&self, source: IpAddr, user: Subject) -> Option<Ticket<'_>> {
        let source = network(source);
        let read = |user| self.0.lock().get((source, user));
        let user_bucket = read(user);
        // An established client is not slowed down by failures of other users at its address.
        let relevant = if user_bucket.established { user_bucket } else { read(Subject::Source) };
        if relevant.has_at_least(DELAY_THRESHOLD) {
            tokio::time::sleep(DELAY).await;
        }
        let deadline = Instant::now() + PENDING_TIMEOUT;
        while Instant::now() < deadline {
            {
                let mut table = self.0.lock();
                let (key, shared_key) = ((source, user), (source, Subject::NewExternal));
                let (own, shared) = (table.get(key), table.get(shared_key));
                let is_new_external = !own.established && matches!(user, Subject::External(_));
                if (!own.established && own.has_at_least(MAX_FAILURES))
                    || (is_new_external && shared.has_at_least(MAX_FAILURES))
                {
                    return None;
                }
                if (own.established || own.pending < MAX_PENDING)
                    && (!is_new_external || shared.pending < MAX_PENDING_NEW_EXTERNAL)
                {
                    table.bucket(key).pending += 1;
                    if is_new_external {
                        table.bucket(shared_key).pending += 1;
                    }
                    return Some(Ticket {
                        throttle: self,
                        key,
                        is_established: own.established,
                        is_new_external,
                        outcome: Outcome::Failure,
                    });
                }
            }
            tokio::time::sleep(PENDING_POLL_INTERVAL).await;
        }
        None
    }
}

/// How a password check affects later logins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    Failure,
    Neutral,
}

/// A password check in progress. If it is abandoned, it counts as a failure.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    throttle: &'a Throttle,
    key: Key,
    /// See [`Bucket::established`].
    pub(super) is_established: bool,
    /// Whether the check also counts against [`Subject::NewExternal`].
    is_new_external: bool,
    outcome: Outcome,
}

impl Ticket<'_> {
    pub(super) fn finish(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let (source, user) = self.key;
        let mut table = self.throttle.0.lock();
        if self.outcome == Outcome::Failure {
            table.bucket((source, Subject::Source)).add_failure(MAX_FAILURES);
        }
        if self.is_new_external {
            let shared = table.bucket((source, Subject::NewExternal));
            shared.pending = shared.pending.saturating_sub(1);
            if self.outcome == Outcome::Failure {
                // Remember every concurrent failure, or bursts could exceed the leak rate.
                shared.add_failure(MAX_FAILURES + MAX_PENDING_NEW_EXTERNAL);
            }
        }
        let bucket = table.bucket(self.key);
        bucket.pending = bucket.pending.saturating_sub(1);
        match self.outcome {
            Outcome::Success if user != Subject::Source => bucket.established = true,
            Outcome::Failure if user != Subject::Source => bucket.add_failure(MAX_FAILURES),
            _ => {}
        }
    }
}

/// An IPv6 host can usually choose any address of its /64.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::future::join_all;

    use super::*;

    const SOURCE: &str = "2001:db8::1";
    const IMMEDIATE: (bool, Duration) = (true, Duration::ZERO);

    /// Returns whether the password was checked, and how long the answer took.
    async fn login(
        throttle: &Throttle,
        source: &str,
        user: u64,
        correct: bool,
    ) -> (bool, Duration) {
        let start = Instant::now();
        let ticket = throttle.acquire(source.parse().unwrap(), Subject::Internal(user)).await;
        let Some(ticket) = ticket else { return (false, start.elapsed()) };
        ticket.finish(if correct { Outcome::Success } else { Outcome::Failure });
        (true, start.elapsed())
    }

    /// Makes 1,000 parallel guesses and returns how many were checked.
    async fn flood(throttle: &Throttle, user: u64) -> usize {
        let guesses = join_all((0..1000).map(|_| login(throttle, SOURCE, user, false))).await;
        guesses.iter().filter(|(checked, _)| *checked).count()
    }

    #[tokio::test(start_paused = true)]
    async fn failures_above_threshold_delay_the_source_network() {
        let throttle = Throttle::default();
        for user in 0..DELAY_THRESHOLD {
            assert_eq!(login(&throttle, SOURCE, user.into(), false).await, IMMEDIATE);
        }
        assert_eq!(login(&throttle, "2001:db8:1::1", 1, false).await, IMMEDIATE);
        assert_eq!(login(&throttle, "2001:db8::2", 1, true).await, (true, DELAY));
        assert_eq!(login(&throttle, SOURCE, 2, true).await, IMMEDIATE, "failures are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn parallel_guesses_are_checked_at_the_leak_rate() {
        let throttle = Throttle::default();
        assert_eq!(flood(&throttle, 1).await, 34);
        assert_eq!(flood(&throttle, 1).await, 4);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_share_the_address_of_a_guesser_can_log_in() {
        let throttle = Throttle::default();
        let (victim, established, newcomer) = (1, 2, 3);
        login(&throttle, SOURCE, victim, true).await;
        login(&throttle, SOURCE, established, true).await;
        flood(&throttle, victim).await;
        for (user, delay) in [(established, Duration::ZERO), (newcomer, DELAY), (victim, DELAY)] {
            let (_, seen) =
                tokio::join!(flood(&throttle, victim), login(&throttle, SOURCE, user, true));
            assert_eq!(seen, (true, delay), "user {user}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_checks_hold_back_only_their_own_user() {
        let throttle = Throttle::default();
        let source: IpAddr = SOURCE.parse().unwrap();
        let _pending =
            join_all((0..MAX_PENDING).map(|_| throttle.acquire(source, Subject::Internal(1))))
                .await;
        assert_eq!(login(&throttle, SOURCE, 2, true).await, IMMEDIATE);
        assert!(!login(&throttle, SOURCE, 1, true).await.0);
    }

    /// Logs in through a backend that takes 100 ms. Returns whether the password was checked.
    async fn external_login(throttle: &Throttle, name: u64, outcome: Outcome) -> bool {
        let ticket = throttle.acquire(SOURCE.parse().unwrap(), Subject::External(name)).await;
        let Some(ticket) = ticket else { return false };
        tokio::time::sleep(Duration::from_millis(100)).await;
        ticket.finish(outcome);
        true
    }

    #[tokio::test(start_paused = true)]
    async fn new_external_names_share_one_limit() {
        let throttle = Throttle::default();
        assert!(external_login(&throttle, 0, Outcome::Success).await);
        let spray = (1..1000).map(|name| external_login(&throttle, name, Outcome::Failure));
        let checked = join_all(spray).await.into_iter().filter(|checked| *checked).count();
        assert!(checked <= (MAX_FAILURES + MAX_PENDING_NEW_EXTERNAL) as usize, "{checked}");
        assert!(!external_login(&throttle, 1000, Outcome::Failure).await);
        assert!(external_login(&throttle, 0, Outcome::Success).await, "established user");
        assert!(login(&throttle, SOURCE, 1, true).await.0, "internal user");
    }

    #[tokio::test(start_paused = true)]
    async fn many_valid_external_users_can_connect_at_once() {
        let throttle = Throttle::default();
        let storm = (0..2000).map(|name| external_login(&throttle, name, Outcome::Success));
        assert!(join_all(storm).await.into_iter().all(|checked| checked));
    }

    #[test]
    fn the_table_is_bounded_and_keeps_active_sources_and_established_users() {
        let key = |number| (Ipv4Addr::from_bits(number).into(), Subject::Source);
        let mut table = Table::default();
        table.bucket(key(0)).pending = 1;
        table.bucket(key(1)).established = true;
        for number in 2..80_000 {
            table.bucket(key(number));
            assert_eq!(table.bucket(key(0)).pending, 1);
        }
        assert!(table.get(key(1)).established);
        assert!(table.current.len() + table.previous.len() <= 2 * GENERATION_SIZE);
    }
}
