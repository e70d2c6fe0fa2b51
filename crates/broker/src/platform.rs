//! The parts of the host that only the broker uses. Clocks, files and sockets are in [`runtime`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use metadata::store::{KvStore, StoreError};

use crate::config::Config;
use crate::limits::ResourceLimits;
use crate::limits::usage::Usage;
use crate::rocksdb_store::RocksDbStore;

/// Provides the key-value store and resource measurements. The simulation has its own.
pub trait Platform: Sync {
    /// Opens or creates the key-value store in `directory`. Blocks.
    fn open_store(&self, directory: &Path) -> Result<Arc<dyn KvStore>, StoreError>;

    fn resource_limits(&self, config: &Config) -> ResourceLimits;

    fn sample_usage(&self, data_dir: &Path) -> io::Result<Usage>;

    /// Whether the control socket can be opened.
    fn has_unix_sockets(&self) -> bool;
}

/// RocksDB and the operating system.
#[derive(Debug)]
pub struct System;

impl Platform for System {
    fn open_store(&self, directory: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(RocksDbStore::open(directory)?))
    }

    fn resource_limits(&self, config: &Config) -> ResourceLimits {
        ResourceLimits::detect(config)
    }

    fn sample_usage(&self, data_dir: &Path) -> io::Result<Usage> {
        Usage::sample(data_dir)
    }

    fn has_unix_sockets(&self) -> bool {
        true
    }
}
