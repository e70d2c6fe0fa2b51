//! Limits the CPU time of a node with a control group, as a container runtime does.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::node::Node;

const PERIOD_MICROS: u32 = 100_000;

/// A control group with a CPU quota. Removed on drop, so it must outlive the node's process.
#[derive(Debug)]
pub struct CpuQuota {
    group: PathBuf,
}

impl CpuQuota {
    /// Limits `node` to `percent` of one core, from its next start on.
    ///
    /// # Errors
    /// Returns an error without root, or without the `cpu` controller of cgroup v1 or v2.
    pub fn apply(node: &mut Node, percent: u32) -> io::Result<Self> {
        let micros = PERIOD_MICROS * percent / 100;
        let root = Path::new("/sys/fs/cgroup");
        let (parent, file, limit) = if root.join("cgroup.controllers").exists() {
            (root.to_owned(), "cpu.max", format!("{micros} {PERIOD_MICROS}"))
        } else {
            (root.join("cpu"), "cpu.cfs_quota_us", micros.to_string())
        };
        let quota = Self { group: parent.join(format!("leveret-{}", node.amqp.port())) };
        fs::create_dir(&quota.group)?;
        fs::write(quota.group.join(file), limit)?;
        // The process joins the group before the broker sizes its thread pools.
        let wrapper = node.temp_dir().join("with-cpu-quota");
        let script = format!(
            "#!/bin/sh\necho $$ > '{}/cgroup.procs' && exec '{}' \"$@\"\n",
            quota.group.display(),
            node.binary.display()
        );
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        node.binary = wrapper;
        Ok(quota)
    }

    /// Returns the number of periods of 100 ms in which the node ran under the quota, and the
    /// number in which it was throttled.
    pub fn periods(&self) -> (u64, u64) {
        let stat = fs::read_to_string(self.group.join("cpu.stat")).unwrap_or_default();
        let count = |name: &str| {
            stat.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or_default()
        };
        (count("nr_periods "), count("nr_throttled "))
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        fs::remove_dir(&self.group).ok();
    }
}
