//! The storage traits used by journal drivers.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use journal::error::OpenError;
use journal::handle::JournalHandle;
use journal::journal::Journal;
use journal::read_only::ReadOnlyJournal;
use journal::recovery::Recovery;
use journal_activation::copy_state::StateRecord;
use journal_activation::register::Incarnation;
use journal_activation::sequence::ActivationSequence;
use journal_activation::status::SavedCopy;

use crate::active::PairContext;
use crate::dir::DirContents;
use crate::io_progress::IoProgress;
use crate::listener::JournalListener;

/// The directory of a named journal. All methods block.
pub trait JournalDir: fmt::Debug + Send + Sync + 'static {
    /// Reads the state file and lists the saved copies. May mark a copy that has lost data as
    /// damaged.
    fn inspect(&self) -> io::Result<DirContents>;

    /// Overrides the copy's activation sequence. Returns a description of the previous state.
    fn set_sequence(&self, to: ActivationSequence) -> io::Result<String>;

    /// Durably replaces the state file. If `record` marks the copy as syncing, the previous state
    /// is kept until the copy is saved.
    ///
    /// # Errors
    /// Fails on an I/O error. The file may then hold either the old or the new state. The call can
    /// be retried if the disk was full.
    fn write_state(&self, record: &StateRecord) -> io::Result<()>;

    /// Saves the copy with its last known state, unless it is empty, to make way for a new copy.
    /// The state file must already have invalidated the copy.
    fn save_copy(&self, state: &StateRecord) -> io::Result<()>;

    /// Removes the oldest saved copies in excess of `max_copies`. `None` keeps all.
    fn prune(&self, max_copies: Option<u64>) -> io::Result<()>;

    /// If fewer than `bytes` are free, removes the saved copies, and then the current copy if that
    /// was not enough. Needs no disk space. The current copy must be closed, and the activation
    /// state machine must have allowed overwriting it.
    fn make_room(&self, bytes: u64) -> io::Result<()>;

    /// Makes the copy authoritative at `sequence` for this incarnation of the register. Returns a
    /// description of the previous state.
    fn adopt(&self, sequence: ActivationSequence, incarnation: Incarnation) -> io::Result<String>;

    /// Turns the copy into a saved copy, regardless of its state. Returns a description of that
    /// state.
    fn discard(&self) -> io::Result<String>;

    /// Replaces the current copy with a saved copy. Returns a description of the previous state.
    fn restore(&self, name: &str) -> io::Result<String>;

    /// Describes the saved copies, oldest first.
    fn saved_copies(&self) -> io::Result<Vec<SavedCopy>>;

    /// Opens the newest saved copy after skipping `skip`, or returns `None` if there is none.
    fn open_previous(&self, _skip: usize) -> Result<Option<ReadOnlyJournal>, OpenError> {
        Ok(None)
    }

    /// Opens what remains of the current copy, or returns `None` if no segment remains.
    fn open_read_only(&self) -> io::Result<Option<ReadOnlyJournal>> {
        Ok(None)
    }

    /// Records the losses of a damaged copy and makes it writable, without changing its state file.
    /// Returns the path of its journal.
    fn prepare_merge(&self) -> io::Result<PathBuf> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Durably replaces the declarations file.
    fn write_declarations(&self, text: &str) -> io::Result<()>;

    /// Opens or creates the journal, counting its disk operations in `io_progress`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the journal is corrupt or has lost data.
    fn open(
        &self,
        cx: &PairContext,
        name: &str,
        io_progress: &IoProgress,
    ) -> Result<OpenedJournal, OpenFailure>;
}

/// Returns whether `error` is a lack of disk space, quota or file descriptors. These errors may
/// clear and do not stop the node.
pub(crate) fn is_resource_exhausted(error: &io::Error) -> bool {
    journal::disk::is_disk_full(error) || journal::disk::is_out_of_descriptors(error)
}

/// The reason a journal could not be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenFailure {
    pub reason: String,
    /// The failure is retryable: disk space, quota or file descriptors ran out.
    pub(crate) disk_full: bool,
    /// The copy has lost data, and its state file now says so.
    pub incomplete: bool,
}

impl OpenFailure {
    pub(crate) fn io(error: &io::Error, reason: String) -> Self {
        Self { reason, disk_full: is_resource_exhausted(error), incomplete: false }
    }

    pub fn other(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), disk_full: false, incomplete: false }
    }
}

/// A newly opened journal with its recovered records and listener.
pub type OpenedJournal = (Box<dyn JournalStore>, Recovery, Arc<JournalListener>);

/// The operations of [`Journal`] that a pair needs beyond those of a [`JournalHandle`].
pub trait JournalStore: JournalHandle + fmt::Debug {
    /// Requests an immediate sync of everything submitted so far.
    fn request_sync(&self);

    /// Syncs and closes the journal. Blocks.
    fn close(self: Box<Self>) -> io::Result<()>;
}

impl JournalStore for Journal {
    fn request_sync(&self) {
        Journal::request_sync(self);
    }

    fn close(self: Box<Self>) -> io::Result<()> {
        Journal::close(*self)
    }
}
