//! Drives the [`Link`] of one shovel and runs its endpoints.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use admin_api::shovels::{
    EndpointUri, ShovelProgress, ShovelSpec, ShovelStatus, StreamPosition, Target,
};
use model::message::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use super::budget::{HeldMessage, ShovelBudget};
use super::endpoint::{
    Channels, DestinationEvent, EndpointResult, Publish, PublishRefusal, SourceCommand, SourceEvent,
};
use super::link::{Action, Link};
use super::local::{self, LocalContext};
use super::remote::{self, ClientOptions};
use super::rewrite::Rewriter;
use super::stream::StreamCursor;

/// How long a stopping shovel waits for confirms, and then for its endpoints to close.
const STOP_TIMEOUT: Duration = Duration::from_millis(1400);
/// Minimum time between two warnings about a shovel.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// How often an idle shovel checks whether another one waits for its memory.
const CONTENTION_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum events of one endpoint between two polls of the link.
const MAX_EVENTS: usize = 1024;

/// Everything that one shovel needs.
#[derive(Debug)]
pub(super) struct TaskContext {
    pub(super) spec: Arc<ShovelSpec>,
    pub(super) local: LocalContext,
    pub(super) rewriter: Rewriter,
    pub(super) budget: ShovelBudget,
    pub(super) status: watch::Sender<ShovelStatus>,
    /// Where a stream source resumes. Starts with the saved position.
    pub(super) position: watch::Sender<StreamPosition>,
}

/// Why a shovel has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    Stopped,
    /// It has reached its `delete-after` limit.
    Finished,
}

/// The task of an endpoint, which is aborted on drop.
#[derive(Debug)]
struct Endpoint<Command, Event> {
    commands: Option<mpsc::UnboundedSender<Command>>,
    events: mpsc::UnboundedReceiver<Event>,
    task: JoinHandle<EndpointResult>,
}

impl<Command, Event> Endpoint<Command, Event> {
    fn spawn<F>(run: impl FnOnce(Channels<Command, Event>) -> F) -> Self
    where
        F: Future<Output = EndpointResult> + Send + 'static,
    {
        let (command_tx, commands) = mpsc::unbounded_channel();
        let (events, event_rx) = mpsc::unbounded_channel();
        let task = runtime::task::spawn(run(Channels { commands, events }));
        Self { commands: Some(command_tx), events: event_rx, task }
    }

    /// A failed endpoint drops the command; the link learns of the failure from [`next_events`].
    fn send(&self, command: Command) {
        if let Some(commands) = &self.commands {
            drop(commands.send(command));
        }
    }
}

impl<Command, Event> Drop for Endpoint<Command, Event> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Waits for events, or for the error that follows the last one. Cancel safe.
async fn next_events<Command, Event>(
    slot: &mut Option<Endpoint<Command, Event>>,
) -> Result<Vec<Event>, String> {
    let Some(endpoint) = slot else { return std::future::pending().await };
    let mut events = Vec::new();
    if endpoint.events.recv_many(&mut events, MAX_EVENTS).await > 0 {
        return Ok(events);
    }
    let result = (&mut endpoint.task).await;
    *slot = None;
    Err(result.ok().and_then(Result::err).unwrap_or_else(|| "ended unexpectedly".to_owned()))
}

/// Lets an endpoint finish its commands and disconnect.
async fn close<Command, Event>(endpoint: Option<Endpoint<Command, Event>>) {
    let Some(mut endpoint) = endpoint else { return };
    endpoint.commands = None;
    // Dropping the deliveries frees the budget, for which the source may be waiting.
    let drained = async {
        while endpoint.events.recv().await.is_some() {}
        drop((&mut endpoint.task).await);
    };
    drop(timeout(STOP_TIMEOUT, drained).await);
}

/// Runs a shovel until it has finished or `stop` resolves.
pub(super) async fn run(mut cx: TaskContext, stop: impl Future<Output = ()> + Send) -> Exit {
    let empty = Message::from_parts("", "", &[0, 0], b"");
    cx.budget.message_overhead += cx.rewriter.apply(&empty, 0).encoded_len() as u64;
    let (started_at, spec) = (Instant::now(), Arc::clone(&cx.spec));
    let now_secs = runtime::clock::system_time_ms() / 1000;
    let cursor = StreamCursor::new(&spec.source, *cx.position.borrow(), now_secs);
    let mut driver = Driver {
        link: Link::new(&spec, cursor),
        cx,
        started_at,
        source: None,
        destination: None,
        source_attempts: 0,
        destination_attempts: 0,
        warned_at: None,
    };
    let expires_at = spec.source.delete_after_duration.and_then(|at| started_at.checked_add(at));
    let mut stop = pin!(stop);
    let exit = loop {
        driver.poll();
        if driver.link.is_finished() {
            break Exit::Finished;
        }
        tokio::select! {
            biased;
            () = &mut stop => break Exit::Stopped,
            () = wait_until(expires_at) => break Exit::Finished,
            () = driver.wait_for_input() => {}
        }
    };
    driver.link.stop();
    let confirmed = async {
        while driver.link.has_in_flight() {
            driver.wait_for_input().await;
            driver.poll();
        }
    };
    drop(timeout(STOP_TIMEOUT, confirmed).await);
    drop(driver.link);
    tokio::join!(close(driver.source), close(driver.destination));
    exit
}

async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

struct Driver {
    cx: TaskContext,
    link: Link<HeldMessage>,
    started_at: Instant,
    source: Option<Endpoint<SourceCommand, SourceEvent<HeldMessage>>>,
    destination: Option<Endpoint<Publish, DestinationEvent>>,
    source_attempts: usize,
    destination_attempts: usize,
    warned_at: Option<Instant>,
}

