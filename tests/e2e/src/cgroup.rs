//! Limits the CPU time or the memory of a node with a control group, as a container runtime does.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::node::Node;

const ROOT: &str = "/sys/fs/cgroup";
const PERIOD_MICROS: u32 = 100_000;

/// A control group with one node. Removed on drop, so it must outlive the node's process.
#[derive(Debug)]
pub struct Cgroup {
    group: PathBuf,
}

impl Cgroup {
    /// Limits `node` to `percent` of one core, from its next start on.
    ///
    /// # Errors
    /// Returns an error without root, or without the `cpu` controller of cgroup v1 or v2.
    pub fn limit_cpu(node: &mut Node, percent: u32) -> io::Result<Self> {
        let (micros, root) = (PERIOD_MICROS * percent / 100, Path::new(ROOT));
        if is_version_2() {
            Self::create(node, root, "cpu.max", &format!("{micros} {PERIOD_MICROS}"))
        } else {
            Self::create(node, &root.join("cpu"), "cpu.cfs_quota_us", &micros.to_string())
        }
    }

    /// Limits `node` to `bytes` of memory, from its next start on. Its files on a tmpfs count too.
    ///
    /// # Errors
    /// Returns an error without root, or without the `memory` controller of cgroup v1 or v2.
    pub fn limit_memory(node: &mut Node, bytes: u64) -> io::Result<Self> {
        let (limit, root) = (bytes.to_string(), Path::new(ROOT));
        if is_version_2() {
            return Self::create(node, root, "memory.max", &limit);
        }
        // Below the group of this process, its limit still applies. A container may not see that path.
        let (mount, groups) = (root.join("memory"), fs::read_to_string("/proc/self/cgroup")?);
        let own = groups.lines().find_map(|line| Some(mount.join(line.split_once(":memory:/")?.1)));
        let parent = own.filter(|path| path.exists()).unwrap_or(mount);
        Self::create(node, &parent, "memory.limit_in_bytes", &limit)
    }

    fn create(node: &mut Node, parent: &Path, file: &str, limit: &str) -> io::Result<Self> {
        let cgroup = Self { group: parent.join(format!("leveret-{}", node.amqp.port())) };
        fs::create_dir(&cgroup.group)?;
        fs::write(cgroup.group.join(file), limit)?;
        // The process joins the group before the broker sizes its thread pools and buffers.
        let wrapper = node.temp_dir().join("in-cgroup");
        let script = format!(
            "#!/bin/sh\necho $$ > '{}/cgroup.procs' && exec '{}' \"$@\"\n",
            cgroup.group.display(),
            node.binary.display()
        );
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        node.binary = wrapper;
        Ok(cgroup)
    }

    /// Returns the number of periods of 100 ms in which the node ran under a CPU quota, and the
    /// number in which it was throttled.
    pub fn periods(&self) -> (u64, u64) {
        let stat = fs::read_to_string(self.group.join("cpu.stat")).unwrap_or_default();
        let count = |name: &str| {
            stat.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or_default()
        };
        (count("nr_periods "), count("nr_throttled "))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        fs::remove_dir(&self.group).ok();
    }
}

fn is_version_2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}
