//! Standing credit: the bytes that a queue may have in flight to a consumer without asking the
//! consumer's connection. It saves a round trip per batch; a consumer with little of it is slower
//! but receives the same messages.

use memory_budget::{Pool, Reservation};

const MIN_CREDIT_BYTES: u64 = 4 << 10;

/// The standing credit of one consumer, returned on drop. The default is unlimited.
#[derive(Debug, Default)]
pub struct StandingCredit {
    /// 0 means unlimited.
    pub bytes: u32,
    _reservations: Option<[Reservation; 2]>,
}

impl StandingCredit {
    /// Credit that the consumer's own node accounts for.
    pub fn remote(bytes: u32) -> Self {
        Self { bytes, _reservations: None }
    }

    /// Takes a fraction of what the node and the connection have left, up to four windows.
    pub fn reserve(node: &Pool, connection: &Pool, window: u32) -> Self {
        let share = (node.available() / 16).min(connection.available() / 4);
        let bytes =
            share.max(node.capacity() / 4096).min(4 * u64::from(window)).max(MIN_CREDIT_BYTES);
        Self {
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            _reservations: Some([node.charge(bytes), connection.charge(bytes)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_connection_leaves_standing_credit_for_others() {
        let (node, greedy, other) = (Pool::new(16 << 20), Pool::new(4 << 20), Pool::new(4 << 20));
        let reserve = |connection| StandingCredit::reserve(&node, connection, 512 << 10);
        let held: Vec<_> = (0..200).map(|_| reserve(&greedy)).collect();
        assert!(node.used() < 5 << 20);
        assert!(reserve(&other).bytes >= 512 << 10);
        drop(held);
        assert_eq!(node.used(), 0);
    }
}
