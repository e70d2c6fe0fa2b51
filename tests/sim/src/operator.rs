//! Starts nodes and administers the cluster through its HTTP API.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::client::http;
use crate::entropy::pick;
use crate::host::State;
use crate::plan::Plan;
use crate::trace;
use crate::world::{self, host};

/// The name of the journal pair.
pub(crate) const JOURNAL: &str = "pair";
/// The queue of the messages that were set aside, which listings omit.
pub(crate) const STORE: &str = "amq.set-aside";
/// How long the cluster may take to make progress when no fault is active.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueKind {
    Classic,
    Paired,
    Quorum,
    Stream,
}

impl QueueKind {
    /// Returns the request body that declares a durable queue.
    pub(crate) fn declaration(self, mut arguments: Value) -> Value {
        match self {
            Self::Classic => {}
            Self::Paired => arguments["x-journal"] = JOURNAL.into(),
            Self::Quorum => {
                arguments["x-queue-type"] = "quorum".into();
                arguments["x-delivery-limit"] = (-1).into();
            }
            Self::Stream => arguments["x-queue-type"] = "stream".into(),
        }
        json!({"durable": true, "arguments": arguments})
    }
}

/// Retries `attempt` until it succeeds. Fails the run if that takes too long.
pub(crate) async fn eventually<T>(goal: &str, attempt: impl AsyncFn() -> Result<T>) -> T {
    retry(goal, RECOVERY_TIMEOUT, ATTEMPT_TIMEOUT, attempt).await
}

/// Like [`eventually`], with other limits for all attempts and for each.
pub(crate) async fn retry<T>(
    goal: &str,
    limit: Duration,
    attempt_limit: Duration,
    attempt: impl AsyncFn() -> Result<T>,
) -> T {
    let started_at = Instant::now();
    loop {
        match timeout(attempt_limit, attempt()).await.context("timed out").flatten() {
            Ok(value) => return value,
            Err(error) => {
                tracing::debug!("failed to {goal}: {error:#}");
                assert!(started_at.elapsed() < limit, "failed to {goal}: {error:#}");
            }
        }
        sleep(Duration::from_millis(200) + started_at.elapsed() / 8).await;
    }
}

pub(crate) async fn health_check(node: usize, name: &str) -> Result<()> {
    http::get(node, &format!("health/checks/{name}")).await.map(drop)
}

pub(crate) async fn has_store(node: usize) -> Result<bool> {
    match http::get(node, &format!("queues/%2F/{STORE}?disable_stats=true")).await {
        Err(error) if error.root_cause().to_string().starts_with("404") => Ok(false),
        result => result.map(|_| true),
    }
}

/// Returns the name of a node in the HTTP API.
pub(crate) fn node_name(node: usize) -> String {
    format!("leveret@{}", host(node).name)
}

pub(crate) struct Operator {
    pub(crate) plan: Plan,
    /// The cluster consists of this many hosts.
    pub(crate) size: Cell<usize>,
    /// Whether the victim's disk may be damaged, which entitles its node to exit.
    pub(crate) is_victim_damaged: Cell<bool>,
    /// Whether the victim's copy of the pair was damaged while its node was running.
    pub(crate) has_latent_pair_damage: Cell<bool>,
    /// The lowest and highest clock skew that any node has had, in milliseconds.
    pub(crate) clock_skew_range: Cell<(i64, i64)>,
}

impl Operator {
    pub(crate) fn new(plan: Plan) -> Self {
        Self {
            size: Cell::new(plan.nodes),
            plan,
            is_victim_damaged: Cell::new(false),
            has_latent_pair_damage: Cell::new(false),
            clock_skew_range: Cell::new((0, 0)),
        }
    }

    pub(crate) fn nodes(&self) -> Vec<usize> {
        (0..self.size.get()).collect()
    }

    /// A client would wait a whole attempt for a node without power.
    pub(crate) fn running_nodes(&self) -> Vec<usize> {
        (0..self.size.get()).filter(|node| host(*node).state.get() == State::Running).collect()
    }

    pub(crate) fn nodes_except(&self, node: usize) -> Vec<usize> {
        (0..self.size.get()).filter(|other| *other != node).collect()
    }

    /// Returns a node that never loses data.
    pub(crate) fn intact_node(&self) -> usize {
        (self.plan.victim + 1) % self.plan.nodes
    }

    /// Returns how many milliseconds the cluster time can gain on world time within `millis`. It
    /// gains when a majority restarts with later clocks, and by 1% while it slews. Without a clock
    /// jump it gains nothing.
    pub(crate) fn max_clock_gain(&self, millis: u64) -> u64 {
        let (lowest, highest) = self.clock_skew_range.get();
        let spread = highest.abs_diff(lowest);
        if spread == 0 { 0 } else { spread + millis.div_ceil(100) }
    }

    /// Whether a queue of `kind` may depend on one node, which then must not be the victim.
    pub(crate) fn has_one_copy(&self, kind: QueueKind) -> bool {
        kind == QueueKind::Classic && (self.plan.classic_copies == 1 || self.plan.nodes < 3)
    }

    /// Sets the number of copies of the classic queue `name`.
    pub(crate) async fn set_copies(&self, name: &str, copies: usize) {
        let definition = json!({"ha-mode": "exactly", "ha-params": copies});
        let policy = json!({"pattern": format!("^{name}$"), "definition": definition});
        self.apply("PUT", &format!("policies/%2F/{name}"), policy).await;
    }

    pub(crate) fn random_kind(&self) -> QueueKind {
        let paired = self.plan.pair.map_or(QueueKind::Quorum, |_| QueueKind::Paired);
        pick(&[QueueKind::Classic, QueueKind::Quorum, paired])
    }

