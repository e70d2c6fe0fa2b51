//! Runs the links that this node owns, by carrying out the actions that `ownership` plans.
//!
//! The loop never waits for a metadata command or a task, so neither can delay a lease renewal, and
//! concurrent commands share a sync.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use admin_api::links::federation::has_upstreams;
use admin_api::links::{LinkState, LinkStatus};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use gateway::context::GatewayContext;
use metadata::command::Command;
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::Name;
use metadata::objects::parameter::Parameter;
use metadata::refusal::{Refusal, RefusalKind};
use metadata::state::State;
use model::time::Millis;
use parking_lot::Mutex;
use runtime::task::AbortOnDrop;
use runtime::{clock, lease_clock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::budget::NodeBudget;
use crate::context::LinkContext;
use crate::job::{self, Definition, Duty, Job, Jobs};
use crate::ownership::{Action, Ownership};
use crate::task::{self, Exit};
use crate::{LinkHost, exchange_queue, federation};

/// The minimum time between two derivations of the federation links, which any declaration can change.
const DERIVE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a metadata command has failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The pause before a link that panicked is started again.
const PANIC_DELAY: Duration = Duration::from_secs(5);
/// How long a drain or shutdown waits for the tasks to end and the lease to be released.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The task of a link, which is aborted when this is dropped.
#[derive(Debug)]
struct TaskHandle {
    status: watch::Receiver<LinkStatus>,
    stop: watch::Sender<bool>,
    _abort: AbortOnDrop,
}

/// The links of one node.
#[derive(Debug, Default)]
pub struct Supervisor {
    /// Keyed by lock ID.
    tasks: Mutex<BTreeMap<Name, TaskHandle>>,
    is_stopping: watch::Sender<bool>,
    /// Whether the node has links or may hold its lease.
    is_active: watch::Sender<bool>,
}

impl Supervisor {
    /// Starts and stops links until [`Self::stop`] is called. The node must have joined its
    /// cluster. `node_name` is its qualified name.
    pub async fn run(
        &self,
        gateway: Arc<GatewayContext>,
        host: Arc<dyn LinkHost>,
        budget: NodeBudget,
        node_name: String,
        static_shovels: &[Parameter],
    ) {
        let store = Arc::clone(&gateway.metadata_store);
        let mut stopping = self.is_stopping.subscribe();
        let mut changes = store.subscribe();
        let mut driver = Driver {
            supervisor: self,
            gateway,
            host,
            budget,
            node_name,
            ownership: Ownership::new(store.local_node.local),
            pending: FuturesUnordered::new(),
            static_shovels,
            federation_jobs: Jobs::new(),
            derive_at: Instant::now(),
            has_failed: false,
        };
        loop {
            let is_stopping = *stopping.borrow_and_update();
            let now = lease_clock::now();
            changes.mark_unchanged();
            let state = store.state();
            let (jobs, federation) = driver.jobs(&state);
            for action in driver.ownership.plan(&state, &jobs, now, is_stopping) {
                driver.perform(action, now);
            }
            drop((state, jobs));
            let is_active = driver.ownership.is_active();
            self.is_active.send_replace(is_active);
            // Without a majority the lease is left to expire.
            if is_stopping && (!is_active || (driver.has_failed && self.tasks.lock().is_empty())) {
                return;
            }
            let deadline = driver.ownership.deadline(now);
            let delay = Duration::from_millis(deadline.map_or(0, |deadline| deadline.0 - now.0));
            tokio::select! {
                biased;
                _ = stopping.changed() => {}
                Some(event) = driver.pending.next() => driver.on_event(event),
                () = store.assignments_changed() => {}
                _ = changes.changed(), if federation == Derivation::Current => {}
                () = sleep_until(driver.derive_at), if federation == Derivation::Postponed => {}
                () = sleep(delay), if deadline.is_some() => {}
            }
            while let Some(Some(event)) = driver.pending.next().now_or_never() {
                driver.on_event(event);
            }
        }
    }

    /// The status of the links that run on this node.
    pub fn list(&self) -> Vec<LinkStatus> {
        self.tasks.lock().values().map(|handle| handle.status.borrow().clone()).collect()
    }

    /// Begins to restart the links with this name in their status. Returns whether any runs here.
    pub fn restart(&self, vhost: &str, name: &str) -> bool {
        let has_name = |handle: &&TaskHandle| {
            let status = handle.status.borrow();
            status.vhost == vhost && status.name == name
        };
        let mut is_found = false;
        for handle in self.tasks.lock().values().filter(has_name) {
            handle.stop.send_replace(true);
            is_found = true;
        }
        is_found
    }

    /// Waits until a node in maintenance mode has released its links, for at most 5 s.
    pub async fn wait_for_handover(&self) {
        let mut is_active = self.is_active.subscribe();
        if timeout(HANDOVER_TIMEOUT, is_active.wait_for(|active| !active)).await.is_err() {
            tracing::warn!(
                "timed out handing over links; other nodes take over once the lease has expired"
            );
        }
    }

    /// Stops all links and releases them to other nodes. Call before the shards stop.
    pub async fn stop(&self) {
        self.is_stopping.send_replace(true);
        self.wait_for_handover().await;
        self.tasks.lock().clear();
    }
}

/// The completion of an [`Action`].
enum Event {
    Submitted {
        id: Name,
        command: CoordinationCommand,
        sent_at: Millis,
        result: Option<CoordinationResult>,
    },
    Exited {
        id: Name,
        is_finished: bool,
    },
    Deleted {
        id: Name,
        is_done: bool,
    },
}

/// How the federation links relate to the metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Derivation {
    /// There are no upstreams, so declarations do not matter.
    Unused,
    Current,
    Postponed,
}

