//! State shared by the threads of a run.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use hdrhistogram::Histogram;

use crate::options::Options;
use crate::stamp;
use crate::tracker::DeliveryTracker;

/// Options and counters of a run. Counters are updated once per batch of messages.
#[derive(Debug, Default)]
pub struct RunState {
    pub options: Options,
    /// Names of the queues.
    pub queues: Vec<String>,
    /// Embedded in each message to distinguish it from those of other runs.
    pub run_id: u16,
    /// The number of threads that have finished their setup.
    pub ready: AtomicUsize,
    /// Set when publishers may begin.
    pub started: AtomicBool,
    pub stop_publishing: AtomicBool,
    pub stop_consuming: AtomicBool,
    pub publishers_done: AtomicUsize,
    /// Messages written.
    pub published: AtomicU64,
    /// Messages confirmed.
    pub confirmed: AtomicU64,
    /// Nacked or returned messages, which consumers do not wait for.
    pub refused: AtomicU64,
    /// Deliveries, including duplicates.
    pub consumed: AtomicU64,
    /// Distinct messages received, summed over the consumer groups. Only counted with `--verify`.
    pub distinct: AtomicU64,
    /// For each consumer group, one tracker per publisher. There are none without `--verify`.
    pub trackers: Vec<Vec<Mutex<DeliveryTracker>>>,
    /// The first error of any thread.
    failure: OnceLock<String>,
}

impl RunState {
    pub fn new(options: Options) -> Self {
        // The default run ID changes every millisecond.
        let default_run_id = u16::try_from(stamp::now() / 1_000_000 % 4096).unwrap_or_default();
        let run_id = options.run_id.unwrap_or(default_run_id);
        // A consume-only run verifies another run's messages, so allow any publisher index.
        let publishers = if options.publishers == 0 { 4096 } else { options.publishers };
        let publishers = if options.verify { publishers } else { 0 };
        let trackers = (0..options.consumer_groups())
            .map(|_| (0..publishers).map(|_| Mutex::default()).collect())
            .collect();
        Self { queues: options.queue_names(), options, run_id, trackers, ..Self::default() }
    }

    /// The queues assigned to worker `index` of `workers` publishers or consumers, round-robin.
    /// Never empty, and a single queue without `--all-queues`.
    pub fn queues_for(&self, index: u16, workers: u16) -> Vec<&str> {
        let first = usize::from(index) % self.queues.len();
        let limit = if self.options.all_queues { usize::MAX } else { 1 };
        let share = self.queues[first..].iter().step_by(workers.into());
        share.take(limit).map(String::as_str).collect()
    }

    /// The trackers of the group that consumer `index` belongs to.
    pub fn trackers_for(&self, index: u16) -> &[Mutex<DeliveryTracker>] {
        let group = if self.options.stream { usize::from(index) / self.queues.len() } else { 0 };
        &self.trackers[group]
    }

    /// Publisher `index`'s share of `--messages`.
    pub fn message_quota(&self, index: u16) -> Option<u64> {
        let messages = self.options.messages?;
        let publishers = u64::from(self.options.publishers);
        Some(messages / publishers + u64::from(u64::from(index) < messages % publishers))
    }

    /// Stops the run with an error. Only the first error is kept.
    pub fn fail(&self, error: String) {
        self.failure.get_or_init(|| error);
        self.stop();
    }

    /// The first error, if the run has failed.
    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    /// Prints to standard error unless `--quiet` is set.
    pub fn print_progress(&self, line: &str) {
        if !self.options.quiet {
            // A closed stderr must not stop the run.
            drop(writeln!(std::io::stderr(), "{line}"));
        }
    }

    /// Signals all threads to stop.
    pub fn stop(&self) {
        self.stop_publishing.store(true, Ordering::Release);
        self.stop_consuming.store(true, Ordering::Release);
    }
}

/// A nanosecond histogram with three significant digits, sized for up to ten minutes.
#[derive(Debug)]
pub struct Latencies(pub Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        let mut histogram =
            Histogram::new_with_bounds(1_000, 600_000_000_000, 3).expect("valid bounds");
        histogram.auto(true);
        Self(histogram)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::options::CommandLine;

    #[test]
    fn messages_and_queues_are_distributed_evenly() {
        let line = "p --publishers 3 --messages 8 --queues 2 --queue q";
        let options = CommandLine::parse_from(line.split(' ')).options;
        let state = RunState::new(options);
        let shares: Vec<_> = (0..3).map(|index| state.message_quota(index).unwrap()).collect();
        assert_eq!(shares, [3, 3, 2]);
        let queues: Vec<_> = (0..3).flat_map(|index| state.queues_for(index, 3)).collect();
        assert_eq!(queues, ["q-1", "q-2", "q-1"]);
    }

    #[test]
    fn all_queues_are_shared_among_the_workers() {
        let options = CommandLine::parse_from("p --queues 5 --queue q --all-queues".split(' '));
        let state = RunState::new(options.options);
        assert_eq!(state.queues_for(0, 2), ["q-1", "q-3", "q-5"]);
        assert_eq!(state.queues_for(1, 2), ["q-2", "q-4"]);
    }
}
