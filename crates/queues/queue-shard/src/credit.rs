//! Base credit: the bytes that a queue may have in flight to a consumer without asking the
//! consumer's connection. It saves a round trip per batch; a consumer with little of it is slower
//! but receives the same messages.

use runtime::memory::{Pool, Reservation};

const MIN_CREDIT_BYTES: u64 = 4 << 10;
/// The largest base credit, in consumer windows.
const MAX_WINDOWS: u32 = 4;
/// The same for a consumer whose window is replenished through a Raft log.
const MAX_REPLICATED_WINDOWS: u32 = 16;

/// The base credit of one consumer, returned on drop. The default is unlimited.
#[derive(Debug, Default)]
pub struct BaseCredit {
    /// 0 means unlimited.
    pub bytes: u32,
    reservations: Vec<Reservation>,
}

impl BaseCredit {
    /// Takes a fraction of what the node and the connection have left. With `wants_large_window`, the
    /// consumer may take more while the node has plenty; see [`Self::window`].
    pub fn reserve(node: &Pool, connection: &Pool, window: u32, wants_large_window: bool) -> Self {
        let has_plenty = node.available() > node.capacity() / 2;
        let windows =
            if wants_large_window && has_plenty { MAX_REPLICATED_WINDOWS } else { MAX_WINDOWS };
        let share = (node.available() / 16).min(connection.available() / 4);
        let limit = u64::from(windows) * u64::from(window);
        // A full pool must not slow down all other consumers, but their credit needs a bound too.
        let floor = if node.used() / 2 < node.capacity() { node.capacity() / 4096 } else { 0 };
        let bytes = share.max(floor).min(limit).max(MIN_CREDIT_BYTES);
        Self {
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            reservations: vec![node.charge(bytes), connection.charge(bytes)],
        }
    }

    /// Keeps other reservations for as long as the consumer exists.
    pub fn hold(&mut self, reservations: [Reservation; 2]) {
        self.reservations.extend(reservations);
    }

    /// Returns the consumer's window: the `configured` one, plus any credit beyond the usual limit.
    /// A window that is replenished once per Raft round would otherwise cap the delivery rate.
    pub fn window(&self, configured: u32) -> u32 {
        configured + self.bytes.saturating_sub(configured.saturating_mul(MAX_WINDOWS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_of_a_replicated_queue_grows_only_while_the_node_has_plenty_of_credit() {
        let (node, connection, window) = (Pool::new(1 << 30), Pool::new(1 << 28), 512 << 10);
        let reserve = |wants_large_window| {
            BaseCredit::reserve(&node, &connection, window, wants_large_window).window(window)
        };
        assert_eq!((reserve(false), reserve(true)), (window, 13 * window));
        let _others = node.charge(1 << 29);
        assert_eq!(reserve(true), window);
    }

    #[test]
    fn credit_is_minimal_once_the_pool_is_filled_twice() {
        let (node, connection) = (Pool::new(256 << 20), Pool::new(64 << 20));
        let reserve = || BaseCredit::reserve(&node, &connection, 512 << 10, false).bytes;
        let mut others = node.charge(256 << 20);
        assert_eq!(reserve(), 64 << 10);
        others.resize(512 << 20);
        assert_eq!(u64::from(reserve()), MIN_CREDIT_BYTES);
    }

    #[test]
    fn one_connection_leaves_base_credit_for_others() {
        let (node, greedy, other) = (Pool::new(16 << 20), Pool::new(4 << 20), Pool::new(4 << 20));
        let reserve = |connection| BaseCredit::reserve(&node, connection, 512 << 10, false);
        let held: Vec<_> = (0..200).map(|_| reserve(&greedy)).collect();
        assert!(node.used() < 5 << 20);
        assert!(reserve(&other).bytes >= 512 << 10);
        drop(held);
        assert_eq!(node.used(), 0);
    }
}
