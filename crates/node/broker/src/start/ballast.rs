//! A file that holds disk space for a start that cannot do with overwriting files in place.
//!
//! Such a start records a data loss, recreates a file or runs on a copy-on-write file system.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use journal::data_dir::{BALLAST_FILE, release_ballast};
use journal::disk::{self, Access, Disk};

const BYTES: u64 = 2 << 20;
/// The file grows in steps of this size, and leaves at least as much for other small files.
const BLOCK_BYTES: u64 = 128 << 10;
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// Deletes the file if the disk lacks the space for a start. Blocks.
pub(super) fn release_if_needed(disk: &dyn Disk, directory: &Path) {
    if disk.free_bytes(directory).is_ok_and(|free| free < BYTES) && release_ballast(disk, directory)
    {
        tracing::warn!("the disk is full; deleted the ballast file in order to start");
    }
}

/// Takes space back as soon as there is any, so that the node can start repeatedly. Runs until it is cancelled.
pub(super) async fn maintain(directory: PathBuf) {
    loop {
        let directory = directory.clone();
        drop(runtime::task::spawn_blocking(move || restore(&*disk::current(), &directory)).await);
        tokio::time::sleep(RESTORE_INTERVAL).await;
    }
}

/// Grows the file as far as the free space allows. Blocks.
fn restore(disk: &dyn Disk, directory: &Path) {
    let path = directory.join(BALLAST_FILE);
    let write = || -> io::Result<()> {
        let existing = disk.open(&path, Access::Write).ok();
        let length = existing.as_ref().map_or(Ok(0), |file| file.length())?;
        if length >= BYTES {
            return Ok(());
        }
        let blocks = (disk.free_bytes(directory)? / BLOCK_BYTES).saturating_sub(1);
        if blocks == 0 {
            return Ok(());
        }
        // Random data, because a file system may compress zeros.
        let (file, mut block) =
            (existing.map_or_else(|| disk.create(&path), Ok)?, vec![0_u8; 128 << 10]);
        rand::fill(&mut block[..]);
        let end = BYTES.min(length.saturating_add(blocks * BLOCK_BYTES));
        (length..end).step_by(block.len()).try_for_each(|offset| file.write_at(&block, offset))?;
        file.sync()?;
        disk.sync_dir(directory)
    };
    if let Err(error) = write() {
        tracing::warn!(
            file = %path.display(), %error,
            "failed to write the ballast file; the node may be unable to start on a full disk"
        );
    }
}

#[cfg(test)]
mod tests {
    use journal::sim::SimDisk;

    use super::*;

    #[test]
    fn space_is_given_up_on_a_full_disk_and_taken_back_later() {
        let (disk, directory) = (SimDisk::new(0), Path::new("/data"));
        disk.create_dir(directory).unwrap();
        restore(&disk, directory);
        disk.crash();
        release_if_needed(&disk, directory);
        assert_eq!(disk.used_bytes(), BYTES, "a start with enough space keeps the file");

        disk.set_capacity(BYTES);
        release_if_needed(&disk, directory);
        assert_eq!(disk.free_bytes(directory).unwrap(), BYTES);
        restore(&disk, directory);
        assert_eq!(disk.free_bytes(directory).unwrap(), BLOCK_BYTES, "the next start has the rest");

        disk.set_capacity(2 * BYTES);
        restore(&disk, directory);
        disk.truncate(&directory.join(BALLAST_FILE), 0);
        restore(&disk, directory);
        assert_eq!(disk.used_bytes(), BYTES, "an incomplete file is completed");
    }
}
