//! Samples the current resource usage of the process.

use std::time::Duration;
use std::{fs, io};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

/// A sample of memory and disk usage, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory of this process.
    pub resident: u64,
    /// Space available to unprivileged processes on the data directory's file system.
    pub disk_free: u64,
}

/// Reads the resident memory of this process from `/proc/self/statm`. The pages of its executable
/// are not counted, because the kernel can drop them.
pub fn resident_bytes() -> io::Result<u64> {
    let text = fs::read_to_string("/proc/self/statm")?;
    let field = |number| {
        let pages = text.split_whitespace().nth(number).and_then(|pages| pages.parse::<u64>().ok());
        pages.ok_or_else(|| io::Error::other("failed to parse /proc/self/statm"))
    };
    Ok(field(1)?.saturating_sub(field(2)?) * rustix::param::page_size() as u64)
}

/// The user and system CPU time of all threads of this process.
pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Counts the open file descriptors. Since Linux 6.2, that is the size of their directory.
pub fn open_files() -> u64 {
    let size = fs::metadata("/proc/self/fd").map_or(0, |directory| directory.len());
    if size > 0 { size } else { fs::read_dir("/proc/self/fd").map_or(0, |it| it.count() as u64) }
}

/// Raises the soft limit on open files to the hard limit and returns the limit in effect.
///
/// Every connection and journal segment needs a descriptor, so the usual default of 1024 is too
/// low.
pub fn raise_open_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let current = if setrlimit(Resource::Nofile, raised).is_ok() { raised } else { limit };
    current.current.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_open_files_and_raises_limit() {
        assert!(raise_open_file_limit() >= 3);
        assert!(open_files() >= 3);
    }
}
