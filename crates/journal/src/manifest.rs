//! The manifest: a table in the `JOURNAL` file that lists the segments in use.
//!
//! A segment is listed after its header is durable and before its first record is written. It is
//! unlisted before its header is marked free. A crash can therefore leave a segment in use that is
//! not listed, but never a listed segment that is not in use. Entries are overwritten in place, so
//! that segments can be reused on a full disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use crate::disk::File;
use crate::disk::salvage::SalvageReader;
use crate::index::{MAX_SLOT, Slot};
use crate::segment_worker::fill_with_zeros;

/// The table grows in pages. It starts in the second one, so the journal ID in the first page is
/// never rewritten.
const PAGE_BYTES: u64 = 4096;
/// Size of an entry. It divides the sector size, so an entry is never torn.
const ENTRY_LEN: usize = 16;
/// Size of a new `JOURNAL` file.
pub(crate) const INITIAL_BYTES: u64 = 2 * PAGE_BYTES;
/// The generation that is reported for an entry with a wrong checksum. Real ones start at 1.
pub(crate) const UNKNOWN_GENERATION: u64 = 0;

/// A handle to the table. The writer and the segment worker never update the same slot
/// concurrently.
#[derive(Debug, Clone)]
pub(crate) struct Manifest(pub(crate) Arc<dyn File>);

impl Manifest {
    /// Returns the generation of each listed slot.
    pub(crate) fn read(&self) -> io::Result<BTreeMap<Slot, u64>> {
        let end = self.0.length()?.min(offset(MAX_SLOT) + ENTRY_LEN as u64);
        let mut table = vec![0; end.saturating_sub(offset(1)) as usize];
        SalvageReader::new(&*self.0).read_at(&mut table, offset(1))?;
        let mut listed = BTreeMap::new();
        for (slot, entry) in (1..).zip(table.chunks_exact(ENTRY_LEN)) {
            if entry != [0; ENTRY_LEN] {
                let generation = u64::from_le_bytes(*entry.first_chunk().expect("16 bytes"));
                let is_intact = entry == encode(Some(generation));
                listed.insert(slot, if is_intact { generation } else { UNKNOWN_GENERATION });
            }
        }
        Ok(listed)
    }

    /// Allocates disk space for the entry of `slot`.
    pub(crate) fn reserve(&self, slot: Slot) -> io::Result<()> {
        let (length, needed) = (self.0.length()?, offset(slot) + ENTRY_LEN as u64);
        if length < needed {
            fill_with_zeros(&*self.0, length, needed.next_multiple_of(PAGE_BYTES))?;
            self.0.sync()?;
        }
        Ok(())
    }

    /// Durably lists `slot` with a generation, or unlists it.
    pub(crate) fn set(&self, slot: Slot, generation: Option<u64>) -> io::Result<()> {
        self.0.write_at(&encode(generation), offset(slot))?;
        self.0.sync()
    }

    /// Durably lists exactly the segments `in_use`, whose headers must be durable.
    pub(crate) fn reconcile(&self, in_use: &BTreeMap<Slot, u64>) -> io::Result<()> {
        let listed = self.read()?;
        for slot in listed.keys().chain(in_use.keys()) {
            if listed.get(slot) != in_use.get(slot) {
                self.0.write_at(&encode(in_use.get(slot).copied()), offset(*slot))?;
            }
        }
        // Sync even if nothing changed: the previous process may have crashed before its sync.
        self.0.sync()
    }
}

fn offset(slot: Slot) -> u64 {
    PAGE_BYTES + u64::from(slot) * ENTRY_LEN as u64
}

fn encode(generation: Option<u64>) -> [u8; ENTRY_LEN] {
    let mut entry = [0; ENTRY_LEN];
    if let Some(generation) = generation.map(u64::to_le_bytes) {
        entry[..8].copy_from_slice(&generation);
        entry[8..12].copy_from_slice(&crc32fast::hash(&generation).to_le_bytes());
    }
    entry
}
