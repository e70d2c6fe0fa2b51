//! Append-only text log of operator actions.

use std::io;
use std::path::Path;

use crate::disk::{Access, Disk};

/// Durably appends `line`, prefixed with the Unix time in seconds. Blocks on disk I/O.
///
/// # Errors
/// Returns an error if the line cannot be written. The caller must then abandon the audited action.
pub fn append(disk: &dyn Disk, dir: &Path, name: &str, line: &str) -> io::Result<()> {
    let now = runtime::clock::system_time_ms() / 1000;
    let path = dir.join(name);
    let file = match disk.open(&path, Access::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&path)?,
        opened => opened?,
    };
    file.write_at(format!("{now} {line}\n").as_bytes(), file.length()?)?;
    file.sync()?;
    disk.sync_dir(dir)
}
