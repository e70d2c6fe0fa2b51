//! Measures the live records of a keyspace, whose sizes the index does not keep.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use model::id::KeyspaceId;
use parking_lot::Mutex;

use crate::index::Index;
use crate::read::ReadStats;
use crate::summary::{Bitmap, Layer, PageId};
use crate::table::read_page;

/// The sizes of a keyspace's pages when it was last measured.
#[derive(Debug, Default)]
pub struct PageSizes(BTreeMap<u64, (Bitmap, u64)>);

/// Measures the keyspaces of one journal, without keeping it open.
#[derive(Debug)]
pub struct SizeReader(pub(crate) Arc<Mutex<Index>>);

impl SizeReader {
    /// Returns whether the keyspace has live records.
    pub fn contains(&self, keyspace: KeyspaceId) -> bool {
        self.0.lock().next_page(keyspace, 0).is_some()
    }

    /// Returns the bytes that the live records take, counting a shared body for each of its records.
    /// Reads the tables of the pages that differ from `known`, and so blocks on disk I/O.
    pub fn measure(&self, keyspace: KeyspaceId, known: &mut PageSizes) -> io::Result<u64> {
        let pages = self.0.lock().live_pages(keyspace);
        known.0.retain(|number, (live, _)| pages.get(number) == Some(live));
        for (number, live) in pages {
            if known.0.contains_key(&number) {
                continue;
            }
            let page = PageId { keyspace, layer: Layer::Records, number };
            let rows = read_page(&self.0, page, live, &mut ReadStats::default())?;
            let sizes = rows.into_iter().filter_map(|(_, row)| Some(row.ok()?.live_bytes(false)));
            known.0.insert(number, (live, sizes.sum()));
        }
        Ok(known.0.values().map(|(_, bytes)| bytes).sum())
    }
}
