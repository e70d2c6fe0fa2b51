//! The connection of one end of a link.

use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Connection {
    /// To be opened at this time; never if `None`.
    Closed(Option<Duration>),
    Opening,
    Open,
}

#[derive(Debug)]
pub(super) struct End {
    pub(super) connection: Connection,
    /// The last failure. Kept while reconnecting, so that the status does not flicker.
    pub(super) error: Option<String>,
}

impl Default for End {
    fn default() -> Self {
        Self { connection: Connection::Closed(Some(Duration::ZERO)), error: None }
    }
}

impl End {
    pub(super) const OPEN: Self = Self { connection: Connection::Open, error: None };

    pub(super) fn is_open(&self) -> bool {
        self.connection == Connection::Open
    }

    pub(super) fn is_halted(&self) -> bool {
        self.connection == Connection::Closed(None)
    }

    pub(super) fn open_at(&self) -> Option<Duration> {
        if let Connection::Closed(at) = self.connection { at } else { None }
    }

    pub(super) fn begin_opening(&mut self, now: Duration) -> bool {
        let is_due = self.open_at().is_some_and(|at| at <= now);
        if is_due {
            self.connection = Connection::Opening;
        }
        is_due
    }
}
