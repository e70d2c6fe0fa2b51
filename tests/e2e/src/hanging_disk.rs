//! Simulates a hung disk with `fsfreeze`. While the file system is frozen, reads succeed and writes
//! block without an error.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// Apparent size of the sparse image.
const IMAGE_BYTES: u64 = 2 << 30;

/// A loop-mounted ext4 file system that can be frozen. Thawed and unmounted on drop.
#[derive(Debug)]
pub struct HangingDisk {
    temp_dir: TempDir,
}

impl HangingDisk {
    /// Creates and mounts the file system.
    ///
    /// # Errors
    /// Returns an error if a step fails. Mounting requires root and a loop device.
    pub fn new() -> Result<Self, String> {
        Self::create(&std::env::temp_dir(), |file| file.set_len(IMAGE_BYTES))
    }

    /// Like [`Self::new`], with an image of `bytes` in `directory`. This process writes all of it, so
    /// an image in memory does not count against the cgroup of a node.
    pub fn allocated_in(directory: &Path, bytes: u64) -> Result<Self, String> {
        Self::create(directory, |mut file| {
            io::copy(&mut io::repeat(0).take(bytes), &mut file).map(drop)
        })
    }

    fn create(
        directory: &Path,
        extend: impl FnOnce(File) -> io::Result<()>,
    ) -> Result<Self, String> {
        let temp_dir = TempDir::new_in(directory).map_err(|error| error.to_string())?;
        let disk = Self { temp_dir };
        let image = disk.temp_dir.path().join("image");
        let created = File::create(&image).and_then(extend);
        created
            .and_then(|()| fs::create_dir(disk.mount_point()))
            .map_err(|error| error.to_string())?;
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0", "-E", "nodiscard"])
            .arg(&image))?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(disk.mount_point()))?;
        Ok(disk)
    }

    /// Returns a path on this file system for a node's data.
    pub fn data_dir(&self) -> PathBuf {
        self.mount_point().join("data")
    }

    /// Blocks all writes.
    ///
    /// # Panics
    /// Panics if `fsfreeze` fails.
    pub fn freeze(&self) {
        run(Command::new("fsfreeze").arg("-f").arg(self.mount_point()))
            .expect("freeze file system");
    }

    /// Unblocks writes.
    ///
    /// # Panics
    /// Panics if `fsfreeze` fails.
    pub fn thaw(&self) {
        run(Command::new("fsfreeze").arg("-u").arg(self.mount_point())).expect("thaw file system");
    }

    fn mount_point(&self) -> PathBuf {
        self.temp_dir.path().join("mount")
    }
}

impl Drop for HangingDisk {
    fn drop(&mut self) {
        // These fail harmlessly if the disk is not frozen or not mounted. Unmount lazily, because
        // processes may still be using it.
        let _not_frozen = run(Command::new("fsfreeze").arg("-u").arg(self.mount_point()));
        let _not_mounted = run(Command::new("umount").arg("-l").arg(self.mount_point()));
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let name = Path::new(command.get_program()).display().to_string();
    let output = command.output().map_err(|error| format!("{name}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
