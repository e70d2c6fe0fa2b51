//! The memory and time that each virtual host uses on this node.
//!
//! A virtual host is *limited* while it has a `max-storage-bytes` limit. Only then is it confined
//! to shares of the node's memory and time. Any other may use whole pools.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use parking_lot::RwLock;

use crate::clock;
use crate::memory::{MemoryBudget, Pool};
use crate::time_budget::{LARGE_DEBT, TimeBudget};

/// The smallest share of the pool for consumers and channels.
const MIN_CONSUMER_BYTES: u64 = 4 << 20;

/// The accounts of a node, by virtual host; see [`MemoryBudget::account`].
#[derive(Debug, Clone, Default)]
pub struct Accounts(Arc<RwLock<BTreeMap<Arc<str>, Arc<VhostAccount>>>>);

/// Bounds the work that queues do without a connection that could be paused.
#[derive(Debug, Default)]
pub struct BackgroundBudget {
    /// For forwarding, and for the search for retained messages.
    pub time: TimeBudget,
    /// Each forwarded copy holds a clone while it waits in an inbox.
    pub posted_letters: Arc<()>,
}

/// The usage of one virtual host. Its pools count towards those of the [`MemoryBudget`] that have
/// the same name.
#[derive(Debug)]
pub struct VhostAccount {
    pub name: Box<str>,
    pub incoming: Pool,
    pub deliveries: Pool,
    pub unacknowledged: Pool,
    pub consumers: Pool,
    pub mqtt_sessions: Pool,
    /// Browsed and retained messages. Always a quarter of the pool, because queues need the rest.
    pub reads: Pool,
    /// The bytes of publishes that are not yet stored, including those of closed connections.
    pub in_flight: AtomicUsize,
    /// The part of `in_flight` that is assumed to wait for unavailable queues.
    pub stalled: AtomicUsize,
    background: Arc<BackgroundBudget>,
    routing: TimeBudget,
    /// Whether `routing` may have a large debt. Spares most publishes a lock and the clock.
    may_have_debt: AtomicBool,
    is_limited: AtomicBool,
}

impl MemoryBudget {
    /// Returns the account of `vhost`. Takes a lock, so connections keep the result.
    pub fn account(&self, vhost: &str) -> Arc<VhostAccount> {
        let known = self.accounts.0.read().get(vhost).cloned();
        known.unwrap_or_else(|| {
            let mut accounts = self.accounts.0.write();
            Arc::clone(
                accounts.entry(vhost.into()).or_insert_with(|| VhostAccount::new(vhost, self)),
            )
        })
    }

    /// Sets which virtual hosts are limited, with immediate effect on their open connections.
    /// Forgets the unused accounts of the others.
    pub fn set_limited_vhosts(&self, limited: &BTreeSet<Arc<str>>) {
        let mut accounts = self.accounts.0.write();
        for vhost in limited {
            accounts.entry(Arc::clone(vhost)).or_insert_with(|| VhostAccount::new(vhost, self));
        }
        accounts.retain(|vhost, account| {
            account.is_limited.store(limited.contains(vhost), Relaxed);
            account.resize(self);
            limited.contains(vhost) || Arc::strong_count(account) > 1
        });
    }

    /// Call after the capacities of the pools have changed.
    pub(crate) fn resize_accounts(&self) {
        self.accounts.0.read().values().for_each(|account| account.resize(self));
    }
}

impl VhostAccount {
    fn new(name: &str, node: &MemoryBudget) -> Arc<Self> {
        let account = Self {
            name: name.into(),
            incoming: node.incoming.child(),
            deliveries: node.deliveries.child(),
            unacknowledged: node.unacknowledged.child(),
            consumers: node.consumers.child(),
            mqtt_sessions: node.mqtt_sessions.child(),
            reads: node.reads.child(),
            in_flight: AtomicUsize::new(0),
            stalled: AtomicUsize::new(0),
            background: Arc::default(),
            routing: TimeBudget::default(),
            may_have_debt: AtomicBool::new(false),
            is_limited: AtomicBool::new(false),
        };
        account.resize(node);
        Arc::new(account)
    }

