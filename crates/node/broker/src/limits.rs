//! Limits on memory, disk space and file descriptors, and the conditions that hold publishes.
//!
//! ```text
//! Config ──┐
//! cgroup,  ├──▶ ResourceLimits ──┐  ┌─▶ AlarmMonitor ──▶ alarms ────────┐
//! host ────┘                     ├──┤                                   ├──▶ cluster::holds
//! sampled Usage ─────────────────┘  └─▶ Shortage ──────▶ marked queues ─┘
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use config::value::DisplaySize;
use config::{Config, MemoryLimit};
use runtime::memory::Sizes;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub mod alarms;
pub(crate) mod backlogs;
pub(crate) mod capacities;
pub mod memory;
mod shortage;
pub(crate) mod storage;
pub mod usage;

use alarms::AlarmMonitor;
use cluster::alarms::Alarms;
use memory::AvailableMemory;
use usage::Usage;

use crate::platform::Platform;

/// The resources that this node may use. Only the memory and disk limits change after startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceLimits {
    /// Memory of the cgroup or host.
    pub available: AvailableMemory,
    /// Resident bytes at which the memory alarm is raised.
    pub memory_limit: u64,
    /// Size of the message body cache in bytes, at most an eighth of the initial `memory_limit`.
    pub message_cache: u64,
    /// Free bytes on the data directory's file system below which the disk alarm is raised.
    pub disk_free_limit: u64,
    /// Maximum number of file descriptors.
    pub open_files: u64,
    /// Number of CPUs available to the process.
    pub processors: usize,
}

impl ResourceLimits {
    /// Detects the available resources and raises the open file limit to its hard limit.
    pub fn detect(config: &Config) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let available = memory::detect(Path::new("/"));
        Self::new(config, available, usage::raise_open_file_limit(), processors)
    }

    /// The bytes from which pools and capacities are derived. A limit of 0 only blocks publishers, so
    /// it is replaced by the available memory.
    pub(crate) fn sizing_limit(&self) -> u64 {
        if self.memory_limit == 0 { self.available.bytes } else { self.memory_limit }
    }

    pub(crate) fn sizes(&self) -> Sizes {
        Sizes::new(self.sizing_limit())
    }

    /// Bytes for queues, and as many for other declared objects. The minimum lets consumers declare
    /// their queues while a tiny limit blocks publishers.
    pub fn metadata_capacity(&self) -> usize {
        usize::try_from((self.sizes().metadata / 2).max(1 << 20)).unwrap_or(usize::MAX)
    }

    /// Bytes for applied Raft entries that lagging members may still need.
    pub fn entry_cache(&self) -> usize {
        usize::try_from(Sizes::new(self.memory_limit).entry_cache).unwrap_or(usize::MAX)
    }

    /// Applies the configured limits to the given resources.
    pub fn new(
        config: &Config,
        available: AvailableMemory,
        open_files: u64,
        processors: usize,
    ) -> Self {
        let memory_limit = resolve_memory_limit(config, available.bytes);
        let message_cache = config.memory.message_cache.min(Sizes::new(memory_limit).message_cache);
        let disk_free_limit = config.disk.free_limit;
        Self { available, memory_limit, message_cache, disk_free_limit, open_files, processors }
    }

    /// Applies reloaded limits. Buffers and caches are not resized, so that a limit that is lowered
    /// to block publishers does not also slow down the consumers that free memory.
    pub(crate) fn set_alarm_thresholds(&mut self, config: &Config) {
        self.memory_limit = resolve_memory_limit(config, self.available.bytes);
        self.disk_free_limit = config.disk.free_limit;
    }
}

fn resolve_memory_limit(config: &Config, available_bytes: u64) -> u64 {
    match config.memory.limit {
        MemoryLimit::Bytes(bytes) => bytes,
        MemoryLimit::Percent(percent) => percent_of(available_bytes, percent),
    }
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the result need not be exact to the byte; 0 < percent <= 100"
)]
fn percent_of(bytes: u64, percent: f64) -> u64 {
    (bytes as f64 * percent / 100.0) as u64
}

impl fmt::Display for ResourceLimits {
    /// Formats a one-line summary for the startup log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "available memory {} ({}), memory limit {}, message cache {}, free disk limit {}, \
             open file limit {}, {} CPUs",
            Mebibytes(self.available.bytes),
            self.available.source,
            Mebibytes(self.memory_limit),
            Mebibytes(self.message_cache),
            DisplaySize(self.disk_free_limit),
            self.open_files,
            self.processors,
        )
    }
}

/// Displays a byte count rounded down to MiB.
#[derive(derive_more::Display)]
#[display("{} MiB", self.0 >> 20)]
struct Mebibytes(u64);

/// Samples usage in such a way that a hanging disk does not delay the memory alarm.
pub(crate) struct Sampler {
    platform: &'static dyn Platform,
    data_dir: PathBuf,
    /// The last free space that the disk has reported.
    disk_free: Option<u64>,
    query: Option<JoinHandle<io::Result<u64>>>,
}

impl Sampler {
    pub(crate) fn new(platform: &'static dyn Platform, data_dir: PathBuf) -> Self {
        Self { platform, data_dir, disk_free: None, query: None }
    }

    /// Returns the alarms at startup, before clients connect, or none if sampling fails. Blocks.
    pub(crate) fn initial_alarms(&mut self, limits: &ResourceLimits) -> Alarms {
        self.disk_free = self.platform.free_bytes(&self.data_dir).ok();
        let mut monitor = AlarmMonitor::new(limits.memory_limit, limits.disk_free_limit);
        self.usage().ok().and_then(|sample| monitor.update(sample)).unwrap_or_default()
    }

