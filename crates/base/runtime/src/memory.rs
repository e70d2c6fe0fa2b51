//! The node-wide memory budget for data in transit.
//!
//! The memory alarm only stops publishers. Everything else that buffers data reserves its bytes
//! from a [`Pool`] first. Each use has a pool of its own, so no use can starve another.

mod link_budget;
mod pool;
mod quota;

pub use link_budget::LinkBudget;
pub use pool::{Pool, Reservation, Reserve};
pub use quota::Quota;

/// Pools are sized for at least this limit: `memory.limit = 0` must stop publishers only.
const MIN_LIMIT_BYTES: u64 = 64 << 20;
/// Leaves room for other shovels beside those that hold a message of the default maximum size.
const MIN_SHOVEL_BYTES: u64 = 40 << 20;
/// Leaves room beside a virtual host that exceeds its share by a message of that size.
const MIN_OVERFLOW_BYTES: u64 = 24 << 20;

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

/// The pools of one node. Clones share the pools.
#[derive(Debug, Clone)]
pub struct MemoryBudget {
    /// Connections that have not authenticated yet: 1/16 of the limit.
    pub handshakes: Pool,
    /// Bodies of the HTTP requests and responses of administrators: 1/8.
    pub http: Pool,
    /// The same for all other users, each of whom has a [share](Pool::share): 1/8.
    pub http_users: Pool,
    /// Partly received messages and uncommitted transactions: 1/4.
    pub incoming: Pool,
    /// Deliveries and direct replies that have not been written to a socket: 1/4.
    pub deliveries: Pool,
    /// Records of unacknowledged deliveries: 1/4. A virtual host may exceed
    /// its [share](Pool::share) until the pool is full.
    pub unacknowledged: Pool,
    /// The state of consumers and channels: 1/4. Each virtual host has a [share](Pool::share).
    pub consumers: Pool,
    /// Base credit of consumers, which is promised rather than allocated: 1/16.
    pub consumer_credit: Pool,
    /// Serves recent requests while `incoming` or `deliveries` is full: 1/16, but at least
    /// 24 MiB or 1/4, whichever is less. Each virtual host has a [share](Pool::share).
    pub overflow: Pool,
    /// Message bodies being read from the journal: 1/16.
    pub reads: Pool,
    /// Dead letters in flight to their target queues: 1/16.
    pub dead_letters: Pool,
    /// Messages that are being moved to another queue: 1/16.
    pub moves: Pool,
    /// Messages that shovels have received and that are not yet confirmed: 1/16, but at least
    /// 40 MiB or 1/4, whichever is less.
    pub shovels: Pool,
    /// Wills of MQTT clients that have disconnected: 1/16. Each virtual host has
    /// a [share](Pool::share).
    pub mqtt_sessions: Pool,
    /// Requests that the backups of journal pairs have not acknowledged: 1/4.
    pub pair_backlogs: Pool,
    /// Large statistics reports that wait to be sent to other nodes: 1/16.
    pub reports: Pool,
    /// The deduplication windows of the node's members, by queue ID: 1/4.
    pub deduplication: Quota,
}

impl MemoryBudget {
    /// Derives the pools from `memory.limit`, in bytes.
    pub fn new(memory_limit: u64) -> Self {
        let share = |divisor: u64| Pool::new(memory_limit.max(MIN_LIMIT_BYTES) / divisor);
        let at_least =
            |bytes: u64| Pool::new(bytes.clamp(share(16).capacity(), share(4).capacity()));
        Self {
            handshakes: share(16),
            http: share(8),
            http_users: share(8),
            incoming: share(4),
            deliveries: share(4),
            unacknowledged: share(4),
            consumers: share(4),
            consumer_credit: share(16),
            overflow: at_least(MIN_OVERFLOW_BYTES),
            reads: share(16),
            dead_letters: share(16),
            moves: share(16),
            shovels: at_least(MIN_SHOVEL_BYTES),
            mqtt_sessions: share(16),
            pair_backlogs: share(4),
            reports: share(16),
            deduplication: Quota::new(share(4).capacity()),
        }
    }

    /// Resizes the pools for a new `memory.limit`.
    pub fn set_limit(&self, memory_limit: u64) {
        let sizes = Self::new(memory_limit);
        for ((_, pool), (_, size)) in self.pools().into_iter().zip(sizes.pools()) {
            pool.set_capacity(size.capacity());
        }
        self.deduplication.set_capacity(sizes.deduplication.capacity());
    }

    /// Every pool with its metric label.
    pub fn pools(&self) -> [(&'static str, &Pool); 16] {
        [
            ("handshakes", &self.handshakes),
            ("http", &self.http),
            ("http_tenants", &self.http_users),
            ("incoming", &self.incoming),
            ("deliveries", &self.deliveries),
            ("unacknowledged", &self.unacknowledged),
            ("consumers", &self.consumers),
            ("consumer_credit", &self.consumer_credit),
            ("overflow", &self.overflow),
            ("reads", &self.reads),
            ("dead_letters", &self.dead_letters),
            ("moves", &self.moves),
            ("shovels", &self.shovels),
            ("mqtt_sessions", &self.mqtt_sessions),
            ("pair_backlogs", &self.pair_backlogs),
            ("reports", &self.reports),
        ]
    }
}

impl Default for MemoryBudget {
    /// The budget for a limit of 1 GiB.
    fn default() -> Self {
        Self::new(1 << 30)
    }
}
