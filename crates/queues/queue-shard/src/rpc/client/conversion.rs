//! Continues with a classic queue that has become a Raft group.
//!
//! The group starts with the queue's consumers, unsettled messages and command numbers
//! ([`crate::conversion`]), so the client attaches to it as to any new leader.

use model::id::Seq;
use model::sequencing::NodeBoot;
use model::time::Timestamp;

use super::failover::Failover;
use super::{Leader, QueueClient, Waiter};
use crate::credit::BaseCredit;
use crate::outboxes::{OutboxId, Outboxes};
use crate::rpc::command::{ConsumerSpec, QueueCommand};
use crate::rpc::local_consumer::LocalConsumer;
use crate::spec::QueueSpec;

impl QueueClient {
    /// Creates the client of the node that has served the queue itself.
    pub fn for_former_home(spec: &QueueSpec, local_boot: NodeBoot, now: Timestamp) -> Self {
        let mut client = Self::new(spec, local_boot, Failover::for_placement(&spec.placement));
        // Takes the place of `Hello`, which would remove the consumers of this node.
        client.push(now, QueueCommand::Noop, Waiter::None);
        client
    }

    /// Adds a consumer whose session holds `unsettled`, and has `granted` more. A cancelled one has no `subscription`.
    pub fn adopt_consumer(
        &mut self,
        mut spec: Box<ConsumerSpec>,
        subscription: Option<(OutboxId, BaseCredit)>,
        unsettled: impl Iterator<Item = Seq>,
        granted: u32,
    ) {
        spec.track();
        let (consumer, (outbox, credit)) = (spec.consumer, subscription.unzip());
        let mut state = LocalConsumer::new(outbox, spec, credit.unwrap_or_default());
        unsettled.for_each(|seq| state.on_delivered(seq));
        state.add_grant(granted);
        self.consumers.insert(consumer, state);
    }

    /// Changes to the failover policy of a Raft group, whose `leader` may be known already.
    pub(crate) fn continue_with_group(
        &mut self,
        now: Timestamp,
        outboxes: &mut Outboxes,
        leader: Option<Leader>,
    ) {
        if !matches!(self.failover, Failover::Resend { .. }) {
            self.track_consumers();
            self.complete_reset(now);
            self.switch_leader(now, None);
            self.failover = Failover::Resend { hint: None };
            self.window.is_capped = false;
        }
        self.set_leader(now, outboxes, leader);
    }

    /// A consumer from before cluster version 2 may be untracked, but the group awaits its acknowledgements.
    fn track_consumers(&mut self) {
        self.consumers.values_mut().for_each(|state| state.spec.track());
        for pending in self.resend_buffer.pending_mut() {
            if let QueueCommand::Consume(spec) = &mut pending.command {
                spec.track();
            }
        }
    }

    /// After a broken link, the client has dropped commands and consumers, and relies on its attach to
    /// remove them from the queue too (see `outage`). In a Raft group an attach removes nothing, but `Hello` does.
    fn complete_reset(&mut self, now: Timestamp) {
        for pending in self.resend_buffer.pending_mut() {
            if matches!(pending.command, QueueCommand::Attach { .. }) {
                pending.command = QueueCommand::Hello;
            }
        }
        self.attaching = None;
        if self.leader().is_none() && !self.is_unused() {
            self.push(now, QueueCommand::Hello, Waiter::None);
            self.resubscribe(now);
        }
        self.submit_deferred(now);
        self.unpark(now);
    }
}
