//! A durable, append-only, segmented log with group commit.
//!
//! The journal stores opaque payloads, keyed by keyspace and sequence number, until they are
//! released. Each instance owns one directory. A single writer thread takes all pending operations,
//! writes them as a batch, syncs once and then advances the durable watermark.
//!
//! Start reading at [`journal`] and [`op`]. `FORMAT.md` describes the on-disk format.

#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_possible_wrap,
    reason = "segment offsets and lengths are below 1 GiB, record metadata is at most 24 bytes, and \
         the other casts extract bit fields; values that can be larger use try_from"
)]

// Public API.
pub mod error;
pub mod handle;
pub mod journal;
pub mod listener;
pub mod op;
pub mod options;
pub mod read_only;
pub mod size;
pub mod stats;

// Write and read paths.
mod blocked_puts;
mod blocked_reserved;
mod index;
mod read;
mod release_batch;
mod submit_queue;
mod table;
mod writer;

// On-disk format and recovery.
pub mod data_dir;
mod format;
pub mod loss;
pub mod recovery;
mod scan;
mod summary;

// File management.
pub mod atomic_file;
pub mod audit;
pub mod disk;
mod manifest;
pub mod position;
mod scrub;
mod segment_worker;

// For tools, tests and simulations.
pub mod inline;
pub mod inspect;
pub mod sim;

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;

#[cfg(test)]
mod tests;
