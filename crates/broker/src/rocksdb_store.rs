//! The RocksDB implementation of [`KvStore`]. Holds the applied metadata and the
//! sequence number up to which each queue had delivered at a clean shutdown.

use std::path::Path;

use metadata::store::{KvStore, ScanVisitor, StoreError, WriteOp};

/// A RocksDB store. Its unsynced write-ahead log makes batches atomic and survives a process crash.
/// Writes lost to a power failure are replayed from the journal.
#[derive(Debug)]
pub struct RocksDbStore {
    db: rocksdb::DB,
}

impl RocksDbStore {
    /// Opens or creates the store in a dedicated directory and locks the directory against other
    /// processes. This call blocks.
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.set_compression_type(rocksdb::DBCompressionType::None);
        // The metadata is small: 10,000 queues take a few megabytes.
        options.set_write_buffer_size(1 << 20);
        options.set_max_write_buffer_number(2);
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_open_files(64);
        options.set_max_background_jobs(2);
        options.set_max_total_wal_size(16 << 20);
        // The state stays in memory after loading, so a larger block cache would be wasted.
        let mut block_options = rocksdb::BlockBasedOptions::default();
        block_options.set_block_cache(&rocksdb::Cache::new_lru_cache(1 << 20));
        // The default depends on the library's version. Every supported version can read this one.
        block_options.set_format_version(5);
        options.set_block_based_table_factory(&block_options);
        options.set_stats_dump_period_sec(0);
        // RocksDB 7.8 aborts at the next line of its info log after a write has failed on a full disk.
        options.set_log_level(rocksdb::LogLevel::Header);
        options.set_keep_log_file_num(2);
        options.set_recycle_log_file_num(0);
        options.set_wal_recovery_mode(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords);
        let context = format!("failed to open the metadata store {}", directory.display());
        let db = rocksdb::DB::open(&options, directory).map_err(with_context(&context))?;
        Ok(Self { db })
    }
}

impl KvStore for RocksDbStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.db.get(key).map_err(with_context("failed to read the metadata store"))
    }

    fn write(&self, batch: Vec<WriteOp>) -> Result<(), StoreError> {
        let mut writes = rocksdb::WriteBatch::default();
        for write in batch {
            match write {
                WriteOp::Put(key, value) => writes.put(key, value),
                WriteOp::Delete(key) => writes.delete(key),
            }
        }
        let mut options = rocksdb::WriteOptions::default();
        options.set_sync(false);
        self.db
            .write_opt(writes, &options)
            .map_err(with_context("failed to write to the metadata store"))
    }

    fn scan(&self, prefix: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), StoreError> {
        let mode = rocksdb::IteratorMode::From(prefix, rocksdb::Direction::Forward);
        for entry in self.db.iterator(mode) {
            let (key, value) = entry.map_err(with_context("failed to read the metadata store"))?;
            if !key.starts_with(prefix) || !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.db.flush_wal(true).map_err(with_context("failed to flush the metadata store"))?;
        self.db.flush().map_err(with_context("failed to flush the metadata store"))
    }
}

fn with_context(context: &str) -> impl FnOnce(rocksdb::Error) -> StoreError {
    move |error| StoreError { reason: format!("{context}: {error}") }
}

#[cfg(test)]
mod tests;