struct Driver<'a> {
    supervisor: &'a Supervisor,
    gateway: Arc<GatewayContext>,
    host: Arc<dyn LinkHost>,
    budget: NodeBudget,
    node_name: String,
    ownership: Ownership,
    pending: FuturesUnordered<BoxFuture<'static, Event>>,
    static_shovels: &'a [Parameter],
    /// May be outdated, which is why a link checks again before it cleans up.
    federation_jobs: Jobs,
    /// The earliest time for the next derivation.
    derive_at: Instant,
    /// Whether the last metadata command failed.
    has_failed: bool,
}

impl Driver<'_> {
    fn jobs(&mut self, state: &State) -> (Jobs, Derivation) {
        let limit = self.gateway.node_limits().shovels_per_vhost;
        let derivation = if !state.vhosts().any(|vhost| has_upstreams(state, &vhost.name)) {
            self.federation_jobs.clear();
            Derivation::Unused
        } else if Instant::now() < self.derive_at {
            Derivation::Postponed
        } else {
            let started_at = Instant::now();
            self.federation_jobs = job::federation(state, &self.host.cluster_name(state), limit);
            // With very many queues, this takes at most a tenth of a core.
            self.derive_at = started_at + DERIVE_INTERVAL.max(10 * started_at.elapsed());
            Derivation::Current
        };
        let mut jobs = self.federation_jobs.clone();
        jobs.extend(job::configured(self.static_shovels, state));
        (job::complete(jobs, state, limit), derivation)
    }

    fn perform(&mut self, action: Action, now: Millis) {
        let gateway = Arc::clone(&self.gateway);
        match action {
            Action::Submit(id, command) => self.pending.push(Box::pin(async move {
                let submitted = gateway.metadata_store.submit(Command::Coordinate(command.clone()));
                let result = submitted.await.ok().and_then(|outcome| outcome.coordination);
                if result.is_none() {
                    sleep(RETRY_DELAY).await;
                }
                Event::Submitted { id, command, sent_at: now, result }
            })),
            Action::Delete(id, job) => self.pending.push(Box::pin(async move {
                let is_done = delete_finished(&gateway, &job.definition).await.is_ok();
                if !is_done {
                    sleep(RETRY_DELAY).await;
                }
                Event::Deleted { id, is_done }
            })),
            Action::Start(id, Job { definition, duty }) => {
                let (name, kind) = definition.identity();
                let (status_tx, status) = watch::channel(LinkStatus {
                    vhost: definition.vhost().to_string(),
                    name,
                    kind,
                    node: self.node_name.clone(),
                    started_ms: clock::system_time_ms(),
                    since_ms: clock::system_time_ms(),
                    ..LinkStatus::default()
                });
                let (stop, stop_rx) = watch::channel(false);
                let (host, budget) =
                    (Arc::clone(&self.host), self.budget.for_link(definition.vhost()));
                let context = LinkContext::new(gateway, host, definition, budget);
                let task =
                    runtime::task::spawn(Box::pin(run_job(context, duty, status_tx, stop_rx)));
                let handle = TaskHandle { status, stop, _abort: AbortOnDrop(task.abort_handle()) };
                self.supervisor.tasks.lock().insert(Name::clone(&id), handle);
                self.pending.push(Box::pin(async move {
                    Event::Exited { id, is_finished: matches!(task.await, Ok(Exit::Finished)) }
                }));
            }
            Action::Stop(id) => {
                if let Some(handle) = self.supervisor.tasks.lock().get(&id) {
                    handle.stop.send_replace(true);
                }
            }
            Action::Abort(id) => {
                let handle = self.supervisor.tasks.lock().remove(&id);
                if let Some(handle) = handle {
                    let status = handle.status.borrow();
                    tracing::warn!(
                        vhost = %status.vhost, link = %status.name,
                        "stopping link because this node failed to renew its lease; it resumes \
                         on a node that reaches a majority of the cluster"
                    );
                }
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Submitted { id, command, sent_at, result } => {
                self.has_failed = result.is_none();
                self.ownership.on_result(id, &command, sent_at, result.as_ref());
            }
            Event::Exited { id, is_finished } => {
                self.supervisor.tasks.lock().remove(&id);
                self.ownership.on_exit(&id, is_finished);
            }
            Event::Deleted { id, is_done } => {
                self.has_failed = !is_done;
                self.ownership.on_deletion(&id, is_done);
            }
        }
    }
}