    fn resize(&self, node: &MemoryBudget) {
        let is_limited = self.is_limited.load(Relaxed);
        let share =
            |pool: &Pool, divisor: u64| pool.capacity() / if is_limited { divisor } else { 1 };
        // Forwarding and replication copy a message several times, so a whole pool of large
        // messages could raise the memory alarm that the limit is meant to prevent.
        self.incoming.set_capacity(share(&node.incoming, 4));
        // The node of a queue buffers what the consumers of all other nodes have reserved.
        self.deliveries.set_capacity(share(&node.deliveries, 4));
        self.unacknowledged.set_capacity(share(&node.unacknowledged, 4));
        // Each listing copies the consumers of all nodes several times.
        self.consumers.set_capacity(share(&node.consumers, 16).max(MIN_CONSUMER_BYTES));
        self.mqtt_sessions.set_capacity(share(&node.mqtt_sessions, 4));
        self.reads.set_capacity(node.reads.capacity() / 4);
    }

    /// The budget of a limited virtual host on all shards. The others use that of their shard.
    pub fn background(&self) -> Option<&Arc<BackgroundBudget>> {
        self.is_limited.load(Relaxed).then_some(&self.background)
    }

    /// Charges the routing of an expensive message, and returns how long its connection must pause.
    pub fn charge_routing(&self, spent: Duration) -> Option<Duration> {
        let now = self.is_limited.load(Relaxed).then(clock::now)?;
        self.routing.charge(now, spent, Duration::ZERO);
        self.may_have_debt.store(true, Relaxed);
        self.routing.pause(now)
    }

    /// How long all connections must pause. Many can each route an expensive message at the same
    /// moment, so their own pauses do not prevent a large debt.
    #[inline]
    pub fn routing_pause(&self) -> Option<Duration> {
        let now = self.may_have_debt.load(Relaxed).then(clock::now)?;
        let pause = self.routing.pause(now + LARGE_DEBT);
        self.may_have_debt.store(pause.is_some(), Relaxed);
        pause
    }

    /// Waits out a large debt before a single message, which no pause of its own can follow. Returns
    /// whether there was one.
    pub async fn wait_for_routing(&self) -> bool {
        let mut has_waited = false;
        while let Some(pause) = self.routing_pause() {
            tokio::time::sleep(pause).await;
            has_waited = true;
        }
        has_waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_follow_the_limits_of_the_virtual_host_and_the_node() {
        let node = MemoryBudget::new(1 << 30);
        let [account, other] = ["a", "b"].map(|vhost| node.account(vhost));
        let capacities = || [&account, &other].map(|it| it.incoming.capacity() >> 20);
        let _held = account.incoming.charge(100 << 20);
        assert_eq!((capacities(), node.incoming.used()), ([256, 256], 100 << 20));
        node.set_limited_vhosts(&["a".into()].into());
        assert_eq!(capacities(), [64, 256]);
        assert!(account.incoming.is_full() && !other.incoming.is_full());
        assert!(account.background().is_some() && other.background().is_none());
        node.set_limit(2 << 30);
        assert_eq!(capacities(), [128, 512]);
        node.set_limited_vhosts(&BTreeSet::new());
        assert_eq!(capacities(), [512, 512]);
    }

    #[test]
    fn only_unused_accounts_without_limits_are_forgotten() {
        let node = MemoryBudget::default();
        let [_used, unused] = ["used", "unused"].map(|vhost| node.account(vhost));
        drop(unused);
        node.set_limited_vhosts(&["limited".into()].into());
        let names: Vec<_> = node.accounts.0.read().keys().map(ToString::to_string).collect();
        assert_eq!(names, ["limited", "used"]);
    }

    #[test]
    fn only_a_large_debt_pauses_all_connections_and_only_with_a_limit() {
        let node = MemoryBudget::default();
        node.set_limited_vhosts(&["limited".into()].into());
        let [limited, other] = ["limited", "other"].map(|vhost| node.account(vhost));
        assert!(limited.charge_routing(Duration::from_millis(500)).is_some());
        assert_eq!(limited.routing_pause(), None);
        for _ in 0..20 {
            assert!(limited.charge_routing(Duration::from_secs(1)).is_some());
            assert_eq!(other.charge_routing(Duration::from_secs(1)), None);
        }
        assert!(limited.routing_pause().is_some() && other.routing_pause().is_none());
    }
}
