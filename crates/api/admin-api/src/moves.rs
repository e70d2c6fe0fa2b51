//! Requests to move or replay messages, and their progress. The field names of [`MoveStatus`] are
//! part of the HTTP API.

use std::collections::BTreeSet;

use metadata::access::{Access, Right};
use metadata::refusal::Refusal;
use metadata::state::State;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request to move ready messages out of a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MoveRequest {
    pub vhost: String,
    pub source: String,
    /// `None` replays each message to the queue that dead-lettered it last.
    pub destination: Option<String>,
    /// Sequence numbers of the messages; `None` selects all that are in the source now.
    pub ids: Option<BTreeSet<u64>>,
    /// Selects only the messages with this group key, in the queue that a replay returns them to.
    pub group: Option<String>,
    /// Selects only the messages that were last dead-lettered or set aside for this reason.
    pub reason: Option<String>,
    /// Maximum number of messages to move.
    pub limit: Option<u64>,
    /// The authentication backend that defines the requesting user; `None` for an internal user.
    pub user_backend: Option<String>,
}

/// Requires read permission on the source, write permission on the default exchange, which covers
/// every queue of the virtual host but the MQTT sessions of others, and a management tag.
pub fn check_permissions(state: &State, access: &Access, source: &str) -> Result<(), Refusal> {
    // The store checks the source of each message instead.
    if source != model::set_aside::QUEUE {
        access.check_queue(state, Right::Read, source)?;
    }
    access.check_exchange(Right::Write, "")?;
    if access.user.is_management() {
        return Ok(());
    }
    Err(Refusal::access_refused(format!("user '{}' has no management tag", access.user.name)))
}

/// The progress or result of a move.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveStatus {
    /// A decimal number that identifies the move in the cluster.
    pub id: String,
    pub vhost: String,
    /// The queue that the messages leave.
    pub source: String,
    /// The queue that the messages go to; null for a replay.
    pub destination: Option<String>,
    /// Whether each message goes to the queue that dead-lettered it.
    pub replay: bool,
    pub state: MoveState,
    /// An estimate of the messages to move; null until the source has responded.
    pub total: Option<u64>,
    /// Messages that a target has confirmed.
    pub moved: u64,
    /// Copies whose confirm was lost, plus confirmed messages that may have stayed in the source.
    /// Nonzero only after a failure or restart.
    pub possible_duplicates: u64,
    /// Selected messages that were not moved; the sum of `skip_reasons`.
    pub skipped: u64,
    pub skip_reasons: SkipReasons,
    /// The reason that an unfinished move is waiting; null while it makes progress.
    pub waiting: Option<String>,
    /// Why the move failed.
    pub error: Option<String>,
    /// The user who started the move.
    pub user: String,
    /// The backend of that user: `http`, `oauth2` or `control_socket`. Absent for an internal user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_backend: Option<String>,
    /// The node that runs the move.
    pub node: String,
    /// Milliseconds since the Unix epoch.
    pub started_at: u64,
    /// Milliseconds since the Unix epoch; null until the move has ended.
    pub finished_at: Option<u64>,
}

/// The state of a move. Messages that were not moved stay in the source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    #[default]
    Running,
    /// The move waits for the confirms of the messages in flight, and then stops.
    Cancelling,
    Completed,
    Cancelled,
    Failed,
}

/// The number of messages that a move has skipped, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SkipReasons {
    /// The source has no message with a requested ID.
    pub not_found: u64,
    /// A consumer or another move has the message, or it is delayed, expired or being
    /// dead-lettered.
    pub not_ready: u64,
    /// Replay only: the message has no `x-death` header, or a publisher supplied it.
    pub not_dead_lettered: u64,
    /// Replay only: the queue or delayed exchange that the message came from does not exist, or its
    /// MQTT session has not subscribed to it.
    pub queue_deleted: u64,
    /// Replay only: the source itself dead-lettered the message.
    pub same_queue: u64,
    /// Replay only: the message came from an internal or exclusive queue, or the MQTT session of another user.
    pub access_refused: u64,
}

impl MoveStatus {
    /// Counts skipped messages.
    pub fn add_skipped(&mut self, skipped: SkipReasons) {
        let reasons = &mut self.skip_reasons;
        for (sum, count) in [
            (&mut reasons.not_found, skipped.not_found),
            (&mut reasons.not_ready, skipped.not_ready),
            (&mut reasons.not_dead_lettered, skipped.not_dead_lettered),
            (&mut reasons.queue_deleted, skipped.queue_deleted),
            (&mut reasons.same_queue, skipped.same_queue),
            (&mut reasons.access_refused, skipped.access_refused),
        ] {
            *sum += count;
            self.skipped += count;
        }
    }
}