    /// Repeats the last free space if the disk does not respond in time.
    async fn sample(&mut self) -> io::Result<Usage> {
        let query = self.query.get_or_insert_with(|| {
            let (platform, data_dir) = (self.platform, self.data_dir.clone());
            runtime::task::spawn_blocking(move || platform.free_bytes(&data_dir))
        });
        if let Ok(result) = tokio::time::timeout(alarms::MIN_SAMPLE_INTERVAL, query).await {
            self.query = None;
            self.disk_free = Some(result??);
        }
        self.usage()
    }

    fn usage(&self) -> io::Result<Usage> {
        let disk_free = self.disk_free.ok_or(io::ErrorKind::TimedOut)?;
        Ok(Usage { resident: self.platform.resident_bytes()?, disk_free })
    }
}

/// Samples usage periodically and when the limits change, and publishes changes of the alarms.
///
/// Returns when all receivers of `usage` have been dropped. Cancel safe.
pub(crate) async fn run_monitor(
    mut sampler: Sampler,
    mut current_limits: watch::Receiver<ResourceLimits>,
    alarms: watch::Sender<Alarms>,
    usage: watch::Sender<Usage>,
) {
    let mut monitor = AlarmMonitor::default();
    let mut is_first_sample = true;
    let mut failed = false;
    let mut delay = Duration::ZERO;
    loop {
        tokio::select! {
            biased;
            () = tokio::time::sleep(delay) => {}
            Ok(()) = current_limits.changed() => {}
        }
        let limits = current_limits.borrow_and_update().clone();
        monitor.set_limits(limits.memory_limit, limits.disk_free_limit);
        let sample = match sampler.sample().await {
            Ok(sample) => sample,
            Err(error) => {
                if !failed {
                    tracing::warn!(%error, "failed to sample memory and disk usage; alarms are unchanged");
                }
                failed = true;
                delay = alarms::MAX_SAMPLE_INTERVAL;
                continue;
            }
        };
        failed = false;
        if let Some(current) = monitor.update(sample) {
            log_alarm_change(current, sample, &limits);
            alarms.send_replace(current);
        } else if is_first_sample {
            // Clears the initial alarms if the limits or the usage have changed since.
            alarms.send_replace(Alarms::default());
        }
        is_first_sample = false;
        delay = monitor.sample_interval(sample);
        if usage.send(sample).is_err() {
            return;
        }
    }
}

fn log_alarm_change(current: Alarms, sample: Usage, limits: &ResourceLimits) {
    let (resident, free) = (Mebibytes(sample.resident), Mebibytes(sample.disk_free));
    let (limit, free_limit) = (Mebibytes(limits.memory_limit), Mebibytes(limits.disk_free_limit));
    match current.reason() {
        Some(reason) => tracing::warn!(
            reason = reason.label(),
            "publishes that need this node are blocked: resident memory {resident} (limit {limit}), \
             free disk space {free} (limit {free_limit})"
        ),
        None => {
            tracing::info!(
                "resource alarms cleared: resident memory {resident} (limit {limit}), free disk \
                 space {free}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::memory::MemorySource;
    use super::*;

    #[test]
    fn limits_derive_from_available_memory() {
        let config = Config::default();
        let available = AvailableMemory { bytes: 1 << 30, source: MemorySource::CgroupV2 };
        let limits = ResourceLimits::new(&config, available, 1024, 2);
        assert_eq!(limits.memory_limit, 644_245_094);
        assert_eq!(limits.message_cache, 32 << 20);
        let summary = limits.to_string();
        assert!(
            summary.starts_with("available memory 1024 MiB (cgroup), memory limit 614 MiB"),
            "{summary}"
        );

        let small = AvailableMemory { bytes: 100 << 20, source: MemorySource::Host };
        let limits = ResourceLimits::new(&config, small, 1024, 2);
        assert_eq!(limits.message_cache, limits.memory_limit / 8);
    }

    #[tokio::test]
    async fn monitor_raises_alarms_and_stops_without_receivers() {
        let dir = tempfile::tempdir().expect("create temporary directory");
        let mut config = Config::default();
        config.memory.limit = MemoryLimit::Bytes(0);
        let limits = ResourceLimits::detect(&config);
        let mut sampler = Sampler::new(&crate::platform::System, dir.path().to_owned());
        assert!(sampler.initial_alarms(&limits).memory);
        let (alarms, mut changed) = watch::channel(Alarms::default());
        let (usage, mut samples) = watch::channel(Usage::default());
        let (limits, current_limits) = watch::channel(limits);
        let task = tokio::spawn(run_monitor(sampler, current_limits, alarms, usage));
        let raised = *changed.wait_for(|alarms| alarms.memory).await.expect("the alarm is raised");
        assert!(!raised.disk);
        samples.changed().await.expect("usage is sampled");
        assert!(samples.borrow().resident > 1 << 20 && samples.borrow().disk_free > 0);
        config.memory.limit = MemoryLimit::Bytes(u64::MAX);
        limits.send_modify(|limits| limits.set_alarm_thresholds(&config));
        changed.wait_for(|alarms| !alarms.memory).await.expect("the alarm is cleared");
        drop(samples);
        task.await.expect("the monitor stops");
    }
}
