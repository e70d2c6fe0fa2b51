//! Ordered sending with retries, for moves, shovels and federation.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Messages on their way to a target that confirms or refuses each.
///
/// After a failure nothing is sent until every message in flight has a result. The failed messages
/// are then sent again first, in their order, and only as many at once as the target had accepted
/// before the first failure. The window grows by one with each confirm.
#[derive(Debug)]
pub struct SendWindow<T> {
    backlog: VecDeque<T>,
    /// By send number.
    in_flight: BTreeMap<u64, T>,
    failed: BTreeMap<u64, T>,
    last_number: u64,
    /// Maximum messages in flight.
    size: usize,
    /// The last number that was sent before the current messages in flight.
    round_start: u64,
    /// The number of messages to send one at a time.
    suspects: usize,
}

impl<T> Default for SendWindow<T> {
    fn default() -> Self {
        Self::new(VecDeque::new())
    }
}

impl<T> SendWindow<T> {
    /// Creates a window that is unlimited until the first failure.
    pub fn new(backlog: VecDeque<T>) -> Self {
        let (in_flight, failed, size) = (BTreeMap::new(), BTreeMap::new(), usize::MAX);
        Self { backlog, in_flight, failed, last_number: 0, size, round_start: 0, suspects: 0 }
    }

    /// The number of messages that are not confirmed.
    pub fn len(&self) -> usize {
        self.backlog.len() + self.in_flight.len() + self.failed.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub fn in_flight_count(&self) -> u64 {
        self.in_flight.len() as u64
    }

    /// The messages that are not confirmed, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.in_flight.values().chain(self.failed.values()).chain(&self.backlog)
    }

    /// The messages that wait to be sent, next first.
    pub fn backlog_mut(&mut self) -> &mut VecDeque<T> {
        &mut self.backlog
    }

    /// Returns the next message to send, with the number under which to report its result.
    pub fn send(&mut self) -> Option<(u64, &T)> {
        let size = if self.suspects > 0 { 1 } else { self.size };
        if !self.failed.is_empty() || self.in_flight.len() >= size {
            return None;
        }
        let message = self.backlog.pop_front()?;
        self.last_number += 1;
        Some((self.last_number, self.in_flight.entry(self.last_number).or_insert(message)))
    }

    /// Removes a message that needs no further attempt. Returns `None` if it is not in flight.
    pub fn on_confirmed(&mut self, number: u64) -> Option<T> {
        let message = self.in_flight.remove(&number)?;
        (self.size, self.suspects) = (self.size.saturating_add(1), self.suspects.saturating_sub(1));
        self.end_round();
        Some(message)
    }

    /// Schedules a message to be sent again. Returns `false` if it is not in flight.
    pub fn on_failed(&mut self, number: u64) -> bool {
        let Some(message) = self.in_flight.remove(&number) else { return false };
        self.failed.insert(number, message);
        self.end_round();
        true
    }

    /// Like [`Self::on_failed`], but sends the message alone, so that an error can be attributed.
    pub fn on_suspected(&mut self, number: u64) {
        self.suspects += usize::from(self.on_failed(number));
    }

    /// Fails every message in flight, and returns their number.
    pub fn fail_all(&mut self) -> u64 {
        let count = self.in_flight_count();
        self.failed.append(&mut self.in_flight);
        self.end_round();
        count
    }

    fn end_round(&mut self) {
        if self.has_in_flight() {
            return;
        }
        let round_start = std::mem::replace(&mut self.round_start, self.last_number);
        while let Some((number, message)) = self.failed.pop_last() {
            self.backlog.push_front(message);
            self.size = usize::try_from(number - round_start - 1).unwrap_or(usize::MAX).max(1);
        }
    }
}

/// The pause before the next attempt. It doubles from 50 ms to [`RetryDelay::MAX`].
#[derive(Debug, Default)]
pub struct RetryDelay(Duration);

impl RetryDelay {
    pub const MAX: Duration = Duration::from_secs(1);

    pub fn take(&mut self) -> Duration {
        self.0 = (self.0 * 2).clamp(Duration::from_millis(50), Self::MAX);
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send_all(window: &mut SendWindow<char>) -> String {
        std::iter::from_fn(|| window.send().map(|(_, message)| *message)).collect()
    }

    #[test]
    fn failed_messages_are_resent_first_through_a_smaller_window() {
        let mut window = SendWindow::new("abcd".chars().collect());
        assert_eq!(send_all(&mut window), "abcd");
        window.backlog_mut().push_back('e');
        assert!(window.on_failed(4) && window.on_failed(2) && window.on_failed(3));
        assert_eq!(send_all(&mut window), "", "a message is still in flight");
        assert_eq!(window.on_confirmed(1), Some('a'));
        assert_eq!(send_all(&mut window), "b");
        assert_eq!((window.on_confirmed(2), window.on_confirmed(5)), (None, Some('b')));
        assert_eq!(send_all(&mut window), "cd");
    }

    #[test]
    fn a_message_that_keeps_failing_is_not_overtaken_again() {
        let mut window = SendWindow::new("abc".chars().collect());
        send_all(&mut window);
        window.backlog_mut().push_back('d');
        assert!(
            window.on_confirmed(2).and(window.on_confirmed(3)).is_some() && window.on_failed(1)
        );
        assert_eq!(send_all(&mut window), "a");
    }
}
