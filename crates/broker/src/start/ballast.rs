//! A file that holds disk space for the next start, which writes the identity and opens RocksDB.
//!
//! Without it, a node on a full disk could not start, and so could not deliver the messages that
//! fill the disk.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use journal::disk::{self, Access, Disk};

const FILE: &str = "ballast";
/// Twice the write buffer of the metadata store, which RocksDB may flush when it opens.
const BYTES: u64 = 2 << 20;
const RESTORE_INTERVAL: Duration = Duration::from_secs(5);

/// Deletes the file if the disk lacks the space for a start. Blocks.
pub(super) fn release_if_needed(disk: &dyn Disk, directory: &Path) {
    if disk.free_bytes(directory).is_ok_and(|free| free < BYTES)
        && disk.remove(&directory.join(FILE)).is_ok()
    {
        tracing::warn!("the disk is full; deleted the ballast file in order to start");
        // Some file systems reuse the space only once the deletion is durable.
        drop(disk.sync_dir(directory));
    }
}

/// Creates the file whenever it is missing and there is space. Runs until it is cancelled.
pub(super) async fn maintain(directory: PathBuf) {
    loop {
        let directory = directory.clone();
        drop(runtime::task::spawn_blocking(move || restore(&*disk::current(), &directory)).await);
        tokio::time::sleep(RESTORE_INTERVAL).await;
    }
}

/// Creates the file, unless it exists or the disk is almost full. Blocks.
fn restore(disk: &dyn Disk, directory: &Path) {
    let path = directory.join(FILE);
    let write = || -> io::Result<()> {
        let length = disk.open(&path, Access::Read).and_then(|file| file.length());
        if length.is_ok_and(|length| length >= BYTES) || disk.free_bytes(directory)? < 2 * BYTES {
            return Ok(());
        }
        // Random data, because a file system may compress zeros.
        let (file, mut block) = (disk.create(&path)?, vec![0_u8; 128 << 10]);
        rand::fill(&mut block[..]);
        (0..BYTES).step_by(block.len()).try_for_each(|offset| file.write_at(&block, offset))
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
        release_if_needed(&disk, directory);
        assert_eq!(disk.used_bytes(), BYTES, "a start with enough space keeps the file");

        disk.set_capacity(BYTES);
        release_if_needed(&disk, directory);
        restore(&disk, directory);
        assert_eq!(disk.free_bytes(directory).unwrap(), BYTES);

        disk.set_capacity(2 * BYTES);
        restore(&disk, directory);
        disk.truncate(&directory.join(FILE), 0);
        restore(&disk, directory);
        assert_eq!(disk.used_bytes(), BYTES, "an incomplete file is replaced");
    }
}
