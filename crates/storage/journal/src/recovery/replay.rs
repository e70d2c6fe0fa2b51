//! Access to the journal directory, and replay of its segments into an index.

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::disk::tolerant::TolerantReader;
use crate::disk::{Access, Disk, File, LockGuard, LockResult, if_exists};
use crate::error::OpenError;
use crate::format::{
    BLOCK_LEN, BlockError, Entry, Identity, RecordFields, SegmentHeader, TRAILER_SPACE, Trailer,
    VERSION, checksum_seed,
};
use crate::index::{Index, Segment, SegmentState, Slot, Tables};
use crate::loss::{LossKind, SegmentLoss};
use crate::manifest::{self, Manifest};
use crate::recovery::{
    CorruptRange, IDENTITY_FILE, LOCK_FILE, RecordRun, RecoveryReport, TornTail,
};
use crate::scan::{Corruption, ScanResult, read_header, read_segment, read_trailer};
use crate::segment_worker::{file_name, fill_with_zeros, open_segment, parse_slot};
use crate::summary::{PageId, Row, Summary};

/// An in-use segment to recover records from.
#[derive(Debug, Clone)]
pub(crate) struct SegmentSource {
    pub(crate) slot: Slot,
    pub(crate) file: Arc<dyn File>,
    pub(crate) header: SegmentHeader,
    pub(crate) seed: u32,
}

impl SegmentSource {
    /// Returns a view of the file that tolerates bad sectors.
    pub(crate) fn tolerant_reader(&self) -> TolerantReader<'_> {
        TolerantReader::new(&*self.file)
    }
}

/// The state rebuilt from the segments of a directory.
#[derive(Default)]
pub(crate) struct ReplayResult {
    pub(crate) index: Index,
    pub(crate) report: RecoveryReport,
    pub(crate) sources: Vec<SegmentSource>,
    /// The scan result for each entry of `sources`.
    pub(crate) scans: Vec<ScanResult>,
    pub(crate) runs: Runs,
    pub(crate) max_generation: u64,
    pub(crate) tail: Option<TailSegment>,
}

/// By slot, the pages that had one tag and were entirely live when their segment was sealed.
pub(crate) type Runs = HashMap<Slot, Vec<(PageId, RecordRun)>>;

/// The last segment in log order, sealed or not.
pub(crate) struct TailSegment {
    source: SegmentSource,
    sealed: bool,
    is_corrupt: bool,
    records_end: u32,
    summary: Option<Summary>,
}

impl TailSegment {
    /// Prepares the segment for further appends if it is fully readable and at least an eighth is
    /// unused, and returns its slot. Zeroes the summary, the trailer and any torn tail, which must
    /// not reappear.
    pub(super) fn reopen(&self, index: &mut Index) -> io::Result<Option<Slot>> {
        let SegmentSource { slot, file, header: SegmentHeader { bytes, .. }, .. } = &self.source;
        let segment = &mut index.segments[*slot as usize];
        if let Some(summary) = &self.summary {
            segment.tables = Tables::InMemory(summary.reopen());
        }
        let used = u64::from(self.records_end) + segment.builder().max_len() + TRAILER_SPACE;
        let has_full_length = file.length().is_ok_and(|length| length == *bytes);
        let is_usable = has_full_length && !self.is_corrupt && !file.is_copy_on_write();
        if !is_usable || used + bytes / 8 > *bytes {
            return Ok(None);
        }
        fill_with_zeros(&**file, self.records_end.into(), *bytes)?;
        file.sync()?;
        Ok(Some(*slot))
    }

    /// Durably writes a trailer that excludes any bytes after the recovered records.
    pub(super) fn seal(self, index: &mut Index) -> io::Result<()> {
        let SegmentSource { slot, file, header, seed } = self.source;
        if self.sealed {
            return Ok(());
        }
        let summary = index.summarize(slot);
        if summary.write(
            &*file,
            &header,
            seed,
            Trailer::new(header.generation, self.records_end),
        )? {
            index.segments[slot as usize].use_stored(&summary);
        }
        file.sync()
    }
}

