//! Tests of the journal as a whole.

mod basics;
mod crash;
mod disk_full;
mod failed_syncs;
mod faults;
mod golden;
mod losses;
mod open_errors;
mod scrub;
mod summaries;
mod support;
mod threads;
