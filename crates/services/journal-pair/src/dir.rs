//! The directory of a named journal: the local copy, its state file and saved copies.
//!
//! ```text
//!  journals/NAME-UID/
//!    LOCK               held while the node runs a driver for the journal
//!    activation         the state file
//!    activation.before  the state of the copy in data/ before it was marked as syncing
//!    activation.audit   log of operator changes
//!    declarations       the declarations of the journal's queues
//!    data/              the copy: a complete journal
//!    saved/             replaced copies in SEQUENCE-NUMBER/, with their state files
//!  positions/NAME-UID   how far the copy is synced, which reveals an earlier copy of the directory
//! ```

use std::io;
use std::path::{Path, PathBuf};

use journal::data_dir::release_ballast;
use journal::disk::{LockGuard, LockResult, if_exists, is_disk_full};
use journal::error::OpenError;
use journal::read_only::ReadOnlyJournal;
use journal::{atomic_file, audit};
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::file::{self, JournalUid, StateFileError};
use journal_activation::register::Incarnation;
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::SavedCopy;
use runtime::disk;

use crate::active::{self, PairContext};
use crate::io_progress::{IoProgress, MonitoredDisk};
use crate::storage::{JournalDir, OpenFailure, OpenedJournal};

pub const STATE_FILE: &str = "activation";
pub const DECLARATIONS_FILE: &str = "declarations";
const PREVIOUS_STATE_FILE: &str = "activation.before";
const AUDIT_FILE: &str = "activation.audit";

/// A locked journal directory on the file system. Methods that perform I/O block.
#[derive(Debug)]
pub(crate) struct FsJournalDir {
    journal: JournalUid,
    /// The node's data directory.
    pub(super) data_dir: PathBuf,
    path: PathBuf,
    _lock: Box<dyn LockGuard>,
}

/// The result of inspecting a journal directory.
#[derive(Debug)]
pub struct DirContents {
    pub record: StateRecord,
    /// The decoding error, if the state file is corrupt.
    pub state_file_error: Option<StateFileError>,
    /// Whether the copy contains no records.
    pub is_empty: bool,
    pub saved: Vec<SavedCopy>,
}

impl FsJournalDir {
    /// Opens and locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails on an I/O error or if another process holds the lock.
    pub(crate) fn open(data_dir: &Path, name: &str, journal: JournalUid) -> io::Result<Self> {
        let journals = data_dir.join("journals");
        let path = journals.join(format!("{name}-{journal}"));
        disk::current().create_dir(&path)?;
        for dir in [data_dir, &journals, &path] {
            disk::current().sync_dir(dir)?;
        }
        match disk::current().lock(&atomic_file::lock_file(&path))? {
            LockResult::Acquired(lock) => {
                Ok(Self { journal, data_dir: data_dir.into(), path, _lock: lock })
            }
            LockResult::Busy(pid) => {
                Err(io::Error::other(format!("{} is in use by process {pid}", path.display())))
            }
        }
    }

    /// Returns the directory that holds the copy's segments.
    pub(crate) fn data_path(&self) -> PathBuf {
        self.path.join("data")
    }

    /// Reads the state file and lists the saved copies, without checking for data loss.
    fn read_contents(&self) -> io::Result<DirContents> {
        let (record, state_file_error) = self.read_state()?;
        let is_empty = self.is_empty()?;
        Ok(DirContents { record, state_file_error, is_empty, saved: self.saved_copies()? })
    }

    /// Returns the content of the state file, and the reason if it cannot be decoded.
    pub(super) fn read_state(&self) -> io::Result<(StateRecord, Option<StateFileError>)> {
        Ok(match atomic_file::open(&*disk::current(), &self.path, STATE_FILE)? {
            None => (StateRecord::NONE, None),
            Some(bytes) => match file::decode(self.journal, &bytes) {
                Ok(record) => (record, None),
                Err(error) => (StateRecord::NONE, Some(error)),
            },
        })
    }