/// A journal directory on a [`Disk`].
pub(crate) struct Directory<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) dir: &'a Path,
}

impl Directory<'_> {
    /// Returns a function that adds the directory and the failed `operation` to an I/O error.
    pub(crate) fn io_error(&self, operation: impl Display) -> impl Fn(io::Error) -> OpenError {
        move |source| match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                OpenError::ReadOnly { dir: self.dir.into(), source }
            }
            _ => OpenError::Io { dir: self.dir.into(), operation: operation.to_string(), source },
        }
    }

    pub(crate) fn not_a_journal(&self, reason: impl Into<String>) -> OpenError {
        OpenError::NotAJournal { dir: self.dir.into(), reason: reason.into() }
    }

    pub(crate) fn unsupported_version(&self, found: u32) -> OpenError {
        OpenError::UnsupportedVersion { dir: self.dir.into(), found, supported: VERSION }
    }

    /// Acquires the lock and returns its guard and the journal ID. Creates the directory and the
    /// identity file (`JOURNAL`) if needed. Whatever is read afterwards is durable.
    pub(crate) fn lock_and_init(&self) -> Result<(Box<dyn LockGuard>, u64), OpenError> {
        self.disk.create_dir(self.dir).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => {
                self.not_a_journal("it is a file")
            }
            _ => self.io_error("creating the directory")(error),
        })?;
        let names = self.list()?;
        // Locking writes a file, and a directory that is refused must stay unchanged.
        self.check_identity(&names)?;
        let locked = self.disk.lock(&self.dir.join(LOCK_FILE)).map_err(self.io_error("locking"))?;
        let lock = match locked {
            LockResult::Acquired(lock) => lock,
            LockResult::Busy(pid) => return Err(OpenError::Locked { dir: self.dir.into(), pid }),
        };
        self.reload().map_err(self.io_error("syncing the files"))?;
        let uid = match self.read_identity()? {
            Some(uid) => uid,
            None => self
                .create_identity(self.disk.random())
                .map_err(self.io_error("creating the identity file"))?,
        };
        for name in names.iter().filter(|name| has_extension(name, "new")) {
            // Temporary file left by a crash. It may have disappeared since the listing.
            if_exists(self.disk.remove(&self.dir.join(name)))
                .map_err(self.io_error(format!("removing {name}")))?;
        }
        // The previous process may have crashed before syncing the directory. A power loss could
        // then remove files that this process has written to.
        self.disk.sync_dir(self.dir).map_err(self.io_error("syncing the directory"))?;
        Ok((lock, uid))
    }

    /// Ensures that reads do not return writes that an earlier process has failed to sync.
    pub(crate) fn reload(&self) -> io::Result<()> {
        let reload = |name: &str| if_exists(self.disk.reload(&self.dir.join(name)));
        reload(IDENTITY_FILE)?;
        let manifest = Manifest::open(self.disk, self.dir, Access::Read)?;
        let mut listed = manifest.map_or_default(|manifest| manifest.entries());
        let last = listed.iter().max_by_key(|(_, entry)| entry.generation).map(|(slot, _)| *slot);
        // A clean shutdown follows the successful syncs of all segments, and none is written again
        // while it is listed. A backlog can therefore stay in the cache.
        if let Some(last) = last
            && (reload(&file_name(last))?.is_none() || !self.is_closed_cleanly(last)?)
        {
            listed.retain(|slot, _| *slot == last);
        }
        let is_in_doubt =
            |name: &&String| parse_slot(name).is_some_and(|it| !listed.contains_key(&it));
        self.disk
            .list(self.dir)?
            .iter()
            .filter(is_in_doubt)
            .try_for_each(|name| reload(name).map(drop))
    }

    fn is_closed_cleanly(&self, slot: Slot) -> io::Result<bool> {
        let file = self.disk.open(&self.dir.join(file_name(slot)), Access::Read)?;
        let file = TolerantReader::new(&*file);
        let Ok(header) = read_header(&file)? else { return Ok(false) };
        Ok(read_trailer(&file, &header)?.is_some_and(|trailer| trailer.clean))
    }

    pub(crate) fn lock_holder(&self) -> Result<Option<u32>, OpenError> {
        self.disk.lock_holder(&self.dir.join(LOCK_FILE)).map_err(self.io_error("locking"))
    }

    pub(crate) fn list(&self) -> Result<Vec<String>, OpenError> {
        let mut names = match self.disk.list(self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(self.not_a_journal("it is a file"));
            }
            listed => listed.map_err(self.io_error("listing the directory"))?,
        };
        names.sort();
        Ok(names)
    }

    /// Returns the journal ID, or `None` if a journal may be created in a directory that contains
    /// `names`.
    pub(crate) fn check_identity(&self, names: &[String]) -> Result<Option<u64>, OpenError> {
        let other = names.iter().find(|name| *name != LOCK_FILE && !has_extension(name, "new"));
        match (self.read_identity()?, other) {
            (None, Some(other)) => {
                Err(self.not_a_journal(format!("it contains {other} but no {IDENTITY_FILE} file")))
            }
            (uid, _) => Ok(uid),
        }
    }

    /// Fails with [`OpenError::Incomplete`] if the manifest is lost.
    pub(crate) fn open_manifest(&self, access: Access) -> Result<Manifest, OpenError> {
        let manifest = Manifest::open(self.disk, self.dir, access);
        manifest.map_err(self.io_error(format!("reading {IDENTITY_FILE}")))?.ok_or_else(|| {
            let losses = vec![SegmentLoss { segment: 0, kind: LossKind::Manifest }];
            OpenError::Incomplete { dir: self.dir.into(), losses }
        })
    }

    /// Returns the journal ID from the identity file, or else from a segment header. Returns `None`
    /// if there is neither.
    pub(crate) fn read_identity(&self) -> Result<Option<u64>, OpenError> {
        let read_error = self.io_error(format!("reading {IDENTITY_FILE}"));
        let file = if_exists(self.disk.open(&self.dir.join(IDENTITY_FILE), Access::Read));
        let Some(file) = file.map_err(&read_error)? else { return self.segment_uid() };
        let mut block = [0; BLOCK_LEN];
        let read = TolerantReader::new(&*file).read_at(&mut block, 0).map_err(&read_error)?;
        match Identity::decode(&block[..read]) {
            Ok(identity) => Ok(Some(identity.uid)),
            Err(BlockError::Corrupt) => match self.segment_uid()? {
                None => Err(self.not_a_journal(format!("{IDENTITY_FILE} is damaged"))),
                uid => Ok(uid),
            },
            Err(BlockError::UnsupportedVersion(found)) => Err(self.unsupported_version(found)),
        }
    }

    fn segment_uid(&self) -> Result<Option<u64>, OpenError> {
        for name in self.list()?.iter().filter(|name| parse_slot(name).is_some()) {
            let file = self.disk.open(&self.dir.join(name), Access::Read);
            let header = file.and_then(|file| read_header(&TolerantReader::new(&*file)));
            if let Ok(header) = header.map_err(self.io_error(format!("reading {name}")))? {
                return Ok(Some(header.uid));
            }
        }
        Ok(None)
    }

    /// Creates or replaces the identity file, with an empty manifest.
    pub(crate) fn create_identity(&self, uid: u64) -> io::Result<u64> {
        let temp_path = self.dir.join(format!("{IDENTITY_FILE}.new"));
        let file = self.disk.create(&temp_path)?;
        fill_with_zeros(&*file, 0, manifest::INITIAL_BYTES)?;
        file.write_at(&Identity { uid }.encode(), 0)?;
        file.sync()?;
        self.disk.rename(&temp_path, &self.dir.join(IDENTITY_FILE))?;
        self.disk.sync_dir(self.dir)?;
        // The directory itself may be new, so sync its parent. If the parent is not readable, this
        // process did not create the directory.
        match self.dir.parent().map(|parent| self.disk.sync_dir(parent)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
            _ => Ok(uid),
        }
    }

    /// Replays all segments.
    ///
    /// With `segment_bytes`, free segments that have another size or reserve no space are removed,
    /// and files with corrupt headers are renamed. With `None`, nothing is changed.
    /// Without `discard_torn`, the intact records in a torn tail are replayed too.
    pub(crate) fn replay(
        &self,
        uid: u64,
        segment_bytes: Option<u64>,
        discard_torn: bool,
    ) -> Result<ReplayResult, OpenError> {
        let mut index = Index::new();
        index.write_seq = 0;
        let mut report = RecoveryReport::default();
        let mut sources = Vec::new();
        let mut max_generation = 0;
        for name in self.list()? {
            let Some(slot) = parse_slot(&name) else { continue };
            let read_error = self.io_error(format!("reading {name}"));
            let file = match segment_bytes {
                Some(_) => open_segment(self.disk, self.dir, slot),
                None => self.disk.open(&self.dir.join(&name), Access::Read),
            };
            let file = file.map_err(&read_error)?;
            let length = file.length().map_err(&read_error)?;
            let header = match read_header(&TolerantReader::new(&*file)).map_err(&read_error)? {
                Ok(header) => Some(header),
                Err(BlockError::UnsupportedVersion(found)) => {
                    return Err(self.unsupported_version(found));
                }
                Err(BlockError::Corrupt) => None,
            };
            let Some(header) = header else {
                let range =
                    CorruptRange { file: name.clone(), offset: 0, bytes: length, keyspace: None };
                report.quarantined.push(range);
                if segment_bytes.is_some() {
                    // Keep the file for diagnosis, under a name that the journal ignores.
                    let quarantine_path = self.dir.join(format!("{name}.damaged"));
                    let moved = self.disk.rename(&self.dir.join(&name), &quarantine_path);
                    moved.map_err(self.io_error(format!("renaming corrupt segment {name}")))?;
                }
                continue;
            };
            if header.uid != uid {
                return Err(self.not_a_journal(format!("{name} belongs to another journal")));
            }
            max_generation = max_generation.max(header.generation);
            if header.free {
                let fits = header.bytes == length && segment_bytes == Some(length);
                if segment_bytes.is_some() && (!fits || file.is_copy_on_write()) {
                    let removed = self.disk.remove(&self.dir.join(&name));
                    removed.map_err(self.io_error(format!("removing {name}")))?;
                    continue;
                }
            }
            while index.segments.len() <= slot as usize {
                index.segments.push(Segment::absent());
            }
            let segment = &mut index.segments[slot as usize];
            segment.state = if header.free { SegmentState::Free } else { SegmentState::Sealed };
            segment.bytes = header.bytes;
            segment.generation = header.generation;
            segment.seed = checksum_seed(uid, header.generation);
            segment.file = Some(Arc::clone(&file));
            if !header.free {
                sources.push(SegmentSource { slot, file, header, seed: segment.seed });
            }
        }
        sources.sort_by_key(|source| source.header.generation);
        let mut replayed = ReplayResult { index, report, max_generation, ..Default::default() };
        replayed.report.clean = true;
        for (pos, source) in sources.iter().enumerate() {
            let last = discard_torn && pos + 1 == sources.len();
            self.replay_segment(&mut replayed, source, last)?;
        }
        replayed.sources = sources;
        replayed.report.segments = replayed.sources.len() as u64;
        replayed.report.records = replayed.index.live_records;
        Ok(replayed)
    }

    fn replay_segment(
        &self,
        replayed: &mut ReplayResult,
        source: &SegmentSource,
        last: bool,
    ) -> Result<(), OpenError> {
        let index = &mut replayed.index;
        let slot = source.slot;
        let (mut bodies, mut orphans) = (Vec::new(), Vec::new());
        let mut on_entry = |entry: Entry<'_>| match entry.fields {
            RecordFields::Body { .. } => bodies.push(entry.offset),
            RecordFields::Ref { key, body_offset, .. }
                if bodies.binary_search(&body_offset).is_err() =>
            {
                orphans.push((entry.offset, entry.length, key.0));
            }
            fields => {
                if let Some((page, row)) = Row::from_entry(&entry) {
                    return index.insert(slot, page, &row);
                }
                index.segments[slot as usize].builder().add_tombstone(&fields);
                apply_tombstone(index, slot, fields);
            }
        };
        let tolerant_reader = source.tolerant_reader();
        let (scanned, summary) =
            read_segment(&tolerant_reader, &source.header, source.seed, last, &mut on_entry)
                .map_err(self.io_error(format!("reading {}", file_name(slot))))?;
        index.segments[slot as usize].written = scanned.records_end;
        if let Some(summary) = &summary {
            replayed.runs.insert(slot, apply_summary(index, slot, summary));
        }
        let file = file_name(slot);
        let report = &mut replayed.report;
        report.quarantined.extend(scanned.corruptions.iter().map(|found| found.in_file(&file)));
        let unreadable = tolerant_reader.unreadable_ranges();
        for &(from, to) in &unreadable {
            let overlaps = |damage: &Corruption| {
                let damage = u64::from(damage.offset)..u64::from(damage.offset + damage.bytes);
                damage.start < to && from < damage.end
            };
            if !scanned.corruptions.iter().any(overlaps) {
                let (file, bytes) = (file.clone(), to - from);
                report.quarantined.push(CorruptRange { file, offset: from, bytes, keyspace: None });
            }
        }
        for (offset, length, keyspace) in orphans {
            let (offset, bytes, keyspace) = (offset.into(), length.into(), Some(keyspace.0));
            report.quarantined.push(CorruptRange { file: file.clone(), offset, bytes, keyspace });
        }
        report.scanned += u64::from(!scanned.summarized);
        if last {
            report.clean = scanned.sealed && scanned.clean;
            if scanned.torn {
                report.torn = Some(TornTail { file, offset: scanned.records_end.into() });
            }
            replayed.tail = Some(TailSegment {
                source: source.clone(),
                sealed: scanned.sealed,
                is_corrupt: !scanned.corruptions.is_empty() || !unreadable.is_empty(),
                records_end: scanned.records_end,
                summary,
            });
        }
        replayed.scans.push(scanned);
        Ok(())
    }
}

