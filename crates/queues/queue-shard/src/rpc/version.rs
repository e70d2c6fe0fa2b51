//! Versions of the quorum queue state machine, which define the meaning of entries and snapshots.
//!
//! A group follows the [cluster version](model::version) through its own log, so that all replicas
//! change behaviour at the same index. Its *effective version* starts at [`INITIAL`], and the leader
//! raises it with the first entry after the cluster version has changed.
//!
//! Entries and snapshots start with their version. A replica that encounters an unsupported one logs
//! an error, stops and produces no snapshots. It resumes after its node is upgraded.

use model::DecodeError;
pub use model::version::{INITIAL, LATEST};

/// The reason a log entry or snapshot cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error(
        "queue state machine version {found} is required, but this node supports at most \
         {max_version}"
    )]
    UnsupportedVersion { found: u8, max_version: u8 },
}

impl From<bytes::TryGetError> for FormatError {
    fn from(error: bytes::TryGetError) -> Self {
        Self::Malformed(error.into())
    }
}

/// Checks that the version `found` is supported, and returns it.
///
/// # Errors
/// Returns an error if `found` is 0 or exceeds `max_version`.
pub fn check(found: u8, max_version: u8) -> Result<u8, FormatError> {
    match found {
        0 => Err(DecodeError("invalid version 0").into()),
        found if found > max_version => Err(FormatError::UnsupportedVersion { found, max_version }),
        found => Ok(found),
    }
}