    /// Returns whether the copy contains no records.
    fn is_empty(&self) -> io::Result<bool> {
        let names = if_exists(disk::current().list(&self.data_path()))?.unwrap_or_default();
        Ok(names.is_empty()
            || journal::inspect::inspect(&*disk::current(), &self.data_path(), false)
                .is_ok_and(|inspection| inspection.report.records == 0))
    }

    /// Returns the content of the state file and its description for the audit log.
    fn describe_state(&self) -> io::Result<(StateRecord, String)> {
        let DirContents { record, state_file_error, .. } = self.read_contents()?;
        Ok(match state_file_error {
            None => (record, record.state.to_string()),
            Some(_) => (record, "an unreadable state file".to_owned()),
        })
    }

    fn record_adoption(
        &self,
        sequence: ActivationSequence,
        incarnation: Incarnation,
    ) -> io::Result<String> {
        let (_, before) = self.describe_state()?;
        self.append_audit(&format!("adopted: from {before} to {sequence}"))?;
        let state = CopyState::Valid(sequence);
        self.write_state(&StateRecord { state, incarnation: Some(incarnation) })?;
        Ok(before)
    }

    /// Logs an operator action before it is carried out.
    fn append_audit(&self, action: &str) -> io::Result<()> {
        let line = format!("journal {} {action}", self.journal);
        audit::append(&*disk::current(), &self.path, AUDIT_FILE, &line)
    }

    fn move_to_saved(&self, state: &StateRecord) -> io::Result<()> {
        let data = self.data_path();
        if !disk::current().exists(&data) {
            return Ok(());
        }
        if state.state == CopyState::Syncing || self.is_empty()? {
            // A partial or empty copy is useless and must not displace useful saved copies.
            disk::current().remove_dir(&data)?;
            return disk::current().sync_dir(&self.path);
        }
        let saved = self.path.join("saved");
        disk::current().create_dir(&saved)?;
        let sequence =
            state.state.sequence().map_or("none".to_owned(), |sequence| sequence.get().to_string());
        let number = self.list_saved()?.last().map_or(1, |(number, _)| number + 1);
        let target = saved.join(format!("{sequence}-{number}"));
        disk::current().create_dir(&target)?;
        atomic_file::replace(
            &*disk::current(),
            &target,
            STATE_FILE,
            &file::encode(self.journal, state),
        )?;
        disk::current().rename(&data, &target.join("data"))?;
        for dir in [&target, &saved, &self.path] {
            disk::current().sync_dir(dir)?;
        }
        Ok(())
    }

    /// Returns the number and path of each saved copy, oldest first.
    fn list_saved(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let saved = self.path.join("saved");
        let names = if_exists(disk::current().list(&saved))?.unwrap_or_default();
        let mut copies = Vec::new();
        for name in names {
            let number = name.rsplit_once('-').and_then(|(_, number)| number.parse().ok());
            if let Some(number) = number {
                copies.push((number, saved.join(name)));
            }
        }
        copies.sort();
        Ok(copies)
    }
}

impl JournalDir for FsJournalDir {
    fn inspect(&self) -> io::Result<DirContents> {
        self.mark_if_incomplete(&*disk::current())?;
        self.read_contents()
    }

    fn set_sequence(&self, to: ActivationSequence) -> io::Result<String> {
        let (record, before) = self.describe_state()?;
        let record = record.with_sequence(to).map_err(io::Error::other)?;
        self.append_audit(&format!("local sequence from {before} to {to}"))?;
        self.write_state(&record)?;
        Ok(before)
    }

    fn adopt(&self, sequence: ActivationSequence, incarnation: Incarnation) -> io::Result<String> {
        self.prepare_adoption()?;
        self.record_adoption(sequence, incarnation)
    }

