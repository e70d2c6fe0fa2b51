//! Drives the [`Link`] of one shovel and runs its endpoints.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use admin_api::shovels::{Owner, ShovelSpec, ShovelStatus, StoredShovel, StreamPosition, Target};
use gateway::context::GatewayContext;
use metadata::objects::parameter::Parameter;
use model::message::Message;
use runtime::task::AbortOnDrop;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::budget::ShovelBudget;
use super::checkpoint::Checkpoint;
use super::endpoint::{
    Channels, DestinationChannels, DestinationEvent, EndpointResult, Publish, PublishRefusal,
    SourceChannels, SourceCommand, SourceEvent, YIELD_BYTES,
};
use super::link::{Action, Link};
use super::rewrite::Rewriter;
use super::stream::StreamCursor;
use super::{exchange_queue, local, remote};

/// How long a stopping shovel waits for confirms, and then for its endpoints to close.
const STOP_TIMEOUT: Duration = Duration::from_millis(1400);
/// Minimum time between two warnings about a shovel.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// How often an idle shovel checks whether another one waits for its memory.
const CONTENTION_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum events of one endpoint between two polls of the link.
const MAX_EVENTS: usize = 1024;

/// What a shovel shares with its endpoints.
#[derive(Debug)]
pub(super) struct ShovelContext {
    pub(super) gateway: Arc<GatewayContext>,
    pub(super) parameter: Arc<Parameter>,
    /// `None` if an administrator created the shovel.
    pub(super) owner: Option<Owner>,
    pub(super) spec: ShovelSpec,
    pub(super) budget: ShovelBudget,
    pub(super) checkpoint: Checkpoint,
    rewriter: Rewriter,
}

impl ShovelContext {
    /// Fails if the definition is invalid.
    pub(super) fn new(
        gateway: Arc<GatewayContext>,
        parameter: Arc<Parameter>,
        mut budget: ShovelBudget,
        cluster_name: &str,
    ) -> Result<Self, String> {
        let Parameter { vhost, name, .. } = &*parameter;
        let StoredShovel { definition, owner, .. } =
            StoredShovel::from_parameter(&parameter).ok_or("unknown format; set it again")?;
        let spec = ShovelSpec::parse(name, &definition)
            .map_err(|reason| format!("invalid definition: {reason}"))?;
        let rewriter = Rewriter::new(&spec, cluster_name, vhost, name, owner.is_none());
        let empty = Message::from_parts("", "", &[0, 0], b"");
        budget.message_overhead += rewriter.apply(&empty, 0).encoded_len() as u64;
        let checkpoint = Checkpoint::new(&gateway.metadata_store.state(), &parameter);
        Ok(Self { gateway, parameter, owner, spec, budget, checkpoint, rewriter })
    }

    /// Each `attempt` takes the next of the alternative URIs.
    async fn run_source(
        self: Arc<Self>,
        attempt: usize,
        channels: SourceChannels,
    ) -> EndpointResult {
        let queue = Box::pin(exchange_queue::prepare(&self, attempt)).await?;
        let spec = &self.spec.source;
        let uri = &spec.uris[attempt % spec.uris.len()];
        let Some(address) = &uri.remote else {
            return Box::pin(local::run_source(&self, uri, queue, channels)).await;
        };
        Box::pin(remote::run_source(&self, (uri, address), queue, channels)).await
    }

    async fn run_destination(
        self: Arc<Self>,
        attempt: usize,
        channels: DestinationChannels,
    ) -> EndpointResult {
        let spec = &self.spec.destination;
        let uri = &spec.uris[attempt % spec.uris.len()];
        let Some(address) = &uri.remote else {
            return Box::pin(local::run_destination(&self, uri, channels)).await;
        };
        let serve =
            async |client| Ok(remote::serve_destination(client, &spec.target, channels).await);
        Box::pin(remote::run(&self, "destination", uri, address, serve)).await
    }
}

/// Why a shovel has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    Stopped,
    /// It has reached its `delete-after` limit.
    Finished,
}

/// One end of the shovel, and its task while that runs.
#[derive(Debug)]
struct Endpoint<Command, Event> {
    running: Option<(mpsc::UnboundedSender<Command>, mpsc::UnboundedReceiver<Event>, Task)>,
    attempts: usize,
}

/// The task of an endpoint, and the guard that ends it.
type Task = (JoinHandle<EndpointResult>, AbortOnDrop);

impl<Command, Event> Endpoint<Command, Event> {
    fn open<F: Future<Output = EndpointResult> + Send + 'static>(
        &mut self,
        cx: &Arc<ShovelContext>,
        run: fn(Arc<ShovelContext>, usize, Channels<Command, Event>) -> F,
    ) {
        let (command_tx, commands) = mpsc::unbounded_channel();
        let (events, event_rx) = mpsc::unbounded_channel();
        let endpoint = run(Arc::clone(cx), self.attempts, Channels { commands, events });
        let task = runtime::task::spawn(endpoint);
        let abort = AbortOnDrop(task.abort_handle());
        self.running = Some((command_tx, event_rx, (task, abort)));
        self.attempts += 1;
    }

    /// A failed endpoint drops the command; the link learns of that from [`Self::next_events`].
    fn send(&self, command: Command) {
        if let Some((commands, ..)) = &self.running {
            drop(commands.send(command));
        }
    }

    /// Waits for events, or for the error that follows the last one. Cancel safe.
    async fn next_events(&mut self) -> Result<Vec<Event>, String> {
        let Some((_, receiver, (task, _))) = &mut self.running else { return pending().await };
        let mut events = Vec::new();
        if receiver.recv_many(&mut events, MAX_EVENTS).await > 0 {
            return Ok(events);
        }
        let result = task.await;
        self.running = None;
        Err(result.ok().and_then(Result::err).unwrap_or_else(|| "ended unexpectedly".to_owned()))
    }

    /// Lets the endpoint disconnect.
    async fn close(self) {
        let Some((commands, events, (task, _abort))) = self.running else { return };
        // Dropping the deliveries frees the budget, for which the source may be waiting.
        drop((commands, events));
        drop(timeout(STOP_TIMEOUT, task).await);
    }
}

