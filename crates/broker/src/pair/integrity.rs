//! Named journals with missing or truncated segments.
//!
//! A copy of a pair is marked in its state file and is replaced from the other node. A journal that
//! never had a backup continues with its remaining records, like the node's own journal.

use std::io;

use activation::age::Age;
use activation::standing::{Mark, Record, Standing};
use journal::disk::real::RealDisk;
use journal::error::OpenError;
use journal::loss;

use crate::loss_log;
use crate::pair::folder::Folder;

impl Folder {
    /// Marks a copy as damaged if it lacks data that its state file vouches for. Returns whether
    /// it has that mark, from now or earlier. Blocks.
    pub(super) fn mark_if_incomplete(&self) -> io::Result<bool> {
        let (record, _) = self.read_state()?;
        let Standing::Valid(age) = record.standing else {
            return Ok(matches!(record.standing, Standing::Marked(Mark::Damaged, _)));
        };
        // Sequence 0 is written before the journal is created.
        let Some(loss) = self.find_loss(age > Age::ZERO)? else { return Ok(false) };
        tracing::error!(
            "journal {} has lost data: {loss}; this copy is not served and will be replaced from \
             the other node; if that copy is gone too, use `leveretctl journal adopt`",
            self.data().display()
        );
        self.write(&Record { standing: Standing::Marked(Mark::Damaged, Some(age)), ..record })?;
        Ok(true)
    }

    /// Records any loss, and makes the journal open with what remains. Blocks.
    pub(super) fn accept_loss(&self, must_exist: bool) -> io::Result<()> {
        if let Some(loss) = self.find_loss(must_exist)? {
            loss_log::record(&self.data_dir, &self.data(), &loss)?;
            loss::accept(&RealDisk, &self.data()).map_err(into_io)?;
        }
        Ok(())
    }

    /// Prepares a copy that an operator declares valid. One that is already valid is left alone:
    /// the operator has not been warned about a loss in it. Blocks.
    pub(super) fn prepare_adoption(&self) -> io::Result<()> {
        match self.read_state()?.0.standing {
            Standing::Valid(_) => Ok(()),
            _ => self.accept_loss(true),
        }
    }

    fn find_loss(&self, must_exist: bool) -> io::Result<Option<String>> {
        match loss::check(&RealDisk, &self.data()) {
            Ok(None) => Ok(must_exist.then(|| "the directory is missing or empty".to_owned())),
            Ok(Some(found)) if found.losses.is_empty() => Ok(None),
            Ok(Some(found)) => Ok(Some(loss::describe(&found.losses))),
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