    fn write_state(&self, record: &StateRecord) -> io::Result<()> {
        if record.state == CopyState::Syncing {
            let state = match atomic_file::peek(&*disk::current(), &self.path, STATE_FILE)? {
                None => StateRecord::NONE,
                // A copy with a corrupt state file is still worth saving.
                Some(bytes) => file::decode(self.journal, &bytes).unwrap_or(StateRecord::NONE),
            };
            // If the copy is already marked as syncing, keep the state recorded at that time.
            if state.state != CopyState::Syncing {
                let state = file::encode(self.journal, &state);
                atomic_file::replace(&*disk::current(), &self.path, PREVIOUS_STATE_FILE, &state)?;
            }
        }
        let (disk, bytes) = (disk::current(), file::encode(self.journal, record));
        let write = || atomic_file::replace(&*disk, &self.path, STATE_FILE, &bytes);
        // On btrfs, even an overwrite of so small a file needs space. Without it, a copy that has
        // messages could not be served.
        let is_needed =
            matches!(record.state, CopyState::Valid(_)) && disk.exists(&self.data_path());
        match write() {
            Err(error)
                if is_needed && is_disk_full(&error) && release_ballast(&*disk, &self.data_dir) =>
            {
                write()
            }
            written => written,
        }
    }

    /// A retry resumes an interrupted call, because the previous state is removed only after the
    /// data has moved.
    fn save_copy(&self, state: &StateRecord) -> io::Result<()> {
        let previous = atomic_file::peek(&*disk::current(), &self.path, PREVIOUS_STATE_FILE)?;
        let previous = previous.map(|bytes| file::decode(self.journal, &bytes));
        let state = match &previous {
            // Save the data even if its previous state cannot be decoded.
            Some(before) if state.state == CopyState::Syncing => {
                before.unwrap_or(StateRecord::NONE)
            }
            // Any recorded previous state is stale: the copy was not marked as syncing after all.
            _ => *state,
        };
        self.move_to_saved(&state)?;
        if previous.is_some() {
            disk::current().remove(&self.path.join(PREVIOUS_STATE_FILE))?;
            disk::current().sync_dir(&self.path)?;
        }
        Ok(())
    }

    fn prune(&self, max_copies: Option<u64>) -> io::Result<()> {
        let Some(max_copies) = max_copies else { return Ok(()) };
        let saved = self.list_saved()?;
        let surplus = saved.len().saturating_sub(usize::try_from(max_copies).unwrap_or(usize::MAX));
        for (_, path) in &saved[..surplus] {
            disk::current().remove_dir(path)?;
        }
        Ok(())
    }

    fn make_room(&self, bytes: u64) -> io::Result<()> {
        let (disk, data) = (disk::current(), self.data_path());
        let is_short = || disk.free_bytes(&self.path).map(|free| free < bytes);
        let saved = self.path.join("saved");
        if is_short()? && disk.exists(&saved) {
            tracing::warn!(dir = %saved.display(), "disk space is short; removing saved copies");
            disk.remove_dir(&saved)?;
            disk.sync_dir(&self.path)?;
        }
        if is_short()? && disk.exists(&data) {
            tracing::warn!(dir = %data.display(), "disk space is short; removing the stale copy");
            // Remove the state files first, so that they never vouch for missing data.
            for file in [STATE_FILE, PREVIOUS_STATE_FILE].map(|name| self.path.join(name)) {
                if_exists(disk.remove(&file))?;
            }
            disk.sync_dir(&self.path)?;
            disk.remove_dir(&data)?;
            disk.sync_dir(&self.path)?;
        }
        Ok(())
    }

    /// A retry resumes an interrupted call.
    fn discard(&self) -> io::Result<String> {
        let (record, before) = self.describe_state()?;
        self.append_audit(&format!("discarded: {before}"))?;
        // Clear the state file first, so that it never vouches for missing data.
        self.write_state(&StateRecord::NONE)?;
        self.save_copy(&record)?;
        Ok(before)
    }

