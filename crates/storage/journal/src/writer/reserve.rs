//! Decides which writes may use the last free segments. The rules are pure: the writer supplies the
//! state and acts on the answers.
//!
//! Freeing space takes writes, so the writes that only consume space must stop first
//! (`docs/design/storage.md`, "Full disk"). The *reserve* is `R = Options::reserve_segments` free
//! segments, and the *log reserve* is `L = Options::log_reserve_segments` more. The disk is *full*
//! when the next segment cannot be created.
//!
//! | Class | Free segments to keep | On a full disk | If refused | Watermarks held back |
//! |---|---|---|---|---|
//! | `Put(Bulk)` | R + L | R + L | waits in `blocked_puts[BULK]` | `durable` |
//! | `Put(Log)` | R + L | R | waits in `blocked_puts[LOG]` | `durable`, `log_durable` |
//! | `Put(Reserved)`, large | R + L | R | waits in `blocked_reserved` | all three |
//! | `Put(Reserved)`, small | 0 | 0 | waits in `blocked_reserved` | all three |
//! | `Release` | 0 | 0 | stops all later operations | all three |
//! | `Compaction` | 0 | 0 | is retried later | none: it has no LSN |
//!
//! The two columns of numbers are [`Reserve::segments_to_keep`]. The last two are implemented by
//! `Writer::write_all` and `Writer::report_durable`, and give
//! `durable <= log_durable <= reserved_durable`.
//!
//! The writer asks three questions, which all build on those numbers:
//!
//! 1. May this write start a segment? [`Reserve::may_start_segment`] normally leaves the last free
//!    one to compaction, even where the table says 0.
//! 2. Do the rules apply within that segment? [`Reserve::may_draw_on_reserve`] decides once, at its
//!    start. If not, every class may fill it.
//! 3. How far may a write fill such a segment? [`Reserve::usable_bytes`] keeps other classes out of
//!    a segment that they could not have started, and protects room for releases.
//!
//! # Changing a rule
//!
//! - Keep questions 1 and 3 consistent. A write that may start a segment but not append to it makes
//!   the writer seal one empty segment after another.
//! - A new class needs an arm in `segments_to_keep` and a way to wait in `Writer::write_all`.
//! - [`PutClass`] promises these rules to callers, and [`super::reclaim`] tries
//!   to keep more than R + L segments free. No rule is part of the on-disk format.

use crate::op::PutClass::{self, Bulk, Log, Reserved};
use crate::options::Options;

/// A write, or the live data of a segment, is *small* up to the segment size divided by this value.
const SMALL_DIVISOR: u64 = 4;
/// While fewer than R segments are free, reserved puts leave `1 / RELEASE_SPACE_DIVISOR` of a
/// segment to releases. Otherwise space could never be freed.
const RELEASE_SPACE_DIVISOR: u64 = 2;

/// Determines how much of the reserves a write may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteClass {
    Put(PutClass),
    /// A release, metadata update or drop.
    Release,
    /// A relocation, a tombstone rewrite, or the empty segment that records a clean shutdown.
    Compaction,
}

/// Everything that the rules depend on, at one moment.
pub(super) struct Reserve<'a> {
    pub(super) options: &'a Options,
    /// Counts only segments of the configured size.
    pub(super) free_segments: usize,
    pub(super) is_full: bool,
    /// A segment is being compacted or freed.
    pub(super) is_freeing: bool,
}

impl Reserve<'_> {
    /// The number of free segments that a write of `bytes` must leave; 0 if it may use all reserves.
    fn segments_to_keep(&self, class: WriteClass, bytes: u64) -> usize {
        match class {
            WriteClass::Release | WriteClass::Compaction => 0,
            WriteClass::Put(Reserved) if self.is_small(bytes) => 0,
            // Only on a full disk, or a busy log would use up its reserve while segments are being
            // prepared.
            WriteClass::Put(Log | Reserved) if self.is_full => {
                self.options.reserve_segments as usize
            }
            WriteClass::Put(Bulk | Log | Reserved) => self.options.total_reserve(),
        }
    }

    /// Whether a write may take a free segment of the configured size. `needed` includes the
    /// segment's overhead, and `live` is the live bytes of the current segment, if there is one.
    ///
    /// The last free segment is left to compaction, unless the current one has little live data:
    /// once that is sealed, compaction frees it. Short-lived records thus cannot use up the reserve.
    pub(super) fn may_start_segment(
        &self,
        class: WriteClass,
        needed: u64,
        live: Option<u64>,
    ) -> bool {
        let may_take_last =
            class == WriteClass::Compaction || live.is_some_and(|it| self.is_small(it));
        self.free_segments > self.segments_to_keep(class, needed).max(usize::from(!may_take_last))
    }

    /// Whether a segment that this write starts may come out of a reserve, however many are free
    /// now. An oversized record never does, because a segment is prepared for it.
    pub(super) fn may_draw_on_reserve(&self, class: WriteClass, needed: u64) -> bool {
        needed <= self.options.segment_bytes
            && self.segments_to_keep(class, needed) < self.options.total_reserve()
    }

    /// How much of a segment of `size` bytes that may have come out of a reserve can be in use after
    /// appending `record` bytes; 0 if the write must stay out of it.
    pub(super) fn usable_bytes(&self, class: WriteClass, record: u64, size: u64) -> u64 {
        let free = self.free_segments;
        match class {
            _ if free < self.segments_to_keep(class, record) => 0,
            // Compaction may need the whole of the last segment before it can free another.
            WriteClass::Put(Reserved) if free == 0 && self.is_freeing => 0,
            WriteClass::Put(Reserved) if free < self.options.reserve_segments as usize => {
                size - size / RELEASE_SPACE_DIVISOR
            }
            _ => size,
        }
    }

    fn is_small(&self, bytes: u64) -> bool {
        bytes <= self.options.segment_bytes / SMALL_DIVISOR
    }
}