fn apply_tombstone(index: &mut Index, slot: Slot, fields: RecordFields<'_>) {
    match fields {
        RecordFields::Release { keyspace, ranges } => {
            for (first, last) in ranges {
                index.release(keyspace, first, last, slot);
            }
        }
        RecordFields::Drop { keyspace } => _ = index.drop_keyspace(keyspace, slot),
        _ => {}
    }
}

/// Adds the records of a summary to the index without decoding its tables, and returns its runs.
fn apply_summary(index: &mut Index, slot: Slot, summary: &Summary) -> Vec<(PageId, RecordRun)> {
    summary.tombstones().for_each(|tombstone| apply_tombstone(index, slot, tombstone));
    let (mut runs, mut records) = (Vec::new(), 0);
    for (page, first) in summary.directory.pages.iter().zip(summary.first_rows()) {
        index.insert_page(slot, page.id, page.live, page.last, 0);
        records += page.live.len();
        if let (Some(weight), Some(Row { meta, .. })) = (page.weight, first)
            && let Some(first) = page.live.iter().next()
        {
            let (first, last, count) =
                (page.id.seq(first), page.id.seq(page.last), page.live.len());
            runs.push((page.id, RecordRun { first, last, count, weight, meta }));
        }
    }
    let segment = &mut index.segments[slot as usize];
    segment.use_stored(summary);
    segment.usage = summary.directory.usage;
    segment.scale_usage(segment.usage.bytes, records);
    runs
}

fn has_extension(name: &str, extension: &str) -> bool {
    Path::new(name).extension().is_some_and(|found| found == extension)
}
