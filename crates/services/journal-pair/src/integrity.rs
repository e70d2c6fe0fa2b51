//! Named journals that have lost data.
//!
//! A copy of a pair is marked as damaged and is replaced from the other node. A journal that never
//! had a backup continues with its remaining records, like the node's own journal.

use std::io;

use journal::error::OpenError;
use journal::loss;
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::sequence::ActivationSequence;
use runtime::disk::{self, Disk};

use crate::dir::{FsJournalDir, position_file};
use crate::loss_log;
use crate::storage::JournalDir as _;

impl FsJournalDir {
    /// Marks a copy as damaged if it lacks data that its state file vouches for. Returns whether
    /// it has that mark, from now or earlier. Blocks.
    pub(super) fn mark_if_incomplete(&self, disk: &dyn Disk) -> io::Result<bool> {
        let (record, _) = self.read_state()?;
        let CopyState::Valid(sequence) = record.state else {
            return Ok(matches!(record.state, CopyState::Damaged(_)));
        };
        // Sequence 0 is written before the journal is created.
        let Some(loss) = self.find_loss(disk, sequence > ActivationSequence::ZERO)? else {
            return Ok(false);
        };
        tracing::error!(
            "journal {} has lost data: {loss}; this copy is not served and will be repaired from \
             the other node; if that copy is gone too, use `leveretctl journal adopt`",
            self.data_path().display()
        );
        let state = CopyState::Damaged(Some(sequence));
        self.write_state(&StateRecord { state, ..record })?;
        Ok(true)
    }

    /// Checks a copy of a pair that is about to be opened. Its state file may have been lost since
    /// the driver read it. Blocks.
    pub(super) fn check_complete(&self, disk: &dyn Disk) -> io::Result<bool> {
        if self.read_state()?.0.state == CopyState::None {
            return Ok(self.find_loss(disk, true)?.is_none());
        }
        Ok(!self.mark_if_incomplete(disk)?)
    }

    /// Records any loss, and makes the journal open with what remains. Blocks.
    pub(super) fn accept_loss(&self, must_exist: bool) -> io::Result<()> {
        if let Some(loss) = self.find_loss(&*disk::current(), must_exist)? {
            loss_log::record(&self.data_dir, &self.data_path(), &loss)?;
            let data = self.data_path();
            loss::accept(&*disk::current(), &data, position_file(&data).as_deref())
                .map_err(into_io)?;
        }
        Ok(())
    }

    /// Prepares a copy that an operator declares valid. An already valid copy is left unchanged,
    /// because the operator has not been warned of any loss in it. Blocks.
    pub(super) fn prepare_adoption(&self) -> io::Result<()> {
        match self.read_state()?.0.state {
            CopyState::Valid(_) => Ok(()),
            CopyState::Syncing => {
                // The segments are intact, so nothing else reveals the missing records.
                let loss = "the copy was adopted before its initial sync had finished";
                loss_log::record(&self.data_dir, &self.data_path(), loss)?;
                self.accept_loss(true)
            }
            _ => self.accept_loss(true),
        }
    }

    fn find_loss(&self, disk: &dyn Disk, must_exist: bool) -> io::Result<Option<String>> {
        let data = self.data_path();
        match loss::check(disk, &data, position_file(&data).as_deref()) {
            Ok(None) => Ok(must_exist.then(|| "the directory is missing or empty".to_owned())),
            Ok(Some(report)) if report.losses.is_empty() => Ok(None),
            Ok(Some(report)) => Ok(Some(loss::describe(&report.losses))),
            Err(OpenError::NotAJournal { reason, .. }) => Ok(Some(reason)),
            Err(error) => Err(into_io(error)),
        }
    }
}

fn into_io(error: OpenError) -> io::Error {
    match error {
        OpenError::Io { source, .. } => source,
        other => io::Error::other(other),
    }
}