    /// A retry resumes an interrupted call.
    fn restore(&self, name: &str) -> io::Result<String> {
        let matches_name =
            |path: &Path| path.file_name().is_some_and(|file_name| file_name == name);
        let entry = self.list_saved()?.into_iter().find(|(_, path)| matches_name(path));
        let (_, from) = entry.ok_or_else(|| {
            io::Error::other(format!("no saved copy named {name} exists on this node"))
        })?;
        let saved = match atomic_file::peek(&*disk::current(), &from, STATE_FILE)? {
            Some(bytes) => file::decode(self.journal, &bytes).map_err(io::Error::other)?,
            None => return Err(io::Error::other(format!("copy {name} has no state file"))),
        };
        let (record, before) = self.describe_state()?;
        self.append_audit(&format!("restored: {name} in the place of {before}"))?;
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        if disk::current().exists(&from.join("data")) {
            self.write_state(&syncing)?;
            self.save_copy(&record)?;
            disk::current().rename(&from.join("data"), &self.data_path())?;
            disk::current().sync_dir(&from)?;
            disk::current().sync_dir(&self.path)?;
        } else if record != syncing && record != saved {
            return Err(io::Error::other(format!("copy {name} has no data")));
        }
        // If the data had already moved, an earlier attempt was interrupted in the last two steps.
        self.write_state(&saved)?;
        disk::current().remove_dir(&from)?;
        Ok(before)
    }

    fn saved_copies(&self) -> io::Result<Vec<SavedCopy>> {
        let mut copies = Vec::new();
        for (_, path) in self.list_saved()? {
            let record = match atomic_file::peek(&*disk::current(), &path, STATE_FILE)? {
                None => Err("there is no state file".to_owned()),
                Some(bytes) => {
                    file::decode(self.journal, &bytes).map_err(|error| error.to_string())
                }
            };
            let decoded = record.clone().unwrap_or(StateRecord::NONE);
            copies.push(SavedCopy {
                name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
                sequence: decoded.state.sequence().map(ActivationSequence::get),
                state_file_summary: record.err().unwrap_or_else(|| decoded.state.to_string()),
                incarnation: decoded.incarnation.map(|id| format!("{:016x}", id.0)),
                bytes: dir_size(&path.join("data"))?,
            });
        }
        Ok(copies)
    }

    fn open_previous(&self, skip: usize) -> Result<Option<ReadOnlyJournal>, OpenError> {
        let saved = self.list_saved().map_err(|source| OpenError::Io {
            dir: self.path.clone(),
            operation: "listing the saved copies".to_owned(),
            source,
        })?;
        let disk = disk::current();
        let copies = saved.iter().rev().map(|(_, path)| path.join("data"));
        let found = copies.filter(|data| disk.exists(data)).nth(skip);
        found.map(|data| ReadOnlyJournal::open(&*disk, &data)).transpose()
    }

