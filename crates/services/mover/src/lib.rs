//! Moves messages to another queue, and replays dead letters to the queues that they came from. A
//! message leaves its source only after its target has confirmed it.
//!
//! ```text
//!  browse a page ─► acquire in the source ─► enqueue in the targets ─► remove the confirmed
//!        ▲                                                                     │
//!        └─────────────────────────── put back the rest ◄──────────────────────┘
//! ```
//!
//! A move is a task on the node that accepted the request. It uses the queues as a client does, so
//! their types and nodes do not matter, and it stores nothing: if it stops for any reason, every
//! message is in its source, its target or both.

mod filter;
#[cfg(test)]
mod tests;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use admin_api::browse::{BrowseError, BrowseQuery, Page};
use admin_api::moves::{MoveRequest, MoveState, MoveStatus};
use auth::Principal;
use metadata::access::Access;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::flow::FlowCause;
use model::id::{ConnectionId, QueueId};
use parking_lot::Mutex;
use queue_shard::command::Command;
use runtime::memory::Pool;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::transfer::{Plan, Transfer};

/// Maximum moves of administrators that run on a node at once. All other users share as many.
const MAX_RUNNING: usize = 8;
/// Maximum moves that one of the other users runs on a node at once.
const MAX_RUNNING_PER_USER: usize = 2;
/// Finished moves that a node remembers.
const MAX_FINISHED: usize = 100;
/// How long a shutdown waits for the messages in flight, which may otherwise be duplicated.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The services of a node that a move uses.
pub trait MoveHost: Send + Sync + 'static {
    /// A snapshot of the local metadata state.
    fn state(&self) -> Arc<State>;

    /// Why messages from `source` must wait before they are added to `target`.
    fn hold(&self, source: &Queue, target: &Queue) -> Option<FlowCause>;

    /// The pool that the messages of all moves on this node are charged to.
    fn memory_pool(&self) -> Pool;

    /// The largest message body that a publisher may send, in bytes.
    fn max_message_bytes(&self) -> u64;

    /// Posts commands for one queue to its local shard.
    fn post(&self, queue: QueueId, commands: Vec<Command>);

    /// See [`admin_api::AdminApi::browse`].
    fn browse(&self, query: BrowseQuery) -> impl Future<Output = Result<Page, BrowseError>> + Send;
}

#[derive(Debug)]
struct Entry {
    id: ConnectionId,
    is_administrator: bool,
    status: watch::Sender<MoveStatus>,
    task: JoinHandle<()>,
}

impl Entry {
    fn is_finished(&self) -> bool {
        self.status.borrow().finished_at.is_some()
    }

    fn cancel(&self) {
        self.status.send_modify(|status| {
            if status.state == MoveState::Running {
                status.state = MoveState::Cancelling;
            }
        });
    }
}

/// The running and recently finished moves of one node.
#[derive(Debug)]
pub struct Mover {
    node_name: String,
    /// Oldest first.
    entries: Mutex<Vec<Entry>>,
}

impl Mover {
    pub fn new(node_name: String) -> Self {
        Self { node_name, entries: Mutex::default() }
    }

    /// Starts a move. `id` must be unused: it identifies the move and holds its messages.
    ///
    /// # Errors
    /// Fails if the user lacks permission, a queue does not exist, the source is exclusive, a
    /// stream or also the destination, or too many moves are running.
    pub fn start<H: MoveHost>(
        &self,
        host: Arc<H>,
        id: ConnectionId,
        user: Principal,
        access: Access,
        request: MoveRequest,
    ) -> Result<MoveStatus, Refusal> {
        let initial = MoveStatus {
            id: id.0.to_string(),
            vhost: request.vhost.clone(),
            source: request.source.clone(),
            destination: request.destination.clone(),
            replay: request.destination.is_none(),
            user: access.user.name.to_string(),
            user_backend: request.user_backend.clone(),
            node: self.node_name.clone(),
            started_at: runtime::clock::system_time_ms(),
            ..MoveStatus::default()
        };
        let is_administrator = user.is_administrator();
        let plan = Plan::new(&host.state(), user, access, request)?;
        let mut entries = self.entries.lock();
        let (mut running, mut competing, mut own) = (0, 0, 0);
        for entry in entries.iter().filter(|entry| !entry.is_finished()) {
            let status = entry.status.borrow();
            running += 1;
            competing += usize::from(entry.is_administrator == is_administrator);
            own += usize::from(
                status.user == initial.user && status.user_backend == initial.user_backend,
            );
        }
        let refusal = |moves: String| {
            let node = &self.node_name;
            Err(Refusal::unavailable(format!(
                "{moves} are already running on node '{node}'; wait for one or cancel it"
            )))
        };
        if own >= MAX_RUNNING_PER_USER && !is_administrator {
            return refusal(format!("{own} moves of user '{}'", initial.user));
        } else if competing >= MAX_RUNNING {
            return refusal(format!("{competing} moves"));
        }
        let excess = (entries.len() - running).saturating_sub(MAX_FINISHED);
        entries.extract_if(.., |entry| entry.is_finished()).take(excess).for_each(drop);
        let status = watch::Sender::new(initial.clone());
        let task = runtime::task::spawn(Transfer::new(host, id, plan, status.clone()).run());
        entries.push(Entry { id, is_administrator, status, task });
        Ok(initial)
    }

    /// The status of every move, oldest first.
    pub fn list(&self) -> Vec<MoveStatus> {
        self.entries.lock().iter().map(|entry| entry.status.borrow().clone()).collect()
    }

    /// The status of one move, after cancelling it if `cancel` is set.
    pub fn status(&self, id: ConnectionId, cancel: bool) -> Option<MoveStatus> {
        let entries = self.entries.lock();
        let entry = entries.iter().find(|entry| entry.id == id)?;
        if cancel {
            entry.cancel();
        }
        Some(entry.status.borrow().clone())
    }

    /// Cancels all moves and waits until their tasks have ended. Call before the shards stop.
    pub async fn stop(&self) {
        let entries = std::mem::take(&mut *self.entries.lock());
        for entry in &entries {
            entry.cancel();
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for Entry { mut task, .. } in entries {
            if timeout_at(deadline, &mut task).await.is_err() {
                task.abort();
                drop(task.await);
            }
        }
    }
}
