//! Runs a workload: queue setup, worker threads, monitoring and teardown.

use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::queue::{AMQPMethod as Queue, Bind, Declare, Delete, Purge};
use amq_protocol::types::AMQPValue;
use amqp_client::Client;
use anyhow::{Context as _, Result, anyhow};

use crate::options::Options;
use crate::process::{ResourceUsage, UsageMeter, device_bytes_written};
use crate::report::Report;
use crate::state::RunState;
use crate::{client, consumer, publisher};

/// Connections that declare and delete queues in parallel, which matters for thousands of queues.
const CONTROL_CONNECTIONS: usize = 16;
const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// The measurements of the thread that supervises a run.
#[derive(Debug)]
pub(crate) struct MonitorSummary {
    /// When publishing began.
    pub start: Instant,
    /// When the run completed.
    pub end: Instant,
    /// Whether the stall timeout expired before all messages were consumed.
    pub stalled: bool,
    /// The broker's usage during the run, if `--broker-pid` was given.
    pub broker: Option<ResourceUsage>,
    /// This process's usage during the run.
    pub client: ResourceUsage,
    /// Bytes written to the machine's block devices during the run.
    pub machine_disk_bytes: u64,
}

/// Runs the workload, blocking until it finishes.
pub fn run(options: Options) -> Result<Report> {
    options.validate()?;
    ResourceUsage::sample(&options.broker_pid)?;
    let state = &RunState::new(options);
    set_up(state)?;
    let (summary, publishers, consumers) = std::thread::scope(|scope| {
        let spawn_consumer = |index| {
            scope.spawn(move || run_worker(state, "consumer", index, consumer::run(state, index)))
        };
        let spawn_publisher = |index| {
            scope.spawn(move || run_worker(state, "publisher", index, publisher::run(state, index)))
        };
        let consumers: Vec<_> = (0..state.options.consumers).map(spawn_consumer).collect();
        wait_ready(state, consumers.len());
        let publishers: Vec<_> = (0..state.options.publishers).map(spawn_publisher).collect();
        wait_ready(state, consumers.len() + publishers.len());
        let summary = monitor(state);
        state.stop();
        (summary, join_workers(publishers), join_workers(consumers))
    });
    if let Some(failure) = state.failure() {
        return Err(anyhow!(failure));
    }
    tear_down(state)?;
    Ok(Report::new(state, &summary?, &publishers, &consumers))
}

pub(crate) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start a runtime")?.block_on(future)
}

/// Runs a publisher or consumer on the current thread. An error or a panic fails the whole run, so
/// that other threads do not wait forever.
fn run_worker<T>(
    state: &RunState,
    role: &str,
    index: u16,
    work: impl Future<Output = Result<T>>,
) -> Option<T> {
    catch_unwind(AssertUnwindSafe(|| block_on(work)))
        .unwrap_or_else(|_| Err(anyhow!("the thread panicked")))
        .inspect_err(|error| state.fail(format!("{role} {}: {error:#}", index + 1)))
        .ok()
}

/// Returns the results of the workers that succeeded. The others have failed the run.
fn join_workers<T>(threads: Vec<ScopedJoinHandle<'_, Option<T>>>) -> Vec<T> {
    threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect()
}

