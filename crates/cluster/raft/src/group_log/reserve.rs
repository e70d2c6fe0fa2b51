//! Decides which records of a log may use the journal's reserve.
//!
//! Acknowledging and purging free space, but only after their log entries are committed and, for
//! messages that are still in the log, after a snapshot. On a full disk these records are therefore
//! reserved puts. Entries with bodies remain log puts, and no entry overtakes another.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use journal::op::PutClass;
use model::id::Seq;
use openraft::type_config::TypeConfigExt;

use super::{GroupLog, RECORD_OVERHEAD_BYTES, RESERVE_DIVISOR, State, encode_payload};
use crate::record::RecordHeader;
use crate::types::{Entry, LogId, Payload, Types};
use crate::watermark::Durability;

/// How often a snapshot that waits for space checks the disk.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Every log may use this much of the reserve, so that other logs cannot prevent its purge.
const MIN_RESERVED_BYTES: u64 = 512;

impl GroupLog {
    /// Whether the disk is full and an entry, a body or a received snapshot is not yet durable.
    pub(crate) fn is_blocked(&self) -> bool {
        let watermark = &self.storage.watermark;
        let (durable, state) = (watermark.durable(), self.state.lock());
        watermark.is_full() && (durable < state.log_put_lsn || state.snapshots.awaits_space)
    }

    pub(super) fn release_reserve(&self, state: &mut State) {
        let bytes = std::mem::take(&mut state.reserved_bytes);
        self.storage.watermark.reserved_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns the class of the puts that append `entries`.
    pub(super) async fn entry_class(&self, entries: &[Entry]) -> io::Result<PutClass> {
        let watermark = &self.storage.watermark;
        if self.class == PutClass::Reserved || !watermark.is_full() {
            return Ok(self.class);
        }
        let has_bodies = |entry: &Entry| match &entry.payload {
            Payload::Normal(data) => {
                self.state_machine.call(|machine| machine.has_bodies(data.bytes()))
            }
            Payload::Blank | Payload::Membership(_) => false,
        };
        if entries.iter().any(has_bodies) {
            return Ok(PutClass::Log);
        }
        // After this, the last log put is either durable or blocked.
        let log_put_lsn = self.state.lock().log_put_lsn;
        watermark.wait_for(Durability::Reserved, log_put_lsn).await?;
        if watermark.durable() < log_put_lsn {
            return Ok(PutClass::Log);
        }
        // Logs that cannot be compacted must leave room for votes and for deleting their queues.
        let size = |entry: &Entry| encode_payload(&entry.payload).1.len() as u64;
        let bytes: u64 = entries.iter().map(|entry| size(entry) + RECORD_OVERHEAD_BYTES).sum();
        let mut state = self.state.lock();
        let total = watermark.reserved_bytes.load(Ordering::Relaxed);
        if total + bytes > self.storage.limits.reserve_bytes
            && state.reserved_bytes + bytes > MIN_RESERVED_BYTES
        {
            return Ok(PutClass::Log);
        }
        state.reserved_bytes += bytes;
        watermark.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(PutClass::Reserved)
    }

    /// Durably stores a snapshot record, or returns `None` if the disk is too full. Waiting for
    /// space would hold up the next snapshot, which may be the small one that frees it.
    pub(super) async fn try_put_snapshot(
        &self,
        id: LogId,
        payload: Bytes,
    ) -> io::Result<Option<Seq>> {
        let watermark = &self.storage.watermark;
        let (bytes, share) = (payload.len() as u64, self.storage.limits.reserve_bytes);
        // A record that cannot fit into a segment would only delay other logs.
        if bytes / RESERVE_DIVISOR >= share && watermark.is_full() {
            return Ok(None);
        }
        let is_small = bytes <= share / 2;
        let class = if is_small { PutClass::Reserved } else { PutClass::Log };
        let (position, lsn) = {
            let mut state = self.state.lock();
            let (position, log_put_lsn) = (state.allocate_position(), state.log_put_lsn);
            let op = RecordHeader::Snapshot(id).put(self.keyspace, position, class, payload);
            let lsn = self.submit(&mut state, vec![op]);
            // Entries may overtake a snapshot.
            state.log_put_lsn = log_put_lsn;
            (position, lsn)
        };
        loop {
            match Types::timeout(RETRY_INTERVAL, watermark.wait_for(class.into(), lsn)).await {
                Ok(durable) => return durable.map(|()| Some(position)),
                Err(_) if class == PutClass::Log && watermark.is_full() => {
                    self.release(&[position]);
                    return Ok(None);
                }
                Err(_) => {}
            }
        }
    }
}
