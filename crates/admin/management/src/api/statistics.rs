//! Collects the statistics of the cluster for a request.
//!
//! Every node builds a report for a query, so concurrent requests of non-administrators with equal
//! queries share one collection.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use admin_api::cluster_stats::{self, ClusterStats};
use admin_api::stats_query::{ClientDetail, StatsQuery};
use admin_api::view::queue::QueueDepth;
use admin_api::view::report::{NodeReport, QueueSum};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::context::RequestContext;
use super::user_scheduler::CANCELLATION_DELAY;

impl RequestContext {
    /// Like [`admin_api::AdminApi::collect_reports`], within the limits of the user.
    pub(super) async fn collect_reports(&self, query: StatsQuery) -> Vec<NodeReport> {
        let node = Arc::clone(&self.node);
        let Some(scheduler) = &self.scheduler else { return node.collect_reports(query).await };
        let collect = move |query| {
            let node = Arc::clone(&node);
            async move { node.collect_reports(query).await }
        };
        let query = StatsQuery { for_non_administrator: true, ..query };
        scheduler.collections.join(query, collect).await
    }

    /// Like [`admin_api::AdminApi::cluster_stats`], within the limits of the user.
    pub(super) async fn cluster_stats(&self, query: StatsQuery) -> ClusterStats {
        let (state, names) = (self.node.state(), self.node.node_names());
        let reports = self.collect_reports(query.clone()).await;
        let responded: Vec<&str> = reports.iter().map(|report| names.name_of(report.id)).collect();
        let others = self.node.other_nodes().into_iter().filter(|it| !it.has_stopped);
        let missing = others.map(|it| it.name).filter(|name| !responded.contains(&name.as_str()));
        if let (true, Some(nodes)) =
            (query.cluster_wide, missing.reduce(|all, it| all + ", " + &it))
        {
            self.missing_nodes.get_or_init(|| nodes);
        }
        cluster_stats::merge(&state, &names, &query, reports)
    }

    /// A query that includes all connections which the user may view.
    pub(super) fn visible_connections(&self) -> StatsQuery {
        let only_user = (!self.user.is_monitor()).then(|| self.username().to_owned());
        StatsQuery { only_user, ..StatsQuery::CONNECTIONS }
    }

    /// Collects the nodes and sums of the queues, of which a virtual host has one for each node. A monitor
    /// gets sums of the connections too.
    pub(super) async fn cluster_totals(&self) -> (ClusterStats, Vec<QueueSum>) {
        let client_detail =
            if self.user.is_monitor() { ClientDetail::Sums } else { ClientDetail::Full };
        let query = StatsQuery {
            queue_sums: true,
            nodes: true,
            client_detail,
            ..self.visible_connections()
        };
        let reports = self.collect_reports(query.clone()).await;
        let state = self.node.state();
        let sums = if let Some(sums) = cluster_stats::reported_queue_sums(&state, &reports) {
            sums
        } else {
            let query = StatsQuery { head_timestamps: false, ..StatsQuery::QUEUES };
            let queues = self.cluster_stats(query).await.queues;
            let all = queues
                .iter()
                .map(|(id, it)| (*id, &it.stats.counters, QueueDepth::from_stats(&it.stats)));
            cluster_stats::sum_queues(&state, all)
        };
        (cluster_stats::merge(&state, &self.node.node_names(), &query, reports), sums)
    }
}

type Waiters = Vec<oneshot::Sender<Arc<Vec<NodeReport>>>>;

/// Runs one collection at a time for each query. A query has an entry while a task collects it.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedCollections(Arc<Mutex<BTreeMap<StatsQuery, Waiters>>>);

impl SharedCollections {
    /// Waits for the next collection of `query`. One in progress could miss a change that preceded
    /// the request.
    async fn join<F: Future<Output = Vec<NodeReport>> + Send + 'static>(
        &self,
        query: StatsQuery,
        collect: impl Fn(StatsQuery) -> F + Send + 'static,
    ) -> Vec<NodeReport> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut all = self.0.lock();
            if !all.contains_key(&query) {
                tokio::spawn(self.clone().run(query.clone(), collect));
            }
            all.entry(query).or_default().push(sender);
        }
        Arc::unwrap_or_clone(receiver.await.expect("only a panic drops a waiter"))
    }

    async fn run<F: Future<Output = Vec<NodeReport>>>(
        self,
        query: StatsQuery,
        collect: impl Fn(StatsQuery) -> F,
    ) {
        while let Some(mut waiters) = self.take_waiters(&query) {
            let abandoned = join_all(waiters.iter_mut().map(oneshot::Sender::closed));
            let reports = tokio::select! {
                biased;
                reports = AssertUnwindSafe(collect(query.clone())).catch_unwind() => reports,
                () = abandoned.then(|_| sleep(CANCELLATION_DELAY)) => continue,
            };
            // A panic aborts these requests, but must not keep later ones waiting.
            let Ok(reports) = reports.map(Arc::new) else { continue };
            for waiter in waiters {
                drop(waiter.send(Arc::clone(&reports)));
            }
        }
    }

    fn take_waiters(&self, query: &StatsQuery) -> Option<Waiters> {
        let mut all = self.0.lock();
        let (query, mut waiters) = all.remove_entry(query)?;
        waiters.retain(|waiter| !waiter.is_closed());
        (!waiters.is_empty()).then(|| {
            all.insert(query, Vec::new());
            waiters
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use model::id::NodeId;
    use tokio::time::{Instant, timeout};

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// Requests a collection that takes `duration`, after `delay`. Returns the tick at which that
    /// collection started.
    async fn request(all: &SharedCollections, delay: Duration, duration: Duration) -> u64 {
        let origin = Instant::now();
        let collect = move |_| async move {
            let tick = origin.elapsed().as_millis() / TICK.as_millis();
            sleep(duration).await;
            vec![NodeReport::empty(NodeId(u64::try_from(tick).unwrap()))]
        };
        sleep(delay).await;
        all.join(StatsQuery::CHANNELS, collect).await[0].id.0
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_arrive_during_a_collection_share_the_next() {
        let all = SharedCollections::default();
        let requests = [0, 1, 2, 3, 5].map(|tick| request(&all, tick * TICK, 4 * TICK));
        assert_eq!(join_all(requests).await, [0, 4, 4, 4, 8]);
        assert!(all.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_collection_is_cancelled_after_a_delay() {
        let all = SharedCollections::default();
        timeout(TICK, request(&all, Duration::ZERO, Duration::from_hours(1))).await.unwrap_err();
        sleep(CANCELLATION_DELAY / 2).await;
        assert!(!all.0.lock().is_empty());
        sleep(CANCELLATION_DELAY).await;
        assert!(all.0.lock().is_empty());
    }
}