fn wait_ready(state: &RunState, count: usize) {
    while state.ready.load(Ordering::Acquire) < count && state.failure().is_none() {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Starts the publishers and prints progress until the run ends.
fn monitor(state: &RunState) -> Result<MonitorSummary> {
    let options = &state.options;
    let mut broker = UsageMeter::start(&options.broker_pid)?;
    let mut client = UsageMeter::start(&[std::process::id()])?;
    let disk_before = device_bytes_written();
    let start = Instant::now();
    state.started.store(true, Ordering::Release);
    let duration = options.messages.is_none().then(|| options.duration.unwrap_or(DEFAULT_DURATION));
    let mut progress = Progress { state, seconds: 0, last_printed: start, before: [0; 3] };
    let (mut last_progress, mut last_total, mut completed_at, mut stalled) =
        (Instant::now(), 0, None, false);
    let mut pause = Duration::from_millis(1);
    while !state.stop_consuming.load(Ordering::Acquire) {
        std::thread::sleep(pause);
        pause = Duration::from_millis(5);
        progress.print_if_due(start);
        broker.poll();
        client.poll();
        let now = Instant::now();
        if duration.is_some_and(|duration| now >= start + duration) {
            state.stop_publishing.store(true, Ordering::Release);
            if options.publishers == 0 {
                break;
            }
        }
        let received = if options.verify { &state.distinct } else { &state.consumed };
        let received = received.load(Ordering::Relaxed);
        let total =
            state.consumed.load(Ordering::Relaxed) + state.confirmed.load(Ordering::Relaxed);
        if total != last_total {
            (last_total, last_progress) = (total, now);
        }
        if state.publishers_done.load(Ordering::Acquire) < usize::from(options.publishers) {
            last_progress = now;
            continue;
        }
        let published = state.published.load(Ordering::Relaxed);
        let expected = match options.publishers {
            0 => options.messages.unwrap_or(u64::MAX),
            _ => published.saturating_sub(state.refused.load(Ordering::Relaxed)),
        };
        let expected = expected.saturating_mul(options.consumer_groups().into());
        if options.publishers > 0 && !options.should_drain() {
            break;
        }
        if received >= expected {
            // Wait for late duplicates.
            let grace = Duration::from_millis(if options.verify { 200 } else { 0 });
            if now >= *completed_at.get_or_insert(now) + grace {
                break;
            }
        } else if now > last_progress + options.stall {
            stalled = true;
            break;
        }
    }
    let end = completed_at.unwrap_or_else(Instant::now);
    let (broker, client) = (broker.finish(), client.finish().unwrap_or_default());
    let machine_disk_bytes = device_bytes_written().saturating_sub(disk_before);
    Ok(MonitorSummary { start, end, stalled, broker, client, machine_disk_bytes })
}

struct Progress<'a> {
    state: &'a RunState,
    seconds: u64,
    last_printed: Instant,
    before: [u64; 3],
}

impl Progress<'_> {
    /// Prints a line if a second has passed.
    fn print_if_due(&mut self, start: Instant) {
        let seconds = start.elapsed().as_secs();
        if seconds == self.seconds {
            return;
        }
        self.seconds = seconds;
        let state = self.state;
        let after = [&state.published, &state.confirmed, &state.consumed]
            .map(|counter| counter.load(Ordering::Relaxed));
        let elapsed = self.last_printed.elapsed().as_secs_f64();
        let rate = |index: usize| after[index].saturating_sub(self.before[index]) as f64 / elapsed;
        let mut line = format!("{seconds:>4} s  published {:>8.0}/s", rate(0));
        if state.options.confirms.is_some() {
            let _ = write!(line, "  confirmed {:>8.0}/s", rate(1));
        }
        if state.options.consumers > 0 {
            let expected = after[0] * u64::from(state.options.consumer_groups());
            let waiting = expected.saturating_sub(after[2]);
            let _ = write!(line, "  consumed {:>8.0}/s  waiting {waiting:>8}", rate(2));
        }
        state.print_progress(&line);
        (self.before, self.last_printed) = (after, Instant::now());
    }
}

/// Declares one queue, binds it to the exchange if there is one, and empties it if this run both
/// publishes and consumes. Streams cannot be emptied.
pub(crate) async fn declare(client: &mut Client, state: &RunState, queue: &str) -> Result<()> {
    let options = &state.options;
    let mut arguments = options.queue_args.clone().unwrap_or_default();
    if options.stream {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    }
    let declare = Declare {
        queue: queue.into(),
        durable: !options.transient && !options.exclusive,
        exclusive: options.exclusive,
        auto_delete: options.auto_delete,
        arguments,
        ..Declare::default()
    };
    client.call(AMQPClass::Queue(Queue::Declare(declare))).await?;
    if !options.exchange.is_empty() {
        let bind = Bind {
            queue: queue.into(),
            exchange: options.exchange.as_str().into(),
            routing_key: options.routing_key.as_deref().unwrap_or(queue).into(),
            ..Bind::default()
        };
        client.call(AMQPClass::Queue(Queue::Bind(bind))).await?;
    }
    if options.publishers > 0 && options.consumers > 0 && !options.stream {
        let purge = Purge { queue: queue.into(), nowait: false };
        client.call(AMQPClass::Queue(Queue::Purge(purge))).await?;
    }
    Ok(())
}

fn set_up(state: &RunState) -> Result<()> {
    let options = &state.options;
    if options.no_declare || options.exclusive || options.churn {
        return Ok(());
    }
    for_each_queue(state, async |client, queue| declare(client, state, queue).await)
}

/// Deletes the queues, unless another run may want to consume what this one published.
fn tear_down(state: &RunState) -> Result<()> {
    let options = &state.options;
    let is_complete = options.repeat.is_some() || (options.publishers > 0 && options.consumers > 0);
    if options.no_declare || options.exclusive || options.keep || !is_complete {
        return Ok(());
    }
    for_each_queue(state, async |client, queue| {
        let delete = Delete { queue: queue.into(), ..Delete::default() };
        client.call(AMQPClass::Queue(Queue::Delete(delete))).await?;
        Ok(())
    })
}

/// Applies `operation` to every queue, using the control connections.
fn for_each_queue(
    state: &RunState,
    operation: impl AsyncFn(&mut Client, &str) -> Result<()> + Sync,
) -> Result<()> {
    let options = &state.options;
    let uri = options.declare_uri.as_ref().unwrap_or(&options.uri);
    let apply = |queues: &[String]| {
        block_on(async {
            let mut client = client::connect(uri, "leveret-perf control", options).await?;
            for queue in queues {
                operation(&mut client, queue).await?;
            }
            client::close(client).await
        })
    };
    std::thread::scope(|scope| {
        let shares = state.queues.chunks(state.queues.len().div_ceil(CONTROL_CONNECTIONS));
        let threads: Vec<_> = shares.map(|queues| scope.spawn(|| apply(queues))).collect();
        threads.into_iter().try_for_each(|thread| {
            thread.join().map_err(|panic| anyhow!("a thread failed: {panic:?}"))?
        })
    })
}
