//! Handling of pending commands and consumers when the client loses its leader.
//!
//! The policy depends on the state that the next leader has:
//!
//! | [`Failover`] | Queue | The next leader knows | Pending commands | Consumers |
//! |---|---|---|---|---|
//! | `Resend` | In a Raft group | everything | resent | continue |
//! | `Resubscribe` | In a journal pair | the messages | publishes with confirms and requests resent, others dropped | resubscribed |
//! | `Fail` | On a home node | there is none | failed | cancelled |
//!
//! `outage` has the exceptions from `Fail`.

use std::collections::BTreeSet;
use std::mem::discriminant;

use model::flow::FlowReason::QueueUnavailable;
use model::time::{Millis, Timestamp};

use super::retry::retry_policy;
use super::waiter::Patience;
use super::{Leader, PendingCommand, QueueClient, Request, Waiter, is_abandoned, subscriber};
use crate::outboxes::Outboxes;
use crate::rpc::command::QueueCommand;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::Reply;
use crate::spec::Placement;

/// How long the consumers of all nodes have to resubscribe after a journal pair failover, before
/// the requests that depend on them are sent.
pub(super) const RESUBSCRIPTION_TIME: Millis = Millis(500);

/// A failover policy, with the state that only this policy needs.
#[derive(Debug)]
pub(crate) enum Failover {
    /// For a Raft group. `hint` is the leader that the local replica reports, and since when.
    Resend { hint: Option<(Leader, Timestamp)> },
    /// For a journal pair.
    Resubscribe(PairFailover),
    /// For a queue that only its home node stores.
    Fail,
}

/// The client's progress in recovering from the last failover of a journal pair.
#[derive(Debug, Default)]
pub(crate) struct PairFailover {
    /// Requests that wait for the next leader and for `resubscribed_at`. They have no number.
    deferred: Vec<Request>,
    /// When the consumers of all nodes are assumed to have resubscribed.
    resubscribed_at: Timestamp,
    /// See [`crate::rpc::command::CommandRequest::repeats_before`].
    repeats_before: u64,
    /// The term of the last active node that this node has reached.
    term: u64,
}

impl Failover {
    pub(crate) fn for_placement(placement: &Placement) -> Self {
        match placement {
            Placement::Quorum { .. } => Self::Resend { hint: None },
            Placement::Paired(_) => Self::Resubscribe(PairFailover::default()),
            Placement::Home(_) => Self::Fail,
        }
    }

    pub(super) fn hint(&self) -> Option<(Leader, Timestamp)> {
        if let Self::Resend { hint } = self { *hint } else { None }
    }

    pub(super) fn repeats_before(&self) -> u64 {
        if let Self::Resubscribe(pair) = self { pair.repeats_before } else { 0 }
    }

    pub(super) fn take_deferred(&mut self) -> Vec<Request> {
        if let Self::Resubscribe(pair) = self { std::mem::take(&mut pair.deferred) } else { vec![] }
    }
}

impl QueueClient {
    /// Changes the policy, for a queue that has moved into a journal pair. An unchanged policy
    /// keeps its state.
    pub(crate) fn set_failover(&mut self, failover: Failover) {
        if discriminant(&failover) != discriminant(&self.failover) {
            self.failover = failover;
        }
    }

    /// Records the current leader, or that there is none, and applies the failover policy.
    pub fn set_leader(&mut self, now: Timestamp, outboxes: &mut Outboxes, leader: Option<Leader>) {
        if leader != self.leader() {
            self.fail_withdrawn();
        }
        match self.failover {
            Failover::Resubscribe(_) if leader != self.leader() => {
                self.prepare_for_next_active(outboxes);
                // Subscriptions must follow the attach, which removes this node's consumers.
                self.switch_leader(now, leader);
                if let Some(leader) = leader {
                    self.repeat_purges(now, leader.term);
                    self.resubscribe(now);
                }
            }
            Failover::Fail if leader.is_none() => {
                self.switch_leader(now, None);
                self.fail_without_home(outboxes);
            }
            Failover::Fail if leader != self.leader() && self.keeps_consumers() => {
                self.switch_leader(now, leader);
                self.resubscribe(now);
            }
            _ => self.switch_leader(now, leader),
        }
        if leader.is_some() {
            self.unpark(now);
        }
    }