impl Driver {
    /// Passes the next events to the link, or returns at its deadline. Cancel safe.
    async fn wait_for_input(&mut self) {
        let Self { cx, link, source, destination, started_at, .. } = self;
        let deadline = link.deadline().and_then(|deadline| started_at.checked_add(deadline));
        let deadline = deadline.into_iter().chain([Instant::now() + CONTENTION_INTERVAL]).min();
        tokio::select! {
            biased;
            result = next_events(destination) => match (result, started_at.elapsed()) {
                (Ok(events), now) => {
                    let is_deleted = is_queue_deleted(&cx.spec.destination.target, &events);
                    for event in events {
                        link.on_destination_event(now, event);
                    }
                    if is_deleted {
                        *destination = None;
                        link.on_destination_failed(now, "the queue was deleted");
                    }
                }
                (Err(error), now) => link.on_destination_failed(now, &error),
            },
            result = next_events(source) => match (result, started_at.elapsed()) {
                (Ok(events), now) => {
                    for event in events {
                        link.on_source_event(now, event);
                    }
                }
                (Err(error), now) => link.on_source_failed(now, &error),
            },
            () = wait_until(deadline) => {}
        }
    }

    /// Performs the link's actions and publishes its progress.
    fn poll(&mut self) {
        let now_secs = runtime::clock::system_time_ms() / 1000;
        for action in self.link.poll(self.started_at.elapsed(), self.cx.budget.is_contended()) {
            match (action, &self.source, &self.destination) {
                (Action::OpenSource, ..) => self.open_source(),
                (Action::OpenDestination, ..) => self.open_destination(),
                (Action::CloseDestination, ..) => self.destination = None,
                (Action::Warn(warning), ..) => {
                    let status = self.cx.status.borrow();
                    tracing::warn!(vhost = %status.vhost, shovel = %status.name, "{warning}");
                }
                (Action::Source(command), Some(source), _) => source.send(command),
                (Action::Publish { number, message }, _, Some(destination)) => {
                    let HeldMessage { message, charge } = message;
                    let message = self.cx.rewriter.apply(&message, now_secs);
                    destination.send(Publish { number, message, charge });
                }
                (Action::Source(_) | Action::Publish { .. }, ..) => {}
            }
        }
        let position = self.link.resume_position();
        self.cx.position.send_if_modified(|old| std::mem::replace(old, position) != position);
        self.report(self.link.progress());
    }

    fn open_source(&mut self) {
        let uri = next_uri(&self.cx.spec.source.uris, &mut self.source_attempts);
        let (spec, cx, options) =
            (Arc::clone(&self.cx.spec), self.cx.local.clone(), self.client_options());
        self.source = Some(Endpoint::spawn(|channels| async move {
            let (spec, budget) = (&spec.source, &options.budget);
            match &uri.remote {
                None => Box::pin(local::run_source(&cx, &uri, spec, budget, channels)).await,
                Some(address) => {
                    let serve = |client| remote::serve_source(client, spec, budget, channels);
                    Box::pin(remote::run(&options, &uri, address, serve)).await
                }
            }
        }));
    }

    fn open_destination(&mut self) {
        let uri = next_uri(&self.cx.spec.destination.uris, &mut self.destination_attempts);
        let (spec, cx, options) =
            (Arc::clone(&self.cx.spec), self.cx.local.clone(), self.client_options());
        self.destination = Some(Endpoint::spawn(|channels| async move {
            let (target, budget) = (&spec.destination.target, &options.budget);
            match &uri.remote {
                None => Box::pin(local::run_destination(&cx, &uri, target, budget, channels)).await,
                Some(address) => {
                    let serve = |client| remote::serve_destination(client, target, channels);
                    Box::pin(remote::run(&options, &uri, address, serve)).await
                }
            }
        }));
    }

    fn client_options(&self) -> ClientOptions {
        ClientOptions {
            connection_name: format!("Shovel {}", self.cx.status.borrow().name),
            allows_loopback: self.cx.local.owner.is_none(),
            budget: self.cx.budget.clone(),
        }
    }

    fn report(&mut self, progress: ShovelProgress) {
        let Self { cx, warned_at, .. } = self;
        cx.status.send_modify(|status| {
            let (vhost, shovel, state) = (&status.vhost, &status.name, progress.state);
            let has_new_state = state != status.progress.state;
            match &progress.reason {
                Some(reason) if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) => {
                    *warned_at = Some(Instant::now());
                    tracing::warn!(
                        vhost,
                        shovel,
                        reason,
                        "shovel cannot forward messages; they stay in its source"
                    );
                }
                None if has_new_state => {
                    tracing::info!(vhost, shovel, ?state, "shovel state changed");
                }
                _ => {}
            }
            if has_new_state {
                status.since_ms = runtime::clock::system_time_ms();
            }
            status.progress = progress;
        });
    }
}

/// Whether `events` show that a queue is missing which the destination declares when it reconnects.
fn is_queue_deleted(target: &Target, events: &[DestinationEvent]) -> bool {
    matches!(target, Target::Queue { queue, .. } if queue.arguments.is_some())
        && events.iter().any(|event| {
            matches!(event, DestinationEvent::Refused { refusal: PublishRefusal::Unroutable, .. })
        })
}

/// Takes the alternatives in turn.
fn next_uri(uris: &[EndpointUri], attempts: &mut usize) -> EndpointUri {
    *attempts += 1;
    uris[(*attempts - 1) % uris.len()].clone()
}
