//! Consumer capacity: the share of recent time in which a queue could deliver immediately.

use std::time::Duration;

use model::time::Timestamp;

/// Time constant of the moving average.
const WINDOW: Duration = Duration::from_secs(5);

/// An exponential moving average that is only updated when a backlog appears or disappears.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConsumerCapacity {
    /// Whether no message is waiting; `None` without consumers.
    keeps_up: Option<bool>,
    /// When `keeps_up` last changed.
    since: Timestamp,
    /// The average at that time.
    average: f64,
}

impl ConsumerCapacity {
    /// Called after every batch of commands, with the number of messages that wait for a consumer.
    pub fn observe(&mut self, now: Timestamp, consumers: usize, waiting: u64) {
        self.set(now, (consumers > 0).then_some(waiting == 0));
    }

    fn set(&mut self, now: Timestamp, keeps_up: Option<bool>) {
        if keeps_up != self.keeps_up {
            let average = if self.keeps_up.is_some() { self.value_at(now) } else { 1.0 };
            *self = Self { keeps_up, since: now, average };
        }
    }

    /// The value in thousandths.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "from 0 to 1000")]
    pub fn thousandths_at(&self, now: Timestamp) -> u64 {
        (self.value_at(now) * 1000.0).round() as u64
    }

    /// Whether that no longer changes with time alone.
    pub(crate) fn is_steady(&self, now: Timestamp) -> bool {
        self.thousandths_at(now) == 1000 * u64::from(self.keeps_up == Some(true))
    }

    /// From 0 to 1; 0 without consumers.
    fn value_at(&self, now: Timestamp) -> f64 {
        let Some(target) = self.keeps_up.map(f64::from) else { return 0.0 };
        let elapsed = Duration::from_millis(now.0.saturating_sub(self.since.0));
        target + (self.average - target) * (-elapsed.div_duration_f64(WINDOW)).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_is_the_share_of_time_without_a_backlog() {
        let mut capacity = ConsumerCapacity::default();
        for period in 0..600 {
            capacity.set(Timestamp(period * 100), Some(true));
            capacity.set(Timestamp(period * 100 + 30), Some(false));
        }
        assert!((0.29..0.31).contains(&capacity.value_at(Timestamp(60_000))));
        assert!(capacity.value_at(Timestamp(90_000)) < 0.01, "the consumers have stalled");
    }
}
