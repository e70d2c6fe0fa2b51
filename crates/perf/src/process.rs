//! Reads process resource usage from `/proc`.

use std::ops::Sub;

use serde::Serialize;

/// Resource usage summed over one or more processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct ResourceUsage {
    /// User and system time of all threads in microseconds, with 10 ms resolution.
    pub cpu_us: u64,
    /// Resident memory in bytes.
    pub rss: u64,
    /// Peak resident memory in bytes.
    pub rss_peak: u64,
    /// Voluntary context switches of all live threads.
    pub voluntary_switches: u64,
    /// Bytes written to storage, or 0 if `/proc/PID/io` is unreadable.
    pub disk_bytes: u64,
}

/// `/proc` reports times in `USER_HZ` ticks, regardless of the kernel's timer frequency.
const TICK_US: u64 = 10_000;

impl ResourceUsage {
    /// Reads the current usage of `pids`.
    pub fn sample(pids: &[u32]) -> Result<Self, String> {
        let mut sum = Self::default();
        for pid in pids {
            let sample = Self::from_proc(&pid.to_string())
                .ok_or_else(|| format!("cannot read /proc/{pid}: no such process?"))?;
            sum.cpu_us += sample.cpu_us;
            sum.rss += sample.rss;
            sum.rss_peak += sample.rss_peak;
            sum.voluntary_switches += sample.voluntary_switches;
            sum.disk_bytes += sample.disk_bytes;
        }
        Ok(sum)
    }

    pub fn current_process() -> Self {
        Self::from_proc("self").unwrap_or_default()
    }

    fn from_proc(pid: &str) -> Option<Self> {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        let cpu_us = parse_cpu_us(&read("stat")?)?;
        let status = read("status")?;
        let kib = |key| parse_field(&status, key).map_or(0, |kib| kib * 1024);
        let io = read("io").unwrap_or_default();
        let count = |key| parse_field(&io, key).unwrap_or_default();
        Some(Self {
            cpu_us,
            rss: kib("VmRSS:"),
            rss_peak: kib("VmHWM:"),
            voluntary_switches: count_voluntary_switches(pid),
            disk_bytes: count("write_bytes:"),
        })
    }
}

/// Subtracts the counters and keeps the memory values of the later sample.
impl Sub for ResourceUsage {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            cpu_us: self.cpu_us.saturating_sub(before.cpu_us),
            voluntary_switches: self.voluntary_switches.saturating_sub(before.voluntary_switches),
            disk_bytes: self.disk_bytes.saturating_sub(before.disk_bytes),
            ..self
        }
    }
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

fn count_voluntary_switches(pid: &str) -> u64 {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    threads
        .flatten()
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
        .filter_map(|status| parse_field(&status, "voluntary_ctxt_switches:"))
        .sum()
}

/// Describes the host's CPU, memory, kernel and load as label-value pairs.
pub fn host_info() -> Vec<(&'static str, String)> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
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
    fn a_missing_process_is_an_error() {
        let error = ResourceUsage::sample(&[u32::MAX]).unwrap_err();
        assert_eq!(error, "cannot read /proc/4294967295: no such process?");
    }
}
