//! The sizes of a node's memory pools and caches.
//!
//! The memory alarm only stops publishers. Everything else that buffers data reserves its bytes
//! from a [`Pool`] first. Each use has a pool of its own, so no use can starve another.
//!
//! Each row of the table below belongs to a group, and the groups have these intended sums:
//!
//! - `objects` last until clients remove them. They fit into `memory.limit`, so that leaks alone do
//!   not raise an alarm that no consumer could clear.
//! - `publishing` stops growing at the memory alarm, which therefore bounds its sum.
//! - `serving` keeps growing during an alarm. It fits into two thirds of the limit, which is what
//!   the default limit of 60% leaves until the kernel ends the process.
//! - `transit` is in no sum. It limits messages that are on their way between the other groups.

mod link_budget;
mod pool;
mod quota;

pub use link_budget::LinkBudget;
pub use pool::{Pool, Reservation, Reserve};
pub use quota::Quota;

use crate::account::Accounts;

/// Pools are sized for at least this limit: a tiny `memory.limit` must stop publishers only.
const MIN_LIMIT_BYTES: u64 = 64 << 20;
/// Leaves room for other shovels beside those that hold a message of the default maximum size.
const MIN_SHOVEL_BYTES: u64 = 40 << 20;
/// The memory of the process and its buffers, without any declared object.
const BASE_BYTES: u64 = 128 << 20;
/// The size of RocksDB's block cache, and of each of its two write buffers.
pub const ROCKSDB_BUFFER_BYTES: usize = 1 << 20;
/// The size of the record of recent discards.
pub const RECENT_DISCARDS_BYTES: u64 = 4 << 20;
/// The buffers of all taps, through which viewers watch messages.
pub const TAPS_BYTES: u64 = 8 << 20;

/// Returns `buffer` in a wrapper that keeps `memory` until it is dropped.
pub fn attach<B: AsRef<[u8]>, M>(buffer: B, memory: M) -> impl AsRef<[u8]> {
    struct Reserved<B, M> {
        buffer: B,
        _memory: M,
    }
    impl<B: AsRef<[u8]>, M> AsRef<[u8]> for Reserved<B, M> {
        fn as_ref(&self) -> &[u8] {
            self.buffer.as_ref()
        }
    }
    Reserved { buffer, _memory: memory }
}

