//! The replacement for RocksDB: a map with a write-ahead log on the simulated disk, so that power
//! loss, full disks and damage affect it too.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broker::limits::ResourceLimits;
use broker::limits::memory::{AvailableMemory, MemorySource};
use broker::platform::Platform;
use bytes::{Buf, BufMut};
use config::Config;
use journal::atomic_file;
use metadata::store::{KvStore, MemoryStore, ScanVisitor, StoreError, WriteOp};
use runtime::disk::{self, Disk};

use crate::world;

/// The state at the last flush. Damage to it fails the open.
const TABLE: &str = "table";
/// Later batches. They are replayed up to the first damaged one.
const LOG: &str = "log";

pub(super) struct SimPlatform;

impl Platform for SimPlatform {
    fn has_unix_sockets(&self) -> bool {
        false
    }

    fn open_store(&self, directory: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        let store = Store {
            entries: MemoryStore::new(),
            disk: disk::current(),
            directory: directory.into(),
            is_writable: AtomicBool::new(false),
        };
        let read = |name| atomic_file::peek(&*store.disk, directory, name).map_err(store_error);
        match (read(TABLE)?, read(LOG)?.unwrap_or_default()) {
            (None, log) if log.is_empty() => {}
            (table, log) => {
                let table = decode(&mut &*table.unwrap_or_default());
                store.entries.write(table.ok_or_else(|| store_error("Corruption: bad table"))?)?;
                let mut log = &*log;
                while let Some(batch) = decode(&mut log) {
                    store.entries.write(batch)?;
                }
            }
        }
        match store.open_writable() {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => {
                return Err(store_error(error));
            }
            _ => {}
        }
        Ok(Arc::new(store))
    }

    fn resource_limits(&self, config: &Config) -> ResourceLimits {
        let memory = AvailableMemory { bytes: 1 << 30, source: MemorySource::Host };
        ResourceLimits::new(config, memory, 4096, 2)
    }

    fn resident_bytes(&self) -> io::Result<u64> {
        Ok(world::current().resident_bytes.get())
    }

    fn free_bytes(&self, data_dir: &Path) -> io::Result<u64> {
        const AMPLE_BYTES: u64 = 1 << 40;
        let free = disk::current().free_bytes(data_dir)?.min(AMPLE_BYTES);
        Ok(if free < world::current().noticed_free_bytes.get() { free } else { AMPLE_BYTES })
    }
}

#[derive(Debug)]
struct Store {
    entries: MemoryStore,
    disk: Arc<dyn Disk>,
    directory: Box<Path>,
    /// Whether the log exists and has no damaged end.
    is_writable: AtomicBool,
}

impl Store {
    fn log(&self) -> io::Result<Arc<dyn disk::File>> {
        self.disk.open(&self.directory.join(LOG), disk::Access::Write)
    }

    fn open_writable(&self) -> io::Result<()> {
        if self.is_writable.load(Ordering::Relaxed) { Ok(()) } else { self.write_table() }
    }

    fn write_table(&self) -> io::Result<()> {
        let mut entries = Vec::new();
        let scanned = self.scan(&[], &mut |key, value| {
            entries.push(WriteOp::Put(key.into(), value.into()));
            true
        });
        scanned.map_err(io::Error::other)?;
        self.disk.create_dir(&self.directory)?;
        // Replaying the whole log onto the new table is harmless, but replaying a part is not.
        if let Ok(log) = self.log() {
            // After a failed sync, only a repeated write is stored.
            let bytes = atomic_file::peek(&*self.disk, &self.directory, LOG)?.unwrap_or_default();
            log.write_at(&bytes, 0)?;
            log.sync()?;
        }
        atomic_file::replace(&*self.disk, &self.directory, TABLE, &encode(&entries))?;
        atomic_file::replace(&*self.disk, &self.directory, LOG, &[])?;
        self.is_writable.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl KvStore for Store {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.entries.get(key)
    }

    fn write(&self, batch: Vec<WriteOp>) -> Result<(), StoreError> {
        world::current().store_writer.set(world::current().blocking_caller.get());
        self.open_writable()
            .and_then(|()| self.log())
            .and_then(|log| log.write_at(&encode(&batch), log.length()?))
            .map_err(store_error)?;
        self.entries.write(batch)
    }

    fn scan(&self, prefix: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), StoreError> {
        self.entries.scan(prefix, visit)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.write_table().map_err(store_error)
    }
}

fn store_error(error: impl std::fmt::Display) -> StoreError {
    StoreError { reason: format!("simulated store: {error}") }
}

fn encode(batch: &[WriteOp]) -> Vec<u8> {
    let mut out = Vec::new();
    for op in batch {
        let fields: &[_] = match op {
            WriteOp::Put(key, value) => &[key, value],
            WriteOp::Delete(key) => &[key],
        };
        out.put_u64(fields.len() as u64);
        for field in fields {
            out.put_u64(field.len() as u64);
            out.put_slice(field);
        }
    }
    out.put_u64(0);
    out.put_u32(crc32fast::hash(&out));
    out
}

fn decode(input: &mut &[u8]) -> Option<Vec<WriteOp>> {
    let field = |input: &mut &[u8]| {
        let length = usize::try_from(input.try_get_u64().ok()?).ok()?;
        input.split_off(..length).map(<[u8]>::to_vec)
    };
    let (start, mut batch) = (*input, Vec::new());
    loop {
        batch.push(match input.try_get_u64().ok()? {
            1 => WriteOp::Delete(field(input)?),
            2 => WriteOp::Put(field(input)?, field(input)?),
            _ => break,
        });
    }
    let checksum = crc32fast::hash(&start[..start.len() - input.len()]);
    (input.try_get_u32() == Ok(checksum)).then_some(batch)
}
