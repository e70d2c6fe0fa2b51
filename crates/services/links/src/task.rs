//! Drives one [`Link`] and runs its endpoints.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use admin_api::links::{LinkStatus, StreamPosition, Target};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use runtime::task::AbortOnDrop;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::context::LinkContext;
use crate::endpoint::{
    Channels, DestinationEvent, EndpointResult, Publish, PublishRefusal, SourceCommand,
    SourceEvent, YIELD_BYTES,
};
use crate::federation::{self, stamp::Stamp};
use crate::job::Definition;
use crate::link::{Action, Link};
use crate::stream::StreamCursor;

/// How long a stopping link waits for confirms, and then for its endpoints to close.
const STOP_TIMEOUT: Duration = Duration::from_millis(1400);
/// Minimum time between two warnings about a link.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// How often an idle link checks whether another one waits for its memory.
const CONTENTION_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum events of one endpoint between two polls of the link.
const MAX_EVENTS: usize = 1024;

/// Why a link has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Stopped,
    /// It has reached its `delete-after` limit.
    Finished,
}

/// One end of the link, and its task while that runs.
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
        cx: &Arc<LinkContext>,
        run: fn(Arc<LinkContext>, usize, Channels<Command, Event>) -> F,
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

/// Runs a link until it has finished or `stop` resolves. `position` starts as the saved one.
pub(crate) async fn run(
    cx: Arc<LinkContext>,
    status: watch::Sender<LinkStatus>,
    position: watch::Sender<StreamPosition>,
    stop: impl Future<Output = ()> + Send,
) -> Exit {
    let (started_at, now_secs) = (Instant::now(), runtime::clock::system_time_ms() / 1000);
    let expires_at = cx.spec.source.delete_after_duration.and_then(|at| started_at.checked_add(at));
    let cursor = StreamCursor::new(&cx.spec.source, *position.borrow(), now_secs);
    let mut driver = Driver {
        link: Link::new(&cx.spec, cursor),
        demand: match &cx.definition {
            Definition::Federation(link) if cx.spec.is_on_demand => {
                federation::demand(&cx, link).boxed()
            }
            _ => stream::pending().boxed(),
        },
        stamp: None,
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
        driver.poll().await;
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
    cx: Arc<LinkContext>,
    link: Link,
    /// The changes in the demand of the destination.
    demand: BoxStream<'static, bool>,
    /// Set once a federation link has connected.
    stamp: Option<Stamp>,
    status: watch::Sender<LinkStatus>,
    position: watch::Sender<StreamPosition>,
    started_at: Instant,
    source: Endpoint<SourceCommand, SourceEvent>,
    destination: Endpoint<Publish, DestinationEvent>,
    warned_at: Option<Instant>,
}

impl Driver {
    /// Passes the next events to the link, or returns at its deadline. Cancel safe.
    async fn wait_for_input(&mut self) {
        let Self { cx, link, demand, stamp, source, destination, started_at, .. } = self;
        let delay =
            link.deadline().map_or(Duration::MAX, |at| at.saturating_sub(started_at.elapsed()));
        tokio::select! {
            biased;
            Some(is_wanted) = demand.next() => link.on_demand(started_at.elapsed(), is_wanted),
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
                        if let (SourceEvent::Upstream(it), Definition::Federation(own)) = (&event, &cx.definition) {
                            *stamp = Some(Stamp::new(own, it));
                        }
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
        let Self { cx, link, stamp, source, destination, warned_at, .. } = self;
        let (vhost, name) = (&**cx.definition.vhost(), &cx.definition);
        let now_ms = runtime::clock::system_time_ms();
        let mut bytes = 0;
        for action in link.poll(self.started_at.elapsed(), cx.budget.is_contended()) {
            match action {
                Action::OpenSource => source.open(cx, LinkContext::run_source),
                Action::OpenDestination => destination.open(cx, LinkContext::run_destination),
                Action::CloseSource => source.running = None,
                Action::CloseDestination => destination.running = None,
                Action::Warn(warning) => tracing::warn!(vhost, link = %name, "{warning}"),
                Action::Source(command) => source.send(command),
                Action::Publish(mut publish) => {
                    if bytes >= YIELD_BYTES {
                        bytes = 0;
                        tokio::task::yield_now().await;
                    }
                    bytes += publish.held.message.encoded_len();
                    let held = &mut publish.held;
                    if let Some(rewriter) = &cx.rewriter {
                        held.message = rewriter.apply(&held.message, now_ms / 1000);
                    } else if let Some(stamp) = stamp {
                        held.message = stamp.apply(&held.message, held.is_redelivered);
                    }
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
                        vhost, link = %name, reason,
                        "link cannot forward messages; they stay in its source"
                    );
                }
                None if has_new_state => {
                    tracing::info!(vhost, link = %name, ?state, "link state changed");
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
