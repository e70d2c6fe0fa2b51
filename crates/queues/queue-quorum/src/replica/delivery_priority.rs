//! Keeps publishers from outrunning consumers that are limited only by replication.
//!
//! A consumer gets a new message when its acknowledgement has been committed, and a publisher
//! sends one when its previous message has been committed. Both wait one *round*, from proposal to
//! commit, so nothing makes a backlog shrink again, however fast the consumer is. While there is a
//! backlog, the leader therefore holds back confirms until slightly more messages have been
//! delivered than published.
//!
//! It does so only briefly, and only for consumers that acknowledge within a few rounds and can
//! make up the difference. In all other cases the queue absorbs the messages.

use std::time::Duration;

use tokio::time::Instant;

/// Deliveries per published message at which a backlog is reduced.
const CATCH_UP_RATIO: f64 = 1.125;
/// Confirms are held for at most this many rounds, and only if the consumers need no longer than
/// this to acknowledge their messages and to make up the deficit.
const MAX_HOLD_ROUNDS: f64 = 3.0;
/// The time constant of the delivery rate, in rounds.
const RATE_WINDOW_ROUNDS: f64 = 8.0;
/// Limits the round time, so that a stalled disk does not cause long holds afterwards.
const MAX_ROUND: Duration = Duration::from_millis(25);

/// Counts of a queue after an entry has been applied.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// Messages enqueued since the queue was created.
    pub(super) enqueued: u64,
    /// Deliveries that need an acknowledgement, since the queue was created.
    pub(super) delivered: u64,
    pub(super) ready: u64,
    pub(super) unsettled: u64,
}

/// Decides when the leader holds back confirms.
#[derive(Debug, Default)]
pub(super) struct DeliveryPriority {
    /// The time and the counts of the last commit.
    last: Option<(Instant, Progress)>,
    /// Moving average of the time from proposal to commit.
    round: Duration,
    /// Deliveries in the last [`RATE_WINDOW_ROUNDS`], weighted exponentially.
    recent_deliveries: f64,
    /// Deliveries that must precede the next confirm. Negative if consumers are ahead.
    deficit: f64,
    /// Set while confirms are held.
    release_at: Option<Instant>,
    /// A hold has ended, and its confirms must be sent even if another has begun since.
    has_released: bool,
}

impl DeliveryPriority {
    /// Records an entry that has been applied `latency` after its proposal.
    #[expect(clippy::cast_precision_loss, reason = "the counts feed an estimate")]
    pub(super) fn on_commit(&mut self, now: Instant, latency: Duration, progress: Progress) {
        let latency = latency.min(MAX_ROUND);
        let Some((last_at, last)) = self.last.replace((now, progress)) else {
            self.round = latency;
            return;
        };
        self.round = ((self.round * 7 + latency) / 8).max(Duration::from_micros(1));
        let enqueued = progress.enqueued.saturating_sub(last.enqueued) as f64;
        let delivered = progress.delivered.saturating_sub(last.delivered) as f64;
        let rounds = (now - last_at).div_duration_f64(self.round);
        self.recent_deliveries *= (-rounds / RATE_WINDOW_ROUNDS).exp();
        self.recent_deliveries += delivered;

        let unsettled = progress.unsettled as f64;
        self.deficit += enqueued * CATCH_UP_RATIO - delivered;
        self.deficit = self.deficit.clamp(-unsettled, progress.ready as f64);
        let attainable = self.recent_deliveries * MAX_HOLD_ROUNDS / RATE_WINDOW_ROUNDS;
        if self.deficit > 0.0 && unsettled.max(self.deficit) <= attainable {
            self.release_at.get_or_insert(now + self.round.mul_f64(MAX_HOLD_ROUNDS));
        } else {
            self.release();
        }
    }

    /// Returns how much longer confirms are held at most, or `None` if they are to be sent.
    pub(super) fn remaining_hold(&mut self, now: Instant) -> Option<Duration> {
        if self.release_at.is_some_and(|at| at <= now) {
            self.release();
        }
        let has_released = std::mem::take(&mut self.has_released);
        self.release_at.filter(|_| !has_released).map(|at| at - now)
    }

    fn release(&mut self) {
        self.has_released |= self.release_at.take().is_some();
        self.deficit = self.deficit.min(0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(1);

    struct Fixture {
        priority: DeliveryPriority,
        progress: Progress,
        now: Instant,
    }

    impl Fixture {
        /// A queue with a backlog, whose consumers hold `unsettled` messages.
        fn new(unsettled: u64) -> Self {
            let progress = Progress { ready: 1_000_000, unsettled, ..Progress::default() };
            Self { priority: DeliveryPriority::default(), progress, now: Instant::now() }
        }

        /// Commits an entry one round later and returns whether confirms are held.
        fn commit(&mut self, enqueued: u64, delivered: u64) -> bool {
            self.now += ROUND;
            self.progress.enqueued += enqueued;
            self.progress.delivered += delivered;
            self.priority.on_commit(self.now, ROUND, self.progress);
            self.priority.remaining_hold(self.now).is_some()
        }

        /// Counts the rounds, out of 100, in which confirms are held.
        fn count_holds(&mut self, entry: impl Fn(u64) -> (u64, u64)) -> usize {
            (0..100)
                .map(entry)
                .filter(|&(enqueued, delivered)| self.commit(enqueued, delivered))
                .count()
        }
    }

    fn with_fast_consumer() -> Fixture {
        let mut fixture = Fixture::new(1);
        assert_eq!(fixture.count_holds(|_| (0, 1)), 0);
        fixture
    }

    #[test]
    fn confirms_wait_until_a_fast_consumer_has_caught_up() {
        let mut fixture = with_fast_consumer();
        assert!(!fixture.commit(1, 1), "the consumer is ahead");
        assert!(fixture.commit(1, 0));
        assert!(!fixture.commit(0, 1));
    }

    #[test]
    fn confirms_do_not_wait_without_a_backlog() {
        let mut fixture = with_fast_consumer();
        fixture.progress.ready = 0;
        assert_eq!(fixture.count_holds(|_| (1, 1)), 0);
    }

    #[test]
    fn hold_ends_if_the_consumer_stops() {
        let mut fixture = with_fast_consumer();
        assert!(fixture.commit(2, 0));
        assert_eq!(fixture.priority.remaining_hold(fixture.now + ROUND), Some(2 * ROUND));
        assert_eq!(fixture.priority.remaining_hold(fixture.now + 3 * ROUND), None);
    }

    #[test]
    fn new_hold_does_not_extend_the_previous_one() {
        let mut fixture = with_fast_consumer();
        assert!(fixture.commit(2, 0));
        fixture.progress.delivered += 2;
        fixture.priority.on_commit(fixture.now, ROUND, fixture.progress);
        assert!(!fixture.commit(2, 0), "both entries are applied before responses are sent");
    }

    #[test]
    fn slow_consumers_do_not_delay_confirms() {
        let one = Fixture::new(1).count_holds(|round| (1, u64::from(round % 5 == 0)));
        assert_eq!(one, 0, "one consumer that takes five rounds per message");
        let many = Fixture::new(1000).count_holds(|_| (12, 10));
        assert_eq!(many, 0, "many consumers that take 100 rounds per message");
        assert_eq!(Fixture::new(0).count_holds(|_| (1, 0)), 0, "no consumer");
    }

    #[test]
    fn much_faster_publisher_is_not_delayed() {
        assert_eq!(with_fast_consumer().count_holds(|_| (100, 1)), 0);
    }
}
