//! The file system interface of the journal.

pub use runtime::disk::*;

pub(crate) mod tolerant;
