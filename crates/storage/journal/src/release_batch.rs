//! Groups the releases of one write by keyspace, so that thousands of individual acknowledgements
//! become a few records with a few bytes per range.
//!
//! Releases are encoded after the puts of the same write. This order is safe because a torn write
//! loses releases before it loses puts.

use model::id::KeyspaceId;

use crate::format::{Encoder, MAX_RANGE_LEN, RELEASE_PREFIX_LEN, padded, push_range};
use crate::index::Index;

/// Size limit for a release record, which bounds the effect of a corrupt record.
const MAX_RECORD_BYTES: usize = 16 << 10;

/// The releases of one keyspace.
#[derive(Debug)]
struct KeyspaceReleases {
    keyspace: KeyspaceId,
    /// Position of the keyspace in the [`Index`].
    keyspace_index: u32,
    count: u32,
    /// The end of the last range in `ranges`.
    prev_end: u64,
    /// The latest range, not yet encoded because it may still be extended.
    open_range: (u64, u64),
    ranges: Vec<u8>,
}

/// The releases that are not written yet.
#[derive(Debug, Default)]
pub(crate) struct ReleaseBatch {
    keyspaces: Vec<KeyspaceReleases>,
    /// Number of `keyspaces` entries in use. The rest are kept to reuse their buffers.
    used: usize,
    bytes: usize,
}

impl ReleaseBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.used == 0
    }

    /// Upper bound on the encoded size of the batch.
    pub(crate) fn max_bytes(&self) -> usize {
        self.bytes
    }

    /// Upper bound on the growth of [`ReleaseBatch::max_bytes`] per added range.
    pub(crate) const MAX_BYTES_PER_RANGE: usize =
        padded(RELEASE_PREFIX_LEN + 2 * MAX_RANGE_LEN + 8);

    pub(crate) fn should_flush(&self) -> bool {
        self.bytes > 256 << 10
    }

    /// Adds the inclusive range `first..=last`, merging it with the previous range if adjacent.
    pub(crate) fn add(&mut self, index: &mut Index, keyspace_index: u32, first: u64, last: u64) {
        let keyspace = index.keyspace_mut(keyspace_index);
        if keyspace.release_batch_pos > 0 {
            let releases = &mut self.keyspaces[keyspace.release_batch_pos as usize - 1];
            if releases.open_range.1.checked_add(1) == Some(first) {
                releases.open_range.1 = last;
                return;
            }
            if releases.ranges.len() < MAX_RECORD_BYTES {
                let len_before = releases.ranges.len();
                releases.close_range();
                releases.open_range = (first, last);
                // The new open range reuses the space reserved for the previous open range.
                self.bytes += releases.ranges.len() - len_before;
                return;
            }
        }
        let mut releases = KeyspaceReleases {
            keyspace: keyspace.id,
            keyspace_index,
            count: 0,
            prev_end: 0,
            open_range: (first, last),
            ranges: Vec::new(),
        };
        if let Some(unused) = self.keyspaces.get_mut(self.used) {
            releases.ranges = std::mem::take(&mut unused.ranges);
            releases.ranges.clear();
            *unused = releases;
        } else {
            self.keyspaces.push(releases);
        }
        self.used += 1;
        keyspace.release_batch_pos =
            u32::try_from(self.used).expect("the number of keyspaces in a batch fits in u32");
        self.bytes += padded(RELEASE_PREFIX_LEN + MAX_RANGE_LEN + 8);
    }

    /// Encodes and clears the batch.
    pub(crate) fn write(&mut self, index: &mut Index, encoder: &mut Encoder<'_>) {
        for releases in &mut self.keyspaces[..self.used] {
            releases.close_range();
            index.keyspace_mut(releases.keyspace_index).release_batch_pos = 0;
            encoder.write_release(releases.keyspace, releases.count, &releases.ranges);
        }
        self.used = 0;
        self.bytes = 0;
    }
}

impl KeyspaceReleases {
    fn close_range(&mut self) {
        push_range(&mut self.ranges, self.prev_end, self.open_range.0, self.open_range.1);
        self.prev_end = self.open_range.1;
        self.count += 1;
    }
}
