//! Journals in the data directory that are unknown to the metadata store. They remain after the
//! metadata is lost or the node is removed from a pair.

use std::io;
use std::path::{Path, PathBuf};

use journal::atomic_file;
use journal::error::OpenError;
use journal::inspect::inspect;
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::file::{self, JournalUid, StateFileError};
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::AbandonedJournalInfo;
use metadata::declarations::{Declarations, DeclarationsDecodeError};
use metadata::state::State;
use runtime::disk;

use crate::dir::{DECLARATIONS_FILE, FsJournalDir, STATE_FILE};

/// The reason the declarations of an abandoned journal cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DeclarationsError {
    #[error(
        "the chosen copy has lost data and is now marked as damaged; repeat the request as a dry \
         run, which may choose another copy, to see the risks"
    )]
    Damaged,
    #[error("no such journal on this node")]
    UnknownJournal,
    #[error("the journal has no declarations file")]
    Missing,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Decode(#[from] DeclarationsDecodeError),
    #[error(transparent)]
    Journal(#[from] OpenError),
}

/// A journal directory found on disk.
pub struct AbandonedJournal {
    pub name: String,
    pub uid: JournalUid,
    pub path: PathBuf,
}

/// Lists all journal directories in `data_dir`, abandoned or not. Blocks.
pub fn list_dirs(data_dir: &Path) -> io::Result<Vec<AbandonedJournal>> {
    let journals = data_dir.join("journals");
    let names = disk::if_exists(disk::current().list(&journals))?.unwrap_or_default();
    let mut dirs = Vec::new();
    for dir in names {
        let Some((name, uid)) = dir.rsplit_once('-').filter(|(_, uid)| uid.len() == 32) else {
            continue;
        };
        if let Ok(uid) = u128::from_str_radix(uid, 16) {
            let (name, path) = (name.to_owned(), journals.join(&dir));
            dirs.push(AbandonedJournal { name, uid: JournalUid(uid), path });
        }
    }
    dirs.sort_by(|a, b| (&a.name, a.uid).cmp(&(&b.name, b.uid)));
    Ok(dirs)
}

/// Lists the journals on disk that are missing from `state`. Blocks.
pub fn list(data_dir: &Path, state: &State) -> io::Result<Vec<AbandonedJournalInfo>> {
    let mut abandoned = Vec::new();
    for dir in list_dirs(data_dir)? {
        if state.journal_by_uid(&dir.uid.to_string()).is_some() {
            continue;
        }
        let copy_state = dir.read_state()?.map(|record| record.state);
        let declared = dir.read_declarations();
        abandoned.push(AbandonedJournalInfo {
            name: dir.name.clone(),
            uid: dir.uid.to_string(),
            sequence: copy_state.ok().and_then(CopyState::sequence).map(ActivationSequence::get),
            state_file_summary: copy_state
                .map_or_else(|error| error.to_string(), |state| state.to_string()),
            queues: declared.as_ref().ok().map(|declarations| declarations.queues.len()),
            reason: declared.err().map(|error| error.to_string()),
        });
    }
    Ok(abandoned)
}

/// Returns a journal's encoded declarations, including the highest queue ID in its data. Blocks.
///
/// # Errors
/// Also fails if a copy that [`list`] shows as valid has lost data, which is too slow to check there.
pub fn read_declarations(data_dir: &Path, uid: &str) -> Result<String, DeclarationsError> {
    let dir = list_dirs(data_dir)?.into_iter().find(|dir| dir.uid.to_string() == uid);
    let dir = dir.ok_or(DeclarationsError::UnknownJournal)?;
    if dir.read_state()?.is_ok_and(|record| record.state.sequence().is_some())
        && FsJournalDir::open(data_dir, &dir.name, dir.uid)?.mark_if_incomplete(&*disk::current())?
    {
        return Err(DeclarationsError::Damaged);
    }
    let declared = dir.read_declarations()?;
    Ok(Declarations { last_queue_id: dir.highest_queue_id()?, ..declared }.encode())
}

impl AbandonedJournal {
    /// Returns the directory with the copy's segments, and the copy's position file.
    pub fn data_paths(&self) -> Option<(PathBuf, PathBuf)> {
        let data = self.path.join("data");
        crate::dir::position_file(&data).map(|position_file| (data, position_file))
    }

    /// Returns the content of the state file, or the decoding error. Blocks.
    fn read_state(&self) -> io::Result<Result<StateRecord, StateFileError>> {
        let bytes = atomic_file::peek(&*disk::current(), &self.path, STATE_FILE)?;
        Ok(bytes.map_or(Ok(StateRecord::NONE), |bytes| file::decode(self.uid, &bytes)))
    }

    fn read_declarations(&self) -> Result<Declarations, DeclarationsError> {
        let bytes = atomic_file::peek(&*disk::current(), &self.path, DECLARATIONS_FILE)?;
        Ok(Declarations::decode(&bytes.ok_or(DeclarationsError::Missing)?)?)
    }

    /// Returns the highest ID of a queue that has or had messages in the journal. Blocks.
    fn highest_queue_id(&self) -> Result<u64, OpenError> {
        let data = self.path.join("data");
        if !disk::current().exists(&data) {
            return Ok(0);
        }
        let keyspaces = inspect(&*disk::current(), &data, true)?.keyspaces;
        Ok(keyspaces.iter().map(|keyspace| keyspace.keyspace).max().unwrap_or_default())
    }

    /// Excludes the copy from activation, because it may be stale. Blocks.
    pub fn quarantine(&self) -> io::Result<()> {
        let record = self.read_state()?.unwrap_or(StateRecord::NONE);
        let state = CopyState::Quarantined(record.state.last_sequence());
        let record = StateRecord { state, ..record };
        atomic_file::replace(
            &*disk::current(),
            &self.path,
            STATE_FILE,
            &file::encode(self.uid, &record),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use journal::journal::Journal;
    use journal::op::{Op, Payload, PutClass, RecordMeta};
    use journal::options::Options;
    use model::id::{KeyspaceId, Seq};
    use tokio::sync::watch;

    use super::*;
    use crate::listener::JournalListener;

    #[test]
    fn journal_dirs_are_listed_and_quarantined() {
        let tmp = tempfile::tempdir().unwrap();
        assert_eq!(list(tmp.path(), &State::new()).unwrap(), []);
        let uid = JournalUid(7);
        let dir = tmp.path().join("journals").join(format!("a-b-{uid}"));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::create_dir_all(tmp.path().join("journals/other")).unwrap();
        let record = StateRecord {
            state: CopyState::Valid(ActivationSequence::new(5).unwrap()),
            incarnation: None,
        };
        atomic_file::replace(&*disk::current(), &dir, STATE_FILE, &file::encode(uid, &record))
            .unwrap();
        let abandoned = list(tmp.path(), &State::new()).unwrap();
        assert_eq!(abandoned.len(), 1);
        assert_eq!(
            (&*abandoned[0].name, abandoned[0].sequence, abandoned[0].queues),
            ("a-b", Some(5), None)
        );
        assert!(abandoned[0].reason.as_ref().unwrap().contains("no declarations file"));
        // The state file vouches for data that does not exist.
        let read = || read_declarations(tmp.path(), &uid.to_string());
        assert!(matches!(read(), Err(DeclarationsError::Damaged)));
        assert_eq!(list(tmp.path(), &State::new()).unwrap()[0].state_file_summary, "damaged at 5");
        assert!(matches!(read(), Err(DeclarationsError::Missing)));
        for _ in 0..2 {
            list_dirs(tmp.path()).unwrap()[0].quarantine().unwrap();
        }
        let abandoned = list(tmp.path(), &State::new()).unwrap();
        assert_eq!(abandoned[0].sequence, None);
        assert_eq!(abandoned[0].state_file_summary, "quarantined at 5");
        let error = read_declarations(tmp.path(), "0").unwrap_err().to_string();
        assert!(error.contains("no such journal"), "{error}");
    }

    /// A queue declared just before the metadata was lost is missing from the declarations, but its
    /// ID must not be reused.
    #[test]
    fn declarations_include_highest_queue_id_on_disk() {
        let tmp = tempfile::tempdir().unwrap();
        let uid = JournalUid(7);
        let dir = tmp.path().join("journals").join(format!("j-{uid}"));
        std::fs::create_dir_all(&dir).unwrap();
        let declared = Declarations {
            name: "j".into(),
            uid: uid.to_string().into(),
            exchanges: Vec::new(),
            queues: Vec::new(),
            bindings: Vec::new(),
            last_queue_id: 0,
        };
        let write = |text: &str| std::fs::write(dir.join(DECLARATIONS_FILE), text).unwrap();
        write(&declared.encode());
        let read = || {
            let text = read_declarations(tmp.path(), &uid.to_string()).unwrap();
            Declarations::decode(text.as_bytes()).unwrap()
        };
        assert_eq!(read(), declared, "the journal has no data yet");
        let listener = Arc::new(JournalListener::new("j", watch::channel(None).0, Arc::default()));
        let mut options = Options::new(dir.join("data"));
        options.segment_bytes = 1 << 20;
        let (journal, _) = Journal::open(options, disk::current(), listener).unwrap();
        let put = |keyspace| Op::Put {
            keyspace: KeyspaceId(keyspace),
            seq: Seq(1),
            class: PutClass::Bulk,
            meta: RecordMeta::default(),
            payload: Payload::Bytes(Bytes::from_static(b"x")),
        };
        journal.submit(vec![put(1500), put(1030)]);
        journal.close().unwrap();
        assert_eq!(read(), Declarations { last_queue_id: 1500, ..declared });
    }
}
