//! Versions of the quorum queue state machine, which define the meaning of entries and snapshots.
//!
//! ```text
//!   version supported by each node       2      2      1
//!   effective version of the group       1 ───────────────────────▶ 1
//!   after the third node is upgraded     2      2      2
//!   the leader commits Version(2)        1 ────────┤ 2 ───────────▶ 2
//! ```
//!
//! The effective version is part of the replicated state. It starts at [`INITIAL`] and is increased
//! by a log entry, so that all replicas change behaviour at the same index. The leader proposes the
//! upgrade once every member has announced that it supports it.
//!
//! Entries and snapshots start with their version. A replica that encounters an unsupported one
//! (its node was downgraded, or joined with an older release) logs an error, stops and produces no
//! snapshots. It resumes after its node is upgraded.

use model::DecodeError;

/// The version of a new group.
pub const INITIAL: u8 = 1;

/// The newest version that this node supports.
pub const LATEST: u8 = 1;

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
