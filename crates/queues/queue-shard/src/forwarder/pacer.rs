//! Decides whether a message may be forwarded to a queue whose publishes are held.
//!
//! Such forwarding proceeds only as fast as the consumers of its targets remove the messages. They can
//! then end a shortage that the source's backlog has caused, and a retry loop cannot deadlock.

use model::id::QueueId;
use model::time::{Millis, Timestamp};
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::command::QueueCounts;
use crate::context::ShardContext;
use crate::rpc::command::QueueCommand;
use crate::rpc::response::Reply;

/// The bytes that each target receives before it is checked again. A larger message is sent alone.
const ALLOWANCE_BYTES: u64 = 512 << 10;
/// Other sources fill a target too, so its response is used only for this long.
const CHECK_LIFETIME: Millis = Millis(1_000);
/// Time between polls for the responses of the targets.
const POLL_INTERVAL: Millis = Millis(20);
/// The time between checks doubles up to this limit while a target is not draining.
const MAX_BACKOFF_MS: u64 = 3_000;

/// Paces the messages of one source by the consumers of their targets.
#[derive(Debug, Default)]
pub struct Pacer {
    /// Whether a target with idle consumers qualifies although its own dead letters wait. They may
    /// wait for the source, as in a retry loop.
    pub(super) ignores_dead_letters: bool,
    targets: Vec<QueueId>,
    allowance: u64,
    checks: Vec<oneshot::Receiver<Reply>>,
    /// The last time at which a response was still outstanding.
    checked_at: Timestamp,
    backoff_ms: u64,
    retry_at: Timestamp,
}

impl Pacer {
    /// Takes `bytes` from the allowance of `targets`, or returns when to ask again. `is_sending`
    /// says whether one of them has yet to confirm an earlier message.
    pub fn try_acquire(
        &mut self,
        cx: &ShardContext,
        targets: &[QueueId],
        bytes: u64,
        is_sending: bool,
    ) -> Result<(), Timestamp> {
        if self.targets != targets {
            let Self { ignores_dead_letters, .. } = *self;
            *self = Self { ignores_dead_letters, targets: targets.to_vec(), ..Self::default() };
        }
        if self.allowance == 0 || self.is_outdated(cx.now) {
            self.allowance = 0;
            if self.checks.is_empty() {
                if is_sending || cx.now < self.retry_at {
                    return Err(self
                        .retry_at
                        .max(cx.now + Millis(self.backoff_ms) + POLL_INTERVAL));
                }
                let count = |target: &QueueId| cx.shards.request(*target, QueueCommand::Count);
                (self.checks, self.checked_at) = (targets.iter().map(count).collect(), cx.now);
            }
            self.poll_checks(cx.now)?;
            if self.is_outdated(cx.now) {
                return Err(cx.now + POLL_INTERVAL);
            }
            (self.allowance, self.backoff_ms) = (ALLOWANCE_BYTES, 0);
        }
        self.allowance = self.allowance.saturating_sub(bytes);
        Ok(())
    }

    fn is_outdated(&self, now: Timestamp) -> bool {
        now >= self.checked_at + CHECK_LIFETIME
    }

    /// Succeeds once every target has reported that it is draining.
    fn poll_checks(&mut self, now: Timestamp) -> Result<(), Timestamp> {
        while let Some(check) = self.checks.last_mut() {
            match check.try_recv() {
                Ok(Reply::Counted(QueueCounts { is_draining, ready, consumers, .. }))
                    if is_draining || self.ignores_dead_letters && consumers > 0 && ready == 0 =>
                {
                    self.checks.pop();
                }
                Err(TryRecvError::Empty) => {
                    self.checked_at = now;
                    return Err(now + POLL_INTERVAL);
                }
                Ok(_) | Err(TryRecvError::Closed) => {
                    self.checks.clear();
                    self.backoff_ms = (self.backoff_ms * 2).clamp(POLL_INTERVAL.0, MAX_BACKOFF_MS);
                    self.retry_at = now + Millis(self.backoff_ms);
                    return Err(self.retry_at);
                }
            }
        }
        Ok(())
    }
}
