//! Metadata persistence in an ordered key-value store.
//!
//! Writes are not synced: the Raft log holds the commands, and those after [`last_applied`] are
//! replayed after a crash. Batches are atomic, so the records always form a consistent state.

use std::collections::BTreeMap;

use crate::outcome::Outcome;
use crate::state::State;

pub mod dump;
mod load;
pub(crate) mod record;

/// Longer keys that start with this byte are left to the caller: [`load()`] ignores them and
/// [`save_all`] deletes them.
pub const CALLER_KEY_PREFIX: u8 = record::APPLIED;

/// A failure to read, write or decode stored metadata.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct StoreError {
    /// The failed operation and its cause.
    pub reason: String,
}

/// An operation in a write batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Sets a key to a value.
    Put(Vec<u8>, Vec<u8>),
    /// Removes a key if it exists.
    Delete(Vec<u8>),
}

/// The callback of [`KvStore::scan`]. Returning `false` stops the scan.
pub type ScanVisitor<'v> = dyn FnMut(&[u8], &[u8]) -> bool + 'v;

/// An ordered key-value store.
pub trait KvStore: std::fmt::Debug + Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// Writes a batch atomically. The batch survives a process crash, but survives a power failure
    /// only after [`KvStore::flush`].
    fn write(&self, batch: Vec<WriteOp>) -> Result<(), StoreError>;

    /// Visits the entries whose keys start with `prefix`, in key order.
    fn scan(&self, prefix: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), StoreError>;

    /// Blocks until all previous writes are durable.
    fn flush(&self) -> Result<(), StoreError>;

    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.write(vec![WriteOp::Put(key.to_vec(), value.to_vec())])
    }
}

/// Writes a command's changes together with `applied`, its index in the Raft log. Pass an empty
/// outcome to advance the position past a refused command.
///
/// Non-durable objects are written too, so that a replay starts from the same state and produces
/// the same results.
///
/// # Errors
/// If the store cannot be written. The next write must then be [`save_all`], because another `save`
/// would advance the position past the missing records.
pub fn save(kv: &dyn KvStore, outcome: &Outcome, applied: u64) -> Result<(), StoreError> {
    let mut batch = outcome.records.clone();
    batch.push(put_applied(applied));
    kv.write(batch)
}

/// Replaces the contents of the store with `state`.
pub fn save_all(kv: &dyn KvStore, state: &State, applied: u64) -> Result<(), StoreError> {
    let mut batch = Vec::new();
    kv.scan(&[], &mut |key, _| {
        batch.push(WriteOp::Delete(key.to_vec()));
        true
    })?;
    record::visit_all(state, &mut |record| batch.push(record::put(&record)));
    batch.push(put_applied(applied));
    kv.write(batch)
}

fn put_applied(applied: u64) -> WriteOp {
    WriteOp::Put(vec![record::APPLIED], applied.to_be_bytes().to_vec())
}

/// Loads the state and the position of the last applied command. Returns `None` if the store is
/// empty.
pub fn load(kv: &dyn KvStore) -> Result<Option<(State, u64)>, StoreError> {
    let Some(applied) = last_applied(kv)? else { return Ok(None) };
    let mut state = State::new();
    let mut result = Ok(());
    kv.scan(&[], &mut |key, value| {
        result = load::insert_record(&mut state, key, value);
        result.is_ok()
    })?;
    result?;
    Ok(Some((state, applied)))
}

/// Returns the position of the last command saved to the store.
pub fn last_applied(kv: &dyn KvStore) -> Result<Option<u64>, StoreError> {
    let Some(bytes) = kv.get(&[record::APPLIED])? else { return Ok(None) };
    let bytes = <[u8; 8]>::try_from(bytes.as_slice()).map_err(|_| StoreError {
        reason: "invalid last applied position in the metadata store".into(),
    })?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

/// An in-memory store for tests and simulations.
#[derive(Debug, Default)]
pub struct MemoryStore {
    entries: std::sync::RwLock<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl MemoryStore {
    pub fn new() -> Self {
        Self::default()
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, BTreeMap<Vec<u8>, Vec<u8>>> {
        self.entries.read().expect("store lock poisoned")
    }
}

impl KvStore for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.read().get(key).cloned())
    }

    fn write(&self, batch: Vec<WriteOp>) -> Result<(), StoreError> {
        let mut entries = self.entries.write().expect("store lock poisoned");
        for write in batch {
            match write {
                WriteOp::Put(key, value) => drop(entries.insert(key, value)),
                WriteOp::Delete(key) => drop(entries.remove(&key)),
            }
        }
        Ok(())
    }

    fn scan(&self, prefix: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), StoreError> {
        for (key, value) in self.read().range(prefix.to_vec()..) {
            if !key.starts_with(prefix) || !visit(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
