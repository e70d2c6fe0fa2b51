//! Detects the available memory: the cgroup limit if there is one, otherwise the host's memory.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

/// The memory available to this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AvailableMemory {
    pub bytes: u64,
    pub source: MemorySource,
}

/// The source of an [`AvailableMemory`] value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemorySource {
    /// `MemTotal` in `/proc/meminfo`.
    Host,
    /// `memory.limit_in_bytes` of cgroup version 1.
    CgroupV1,
    /// `memory.max` of cgroup version 2.
    CgroupV2,
    /// A conservative default, used if detection fails.
    Fallback,
}

impl fmt::Display for MemorySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Host => "host",
            Self::CgroupV1 | Self::CgroupV2 => "cgroup",
            Self::Fallback => "assumed",
        })
    }
}

/// Assumed if neither `/proc` nor a cgroup can be read.
const FALLBACK_BYTES: u64 = 1 << 30;

/// Reads `/proc` and `/sys/fs/cgroup` under `root`, which is `/` except in tests.
pub fn detect(root: &Path) -> AvailableMemory {
    let host = match host_memory(root) {
        Some(bytes) => AvailableMemory { bytes, source: MemorySource::Host },
        None => AvailableMemory { bytes: FALLBACK_BYTES, source: MemorySource::Fallback },
    };
    // A cgroup limit can exceed the host's memory; cgroup v1 reports "unlimited" as a huge number.
    cgroup_limit(root).filter(|cgroup| cgroup.bytes < host.bytes).unwrap_or(host)
}

fn host_memory(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the smallest memory limit of this process's cgroup and its ancestors.
fn cgroup_limit(root: &Path) -> Option<AvailableMemory> {
    let text = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    text.lines()
        .filter_map(|line| {
            // HIERARCHY:CONTROLLERS:PATH; version 2 has no controllers here.
            let (_, rest) = line.split_once(':')?;
            let (controllers, path) = rest.split_once(':')?;
            let (mount, file, source) = if controllers.is_empty() {
                ("sys/fs/cgroup", "memory.max", MemorySource::CgroupV2)
            } else if controllers.split(',').any(|controller| controller == "memory") {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes", MemorySource::CgroupV1)
            } else {
                return None;
            };
            let bytes = min_limit_on_path(&root.join(mount), path, file)?;
            Some(AvailableMemory { bytes, source })
        })
        .min_by_key(|available| available.bytes)
}

fn min_limit_on_path(mount: &Path, path: &str, file: &str) -> Option<u64> {
    let mut dirs = vec![mount.to_owned()];
    for part in path.split('/').filter(|part| !part.is_empty()) {
        let child: PathBuf = dirs[dirs.len() - 1].join(part);
        dirs.push(child);
    }
    // In a container the path may be the host's while the mount shows only a subtree, so missing
    // directories are skipped. "max" does not parse as a number and thus means no limit.
    dirs.iter().filter_map(|dir| fs::read_to_string(dir.join(file)).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates `files` in a temporary root and checks the detected memory.
    fn check(files: &[(&str, &str)], bytes: u64, source: MemorySource) {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(detect(root.path()), AvailableMemory { bytes, source });
    }

    const MEMINFO: (&str, &str) = ("proc/meminfo", "MemTotal:       8388608 kB\nMemFree: 1 kB\n");
    const HOST_BYTES: u64 = 8 << 30;

    #[test]
    fn uses_host_memory_without_cgroup() {
        check(&[MEMINFO], HOST_BYTES, MemorySource::Host);
        check(&[], FALLBACK_BYTES, MemorySource::Fallback);
        check(&[("proc/meminfo", "nonsense")], FALLBACK_BYTES, MemorySource::Fallback);
    }

    #[test]
    fn cgroup_v2_uses_smallest_ancestor_limit() {
        let self_cgroup = ("proc/self/cgroup", "0::/system.slice/leveret.service\n");
        let base = "sys/fs/cgroup/system.slice";
        check(
            &[
                MEMINFO,
                self_cgroup,
                (&format!("{base}/memory.max"), "1073741824\n"),
                (&format!("{base}/leveret.service/memory.max"), "max\n"),
            ],
            1 << 30,
            MemorySource::CgroupV2,
        );
        check(&[MEMINFO, self_cgroup], HOST_BYTES, MemorySource::Host);
        let namespace = ("proc/self/cgroup", "0::/\n");
        check(
            &[MEMINFO, namespace, ("sys/fs/cgroup/memory.max", "536870912\n")],
            512 << 20,
            MemorySource::CgroupV2,
        );
    }

    #[test]
    fn cgroup_v1_treats_huge_limit_as_unlimited() {
        let self_cgroup = ("proc/self/cgroup", "5:cpu,cpuacct:/a\n4:memory:/docker/abc\n");
        let unlimited = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        check(&[MEMINFO, self_cgroup, unlimited], HOST_BYTES, MemorySource::Host);
        let limited = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456\n");
        check(&[MEMINFO, self_cgroup, limited], 256 << 20, MemorySource::CgroupV1);
    }
}
