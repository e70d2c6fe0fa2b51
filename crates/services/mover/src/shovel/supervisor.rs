//! Runs the shovels that this node owns, by carrying out the actions that `ownership` plans.
//!
//! The loop never waits for a metadata command or a task, so neither can delay a lease renewal, and
//! concurrent commands share a sync.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use admin_api::shovels::{self, ShovelState, ShovelStatus, lock_id};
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
use tokio::time::{sleep, timeout};

use super::budget::NodeBudget;
use super::exchange_queue;
use super::ownership::{Action, DELETED_KEY, Ownership, is_same_definition};
use super::task::{self, Exit, ShovelContext};

/// The pause after a metadata command has failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The pause before a shovel that panicked is started again.
const PANIC_DELAY: Duration = Duration::from_secs(5);
/// How long a drain or shutdown waits for the tasks to end and the lease to be released.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The task of a shovel, which is aborted when this is dropped.
#[derive(Debug)]
struct TaskHandle {
    status: watch::Receiver<ShovelStatus>,
    stop: watch::Sender<bool>,
    _abort: AbortOnDrop,
}

/// The shovels of one node.
#[derive(Debug, Default)]
pub struct Supervisor {
    /// Keyed by lock ID.
    tasks: Mutex<BTreeMap<Name, TaskHandle>>,
    is_stopping: watch::Sender<bool>,
    /// Whether the node has shovels or may hold its lease.
    is_active: watch::Sender<bool>,
}

impl Supervisor {
    /// Starts and stops shovels until [`Self::stop`] is called. The node must have joined its
    /// cluster. `node_name` is its qualified name.
    pub async fn run(
        &self,
        gateway: Arc<GatewayContext>,
        budget: NodeBudget,
        node_name: String,
        cluster_name: impl Fn(&State) -> String + Send,
    ) {
        let store = Arc::clone(&gateway.metadata_store);
        let mut stopping = self.is_stopping.subscribe();
        let mut driver = Driver {
            supervisor: self,
            gateway,
            budget,
            node_name,
            ownership: Ownership::new(store.local_node.local),
            pending: FuturesUnordered::new(),
            refusals: BTreeMap::new(),
            has_failed: false,
        };
        loop {
            let is_stopping = *stopping.borrow_and_update();
            let now = lease_clock::now();
            {
                let state = store.state();
                driver.update_refusals(&state);
                for action in driver.ownership.plan(&state, now, is_stopping) {
                    driver.perform(action, now, || cluster_name(&state));
                }
            }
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
                () = sleep(delay), if deadline.is_some() => {}
            }
            while let Some(Some(event)) = driver.pending.next().now_or_never() {
                driver.on_event(event);
            }
        }
    }

    /// The status of the shovels that run on this node.
    pub fn list(&self) -> Vec<ShovelStatus> {
        self.tasks.lock().values().map(|handle| handle.status.borrow().clone()).collect()
    }

    /// Begins to restart a shovel. Returns `false` if it does not run on this node.
    pub fn restart(&self, vhost: &str, name: &str) -> bool {
        self.request_stop(&lock_id(vhost, name))
    }

    fn request_stop(&self, id: &Name) -> bool {
        let tasks = self.tasks.lock();
        let Some(handle) = tasks.get(id) else { return false };
        handle.stop.send_replace(true);
        true
    }

    /// Waits until a node in maintenance mode has released its shovels, for at most 5 s.
    pub async fn wait_for_handover(&self) {
        let mut is_active = self.is_active.subscribe();
        if timeout(HANDOVER_TIMEOUT, is_active.wait_for(|active| !active)).await.is_err() {
            tracing::warn!(
                "timed out handing over shovels; other nodes take over once the lease has expired"
            );
        }
    }

    /// Stops all shovels and releases them to other nodes. Call before the shards stop.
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

struct Driver<'a> {
    supervisor: &'a Supervisor,
    gateway: Arc<GatewayContext>,
    budget: NodeBudget,
    node_name: String,
    ownership: Ownership,
    pending: FuturesUnordered<BoxFuture<'static, Event>>,
    /// See [`shovels::refusals`]. The task of such a shovel only reports the reason.
    refusals: BTreeMap<(Name, Name), String>,
    /// Whether the last metadata command failed.
    has_failed: bool,
}

