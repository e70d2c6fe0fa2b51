//! Reads process resource usage from `/proc`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

/// Resource usage summed over one or more processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// User and system time of all threads in microseconds, with 10 ms resolution.
    pub cpu_us: u64,
    /// Resident memory in bytes.
    pub rss: u64,
    /// The highest resident memory sampled during the run, in bytes.
    pub rss_peak: u64,
    /// Voluntary context switches of all live threads.
    pub voluntary_switches: u64,
}

/// `/proc` reports times in `USER_HZ` ticks, regardless of the kernel's timer frequency.
const TICK_US: u64 = 10_000;

const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

impl ResourceUsage {
    /// Reads the usage of `pids` since they started. The peak is the current resident memory.
    pub fn sample(pids: &[u32]) -> Result<Self> {
        let rss = resident_bytes(pids);
        let mut sum = Self { rss, rss_peak: rss, ..Self::default() };
        for pid in pids {
            sum.cpu_us += parse_cpu_us(&read(format!("/proc/{pid}/stat")))
                .with_context(|| format!("cannot read /proc/{pid}: no such process?"))?;
            sum.voluntary_switches += count_voluntary_switches(*pid);
        }
        Ok(sum)
    }
}

/// Measures the usage of some processes over a period.
#[derive(Debug)]
pub struct UsageMeter {
    pids: Vec<u32>,
    initial: ResourceUsage,
    rss_peak: u64,
    sampled_at: Instant,
}

impl UsageMeter {
    pub fn start(pids: &[u32]) -> Result<Self> {
        let initial = ResourceUsage::sample(pids)?;
        Ok(Self { pids: pids.to_vec(), initial, rss_peak: initial.rss, sampled_at: Instant::now() })
    }

    /// Samples resident memory if due. The kernel's own peak covers the life of the process.
    pub fn poll(&mut self) {
        if self.sampled_at.elapsed() >= MEMORY_SAMPLE_INTERVAL {
            self.rss_peak = self.rss_peak.max(resident_bytes(&self.pids));
            self.sampled_at = Instant::now();
        }
    }

    /// Returns the usage since the start, or `None` if there are no processes or one has exited.
    pub fn finish(self) -> Option<ResourceUsage> {
        let (now, initial) = (ResourceUsage::sample(&self.pids).ok()?, self.initial);
        (!self.pids.is_empty()).then_some(ResourceUsage {
            cpu_us: now.cpu_us.saturating_sub(initial.cpu_us),
            rss: now.rss,
            rss_peak: self.rss_peak.max(now.rss),
            voluntary_switches: now.voluntary_switches.saturating_sub(initial.voluntary_switches),
        })
    }
}

/// Bytes written to the machine's block devices since boot, by all processes.
///
/// `write_bytes` in `/proc/PID/io` is no substitute: it counts a whole large folio each time a
/// small write dirties it.
pub fn device_bytes_written() -> u64 {
    let Ok(devices) = std::fs::read_dir("/sys/block") else { return 0 };
    let sectors = devices
        .flatten()
        // Loop, RAID and device-mapper devices have no such link and would count writes twice.
        .filter(|device| device.path().join("device").exists())
        .filter_map(|device| {
            read(device.path().join("stat")).split_whitespace().nth(6)?.parse::<u64>().ok()
        });
    sectors.sum::<u64>() * 512
}

fn read(path: impl AsRef<std::path::Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn resident_bytes(pids: &[u32]) -> u64 {
    let kib = |pid| parse_field(&read(format!("/proc/{pid}/status")), "VmRSS:");
    pids.iter().filter_map(kib).sum::<u64>() * 1024
}

/// Sums fields 14 and 15 of `/proc/PID/stat`. The name in field 2 may contain spaces and
/// parentheses.
fn parse_cpu_us(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) * TICK_US)
}

fn parse_field(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_whitespace().next()?.parse().ok()
}

fn count_voluntary_switches(pid: u32) -> u64 {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    let statuses = threads.flatten().map(|thread| read(thread.path().join("status")));
    statuses.filter_map(|status| parse_field(&status, "voluntary_ctxt_switches:")).sum()
}

/// Describes the host's CPU, memory, kernel and load as label-value pairs.
pub fn host_info() -> Vec<(&'static str, String)> {
    let cpu = read("/proc/cpuinfo");
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or("unknown");
    let model = model.trim_start_matches(['\t', ' ', ':']).to_owned();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let memory = parse_field(&read("/proc/meminfo"), "MemTotal:").unwrap_or_default();
    let load = read("/proc/loadavg");
    let load: Vec<&str> = load.split_whitespace().take(3).collect();
    vec![
        ("processor", format!("{model}, {cores} cores")),
        ("memory", format!("{:.1} GiB", memory as f64 / 1_048_576.0)),
        ("kernel", read("/proc/sys/kernel/osrelease").trim().to_owned()),
        ("load average before the runs", load.join(" ")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_parenthesis_in_name() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 1 2 3 4 150 50 0 0 20 0 9 0 100 1 2";
        assert_eq!(parse_cpu_us(stat), Some(2_000_000));
        assert_eq!(parse_cpu_us(""), None);
    }

    #[test]
    fn parses_status_fields() {
        let status = "Name:\tx\nVmHWM:\t   2048 kB\nvoluntary_ctxt_switches:\t5\n";
        assert_eq!(parse_field(status, "VmHWM:"), Some(2048));
        assert_eq!(parse_field(status, "voluntary_ctxt_switches:"), Some(5));
        assert_eq!(parse_field(status, "VmRSS:"), None);
    }

    #[test]
    fn the_peak_excludes_memory_freed_before_the_start() {
        drop(std::hint::black_box(vec![1_u8; 256 << 20]));
        let usage = UsageMeter::start(&[std::process::id()]).unwrap().finish().unwrap();
        assert!((1..256 << 20).contains(&usage.rss_peak), "{usage:?}");
    }

    #[test]
    fn a_missing_process_is_an_error() {
        let error = ResourceUsage::sample(&[u32::MAX]).unwrap_err();
        assert_eq!(error.to_string(), "cannot read /proc/4294967295: no such process?");
    }
}