    /// Applies the failover policy to the commands that were submitted without a leader. Call once
    /// per flush of a classic queue, before [`Self::next_batch`].
    pub fn begin_flush(&mut self, outboxes: &mut Outboxes, is_disk_full: bool) {
        // Only settlements can free a full disk, so they must not wait for it.
        self.window.is_capped = !is_disk_full;
        match self.failover {
            Failover::Resend { .. } => return,
            _ if !self.needs_leader() => {}
            Failover::Resubscribe(_) => self.prepare_for_next_active(outboxes),
            Failover::Fail => self.fail_without_home(outboxes),
        }
        // A classic queue forgets this node's numbers after a restart or failover.
        self.skip_to = Some(self.resend_buffer.first_number());
    }

    /// Records the leader that the local replica of a Raft group reports.
    pub fn set_leader_hint(&mut self, now: Timestamp, leader: Option<Leader>) {
        if let Failover::Resend { hint } = &mut self.failover
            && hint.map(|(hinted, _)| hinted) != leader
        {
            *hint = leader.map(|leader| (leader, now));
        }
    }

    /// Wakes a hibernating Raft group, which elects a leader only for a pending command.
    pub(crate) fn prompt_election(&mut self, now: Timestamp) {
        let is_idle = self.leader().is_none() && self.resend_buffer.len() == 0;
        if is_idle && matches!(self.failover, Failover::Resend { .. }) {
            self.submit(now, QueueCommand::Noop, Waiter::None);
        }
    }

    /// Prepares for the next active node of a journal pair, which has no record of this node's
    /// consumers.
    ///
    /// Publishes wait for that node. One that was already sent may then be stored twice, so it is
    /// dropped if it has no confirm. Requests wait too if they can be repeated, and are otherwise
    /// answered with "no queue".
    fn prepare_for_next_active(&mut self, outboxes: &mut Outboxes) {
        let term = self.leader().map(|leader| leader.term);
        let Failover::Resubscribe(pair) = &mut self.failover else { return };
        let failed = self
            .awaiting_reply
            .extract_if(.., |_, it| !survives_failover(it) || is_undone_by_failover(&it.command));
        let mut failed: Vec<Request> = failed.map(|(_, request)| request).collect();
        failed.append(&mut pair.deferred);
        pair.repeats_before = self.first_never_sent;
        pair.term = term.unwrap_or(pair.term);
        let numbers = self.resend_buffer.first_number()..;
        for (number, pending) in numbers.zip(self.resend_buffer.pending_mut()) {
            let is_kept = match &pending.waiter {
                Waiter::Publisher(publish) => {
                    publish.has_confirm() || number >= self.first_never_sent
                }
                // These must follow the attach, so they are deferred below if they survive.
                _ if depends_on_consumers(&pending.command) => false,
                _ if is_undone_by_failover(&pending.command) => false,
                _ => retry_policy(&pending.command).survives_failover,
            };
            if is_kept {
                continue;
            }
            match pending.withdraw() {
                (_, Waiter::None) => {}
                (command, Waiter::Publisher(publish)) => {
                    publish.fail(&self.destination, &command, QueueUnavailable);
                }
                (command, Waiter::Reply(reply_to)) => failed.push(Request { command, reply_to }),
            }
        }
        failed.retain(|request| !is_abandoned(&request.command, &request.reply_to));
        pair.deferred.extend(failed.extract_if(.., |request| survives_failover(request)));
        for request in failed.into_iter().filter(|request| !request.reply_to.is_none()) {
            self.complete(outboxes, request, Reply::NoQueue);
        }
        self.attaching = None;
    }

