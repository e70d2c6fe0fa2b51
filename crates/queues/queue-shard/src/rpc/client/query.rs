//! Counts and gets that the leader of a Raft group may answer without a log entry.
//!
//! A *query* has no effect and no place in the numbered sequence. It is sent only if the queue has
//! applied every change that this node has submitted. It becomes a numbered command if the leader
//! declines it, changes or stays silent, or if another command would overtake it.

use bytes::{BufMut, Bytes, BytesMut};
use model::time::Timestamp;

use super::{KnownLeader, Leader, PendingCommand, QueueClient, RESEND_TIMEOUT, Waiter};
use crate::rpc::command::{self, FIRST_QUERY, QueueCommand};
use crate::rpc::response::{QueueEvent, QueueResponse, Reply};

impl QueueClient {
    /// The leader to which `command` may be sent as a query, if any.
    pub fn query_target(&self, command: &QueueCommand) -> Option<Leader> {
        use QueueCommand::{Count, Get, Hello};
        let KnownLeader::Confirmed(leader) = self.leader else { return None };
        matches!((command, self.has_ready), (Count, _) | (Get { .. }, false)).then_some(())?;
        // Pending counts and gets belong to concurrent callers. If they ruled out a query, clients
        // that poll would keep each other in the log.
        let mut pending = self.resend_buffer.pending();
        pending.all(|it| matches!(it.command, Count | Get { .. } | Hello)).then_some(leader)
    }

    /// Registers a query, and returns the [`command::CommandRequest`] for its
    /// [target](Self::query_target). The header is zero, because a Raft group ignores it.
    pub fn query(&mut self, now: Timestamp, command: QueueCommand, waiter: Waiter) -> Bytes {
        self.last_query += 1;
        let mut out = BytesMut::new();
        out.put_bytes(0, 16);
        command::write_batch(&mut out, self.local_boot, self.last_query, [&command].into_iter());
        self.queries.insert(self.last_query, PendingCommand { command, waiter, submitted_at: now });
        out.freeze()
    }

    /// When the oldest query is presumed lost.
    pub(super) fn query_deadline(&self) -> Option<Timestamp> {
        self.queries.values().next().map(|query| query.submitted_at + RESEND_TIMEOUT)
    }

    /// Turns the unanswered queries into numbered commands. Later replies to them are ignored.
    pub(super) fn submit_queries(&mut self, now: Timestamp) {
        for query in std::mem::take(&mut self.queries).into_values() {
            if !matches!(&query.waiter, Waiter::Reply(reply_to) if reply_to.is_closed()) {
                self.submit(now, query.command, query.waiter);
            }
        }
    }

    /// Handles `response` if it answers a query, and returns whether it does.
    pub(super) fn on_query_response(&mut self, now: Timestamp, response: &QueueResponse) -> bool {
        let [QueueEvent::Reply { number, reply }] = &response.events[..] else { return false };
        if matches!(reply, Reply::Lost) && self.queries.contains_key(number) {
            self.submit_queries(now);
        } else if let Some(Waiter::Reply(to)) = self.queries.remove(number).map(|it| it.waiter) {
            to.send(reply.clone());
        }
        *number >= FIRST_QUERY
    }
}
