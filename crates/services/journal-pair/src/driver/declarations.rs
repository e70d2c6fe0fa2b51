//! Debounced writes of the file that records the declarations of a journal's queues.

use std::io;
use std::sync::Arc;

use metadata::declarations::Declarations;
use model::time::Millis;
use runtime::{lease_clock, task};
use tokio::task::JoinHandle;

use crate::driver::{Driver, Input, WRITE_RETRY_DELAY, deadline_after};
use crate::storage;

/// How long changes accumulate before the declarations file is written.
const DECLARATIONS_DEBOUNCE: Millis = Millis(200);

#[derive(Debug, Default)]
pub(super) struct DeclarationsState {
    /// In the future while a failed write waits for its retry.
    dirty_since: Option<Millis>,
    write_task: Option<JoinHandle<()>>,
    last_written: String,
}

impl DeclarationsState {
    pub(super) fn mark_dirty(&mut self) {
        self.dirty_since.get_or_insert_with(lease_clock::now);
    }

    /// Returns whether there may be changes that no write has picked up yet.
    pub(super) fn is_dirty(&self) -> bool {
        self.dirty_since.is_some()
    }

    fn is_due(&self, now: Millis) -> bool {
        self.write_task.is_none()
            && self.dirty_since.is_some_and(|since| since.0 + DECLARATIONS_DEBOUNCE.0 <= now.0)
    }
}

impl Driver {
    /// Writes the declarations file if a write is due.
    pub(super) fn check_declarations(&mut self, now: Millis) {
        if !self.declarations.is_due(now) {
            return;
        }
        self.declarations.dirty_since = None;
        let Some(text) = self.changed_declarations() else { return };
        let (sender, dir) = (self.sender.clone(), Arc::clone(&self.dir));
        self.declarations.write_task = Some(task::spawn_blocking(move || {
            let result = dir.write_declarations(&text).map(|()| text);
            drop(sender.send(Input::DeclarationsWritten(result)));
        }));
    }

    pub(super) fn on_declarations_written(&mut self, result: io::Result<String>) {
        self.declarations.write_task = None;
        match result {
            Ok(text) => self.declarations.last_written = text,
            Err(error) if storage::is_resource_exhausted(&error) => {
                tracing::warn!(journal = %self.name, %error, "failed to write the declarations file; will retry");
                self.declarations.dirty_since = Some(deadline_after(WRITE_RETRY_DELAY));
            }
            // Any other write error is fatal.
            Err(error) => self.fail(format!(
                "failed to write the declarations file of journal {}: {error}",
                self.name
            )),
        }
    }

    /// Writes pending declaration changes before the driver exits.
    pub(super) async fn flush_declarations(&mut self) {
        // Two writes must not overlap, and the result of this one will not be handled.
        if let Some(write) = self.declarations.write_task.take() {
            drop(write.await);
            self.declarations.last_written.clear();
        } else if !self.declarations.is_dirty() {
            return;
        }
        let Some(text) = self.changed_declarations() else { return };
        let dir = Arc::clone(&self.dir);
        let result = task::spawn_blocking(move || dir.write_declarations(&text)).await;
        if let Ok(Err(error)) = result {
            tracing::error!(journal = %self.name, %error, "failed to write the journal's declarations file");
        }
    }

    /// Returns the encoded declarations if they differ from the file.
    fn changed_declarations(&self) -> Option<String> {
        let text = Declarations::from_state(&self.cx.router.state(), &self.name)?.encode();
        (text != self.declarations.last_written).then_some(text)
    }
}