impl Drop for Driver<'_> {
    /// No link may outlive the loop that renews its lease.
    fn drop(&mut self) {
        self.supervisor.tasks.lock().clear();
        self.supervisor.is_active.send_replace(false);
    }
}

/// Deletes the parameter of a finished shovel, unless it has been replaced.
async fn delete_finished(gateway: &GatewayContext, definition: &Definition) -> Result<(), Refusal> {
    let Some(finished) = definition.shovel() else { return Ok(()) };
    let store = &gateway.metadata_store;
    // The deletion is unconditional, so compare with the latest committed definition first.
    store.submit(Command::barrier()).await?;
    let Parameter { component, vhost, name, .. } = Parameter::clone(finished);
    let current = store.state().parameter(&component, &vhost, &name).cloned();
    if current.as_ref() != Some(finished) {
        return Ok(());
    }
    match store.submit(Command::DeleteParameter { component, vhost, name }).await {
        Ok(_) => {
            tracing::info!(vhost = %finished.vhost, shovel = %finished.name, "deleted finished shovel");
            Ok(())
        }
        Err(refusal) if refusal.kind == RefusalKind::NotFound => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

/// Runs one link. If it is refused, its definition is invalid or it panics, its status says so.
async fn run_job(
    context: Result<LinkContext, String>,
    duty: Duty,
    status: watch::Sender<LinkStatus>,
    stop: watch::Receiver<bool>,
) -> Exit {
    let (reason, delay) = match (context.map(Arc::new), duty) {
        (_, Duty::Refuse(reason)) | (Err(reason), _) => (reason, Duration::MAX),
        (Ok(cx), duty) => {
            let work = Box::pin(work(&cx, duty == Duty::CleanUp, &status, stop.clone()));
            if let Ok(exit) = AssertUnwindSafe(work).catch_unwind().await {
                return exit;
            }
            ("internal error; the link restarts shortly".to_owned(), PANIC_DELAY)
        }
    };
    status.send_modify(|status| {
        tracing::error!(vhost = %status.vhost, link = %status.name, %reason, "link terminated");
        status.since_ms = clock::system_time_ms();
        (status.progress.state, status.progress.reason) = (LinkState::Terminated, Some(reason));
    });
    timeout(delay, stop_requested(stop)).await.unwrap_or_default();
    Exit::Stopped
}

async fn work(
    cx: &Arc<LinkContext>,
    is_removed: bool,
    status: &watch::Sender<LinkStatus>,
    stop: watch::Receiver<bool>,
) -> Exit {
    let stop = stop_requested(stop);
    let run = |position, stop| task::run(Arc::clone(cx), status.clone(), position, stop);
    let clean_up = match (&cx.definition, is_removed) {
        (Definition::Shovel(shovel), false) => {
            return cx.checkpoint.save_during(&cx.gateway, shovel, |at| run(at, stop)).await;
        }
        (Definition::Federation(_), false) => return run(watch::Sender::default(), stop).await,
        (Definition::Shovel(shovel), true) => exchange_queue::delete(cx, shovel).boxed(),
        (Definition::Federation(link), true) => federation::retire(cx, link, status).boxed(),
    };
    tokio::select! {
        biased;
        () = stop => {}
        () = clean_up => {}
    }
    Exit::Stopped
}

async fn stop_requested(mut stop: watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}