/// Runs a shovel until it has finished or `stop` resolves. `position` starts as the saved one.
pub(super) async fn run(
    cx: Arc<ShovelContext>,
    status: watch::Sender<ShovelStatus>,
    position: watch::Sender<StreamPosition>,
    stop: impl Future<Output = ()> + Send,
) -> Exit {
    let (started_at, now_secs) = (Instant::now(), runtime::clock::system_time_ms() / 1000);
    let expires_at = cx.spec.source.delete_after_duration.and_then(|at| started_at.checked_add(at));
    let cursor = StreamCursor::new(&cx.spec.source, *position.borrow(), now_secs);
    let mut driver = Driver {
        link: Link::new(&cx.spec, cursor),
        cx,
        status,
        position,
        started_at,
        source: Endpoint { running: None, attempts: 0 },
        destination: Endpoint { running: None, attempts: 0 },
        warned_at: None,
    };
    let mut stop = pin!(stop);
    let exit = loop {
        driver.poll().await;
        if driver.link.is_finished() {
            break Exit::Finished;
        }
        tokio::task::yield_now().await;
        tokio::select! {
            biased;
            () = &mut stop => break Exit::Stopped,
            () = sleep_until(expires_at.unwrap_or(started_at)), if expires_at.is_some() => break Exit::Finished,
            () = driver.wait_for_input() => {}
        }
    };
    driver.link.stop();
    let confirmed = async {
        while driver.link.has_in_flight() {
            driver.wait_for_input().await;
            driver.poll().await;
        }
    };
    drop(timeout(STOP_TIMEOUT, confirmed).await);
    drop(driver.link);
    tokio::join!(driver.source.close(), driver.destination.close());
    exit
}

struct Driver {
    cx: Arc<ShovelContext>,
    link: Link,
    status: watch::Sender<ShovelStatus>,
    position: watch::Sender<StreamPosition>,
    started_at: Instant,
    source: Endpoint<SourceCommand, SourceEvent>,
    destination: Endpoint<Publish, DestinationEvent>,
    warned_at: Option<Instant>,
}

impl Driver {
    /// Passes the next events to the link, or returns at its deadline. Cancel safe.
    async fn wait_for_input(&mut self) {
        let Self { cx, link, source, destination, started_at, .. } = self;
        let delay =
            link.deadline().map_or(Duration::MAX, |at| at.saturating_sub(started_at.elapsed()));
        tokio::select! {
            biased;
            result = destination.next_events() => match (result, started_at.elapsed()) {
                (Ok(events), now) => {
                    let is_deleted = is_queue_deleted(&cx.spec.destination.target, &events);
                    for event in events {
                        link.on_destination_event(now, event);
                    }
                    if is_deleted {
                        destination.running = None;
                        link.on_destination_failed(now, "the queue was deleted");
                    }
                }
                (Err(error), now) => link.on_destination_failed(now, &error),
            },
            result = source.next_events() => match (result, started_at.elapsed()) {
                (Ok(events), now) => {
                    for event in events {
                        link.on_source_event(now, event);
                    }
                }
                (Err(error), now) => link.on_source_failed(now, &error),
            },
            () = sleep(delay.min(CONTENTION_INTERVAL)) => {}
        }
    }

    /// Performs the link's actions and publishes its progress. Waits only between publishes.
    async fn poll(&mut self) {
        let Self { cx, link, source, destination, warned_at, .. } = self;
        let (vhost, shovel) = (&*cx.parameter.vhost, &*cx.parameter.name);
        let now_ms = runtime::clock::system_time_ms();
        let mut bytes = 0;
        for action in link.poll(self.started_at.elapsed(), cx.budget.is_contended()) {
            match action {
                Action::OpenSource => source.open(cx, ShovelContext::run_source),
                Action::OpenDestination => destination.open(cx, ShovelContext::run_destination),
                Action::CloseSource => source.running = None,
                Action::CloseDestination => destination.running = None,
                Action::Warn(warning) => tracing::warn!(vhost, shovel, "{warning}"),
                Action::Source(command) => source.send(command),
                Action::Publish(mut publish) => {
                    if bytes >= YIELD_BYTES {
                        bytes = 0;
                        tokio::task::yield_now().await;
                    }
                    bytes += publish.held.message.encoded_len();
                    publish.held.message = cx.rewriter.apply(&publish.held.message, now_ms / 1000);
                    destination.send(publish);
                }
            }
        }
        let (position, progress) = (link.resume_position(), link.progress());
        self.position.send_if_modified(|old| std::mem::replace(old, position) != position);
        self.status.send_modify(|status| {
            let state = progress.state;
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
                status.since_ms = now_ms;
            }
            status.progress = progress;
        });
    }
}

/// Whether `events` show that a queue is missing which the destination declares when it reconnects.
fn is_queue_deleted(target: &Target, events: &[DestinationEvent]) -> bool {
    matches!(target, Target::Queue { queue, .. } if queue.arguments.is_some())
        && events.iter().any(|event| {
            matches!(event, DestinationEvent::Settled(_, Err(PublishRefusal::Unroutable)))
        })
}