    pub(crate) fn start(&self, node: usize) {
        host(node).start(self.plan.config(node, &self.nodes()));
    }

    /// Repeats an idempotent request until it succeeds.
    pub(crate) async fn apply(&self, method: &str, path: &str, body: Value) {
        eventually("apply a change", async || {
            http::request(self.intact_node(), method, path, &body).await
        })
        .await;
    }

    /// Deletes an object, which an attempt that timed out may already have done.
    pub(crate) async fn delete(&self, path: &str) {
        eventually("delete an object", async || {
            let result = http::request(self.intact_node(), "DELETE", path, &Value::Null).await;
            let is_absent =
                |error: &anyhow::Error| error.root_cause().to_string().starts_with("404");
            result.map(drop).or_else(|error| if is_absent(&error) { Ok(()) } else { Err(error) })
        })
        .await;
    }

    /// Returns the arguments that give a queue of `kind` as many members as the reconciler would.
    pub(crate) fn full_size(&self, kind: QueueKind) -> Value {
        match kind {
            QueueKind::Quorum => json!({"x-quorum-initial-group-size": self.plan.group_size}),
            QueueKind::Stream => json!({"x-initial-cluster-size": self.plan.group_size}),
            QueueKind::Classic | QueueKind::Paired => json!({}),
        }
    }

    pub(crate) async fn declare_queue(&self, name: &str, kind: QueueKind, arguments: Value) {
        tracing::info!("declaring {name}: {kind:?} {arguments}");
        let node = if self.has_one_copy(kind) { self.intact_node() } else { pick(&self.nodes()) };
        let (path, body) = (format!("queues/%2F/{name}"), kind.declaration(arguments));
        eventually("declare a queue", async || http::request(node, "PUT", &path, &body).await)
            .await;
    }

    /// Waits until every node serves and all data has its full number of copies.
    pub(crate) async fn wait_until_healthy(&self) {
        let restarts = Cell::new(0);
        eventually("become healthy", async || {
            self.restart_failed_node(&restarts);
            let health = self.check_healthy().await;
            if let Err(error) = &health {
                self.adopt_damaged_copy(&format!("{error:#}")).await?;
            }
            health
        })
        .await;
    }

    /// If the other node fails before latent damage is found, the damaged copy becomes the only
    /// current one. Adopting it, as the manual advises, must recover all messages.
    async fn adopt_damaged_copy(&self, problem: &str) -> Result<()> {
        if self.has_latent_pair_damage.get()
            && problem.contains("an operator must choose")
            && problem.contains("its copy has lost data")
        {
            let victim = self.plan.victim;
            let body = json!({"node": node_name(victim), "force": true, "confirm": JOURNAL});
            http::request(victim, "POST", &format!("journals/{JOURNAL}/adopt"), &body).await?;
            self.has_latent_pair_damage.set(false);
            trace::count("copies adopted by the operator");
        }
        Ok(())
    }

    /// Restarts the victim if it has exited, and replaces its disk if that does not help.
    fn restart_failed_node(&self, restarts: &Cell<u32>) {
        for node in self.nodes().into_iter().filter(|node| host(*node).state.get() == State::Failed)
        {
            assert!(
                node == self.plan.victim && self.is_victim_damaged.get(),
                "node {} exited",
                host(node).name
            );
            if restarts.replace(restarts.get() + 1) == 2 {
                tracing::info!("node {} does not start; replacing its disk", host(node).name);
                trace::count("disks replaced by the operator");
                self.is_victim_damaged.set(false);
                host(node).wipe();
            }
            self.start(node);
        }
    }

    async fn check_healthy(&self) -> Result<()> {
        for node in self.nodes() {
            health_check(node, "ready-to-serve-clients").await?;
            health_check(node, "reached-target-cluster-size").await?;
            if self.size.get() >= 3 {
                health_check(node, "node-is-quorum-critical").await?;
                health_check(node, "new-quorum-queue-replicas-have-finished-initial-sync").await?;
            }
        }
        let node = pick(&self.nodes());
        // The reconciler does not use the last node to reach an even size.
        let target = self.plan.group_size.min((self.size.get() - 1) | 1);
        for (queue, is_classic) in self.groups(node).await? {
            let target = if is_classic { target.min(3) } else { target };
            let status = http::get(node, &format!("queues/quorum/%2F/{queue}/status")).await?;
            let members = status.as_array().context("no members")?;
            let is_working = |member: &Value| {
                member["Membership"] == "voter"
                    && (member["Raft State"] == "leader" || member["Raft State"] == "follower")
            };
            ensure!(
                members.len() >= target && members.iter().all(is_working),
                "{queue} is degraded: {status}"
            );
        }
        // Last, because a failback leaves the pair with one current copy for a moment.
        for check in ["journals-are-served", "journals-are-in-sync"] {
            health_check(node, check).await?;
        }
        tracing::info!("the cluster is healthy at {} ms", world::now());
        Ok(())
    }

    /// Returns the names of the queues that are replicated, and whether each is a classic queue.
    pub(crate) async fn groups(&self, node: usize) -> Result<Vec<(String, bool)>> {
        let list = http::get(node, "queues?disable_stats=true&columns=name,type,members").await?;
        let queues = list.as_array().into_iter().flatten();
        let groups = queues
            .filter(|queue| queue["type"] != "classic" || queue["members"][1].is_string())
            .filter_map(|queue| Some((queue["name"].as_str()?, queue["type"] == "classic")))
            .filter(|(name, _)| *name != STORE);
        let store = has_store(node).await?.then_some((STORE, false));
        Ok(groups.chain(store).map(|(name, is_classic)| (name.to_owned(), is_classic)).collect())
    }
}
