//! A simulated machine and the broker process on it.
//!
//! Each process has its own Tokio runtime with a paused clock. Not stepping the runtime pauses the
//! process, and dropping it kills the process.

mod store;

use std::cell::{Cell, RefCell};
use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::task::ready;
use std::time::Duration;

use broker::reload::Reloader;
use broker::run::{Signals, run_node};
use config::Config;
use futures_util::future::LocalBoxFuture;
use journal::sim::SimDisk;
use model::time::{Millis, Timestamp};
use runtime::clock::Clock;
use runtime::disk::Disk;
use runtime::env::{Connecting, Env, Task};
use runtime::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task;
use tokio::time::{Instant, sleep, timeout};

use crate::entropy::sleep_up_to;
use crate::world;

/// The wall clock at the start of a run, in milliseconds since the Unix epoch.
const START_TIME: u64 = 1_800_000_000_000;
/// The longest time for which a runnable task is not scheduled, in milliseconds.
const MAX_STALL: u64 = 30;

/// A main future and the runtime of its tasks.
pub(crate) struct Process<T> {
    main: LocalBoxFuture<'static, T>,
    runtime: Runtime,
    /// The world time that the runtime's clock has reached.
    time: u64,
}

impl<T> Process<T> {
    pub(crate) fn new(main: impl Future<Output = T> + 'static) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("failed to build a runtime");
        Self { main: Box::pin(main), runtime, time: world::now() }
    }

    /// Runs for `tick` milliseconds. Returns the result if the main future has completed.
    pub(crate) fn step(&mut self, tick: u64) -> Option<T> {
        let missed = world::now() - self.time;
        self.time += missed + tick;
        self.runtime.block_on(async {
            world::current().clock.set((world::now() - missed, Instant::now()));
            if missed > 0 {
                tokio::time::advance(Duration::from_millis(missed)).await;
            }
            timeout(Duration::from_millis(tick), &mut self.main).await.ok()
        })
    }
}

/// The scheduling state of a host's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    Paused,
    Stopped,
    /// The process has exited with an error.
    Failed,
}

pub(crate) struct Host {
    pub(crate) index: usize,
    pub(crate) name: char,
    pub(crate) state: Cell<State>,
    pub(crate) disk: RefCell<SimDisk>,
    /// The longest duration of a blocking operation, in milliseconds.
    pub(crate) disk_latency: Cell<u64>,
    /// Blocking operations do not complete before this world time.
    pub(crate) disk_hung_until: Cell<u64>,
    /// While set, the blocking operations of the task that writes the metadata store do not complete.
    pub(crate) is_store_hung: Cell<bool>,
    /// The task whose blocking operation runs, or ran last.
    blocking_caller: Cell<Option<task::Id>>,
    /// The task that has last written to the metadata store.
    store_writer: Cell<Option<task::Id>>,
    /// The memory usage that the node measures.
    pub(crate) resident_bytes: Cell<u64>,
    /// The node measures ample disk space until less than this is free.
    pub(crate) noticed_free_bytes: Cell<u64>,
    /// Delays the next blocking operation that start-up awaits while peers can already connect.
    pub(crate) startup_delay: Cell<Option<Duration>>,
    /// The probability that a task is preempted before it is polled.
    pub(crate) stall_rate: Cell<f64>,
    /// How far the system clock is ahead of world time, in milliseconds.
    pub(crate) clock_skew: Cell<i64>,
    /// Notified when the node logs a line.
    pub(crate) logged: Notify,
    /// Notified when a new process starts.
    pub(crate) started: Notify,
    /// The number of processes that have started.
    pub(crate) starts: Cell<u64>,
    /// A world time and the matching reading of the process's clock.
    clock: Cell<(u64, Instant)>,
    cluster_time: Clock,
    signals: RefCell<Signals>,
    process: RefCell<Option<Process<ExitCode>>>,
}

impl Host {
    pub(crate) fn new(index: usize, name: char) -> Self {
        Self {
            index,
            name,
            state: Cell::new(State::Stopped),
            disk: RefCell::new(SimDisk::new(rand::random())),
            disk_latency: Cell::new(0),
            disk_hung_until: Cell::new(0),
            is_store_hung: Cell::new(false),
            blocking_caller: Cell::new(None),
            store_writer: Cell::new(None),
            resident_bytes: Cell::new(0),
            noticed_free_bytes: Cell::new(u64::MAX),
            startup_delay: Cell::new(None),
            stall_rate: Cell::new(0.0),
            clock_skew: Cell::new(0),
            logged: Notify::new(),
            started: Notify::new(),
            starts: Cell::new(0),
            clock: Cell::new((0, Instant::now())),
            cluster_time: Clock::new(Timestamp(START_TIME)),
            signals: RefCell::default(),
            process: RefCell::default(),
        }
    }

