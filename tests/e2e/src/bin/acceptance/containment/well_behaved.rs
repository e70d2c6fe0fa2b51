//! An application that sends requests on short-lived connections, and answers them on lasting ones.

use std::fmt;
use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use e2e::client::basic::NO_ACK;
use e2e::client::confirms::Confirms;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::client::{Client, ClientResult};
use e2e::table;

use super::connect;

pub(super) const USER: &str = "orderly";
/// The request queues, each named after its type.
const QUEUES: [&str; 2] = ["classic", "quorum"];
const PAUSE: Duration = Duration::from_millis(50);

pub(super) struct WellBehaved {
    /// Dropped to end the thread.
    running: Sender<()>,
    thread: JoinHandle<Report>,
}

/// The record of the application's requests. It ends at its first error.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) requests: u64,
    pub(super) longest_wait: Duration,
    slowest_step: &'static str,
    pub(super) error: Option<String>,
}

impl WellBehaved {
    pub(super) fn start(addresses: Vec<SocketAddr>) -> ClientResult<Self> {
        let workers = addresses.iter().map(|address| connect(*address, USER));
        let mut workers = workers.collect::<ClientResult<Vec<_>>>()?;
        // The classic queue shares its node with that of the careless application.
        for queue in QUEUES {
            workers[0].declare_queue(1, queue, DURABLE, &table! { "x-queue-type" => queue })?;
        }
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || run(&addresses, &mut workers, &stopped));
        Ok(Self { running, thread })
    }

    pub(super) fn stop(self) -> Report {
        drop(self.running);
        self.thread.join().expect("the well-behaved application panicked")
    }
}

fn run(addresses: &[SocketAddr], workers: &mut [Client], stopped: &Receiver<()>) -> Report {
    let (mut report, mut node) = (Report::default(), 0);
    while report.error.is_none() && stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
        let address = addresses[node];
        node = (node + 1) % addresses.len();
        report.error = report.send_requests(address, &mut workers[node]).err();
    }
    report
}

impl Report {
    /// Sends a request through each queue, which `worker` answers.
    fn send_requests(&mut self, address: SocketAddr, worker: &mut Client) -> Result<(), String> {
        let mut client = self.step("connect", || connect(address, USER))?;
        let replies = self.step("declare a reply queue", || {
            let queue = client.declare_queue(1, "", EXCLUSIVE, &table! {})?.name;
            client.consume_with(1, &queue, "replies", NO_ACK, &table! {})?;
            client.confirm_select(1)?;
            Ok(queue)
        })?;
        let mut confirms = Confirms::default();
        for (count, queue) in (1..).zip(QUEUES) {
            self.step("publish a request", || {
                client.publish_to_queue(1, queue, &replies)?;
                client.await_confirms(1, &mut confirms, count)
            })?;
            if !confirms.nacked().is_empty() {
                return Err(format!("the {queue} queue nacked a request"));
            }
            let request = self.step("fetch a request", || worker.get(1, queue, false))?;
            let request = request.ok_or_else(|| format!("the {queue} queue lost a request"))?;
            self.step("reply", || {
                worker.publish_to_queue(1, &request.text(), "done")?;
                worker.ack(1, request.tag, false)?;
                worker.flush()?;
                client.await_delivery(1)
            })?;
            self.requests += 1;
        }
        self.step("disconnect", || client.close())
    }

    fn step<T>(
        &mut self,
        name: &'static str,
        action: impl FnOnce() -> ClientResult<T>,
    ) -> Result<T, String> {
        let started = Instant::now();
        let result = action();
        if started.elapsed() > self.longest_wait {
            (self.longest_wait, self.slowest_step) = (started.elapsed(), name);
        }
        result.map_err(|error| format!("failed to {name}: {error:?}"))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, longest_wait, slowest_step, error } = self;
        write!(
            f,
            "{requests} well-behaved requests, longest wait {longest_wait:.0?} ({slowest_step}), {}",
            error.as_deref().unwrap_or("no error")
        )
    }
}
