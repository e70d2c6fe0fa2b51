//! Read-only inspection and verification of an offline journal.

use std::collections::BTreeSet;
use std::path::Path;

use parking_lot::Mutex;
use serde::Serialize;

use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::{Entry, VERSION};
use crate::index::{IndexedKeyspace, SegmentState};
use crate::loss::SegmentLoss;
use crate::recovery::replay::{Directory, ReplayResult};
use crate::recovery::{CorruptRange, IDENTITY_FILE, RecoveryReport};
use crate::scan::{is_summary_intact, scan_segment};
use crate::segment_worker::file_name;
use crate::summary::{Layer, PageId, Row};
use crate::table;

/// A summary of a journal's contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Inspection {
    pub version: u32,
    /// The journal ID in hexadecimal.
    pub uid: String,
    /// PID of the process that has the journal open. If set, the other fields may be inconsistent.
    pub holder: Option<u32>,
    /// The report that recovery would produce.
    pub report: RecoveryReport,
    /// Missing and truncated segments.
    pub losses: Vec<SegmentLoss>,
    /// Total size of the segment files.
    pub disk_bytes: u64,
    /// Total size of the live records.
    pub live_bytes: u64,
    /// Free segments first, then in log order.
    pub segments: Vec<SegmentReport>,
    /// Sorted by keyspace ID.
    pub keyspaces: Vec<KeyspaceReport>,
}

/// One segment file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SegmentReport {
    pub file: String,
    /// `free`, `sealed` or `open` (left unsealed by an unclean shutdown).
    pub state: &'static str,
    /// Position in log order. For a free segment, the generation of its last use.
    pub generation: u64,
    /// Length of the file.
    pub bytes: u64,
    /// Number of live records, including metadata updates.
    pub live_records: u64,
    pub live_bytes: u64,
    /// Whether recovery can use a summary instead of reading the records.
    pub summarized: bool,
    /// Older segments that must be recycled before this segment.
    pub waits_for: Vec<String>,
}

/// One keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct KeyspaceReport {
    pub keyspace: u64,
    /// Records that were put and not released.
    pub records: u64,
    /// The highest sequence number seen.
    pub highest: u64,
}

/// The result of [`verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Verification {
    /// Number of records with a valid checksum, live or dead.
    pub intact: u64,
    /// Number of live records, excluding metadata updates.
    pub live: u64,
    /// Number of live records whose payload is lost to corruption.
    pub live_damaged: u64,
    /// Missing and truncated segments.
    pub losses: Vec<SegmentLoss>,
    /// Corrupt byte ranges.
    pub damage: Vec<CorruptRange>,
    /// Segments whose summary is damaged; their records are read one by one instead.
    pub summaries_damaged: Vec<String>,
}

impl Verification {
    /// Whether verification found no loss or corruption.
    pub fn is_intact(&self) -> bool {
        self.losses.is_empty()
            && self.damage.is_empty()
            && self.summaries_damaged.is_empty()
            && self.live_damaged == 0
    }
}

