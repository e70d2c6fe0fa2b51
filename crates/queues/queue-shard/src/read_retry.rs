//! Decides when a queue gives up on a journal record that it fails to read.

use std::time::Duration;

use journal::error::ReadError;

pub const READ_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The number of media errors after which a record counts as lost, which takes a minute at
/// [`READ_RETRY_DELAY`]. Also the number of attempts between error logs.
pub const MAX_READ_ATTEMPTS: u32 = 240;

/// The next step after a failed read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAction {
    Retry,
    LogAndRetry,
    GiveUp,
}

/// The consecutive failed reads of one record.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadFailures {
    attempts: u32,
    media_errors: u32,
}

impl ReadFailures {
    /// Counts a failure. I/O errors other than media errors are retried indefinitely.
    pub fn record(&mut self, error: &ReadError) -> ReadAction {
        self.attempts = self.attempts.wrapping_add(1);
        self.media_errors = self.media_errors.saturating_add(error.is_damage().into());
        match error {
            ReadError::Missing | ReadError::Corrupt => ReadAction::GiveUp,
            _ if error.is_damage() && self.media_errors >= MAX_READ_ATTEMPTS => ReadAction::GiveUp,
            _ if self.attempts % MAX_READ_ATTEMPTS == 2 => ReadAction::LogAndRetry,
            _ => ReadAction::Retry,
        }
    }
}
