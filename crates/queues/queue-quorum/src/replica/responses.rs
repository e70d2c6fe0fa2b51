//! The responses that a leader collects for the nodes until the next flush.

use std::collections::BTreeMap;
use std::time::Duration;

use model::id::QueueId;
use model::scheduling::WaitReason;
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_shard::rpc::response::QueueResponse;
use tokio::time::Instant;

use super::delivery_priority::{DeliveryPriority, Progress};
use crate::state_machine::QueueStateMachine;

#[derive(Debug, Default)]
pub(super) struct Responses {
    by_node: BTreeMap<NodeBoot, QueueResponse>,
    priority: DeliveryPriority,
    /// When the confirms that are being held must be sent, by the local clock.
    confirms_due_at: Option<Timestamp>,
}

impl Responses {
    /// The response that is being built for `node`.
    pub(super) fn for_node(
        &mut self,
        queue: QueueId,
        term: u64,
        node: NodeBoot,
    ) -> &mut QueueResponse {
        self.by_node.entry(node).or_insert_with(|| QueueResponse {
            queue,
            term,
            boot: node.boot,
            first: 0,
            up_to: 0,
            expected: 0,
            events: Vec::new(),
        })
    }

    /// Decides from an entry that has been applied whether confirms should wait for deliveries.
    pub(super) fn on_applied(&mut self, machine: &QueueStateMachine, commit_latency: Duration) {
        let Some(queue) = machine.queue() else { return };
        // Holding confirms cannot help consumers that a limit keeps waiting.
        let is_deliverable = queue.waiting_for() == Some(WaitReason::Consumers);
        let progress = Progress {
            enqueued: machine.stats().enqueued,
            delivered: machine.stats().delivered,
            ready: if is_deliverable { queue.ready_count() } else { 0 },
            unsettled: queue.unsettled_count(),
        };
        self.priority.on_commit(Instant::now(), commit_latency, progress);
    }

    /// Takes the responses to send, without the confirms that must wait for deliveries.
    pub(super) fn take(&mut self, now: Timestamp) -> BTreeMap<NodeBoot, QueueResponse> {
        let mut responses = std::mem::take(&mut self.by_node);
        let hold = self.priority.remaining_hold(Instant::now());
        self.confirms_due_at = hold.map(|hold| now + Millis::from(hold) + Millis(1));
        if hold.is_some() {
            responses.retain(|node, response| {
                let Some(applied) = response.split_off_applied() else { return true };
                self.by_node.insert(*node, applied);
                !response.events.is_empty()
            });
        }
        responses
    }

    /// When the confirms that are being held are due.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.confirms_due_at
    }
}