/// Defines [`MemoryBudget`] and [`Sizes`] from rows of the form `name: group = bytes`. The name of
/// a pool is its metric label, unless `as` gives another.
macro_rules! table {
    (
        |$limit:ident, $spare:ident|
        pools { $($(#[$doc:meta])* $pool:ident $(as $label:literal)?: $group:ident = $size:expr,)* }
        others { $($(#[$other_doc:meta])* $other:ident: $other_group:ident = $other_size:expr,)* }
    ) => {
        /// The pools of one node. Clones share the pools.
        #[derive(Debug, Clone)]
        pub struct MemoryBudget {
            $($(#[$doc])* pub $pool: Pool,)*
            /// The deduplication windows of the node's members, by queue ID.
            pub deduplication: Quota,
            pub accounts: Accounts,
        }

        impl MemoryBudget {
            /// Derives the pools from `memory.limit`, in bytes.
            pub fn new(memory_limit: u64) -> Self {
                let sizes = Sizes::new(memory_limit.max(MIN_LIMIT_BYTES));
                let deduplication = Quota::new(sizes.deduplication);
                Self { $($pool: Pool::new(sizes.$pool),)* deduplication, accounts: Accounts::default() }
            }

            /// Every pool with its metric label.
            pub fn pools(&self) -> impl Iterator<Item = (&'static str, &Pool)> {
                [$(([$($label,)? stringify!($pool)][0], &self.$pool),)*].into_iter()
            }
        }

        /// The size of every pool and cache, in bytes.
        #[derive(Debug, Clone, Copy)]
        pub struct Sizes {
            $($pool: u64,)*
            $($(#[$other_doc])* pub $other: u64,)*
        }

        impl Sizes {
            /// Derives the sizes from `memory.limit`, in bytes.
            pub fn new($limit: u64) -> Self {
                let $spare = $limit.saturating_sub(BASE_BYTES).max($limit / 4);
                Self { $($pool: $size,)* $($other: $other_size,)* }
            }

            /// The name, group and size of each row.
            #[cfg(test)]
            fn rows(&self) -> Vec<(&'static str, &'static str, u64)> {
                vec![
                    $(([$($label,)? stringify!($pool)][0], stringify!($group), self.$pool),)*
                    $((stringify!($other), stringify!($other_group), self.$other),)*
                ]
            }
        }
    };
}

// `docs/memory-pools.md` repeats this table. It adds the send budget of replicated queues and the history
// of statistics, which have configuration keys instead of a share of the limit.
table! {
    |limit, spare|
    pools {
        /// Open client connections.
        connections: objects = limit / 4,
        /// Connections that have not authenticated yet.
        handshakes: objects = limit / 16,
        /// The state of consumers and channels.
        consumers: objects = limit / 16,
        /// Partly received messages and uncommitted transactions.
        incoming: publishing = limit / 4,
        /// Requests that the backups of journal pairs have not acknowledged.
        pair_backlogs: publishing = limit / 4,
        /// Publishes that wait for unresponsive queues. When it is full, their publishers are held.
        stalled: publishing = limit / 8,
        /// Messages that are being moved to another queue.
        moves: publishing = limit / 16,
        /// Messages that shovels have received and that are not yet confirmed.
        shovels: publishing = MIN_SHOVEL_BYTES.clamp(limit / 16, limit / 4),
        /// Deliveries and direct replies that have not been written to a socket.
        deliveries: serving = limit / 16 * 3,
        /// Serves recent requests while `incoming` or `deliveries` is full.
        overflow: serving = limit / 64,
        /// Records of unacknowledged deliveries.
        unacknowledged: serving = limit / 8,
        /// Message bodies being read from the journal.
        reads: serving = limit / 16,
        /// Dead letters in flight to their target queues.
        dead_letters: serving = limit / 32,
        /// Pending wills of MQTT clients, while they are published.
        mqtt_sessions: serving = limit / 64,
        /// Bodies of the HTTP requests and responses of administrators.
        http: serving = limit / 16,
        /// The same for all other users, each of whom has a [share](Pool::share).
        http_users as "http_tenants": serving = limit / 8,
        /// Large statistics reports that wait to be sent to other nodes.
        reports: serving = limit / 32,
        /// Base credit of consumers, which is promised rather than allocated.
        consumer_credit: transit = limit / 16,
    }
    others {
        /// Queues in one half, and the other declared objects in the other.
        metadata: objects = spare / 2,
        /// Awake Raft groups, beyond which they hibernate early.
        awake_groups: objects = spare / 8,
        /// The buffers of the metadata's database.
        rocksdb: objects = 3 * ROCKSDB_BUFFER_BYTES as u64,
        /// The record of recent discards.
        recent_discards: objects = RECENT_DISCARDS_BYTES,
        /// Copies of messages that wait for their viewers.
        taps: objects = TAPS_BYTES,
        /// Deduplication keys.
        deduplication: publishing = limit / 4,
        /// The upper bound for bodies of queued transient messages that are not in the journal.
        transient_bodies: publishing = limit / 8,
        /// The upper bound of `memory.message_cache`.
        message_cache: publishing = limit / 8,
        /// Applied Raft entries that lagging members may still need.
        entry_cache: publishing = (limit / 16).min(64 << 20),
        /// One [`LinkBudget`].
        link: transit = link_budget::SIZE_CLASSES.iter().map(|(_, bytes)| bytes).sum(),
    }
}

impl MemoryBudget {
    /// Resizes the pools for a new `memory.limit`.
    pub fn set_limit(&self, memory_limit: u64) {
        let sizes = Self::new(memory_limit);
        for ((_, pool), (_, size)) in self.pools().zip(sizes.pools()) {
            pool.set_capacity(size.capacity());
        }
        self.deduplication.set_capacity(sizes.deduplication.capacity());
        self.resize_accounts();
    }
}

impl Default for MemoryBudget {
    /// The budget for a limit of 1 GiB.
    fn default() -> Self {
        Self::new(1 << 30)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_groups_stay_within_their_intended_sums() {
        for limit in [MIN_LIMIT_BYTES, 200 << 20, 1 << 30, 1 << 40] {
            let rows = Sizes::new(limit).rows();
            let sum = |group: &str| -> u64 {
                rows.iter().filter(|row| row.1 == group).map(|row| row.2).sum()
            };
            let sums = ["objects", "publishing", "serving", "transit"].map(sum);
            assert_eq!(sums.iter().sum::<u64>(), rows.iter().map(|row| row.2).sum::<u64>());
            let [objects, _, serving, _] = sums;
            assert!(objects <= limit, "{objects} of {limit}");
            assert!(serving <= limit / 3 * 2, "{serving} of {limit}");
        }
    }

    #[test]
    fn the_manual_has_the_same_table() {
        let page = include_str!("../../../../docs/memory-pools.md");
        let (_, table) = page.split_once("| Name | Group | Share | MiB of 1 GiB |").unwrap();
        let documented: BTreeSet<_> = table
            .lines()
            .take_while(|line| !line.is_empty())
            .filter(|line| line.starts_with("| `"))
            .map(|line| {
                let cells: Vec<_> = line.split('|').map(str::trim).collect();
                (cells[1].trim_matches('`'), cells[2], cells[4].parse::<u64>().unwrap() << 20)
            })
            .collect();
        assert_eq!(documented, Sizes::new(1 << 30).rows().into_iter().collect::<BTreeSet<_>>());
    }
}