/// Describes the journal in `dir` from the summaries of its segments.
///
/// # Errors
/// Fails for the same reasons as opening the journal. Returns [`OpenError::Locked`] if the journal
/// is in use, unless `even_if_locked` is set.
pub fn inspect(disk: &dyn Disk, dir: &Path, even_if_locked: bool) -> Result<Inspection, OpenError> {
    let (uid, holder, replayed) = replay_read_only(disk, dir, even_if_locked)?;
    let index = Mutex::new(replayed.index);
    for source in &replayed.sources {
        let measured = table::measure_live(&index, source.slot, |_, _| {});
        measured.map_err(Directory { disk, dir }.io_error("measuring the live records"))?;
    }
    let index = index.into_inner();
    let mut segments: Vec<SegmentReport> = Vec::new();
    for (slot, segment) in (0..).zip(&index.segments) {
        if segment.state == SegmentState::Absent {
            continue;
        }
        let scan = replayed.sources.iter().position(|source| source.slot == slot);
        let scan = scan.map(|pos| &replayed.scans[pos]);
        segments.push(SegmentReport {
            file: file_name(slot),
            state: match scan {
                None => "free",
                Some(scan) if scan.sealed => "sealed",
                Some(_) => "open",
            },
            generation: segment.generation,
            bytes: segment.bytes,
            live_records: segment.live_records,
            live_bytes: segment.usage.bytes,
            summarized: scan.is_some_and(|scan| scan.summarized),
            waits_for: segment.tombstones_for.iter().map(|&slot| file_name(slot)).collect(),
        });
    }
    segments.sort_by_key(|segment| (segment.state != "free", segment.generation));
    let keyspace = |keyspace: &&IndexedKeyspace| KeyspaceReport {
        keyspace: keyspace.id.0,
        records: keyspace.records,
        highest: keyspace.highest_seq,
    };
    Ok(Inspection {
        version: VERSION,
        uid: format!("{uid:016x}"),
        holder,
        losses: Directory { disk, dir }.find_losses()?.0,
        disk_bytes: segments.iter().map(|segment| segment.bytes).sum(),
        live_bytes: index.live_bytes(),
        keyspaces: index.sorted_keyspaces().iter().map(keyspace).collect(),
        segments,
        report: replayed.report,
    })
}

/// Reads every record of the journal in `dir` and verifies its checksum.
///
/// # Errors
/// See [`inspect`]. Corruption is reported in the result, not as an error.
pub fn verify(
    disk: &dyn Disk,
    dir: &Path,
    even_if_locked: bool,
) -> Result<Verification, OpenError> {
    let (_, _, replayed) = replay_read_only(disk, dir, even_if_locked)?;
    let (live, index) = (replayed.index.live_records, Mutex::new(replayed.index));
    let losses = Directory { disk, dir }.find_losses()?.0;
    let mut result = Verification { live, losses, ..Verification::default() };
    let mut live_intact = 0;
    // Segments without a readable header appear only in the recovery report.
    let is_whole_file = |found: &&CorruptRange| found.offset == 0;
    result.damage.extend(replayed.report.quarantined.iter().filter(is_whole_file).cloned());
    for (pos, source) in replayed.sources.iter().enumerate() {
        let last = pos + 1 == replayed.sources.len();
        let (reader, file) = (source.tolerant_reader(), file_name(source.slot));
        let directory = Directory { disk, dir };
        let read_error = directory.io_error(format!("reading {file}"));
        let mut intact = BTreeSet::new();
        let mut on_entry = |entry: Entry<'_>| _ = intact.insert(entry.offset);
        let scanned = scan_segment(&reader, &source.header, source.seed, last, &mut on_entry);
        let scanned = scanned.map_err(&read_error)?;
        let count_intact = |page: PageId, row: Row| {
            live_intact += u64::from(page.layer == Layer::Records && intact.contains(&row.offset));
        };
        table::measure_live(&index, source.slot, count_intact).map_err(&read_error)?;
        let is_intact =
            is_summary_intact(&reader, &source.header, source.seed).map_err(&read_error)?;
        drop(read_error);
        result.intact += intact.len() as u64;
        result.damage.extend(scanned.corruptions.iter().map(|found| found.in_file(&file)));
        if !is_intact {
            result.summaries_damaged.push(file);
        }
    }
    result.live_damaged = result.live.saturating_sub(live_intact);
    Ok(result)
}

fn replay_read_only(
    disk: &dyn Disk,
    dir: &Path,
    even_if_locked: bool,
) -> Result<(u64, Option<u32>, ReplayResult), OpenError> {
    let directory = Directory { disk, dir };
    let names = directory.list()?;
    let Some(uid) = directory.read_identity()? else {
        let reason = match names.first() {
            Some(name) => {
                format!("it contains {name} but no {IDENTITY_FILE} file")
            }
            None => "it is empty".into(),
        };
        return Err(directory.not_a_journal(reason));
    };
    let holder = directory.lock_holder()?;
    if let Some(pid) = holder
        && !even_if_locked
    {
        return Err(OpenError::Locked { dir: dir.into(), pid });
    }
    Ok((uid, holder, directory.replay(uid, None, true)?))
}