    /// Repeats the purges that an earlier active node has applied but not answered, because its backup
    /// may have missed them. After a mere loss of the link, a repeat would only drop newer messages.
    fn repeat_purges(&mut self, now: Timestamp, term: u64) {
        let Failover::Resubscribe(pair) = &mut self.failover else { return };
        if pair.term != term {
            let purges = self
                .awaiting_reply
                .extract_if(.., |_, it| matches!(it.command, QueueCommand::Purge));
            for (_, request) in purges.collect::<Vec<_>>() {
                self.retry(now, request);
            }
        }
    }

    /// Resubscribes the local consumers with the new leader. In a pair, new subscriptions and deletions
    /// of an unused queue follow after `RESUBSCRIPTION_TIME`, so that they find those of all nodes.
    pub(super) fn resubscribe(&mut self, now: Timestamp) {
        let mut requested = BTreeSet::new();
        if let Failover::Resubscribe(pair) = &mut self.failover {
            pair.resubscribed_at = now + RESUBSCRIPTION_TIME;
            requested.extend(pair.deferred.iter().filter_map(|it| subscriber(&it.command)));
        }
        let others = self.active_consumers().filter(|spec| !requested.contains(&spec.consumer));
        for spec in others.cloned().collect::<Vec<_>>() {
            self.push(now, QueueCommand::Consume(Box::new(spec)), Waiter::Reply(ReplyTo::None));
        }
    }

    /// Buffers a command, or defers it if its result depends on consumers that may still
    /// resubscribe.
    pub(super) fn push_or_defer(&mut self, now: Timestamp, command: QueueCommand, waiter: Waiter) {
        match (waiter, &mut self.failover) {
            (Waiter::Reply(reply_to), Failover::Resubscribe(pair))
                if now < pair.resubscribed_at && depends_on_consumers(&command) =>
            {
                pair.deferred.push(Request { command, reply_to });
            }
            // It must not overtake the parked ones if the home node returns before the next flush.
            (Waiter::Publisher(publish), _)
                if !self.parked.is_empty()
                    && publish.patience(&self.destination) != Patience::None =>
            {
                let waiter = Waiter::Publisher(publish);
                self.parked.push(PendingCommand { command, waiter, submitted_at: now });
            }
            (waiter, _) => _ = self.push(now, command, waiter),
        }
    }

    pub(super) fn submit_deferred(&mut self, now: Timestamp) {
        for request in self.failover.take_deferred() {
            // The connection may have closed in the meantime.
            if subscriber(&request.command).is_none_or(|it| self.is_active(it)) {
                self.retry(now, request);
            }
        }
    }

    /// When the deferred requests are due.
    pub(super) fn deferral_deadline(&self) -> Option<Timestamp> {
        let Failover::Resubscribe(pair) = &self.failover else { return None };
        (self.leader().is_some() && !pair.deferred.is_empty()).then_some(pair.resubscribed_at)
    }
}

/// Whether a request waits for the next active node of a journal pair. A resubscription does not,
/// because it is repeated in any case.
fn survives_failover(Request { command, reply_to }: &Request) -> bool {
    retry_policy(command).survives_failover && !reply_to.is_none()
}

/// Whether a request must run again although it may have been applied. The attach requeues a fetched
/// message, and a queue that had stopped for its deletion runs again.
fn is_undone_by_failover(command: &QueueCommand) -> bool {
    matches!(command, QueueCommand::Get { .. } | QueueCommand::Delete(_))
}

/// Whether the result of a command depends on the consumers that the queue has.
fn depends_on_consumers(command: &QueueCommand) -> bool {
    match command {
        QueueCommand::Delete(conditions) => conditions.unused,
        command => matches!(command, QueueCommand::Consume(_)),
    }
}