    fn open_read_only(&self) -> io::Result<Option<ReadOnlyJournal>> {
        let (disk, data) = (disk::current(), self.data_path());
        let is_segment =
            |name: &String| Path::new(name).extension().is_some_and(|ext| ext == "seg");
        match disk.list(&data) {
            Ok(names) if names.iter().any(is_segment) => {
                ReadOnlyJournal::open(&*disk, &data).map(Some).map_err(io::Error::other)
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(None),
        }
    }

    fn prepare_merge(&self) -> io::Result<PathBuf> {
        journal::loss::seal_last_segment(&*disk::current(), &self.data_path())
            .map_err(io::Error::other)?;
        self.accept_loss(true)?;
        Ok(self.data_path())
    }

    fn write_declarations(&self, text: &str) -> io::Result<()> {
        atomic_file::replace(&*disk::current(), &self.path, DECLARATIONS_FILE, text.as_bytes())
    }

    fn open(
        &self,
        cx: &PairContext,
        name: &str,
        io_progress: &IoProgress,
    ) -> Result<OpenedJournal, OpenFailure> {
        let to_failure = |error: io::Error| OpenFailure::io(&error, error.to_string());
        let monitored = MonitoredDisk { disk: disk::current(), io_progress: io_progress.clone() };
        let state = cx.router.state();
        if let Some(single) = state.journal(name).filter(|journal| !journal.paired) {
            // A nonzero term means that the journal has been served, so its data must exist.
            self.accept_loss(single.term > 0).map_err(to_failure)?;
        } else if !self.check_complete(&monitored).map_err(to_failure)? {
            let failure = OpenFailure::other("the copy has lost data");
            return Err(OpenFailure { incomplete: true, ..failure });
        }
        let (journal, recovery, listener) =
            active::open_journal(cx, name, self.data_path(), io_progress)?;
        Ok((Box::new(cx.pairs.journals.register(journal)), recovery, listener))
    }
}

/// Returns the position file of the copy in `data`, which is `DATA_DIR/journals/NAME-UID/data`.
pub(crate) fn position_file(data: &Path) -> Option<PathBuf> {
    let (data_dir, name) = (data.ancestors().nth(3)?, data.parent()?.file_name()?);
    Some(journal::data_dir::position_file(data_dir, name))
}

/// Returns the total size in bytes of the files in `dir`, or 0 if it does not exist.
fn dir_size(dir: &Path) -> io::Result<u64> {
    let entries = if_exists(disk::current().list(dir))?.unwrap_or_default();
    let mut bytes = 0;
    for entry in entries {
        bytes += disk::current().open(&dir.join(entry), disk::Access::Read)?.length()?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use journal::sim::SimDisk;
    use runtime::env::{Env, Task};

    use super::*;

    const JOURNAL: JournalUid = JournalUid(7);

    fn record(sequence: u64) -> StateRecord {
        StateRecord {
            state: CopyState::Valid(ActivationSequence::new(sequence).unwrap()),
            incarnation: None,
        }
    }

    #[test]
    fn state_file_round_trips_and_corruption_is_reported() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        let contents = dir.read_contents().unwrap();
        assert_eq!((contents.record, contents.is_empty), (StateRecord::NONE, true));
        dir.write_state(&record(5)).unwrap();
        assert_eq!(dir.read_contents().unwrap().record, record(5));
        std::fs::write(dir.path.join(STATE_FILE), b"nonsense").unwrap();
        assert!(dir.read_contents().unwrap().state_file_error.is_some());
        let error = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap_err();
        assert!(error.to_string().contains("in use by process"), "{error}");
    }

    /// Replaces only the disk.
    struct SimulatedDisk(SimDisk);

    impl Env for SimulatedDisk {
        fn disk(&self) -> Arc<dyn disk::Disk> {
            Arc::new(self.0.clone())
        }

        fn now(&self) -> model::time::Millis {
            unreachable!()
        }

        fn system_time(&self) -> model::time::Timestamp {
            unreachable!()
        }

        fn clock(&self) -> &runtime::clock::Clock {
            unreachable!()
        }

        fn bind(&self, _: &str) -> io::Result<runtime::net::TcpListener> {
            unreachable!()
        }

        fn connect(&self, _: &str) -> runtime::env::Connecting {
            unreachable!()
        }

        fn wrap_task(&self, _: Task) -> Task {
            unreachable!()
        }

        fn wrap_blocking(&self, _: Task) -> Task {
            unreachable!()
        }
    }

    #[test]
    fn ballast_is_released_only_if_the_state_file_cannot_be_overwritten() {
        let (sim, data_dir) = (SimDisk::new(1), Path::new("/data"));
        runtime::env::set(Some(Box::leak(Box::new(SimulatedDisk(sim.clone())))));
        let dir = FsJournalDir::open(data_dir, "orders", JOURNAL).unwrap();
        let (disk, ballast) = (disk::current(), data_dir.join(journal::data_dir::BALLAST_FILE));
        disk.create_dir(&dir.data_path()).unwrap();
        disk.create(&ballast).unwrap().write_at(&[1; 4096], 0).unwrap();
        dir.write_state(&record(1)).unwrap();
        sim.set_capacity(sim.used_bytes());
        dir.write_state(&record(2)).unwrap();
        assert!(disk.exists(&ballast));
        sim.set_copy_on_write(&dir.path.join(STATE_FILE));
        dir.write_state(&record(3)).unwrap();
        assert_eq!(dir.read_state().unwrap().0, record(3));
        runtime::env::set(None);
    }

    #[test]
    fn saved_copies_keep_their_sequence_and_oldest_are_pruned() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        for sequence in 1..=4 {
            std::fs::create_dir(dir.data_path()).unwrap();
            std::fs::write(dir.data_path().join("segment"), sequence.to_string()).unwrap();
            dir.save_copy(&record(sequence)).unwrap();
        }
        // A partial copy is not saved.
        std::fs::create_dir(dir.data_path()).unwrap();
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        dir.save_copy(&syncing).unwrap();
        assert_eq!(dir.list_saved().unwrap().len(), 4);
        for limit in [None, Some(9)] {
            dir.prune(limit).unwrap();
            assert_eq!(dir.list_saved().unwrap().len(), 4);
        }
        dir.prune(Some(2)).unwrap();
        let saved = dir.list_saved().unwrap();
        let kept: Vec<_> =
            saved.iter().map(|(_, path)| path.file_name().unwrap().to_owned()).collect();
        assert_eq!(kept, ["3-3", "4-4"]);
        let bytes = atomic_file::peek(&*disk::current(), &saved[1].1, STATE_FILE).unwrap().unwrap();
        assert_eq!(file::decode(JOURNAL, &bytes), Ok(record(4)));
        assert_eq!(std::fs::read(saved[1].1.join("data/segment")).unwrap(), b"4");
        dir.prune(Some(0)).unwrap();
        assert_eq!(dir.list_saved().unwrap(), []);
    }

