//! The *cluster version*, which says what nodes may store and send (`docs/design/formats.md`).
//!
//! It is part of the metadata, and an operator raises it once every node supports the new one. Until
//! then a newer release writes only what the older one reads, so that an upgrade can be undone.

/// The version of a cluster that has never raised it.
pub const INITIAL: u8 = 1;

/// The version that release 0.5.0 adds.
pub const V2: u8 = 2;

/// The newest version that this build supports.
pub const LATEST: u8 = V2;

/// The feature flag that stands for each version, from [`INITIAL`] on.
pub const FEATURE_FLAGS: [&str; LATEST as usize] = ["leveret_0.4.0", "leveret_0.5.0"];

/// Describes data of a `version` that this build does not support.
pub fn too_new(version: u8) -> String {
    format!(
        "it needs cluster version {version}, but this release supports at most {LATEST}; use the \
         newer release"
    )
}
