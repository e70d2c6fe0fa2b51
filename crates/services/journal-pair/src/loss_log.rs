//! The file `journal-losses` in the data directory: one line for each loss of journal data after
//! which the node continued to run. The loss is reported until an operator deletes the file,
//! unless the node can tell that other nodes have all the data.

use std::io;
use std::path::Path;

use runtime::disk::{self, Access};

const FILE_NAME: &str = "journal-losses";

/// Logs and durably records that `journal` has lost data. Blocks.
///
/// # Errors
/// If the file cannot be written. The caller must then not continue without the lost data.
pub fn record(data_dir: &Path, journal: &Path, description: &str) -> io::Result<()> {
    let line = format!("journal {} has lost data: {description}", journal.display());
    tracing::error!("{line}; confirmed messages that have no copy on another node may be lost");
    journal::audit::append(&*disk::current(), data_dir, FILE_NAME, &line)
}

/// Durably records that queues have discarded `count` unreadable messages. Blocks.
///
/// # Errors
/// If the file cannot be written.
pub fn record_discards(data_dir: &Path, count: u64) -> io::Result<()> {
    let line = format!("unreadable messages discarded: {count}; the node's log names the queues");
    journal::audit::append(&*disk::current(), data_dir, FILE_NAME, &line)
}

/// Deletes the file if it lists nothing but the latest loss, which the caller knows to be
/// repairable. Returns whether it did. Blocks.
///
/// # Errors
/// If the file is missing, or cannot be read or deleted.
pub fn withdraw_only_entry(data_dir: &Path) -> io::Result<bool> {
    let (disk, path) = (disk::current(), data_dir.join(FILE_NAME));
    let file = disk.open(&path, Access::Read)?;
    let mut bytes = vec![0; usize::try_from(file.length()?).map_err(io::Error::other)?];
    let is_complete = file.read_at(&mut bytes, 0)? == bytes.len();
    if !is_complete || String::from_utf8_lossy(&bytes).lines().count() != 1 {
        return Ok(false);
    }
    disk.remove(&path)?;
    disk.sync_dir(data_dir).map(|()| true)
}

/// Returns the text for logs and health checks if there is an unacknowledged loss.
pub fn unacknowledged(data_dir: &Path) -> Option<String> {
    let path = data_dir.join(FILE_NAME);
    disk::current().exists(&path).then(|| {
        format!(
            "a journal on this node has lost data; see {}, and delete that file to acknowledge \
             the loss",
            path.display()
        )
    })
}
