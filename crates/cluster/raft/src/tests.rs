//! Crate-level tests. Unit tests of pure logic are next to the code.

mod support;

mod codec;

mod log;

mod storage_suite;

mod snapshot_transfer;

mod cluster;

mod supervision;

mod hibernation;

mod session;

mod bootstrap;

mod maintenance;

mod real_journal;

mod offline;
