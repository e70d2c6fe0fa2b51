//! The RocksDB implementation of [`KvStore`]. Holds the applied metadata and the
//! sequence number up to which each queue had delivered at a clean shutdown.

use std::path::{Path, PathBuf};

use metadata::store::{KvStore, ScanVisitor, StoreError, WriteOp};
use parking_lot::Mutex;
use runtime::memory::ROCKSDB_BUFFER_BYTES;

/// Opening for writing flushes the write-ahead log and preallocates a new one. With less free space
/// than this, it would fail halfway or take what the other files need.
const MIN_FREE_BYTES: u64 = 4 << 20;

/// A RocksDB store. Its unsynced write-ahead log makes batches atomic and survives a process crash.
/// Writes lost to a power failure are replayed from the journal.
///
/// It can be opened and read on a full disk, and accepts writes again once there is space.
#[derive(Debug)]
pub struct RocksDbStore {
    directory: PathBuf,
    min_free_bytes: u64,
    /// The writable handle. `None` after an error and while there is no space to open one.
    db: Mutex<Option<rocksdb::DB>>,
}

impl RocksDbStore {
    /// Opens or creates the store in a dedicated directory, which is locked against other processes
    /// while the store is writable. This call blocks.
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        let (directory, db) = (directory.to_owned(), Mutex::default());
        let store = Self { directory, min_free_bytes: MIN_FREE_BYTES, db };
        *store.db.lock() = store.open_writable()?;
        Ok(store)
    }

    /// Returns `None` if the disk lacks the space, and in a preview.
    fn open_writable(&self) -> Result<Option<rocksdb::DB>, StoreError> {
        let parent = self.directory.parent().unwrap_or(&self.directory);
        let free_bytes = runtime::disk::current().free_bytes(parent);
        let is_preview = runtime::disk::preview::current().is_some();
        if is_preview || free_bytes.is_ok_and(|free| free < self.min_free_bytes) {
            return Ok(None);
        }
        match rocksdb::DB::open(&Self::options(), &self.directory) {
            Ok(db) => Ok(Some(db)),
            Err(error) if is_disk_full(&error) => Ok(None),
            Err(error) => Err(self.error("open", error)),
        }
    }

    /// Runs `operation` on the writable handle, which is opened if necessary. Returns `None` if the
    /// disk lacks the space for that.
    fn with_writable<T>(
        &self,
        action: &str,
        operation: impl FnOnce(&rocksdb::DB) -> Result<T, rocksdb::Error>,
    ) -> Result<Option<T>, StoreError> {
        let mut db = self.db.lock();
        if db.is_none() {
            *db = self.open_writable()?;
        }
        db.as_ref().map(operation).transpose().map_err(|error| {
            // RocksDB aborts the process if it uses a file again after a failed write. Closing the
            // handle also cancels the automatic recovery, which would resume with that file.
            *db = None;
            self.error(action, error)
        })
    }

    fn modify(
        &self,
        action: &str,
        operation: impl FnOnce(&rocksdb::DB) -> Result<(), rocksdb::Error>,
    ) -> Result<(), StoreError> {
        self.with_writable(action, operation)?.ok_or_else(|| self.error(action, "the disk is full"))
    }

    fn read<T>(
        &self,
        mut operation: impl FnMut(&rocksdb::DB) -> Result<T, rocksdb::Error>,
    ) -> Result<T, StoreError> {
        if let Some(value) = self.with_writable("read", &mut operation)? {
            return Ok(value);
        }
        rocksdb::DB::open_for_read_only(&Self::options(), &self.directory, false)
            .and_then(|db| operation(&db))
            .map_err(|error| self.error("read", error))
    }

    fn error(&self, action: &str, cause: impl std::fmt::Display) -> StoreError {
        let directory = self.directory.display();
        StoreError { reason: format!("failed to {action} the metadata store {directory}: {cause}") }
    }

    fn options() -> rocksdb::Options {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.set_compression_type(rocksdb::DBCompressionType::None);
        // The metadata is small: 10,000 queues take a few megabytes.
        options.set_write_buffer_size(ROCKSDB_BUFFER_BYTES);
        options.set_max_write_buffer_number(2);
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_open_files(64);
        options.set_max_background_jobs(2);
        options.set_max_total_wal_size(16 << 20);
        // The state stays in memory after loading, so a larger block cache would be wasted.
        let mut block_options = rocksdb::BlockBasedOptions::default();
        block_options.set_block_cache(&rocksdb::Cache::new_lru_cache(ROCKSDB_BUFFER_BYTES));
        // The default depends on the library's version. Every supported version can read this one.
        block_options.set_format_version(5);
        options.set_block_based_table_factory(&block_options);
        options.set_stats_dump_period_sec(0);
        // RocksDB 7.8 aborts at the next line of its info log after a write has failed on a full disk.
        options.set_log_level(rocksdb::LogLevel::Header);
        options.set_keep_log_file_num(2);
        options.set_recycle_log_file_num(0);
        options.set_wal_recovery_mode(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords);
        options
    }
}

impl KvStore for RocksDbStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|db| db.get(key))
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
        self.modify("write to", |db| db.write_opt(writes, &options))
    }

    fn scan(&self, prefix: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), StoreError> {
        self.read(|db| {
            let mode = rocksdb::IteratorMode::From(prefix, rocksdb::Direction::Forward);
            for entry in db.iterator(mode) {
                let (key, value) = entry?;
                if !key.starts_with(prefix) || !visit(&key, &value) {
                    break;
                }
            }
            Ok(())
        })
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.modify("flush", |db| db.flush_wal(true).and_then(|()| db.flush()))
    }
}

/// RocksDB reports `ENOSPC` and `EDQUOT` only as text.
fn is_disk_full(error: &rocksdb::Error) -> bool {
    let message = error.to_string().to_lowercase();
    message.contains("no space left on device") || message.contains("quota exceeded")
}

#[cfg(test)]
mod tests;
