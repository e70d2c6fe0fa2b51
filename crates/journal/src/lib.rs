//! A durable, append-only, segmented log with group commit.
//!
//! The journal stores opaque payloads, keyed by stream and sequence number, until they are
//! released. Each instance owns one directory. A single writer thread takes all pending operations,
//! writes them as a batch, syncs once and then advances the durable watermark.
//!
//! The modules are declared in reading order. `docs/journal-format.md` describes the on-disk
//! format.

#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_possible_wrap,
    reason = "segment offsets and lengths are below 1 GiB, record metadata is at most 24 bytes, and \
         the other casts extract bit fields; values that can be larger use try_from"
)]

// Public API.
pub mod options;

pub mod op;

pub mod listener;

pub mod error;

pub mod stats;

pub mod journal;

pub mod handle;

// Write and read paths.
mod submit_queue;

mod writer;

mod blocked_bulk;

mod blocked_reserved;

mod release_batch;

mod index;

mod read;

// On-disk format and recovery.
mod format;

mod scan;

pub mod recovery;

pub mod loss;

// File management.
mod manifest;

mod segment_worker;

pub mod disk;

pub mod atomic_file;

pub mod audit;

// For tools, tests and simulations.
pub mod inspect;

pub mod inline;

pub mod sim;

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;

#[cfg(test)]
mod tests;
