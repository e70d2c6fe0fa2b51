//! The format version of a node's data directory, checked by the broker and by offline tools.
//!
//! The version is in the header of the identity file. Only that file's header and checksum lines
//! are the same in all versions; the `cluster` crate defines the rest.

use std::path::{Path, PathBuf};

use crate::atomic_file;
use crate::disk::Disk;

/// Name of the identity file in the data directory.
pub const IDENTITY_FILE: &str = "identity";
/// Name of the second copy of the identity file, which is used if the first is damaged or missing.
pub const IDENTITY_COPY_FILE: &str = "identity.copy";
/// Name of the file that holds disk space for writes that cannot overwrite a file in place.
pub const BALLAST_FILE: &str = "ballast";
/// The text before the version in the first line of the identity file.
pub const HEADER_PREFIX: &str = "leveret identity ";
/// The format version of release 0.3.0. Each [cluster version](model::version) adds one.
pub const OLDEST_FORMAT: u32 = 19;
/// The newest format version that this build reads.
pub const NEWEST_FORMAT: u32 = OLDEST_FORMAT + model::version::LATEST as u32;

/// Returns the [position file](crate::options::Options::position_file) of the journal that is stored
/// under a directory called `name` in `data_dir`.
pub fn position_file(data_dir: &Path, name: impl AsRef<Path>) -> PathBuf {
    data_dir.join("positions").join(name)
}

/// Deletes the ballast file, and returns whether there was one. The node writes it again as soon as
/// there is space. Blocks.
pub fn release_ballast(disk: &dyn Disk, data_dir: &Path) -> bool {
    // Some file systems reuse the space only once the deletion is durable.
    disk.remove(&data_dir.join(BALLAST_FILE)).map(|()| drop(disk.sync_dir(data_dir))).is_ok()
}

const FINALISED: &str = "The upgrade to a newer release has been finalised; start that release";
const UNRELEASED: &str = "To keep the data, start the build that wrote it and run `leveretctl \
    backup FILE`, then start this build on an empty directory and run `leveretctl restore FILE`";

/// The data directory was written in another format version.
#[derive(Debug, thiserror::Error)]
#[error(
    "data_dir {directory} has format version {found}, and this build reads only versions \
     {OLDEST_FORMAT} to {NEWEST_FORMAT}; nothing was changed. {}",
    if *found > NEWEST_FORMAT { FINALISED } else { UNRELEASED }
)]
pub struct UnsupportedVersion {
    directory: PathBuf,
    found: u32,
}

/// Returns the name of the first intact copy of the identity file in `directory`, or
/// [`IDENTITY_FILE`] if neither is intact.
pub fn select_identity_file(disk: &dyn Disk, directory: &Path) -> &'static str {
    let is_intact = |name: &&str| {
        let bytes = atomic_file::peek(disk, directory, name).ok().flatten();
        bytes.is_some_and(|bytes| parse_version(&String::from_utf8_lossy(&bytes)).is_some())
    };
    [IDENTITY_FILE, IDENTITY_COPY_FILE].into_iter().find(is_intact).unwrap_or(IDENTITY_FILE)
}

/// Checks the version in `text`, the contents of the identity file of `directory`.
///
/// # Errors
/// Fails if the file is intact and has a version that this build does not read.
pub fn check_version(directory: &Path, text: &str) -> Result<(), UnsupportedVersion> {
    match parse_version(text) {
        Some(found) if !(OLDEST_FORMAT..=NEWEST_FORMAT).contains(&found) => {
            Err(UnsupportedVersion { directory: directory.to_owned(), found })
        }
        _ => Ok(()),
    }
}

/// Returns the text before the checksum line if the checksum matches.
pub fn verify_checksum(text: &str) -> Option<&str> {
    let (body, checksum) = text.strip_suffix('\n')?.rsplit_once('\n')?;
    let checksum = u32::from_str_radix(checksum.strip_prefix("checksum ")?, 16).ok()?;
    (checksum == crc32fast::hash(format!("{body}\n").as_bytes())).then_some(body)
}

/// Returns the version of an identity file, or `None` if the file is damaged.
pub fn parse_version(text: &str) -> Option<u32> {
    verify_checksum(text)?.lines().next()?.strip_prefix(HEADER_PREFIX)?.parse().ok()
}