    fn fill(dir: &FsJournalDir, text: &str) {
        std::fs::create_dir_all(dir.data_path()).unwrap();
        std::fs::write(dir.data_path().join("segment"), text).unwrap();
    }

    fn content(dir: &FsJournalDir) -> String {
        std::fs::read_to_string(dir.data_path().join("segment")).unwrap()
    }

    #[test]
    fn copies_are_removed_only_if_space_is_short() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        // The disk can fill up before or after the copy is marked as syncing.
        for state in [record(5), syncing] {
            fill(&dir, "saved");
            dir.save_copy(&record(3)).unwrap();
            fill(&dir, "stale");
            dir.write_state(&record(5)).unwrap();
            dir.write_state(&state).unwrap();
            dir.make_room(1).unwrap();
            let kept = dir.read_contents().unwrap();
            assert_eq!((kept.record, kept.is_empty, kept.saved.len()), (state, false, 1));
            dir.make_room(u64::MAX).unwrap();
            assert_eq!(disk::current().list(&dir.path).unwrap(), ["LOCK"]);
        }
    }

    #[test]
    fn restore_swaps_saved_and_current_copy() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        fill(&dir, "old");
        dir.save_copy(&record(3)).unwrap();
        fill(&dir, "new");
        dir.write_state(&record(5)).unwrap();
        let saved = dir.saved_copies().unwrap();
        assert_eq!((saved.len(), &*saved[0].name, saved[0].sequence), (1, "3-1", Some(3)));
        assert_eq!(saved[0].bytes, 3);
        for other in ["4-1", "", "saved/3-1"] {
            let error = dir.restore(other).unwrap_err();
            assert!(error.to_string().contains("no saved copy named"), "{other}: {error}");
        }
        assert_eq!(dir.restore("3-1").unwrap(), "5");
        assert_eq!(
            (dir.read_contents().unwrap().record, content(&dir)),
            (record(3), "old".to_owned())
        );
        let saved = dir.saved_copies().unwrap();
        assert_eq!((saved.len(), saved[0].sequence), (1, Some(5)));
        // A partial copy is replaced without being saved.
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        dir.write_state(&syncing).unwrap();
        dir.save_copy(&syncing).unwrap();
        fill(&dir, "half");
        dir.restore(&saved[0].name).unwrap();
        assert_eq!(
            (dir.read_contents().unwrap().record, content(&dir)),
            (record(5), "new".to_owned())
        );
        let saved = dir.saved_copies().unwrap();
        assert_eq!((saved.len(), saved[0].sequence), (1, Some(3)));
        let audit = std::fs::read_to_string(dir.path.join(AUDIT_FILE)).unwrap();
        assert_eq!(audit.lines().filter(|line| line.contains(" restored: ")).count(), 2, "{audit}");
    }

    #[test]
    fn interrupted_restore_resumes() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        fill(&dir, "old");
        dir.save_copy(&record(3)).unwrap();
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        // The restore replaces a partial copy.
        dir.write_state(&syncing).unwrap();
        dir.save_copy(&syncing).unwrap();
        fill(&dir, "half");
        dir.restore("3-1").unwrap();
        assert_eq!(
            (dir.read_contents().unwrap().record, content(&dir)),
            (record(3), "old".to_owned())
        );
        // Interrupted after moving the data.
        dir.save_copy(&record(3)).unwrap();
        dir.write_state(&syncing).unwrap();
        let saved = dir.path.join("saved/3-1");
        std::fs::rename(saved.join("data"), dir.data_path()).unwrap();
        dir.restore("3-1").unwrap();
        assert_eq!(
            (dir.read_contents().unwrap().record, content(&dir)),
            (record(3), "old".to_owned())
        );
        assert!(!saved.exists());
        // Interrupted before removing the saved directory.
        dir.save_copy(&record(3)).unwrap();
        std::fs::rename(saved.join("data"), dir.data_path()).unwrap();
        dir.restore("3-1").unwrap();
        assert_eq!(
            (dir.read_contents().unwrap().record, content(&dir)),
            (record(3), "old".to_owned())
        );
        assert!(!saved.exists());
        // The saved copy has lost its data and is not the current copy.
        dir.save_copy(&record(3)).unwrap();
        std::fs::remove_dir_all(saved.join("data")).unwrap();
        dir.write_state(&record(5)).unwrap();
        let error = dir.restore("3-1").unwrap_err();
        assert!(error.to_string().contains("has no data"), "{error}");
    }

    /// The session or the node fails after the copy is marked as syncing but before it is
    /// overwritten. The next attempt saves the intact copy, even after repeated failures.
    #[test]
    fn copy_marked_as_syncing_is_saved_after_restart() {
        let tmp = tempfile::tempdir().unwrap();
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        for (number, has_state_file) in [(1, true), (2, false)] {
            let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
            fill(&dir, "whole");
            if has_state_file {
                dir.write_state(&record(5)).unwrap();
            } else {
                std::fs::remove_file(dir.path.join(STATE_FILE)).unwrap();
            }
            dir.write_state(&syncing).unwrap();
            drop(dir);
            let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
            let state = dir.read_contents().unwrap().record;
            assert_eq!(state, syncing);
            dir.write_state(&syncing).unwrap();
            dir.save_copy(&state).unwrap();
            let saved = dir.saved_copies().unwrap();
            assert_eq!(saved.len(), number, "{saved:?}");
            let kept = dir.path.join("saved").join(&saved[number - 1].name).join("data/segment");
            assert_eq!(std::fs::read_to_string(kept).unwrap(), "whole");
            assert_eq!(saved[number - 1].sequence, has_state_file.then_some(5));
            // The partial copy that follows is not saved.
            fill(&dir, "half");
            dir.write_state(&syncing).unwrap();
            dir.save_copy(&syncing).unwrap();
            assert_eq!(dir.saved_copies().unwrap().len(), number);
            assert!(!dir.data_path().exists());
        }
    }

    #[test]
    fn interrupted_save_resumes() {
        let tmp = tempfile::tempdir().unwrap();
        let syncing = StateRecord { state: CopyState::Syncing, incarnation: None };
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        fill(&dir, "whole");
        dir.write_state(&record(5)).unwrap();
        // Interrupted after recording the previous state. The state file is unchanged, so the copy
        // stays in use.
        atomic_file::replace(
            &*disk::current(),
            &dir.path,
            PREVIOUS_STATE_FILE,
            &file::encode(JOURNAL, &record(5)),
        )
        .unwrap();
        dir.write_state(&record(7)).unwrap();
        dir.discard().unwrap();
        let saved = dir.saved_copies().unwrap();
        assert_eq!((saved.len(), saved[0].sequence), (1, Some(7)));
        assert!(!dir.path.join(PREVIOUS_STATE_FILE).exists());
        dir.restore(&saved[0].name).unwrap();
        dir.write_state(&syncing).unwrap();
        // Interrupted after moving the data, before removing the previous state.
        let before = std::fs::read(dir.path.join(PREVIOUS_STATE_FILE)).unwrap();
        dir.save_copy(&syncing).unwrap();
        std::fs::write(dir.path.join(PREVIOUS_STATE_FILE), before).unwrap();
        dir.save_copy(&syncing).unwrap();
        let saved = dir.saved_copies().unwrap();
        assert_eq!((saved.len(), saved[0].sequence), (1, Some(7)));
        assert!(!dir.path.join(PREVIOUS_STATE_FILE).exists());
        // Interrupted after creating the target directory.
        fill(&dir, "next");
        dir.write_state(&record(9)).unwrap();
        dir.write_state(&syncing).unwrap();
        std::fs::create_dir(dir.path.join("saved/9-7")).unwrap();
        dir.save_copy(&syncing).unwrap();
        assert_eq!(
            std::fs::read_to_string(dir.path.join("saved/9-8/data/segment")).unwrap(),
            "next"
        );
    }

    #[test]
    fn interrupted_restore_saves_replaced_copy() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        fill(&dir, "old");
        dir.save_copy(&record(3)).unwrap();
        fill(&dir, "new");
        dir.write_state(&record(5)).unwrap();
        dir.write_state(&StateRecord { state: CopyState::Syncing, incarnation: None }).unwrap();
        dir.restore("3-1").unwrap();
        assert_eq!(content(&dir), "old");
        let saved = dir.saved_copies().unwrap();
        assert_eq!((saved.len(), saved[0].sequence), (1, Some(5)));
    }

    #[test]
    fn adopting_an_unfinished_sync_is_recorded_as_a_loss() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        dir.write_state(&StateRecord { state: CopyState::Syncing, incarnation: None }).unwrap();
        dir.adopt(ActivationSequence::new(6).unwrap(), Incarnation(9)).unwrap();
        let losses = std::fs::read_to_string(tmp.path().join("journal-losses")).unwrap();
        assert!(losses.contains("before its initial sync had finished"), "{losses}");
    }

    #[test]
    fn adopt_and_discard_update_state_file() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = FsJournalDir::open(tmp.path(), "orders", JOURNAL).unwrap();
        fill(&dir, "data");
        std::fs::write(dir.path.join(STATE_FILE), b"nonsense").unwrap();
        assert_eq!(
            dir.record_adoption(ActivationSequence::new(6).unwrap(), Incarnation(9)).unwrap(),
            "an unreadable state file"
        );
        let adopted = dir.read_contents().unwrap().record;
        assert_eq!(adopted, StateRecord { incarnation: Some(Incarnation(9)), ..record(6) });
        assert_eq!(dir.set_sequence(ActivationSequence::new(4).unwrap()).unwrap(), "6");
        assert_eq!(dir.discard().unwrap(), "4");
        let contents = dir.read_contents().unwrap();
        assert_eq!(
            (contents.record, contents.is_empty, contents.saved.len()),
            (StateRecord::NONE, true, 1)
        );
        assert_eq!(contents.saved[0].sequence, Some(4));
    }
}