    /// Starts the broker through its production entry point.
    pub(crate) fn start(&self, config: Config) {
        assert!(self.process.borrow().is_none(), "node {} is already running", self.name);
        tracing::info!("starting node {}", self.name);
        self.signals.take();
        let signals = self.signals.borrow().clone();
        let main = run_node(config, Reloader::default(), &store::SimPlatform, signals);
        self.process.replace(Some(Process::new(main)));
        self.state.set(State::Running);
        world::network().set_powered(self.index, true);
        self.starts.update(|count| count + 1);
        self.started.notify_waiters();
    }

    /// Ends the process like SIGKILL.
    pub(crate) async fn kill(&self) {
        tracing::info!("killing node {}", self.name);
        self.state.set(State::Stopped);
        self.exited().await;
    }

    /// Like [`Self::kill`], but unsynced writes may be lost and no connection is closed.
    pub(crate) async fn cut_power(&self) {
        world::network().set_powered(self.index, false);
        self.kill().await;
        self.disk.borrow().crash();
    }

    /// Stops the process like a service manager: SIGTERM, and SIGKILL if that takes too long.
    pub(crate) async fn terminate(&self) {
        tracing::info!("stopping node {}", self.name);
        self.signals.borrow().shutdown.notify_one();
        if timeout(Duration::from_secs(30), self.exited()).await.is_err() {
            self.kill().await;
        }
    }

    /// Replaces the disk of a stopped host with an empty one.
    pub(crate) fn wipe(&self) {
        self.disk.replace(SimDisk::new(rand::random()));
    }

    fn is_hung(&self, caller: Option<task::Id>) -> bool {
        let is_store_writer = caller.is_some() && caller == self.store_writer.get();
        world::now() < self.disk_hung_until.get() || (is_store_writer && self.is_store_hung.get())
    }

    async fn exited(&self) {
        while self.process.borrow().is_some() {
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn step(&self, tick: u64) {
        let mut slot = self.process.borrow_mut();
        let Some(process) = &mut *slot else { return };
        match self.state.get() {
            State::Paused => return,
            State::Running => match process.step(tick) {
                None => return,
                Some(code) if code == ExitCode::SUCCESS => self.state.set(State::Stopped),
                Some(_) => self.state.set(State::Failed),
            },
            State::Stopped | State::Failed => {}
        }
        // Close sockets and files first, so that destructors have no visible effect.
        world::network().close_sockets(self.index);
        self.disk.borrow().kill();
        let Process { main, runtime, .. } = slot.take().expect("checked above");
        let _context = runtime.enter();
        drop(main);
    }
}

impl Env for Host {
    fn now(&self) -> Millis {
        let (time, reading) = self.clock.get();
        Millis(time + Millis::from(reading.elapsed()).0)
    }

    fn system_time(&self) -> Timestamp {
        Timestamp((START_TIME + self.now().0).strict_add_signed(self.clock_skew.get()))
    }

    fn clock(&self) -> &Clock {
        &self.cluster_time
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.borrow().clone())
    }

    fn bind(&self, address: &str) -> io::Result<TcpListener> {
        world::network().bind(address.parse().map_err(io::Error::other)?)
    }

    fn connect(&self, address: &str) -> Connecting {
        Box::pin(crate::network::connect(
            self.index,
            address.parse().expect("an IP address and port"),
        ))
    }

    /// Models preemption. A single thread would otherwise poll tasks in the order of their wakeups.
    fn wrap_task(&self, mut task: Task) -> Task {
        let mut stall = None;
        Box::pin(std::future::poll_fn(move |cx| {
            if stall.is_none() && rand::random_bool(world::current().stall_rate.get()) {
                stall = Some(Box::pin(sleep_up_to(MAX_STALL)));
            }
            if let Some(stall) = &mut stall {
                ready!(stall.as_mut().poll(cx));
            }
            stall = None;
            // Only blocking operations can hang here, but on a real disk this would stall a worker.
            let disk_steps = || world::current().disk.borrow().steps();
            let (before, poll) = (disk_steps(), task.as_mut().poll(cx));
            assert!(disk_steps() == before, "a task wrote to the disk without `spawn_blocking`");
            poll
        }))
    }

    fn wrap_blocking(&self, work: Task) -> Task {
        let latency = self.disk_latency.get();
        // Start-up runs in the main future, which is not a task.
        let caller = task::try_id();
        let is_startup = caller.is_none() && world::network().is_listening(self.index);
        let delay = if is_startup { self.startup_delay.take() } else { None };
        Box::pin(async move {
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            while world::current().is_hung(caller) {
                sleep(Duration::from_millis(50)).await;
            }
            sleep_up_to(latency).await;
            world::current().blocking_caller.set(caller);
            work.await
        })
    }
}