impl Driver<'_> {
    /// Restarts the shovels that may no longer run, or may run again.
    fn update_refusals(&mut self, state: &State) {
        let new = shovels::refusals(state, self.gateway.node_limits().shovels_per_vhost);
        for key @ (vhost, name) in self.refusals.keys().chain(new.keys()) {
            if self.refusals.get(key) != new.get(key) {
                self.supervisor.restart(vhost, name);
            }
        }
        self.refusals = new;
    }

    fn perform(&mut self, action: Action, now: Millis, cluster_name: impl FnOnce() -> String) {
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
            Action::Delete(id, parameter) => self.pending.push(Box::pin(async move {
                let is_done = delete_finished(&gateway, &parameter).await.is_ok();
                if !is_done {
                    sleep(RETRY_DELAY).await;
                }
                Event::Deleted { id, is_done }
            })),
            Action::Start(id, parameter) => {
                let (status_tx, status) = watch::channel(ShovelStatus {
                    vhost: parameter.vhost.to_string(),
                    name: parameter.name.to_string(),
                    node: self.node_name.clone(),
                    started_ms: clock::system_time_ms(),
                    since_ms: clock::system_time_ms(),
                    ..ShovelStatus::default()
                });
                let (stop, stop_rx) = watch::channel(false);
                let budget = self.budget.for_shovel(&parameter.vhost);
                let key = (Name::clone(&parameter.vhost), Name::clone(&parameter.name));
                let context = match self.refusals.get(&key) {
                    Some(refusal) => Err(refusal.clone()),
                    None => ShovelContext::new(gateway, parameter, budget, &cluster_name()),
                };
                let task = runtime::task::spawn(Box::pin(run_shovel(context, status_tx, stop_rx)));
                let handle = TaskHandle { status, stop, _abort: AbortOnDrop(task.abort_handle()) };
                self.supervisor.tasks.lock().insert(Name::clone(&id), handle);
                self.pending.push(Box::pin(async move {
                    Event::Exited { id, is_finished: matches!(task.await, Ok(Exit::Finished)) }
                }));
            }
            Action::Stop(id) => {
                self.supervisor.request_stop(&id);
            }
            Action::Abort(id) => {
                let handle = self.supervisor.tasks.lock().remove(&id);
                if let Some(handle) = handle {
                    let status = handle.status.borrow();
                    tracing::warn!(
                        vhost = %status.vhost, shovel = %status.name,
                        "stopping shovel because this node failed to renew its lease; it resumes \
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
    /// No shovel may outlive the loop that renews its lease.
    fn drop(&mut self) {
        self.supervisor.tasks.lock().clear();
        self.supervisor.is_active.send_replace(false);
    }
}

/// Deletes the parameter of a finished shovel, unless it has been replaced.
async fn delete_finished(
    gateway: &GatewayContext,
    finished: &Arc<Parameter>,
) -> Result<(), Refusal> {
    let store = &gateway.metadata_store;
    // The deletion is unconditional, so compare with the latest committed definition first.
    store.submit(Command::barrier()).await?;
    let Parameter { component, vhost, name, .. } = Parameter::clone(finished);
    let current = store.state().parameter(&component, &vhost, &name).cloned();
    if !current.is_some_and(|current| is_same_definition(&current, finished)) {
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

/// Runs one shovel. If it is refused, its definition is invalid or it panics, its status says so.
async fn run_shovel(
    context: Result<ShovelContext, String>,
    status: watch::Sender<ShovelStatus>,
    stop: watch::Receiver<bool>,
) -> Exit {
    let (reason, delay) = match context.map(Arc::new) {
        Ok(cx) if cx.parameter.value[DELETED_KEY] == true => {
            tokio::select! {
                biased;
                () = stop_requested(stop) => {}
                () = Box::pin(exchange_queue::delete(&cx)) => {}
            }
            return Exit::Stopped;
        }
        Ok(cx) => {
            let run = |position| {
                let stop = stop_requested(stop.clone());
                let shovel = task::run(Arc::clone(&cx), status.clone(), position, stop);
                Box::pin(AssertUnwindSafe(shovel).catch_unwind())
            };
            if let Ok(exit) = cx.checkpoint.save_during(&cx.gateway, run).await {
                return exit;
            }
            ("internal error; the shovel restarts shortly".to_owned(), PANIC_DELAY)
        }
        Err(reason) => (reason, Duration::MAX),
    };
    status.send_modify(|status| {
        tracing::error!(vhost = %status.vhost, shovel = %status.name, %reason, "shovel terminated");
        status.since_ms = clock::system_time_ms();
        (status.progress.state, status.progress.reason) = (ShovelState::Terminated, Some(reason));
    });
    timeout(delay, stop_requested(stop)).await.unwrap_or_default();
    Exit::Stopped
}

async fn stop_requested(mut stop: watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}
