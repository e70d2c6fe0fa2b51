//! Limits the publishes in flight, so that they still fit if a journal becomes full.

use metadata::objects::member::Member;
use queue_shard::context::ShardContext;
use queue_shard::forwarder::Pacer;
use queue_shard::rpc::proxy::QueueProxy;
use runtime::memory::Reservation;

use crate::replica_host::ReplicaHost;

/// A queue may always have this fraction of the node's send budget in flight.
const MIN_WINDOW_DIVISOR: u64 = 128;
/// On a full journal, forwarded messages may use this fraction of the send budget.
const FULL_JOURNAL_WINDOW_DIVISOR: u64 = 8;

/// Derives the send window of a queue's client from [`ReplicaHost::send_budget`] and from the disk
/// space of the members.
#[derive(Debug)]
pub(super) struct SendLimit {
    /// This queue's part of the send budget.
    in_flight: Reservation,
    /// Paces forwarded messages while a majority lacks space.
    pacer: Option<Box<Pacer>>,
}

impl SendLimit {
    pub(super) fn new(host: &dyn ReplicaHost) -> Self {
        Self { in_flight: host.send_budget().charge(0), pacer: None }
    }

    /// Sets the window for the commands that have never been sent.
    pub(super) fn apply(
        &mut self,
        cx: &ShardContext,
        host: &dyn ReplicaHost,
        proxy: &mut QueueProxy,
    ) {
        let window = if lacks_space(host, proxy.spec.placement.members()) {
            restart_publish_timeout(cx, host, proxy);
            self.window_on_full_journal(cx, proxy)
        } else {
            self.pacer = None;
            // Taking half of what the others leave gives busy queues equal shares.
            let budget = self.in_flight.pool();
            let others = budget.used().saturating_sub(self.in_flight.bytes());
            let share = budget.capacity().saturating_sub(others) / 2;
            share.max(budget.capacity() / MIN_WINDOW_DIVISOR)
        };
        proxy.client.set_send_window(usize::try_from(window).unwrap_or(usize::MAX));
    }

    /// Holds all publishes, unless the queue's consumers are waiting for forwarded messages. Only
    /// by receiving those can they free the space that the source queue takes.
    fn window_on_full_journal(&mut self, cx: &ShardContext, proxy: &QueueProxy) -> u64 {
        if !proxy.client.has_unsent_forwarded_message() {
            return 0;
        }
        let budget = self.in_flight.pool();
        let window = budget.capacity() / FULL_JOURNAL_WINDOW_DIVISOR;
        let pacer = self.pacer.get_or_insert_default();
        let acquired = pacer.try_acquire(cx, &[proxy.spec.id], u64::MAX, budget.used() >= window);
        if acquired.is_ok() { window } else { 0 }
    }

    /// Charges the batches in flight to the send budget. An unavailable queue is not charged, so
    /// that it does not slow down the others.
    pub(super) fn charge(&mut self, cx: &ShardContext, proxy: &QueueProxy) {
        let is_available = proxy.client.is_available(cx.now);
        self.in_flight.resize(if is_available { proxy.client.in_flight_bytes() as u64 } else { 0 });
    }
}

/// Lets publishes wait for disk space as long as their publishers are blocked.
pub(super) fn restart_publish_timeout(
    cx: &ShardContext,
    host: &dyn ReplicaHost,
    proxy: &mut QueueProxy,
) {
    if cx.cluster.has_alarm() && lacks_space(host, proxy.spec.placement.members()) {
        proxy.client.on_disk_full(cx.now);
    }
}

/// Whether a majority cannot store a publish without a member whose journal is full.
fn lacks_space(host: &dyn ReplicaHost, members: &[Member]) -> bool {
    let full = host.full_journals();
    let has_space = |it: &&Member| !full.contains(&it.node) && host.boot_of(it.node).is_some();
    members.iter().any(|member| full.contains(&member.node))
        && members.iter().filter(has_space).count() * 2 <= members.len()
}
