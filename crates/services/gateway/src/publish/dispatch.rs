//! The way of a routed message to its queues: which of them take it, and what its publisher learns
//! if none does.
//!
//! Three filters remove targets, in this order:
//!
//! | Filter | The publisher gets | Counted as routed | In a dry run |
//! |---|---|---|---|
//! | A queue rejects publishes in a shortage | A nack | Yes | Kept, so that the caller sees the hold |
//! | All are temporary queues of failed nodes | The return of a mandatory message | No | Kept |
//! | A transient message skips a subscriber | A confirm | Yes | Removed, so that it holds nobody |

use std::borrow::Cow;

use client_api::request::{Error, Publish};
use metadata::objects::queue::Queue;
use metadata::routes::targets::Target;
use model::flow::FlowCause;
use model::message::Message;
use model::set_aside::Reason;
use queue_shard::discards::DiscardReason;
use queue_shard::router::DeliveryOptions;
use queue_shard::spec::QueueRole;

use super::ConfirmMode;
use crate::Gateway;

/// Why a transient message skips the queue of a subscriber.
enum Skip<'a> {
    Offline,
    Shortage(&'a Queue),
}

impl Gateway {
    /// Counts and traces a routed message, then stages it. An unroutable message is returned, set
    /// aside or dropped.
    pub(super) fn dispatch_routed(
        &mut self,
        publish: Publish,
        options: &DeliveryOptions,
        targets: &[Target],
        mode: &mut ConfirmMode,
    ) -> Result<(), Error> {
        if targets.len() > 1 {
            let bytes = publish.message.encoded_len() * (targets.len() - 1);
            self.outbox.add_copies(self.phase.session()?, bytes)?;
        }
        let may_be_lost = targets.is_empty() && mode.is_confirmed(&publish);
        let set_aside = may_be_lost.then(|| self.reason_to_set_aside(&publish)).flatten();
        if let ConfirmMode::DryRun(found) = mode {
            // A reply takes too little room to be worth stopping its publisher.
            found.extend(set_aside.filter(|it| *it == Reason::NoQueue).and_then(|_| self.store()));
            found.extend(
                targets.iter().filter(|it| self.reason_to_skip_subscriber(options, **it).is_none()),
            );
            return Ok(());
        }
        if let Some((cause, others)) = self.shortage_refusal(&publish, targets) {
            // As with a full queue, the other targets still get the message.
            self.refuse_for_shortage(&publish, cause, targets, &others);
            let publish = Publish { confirm: None, mandatory: false, ..publish };
            if others.is_empty() {
                return Ok(());
            }
            return self.dispatch_routed(publish, options, &others, &mut ConfirmMode::Disabled);
        }
        let targets = self.unless_all_have_failed(&publish, targets);
        self.meters.count_routed(&publish, targets);
        self.offer_to_taps(&publish.message, targets);
        self.trace_publish(&publish, targets);
        if let Some(reason) = set_aside {
            self.set_aside(&publish, reason, options, mode);
            return Ok(());
        }
        if targets.is_empty() && !publish.mandatory {
            self.discard(&publish.message, DiscardReason::Unroutable, 1);
        }
        // After the counting, because a message that skips all its queues is not unroutable.
        let targets = self.skip_subscribers(&publish.message, options, targets);
        if targets.is_empty() {
            if publish.mandatory {
                self.return_unroutable(&publish);
            }
            self.confirm_unrouted(mode);
            return Ok(());
        }
        let requires_queue =
            publish.mandatory || publish.options.as_ref().is_some_and(|it| it.requires_queue);
        let confirm_target = self.confirm_target(mode, targets.len(), requires_queue);
        let state = &self.phase.session()?.state;
        self.outbox.stage_enqueues(state, publish.message, options, &targets, confirm_target);
        Ok(())
    }

    /// Returns no targets for a mandatory message that has only temporary queues on failed nodes.
    /// Their proxies would skip them too, but cannot return the message. A client that moves
    /// messages would take the return for a deleted queue.
    #[inline]
    fn unless_all_have_failed<'t>(
        &mut self,
        publish: &Publish,
        targets: &'t [Target],
    ) -> &'t [Target] {
        if publish.mandatory
            && targets.iter().all(|target| self.has_failed(*target))
            && !self.record.handle.policy().moves_messages
        {
            self.discard(&publish.message, DiscardReason::TemporaryQueueSkipped, targets.len());
            return &[];
        }
        targets
    }

    /// Records the `targets` that `message` skips, and returns the others.
    #[inline]
    fn skip_subscribers<'t>(
        &mut self,
        message: &Message,
        options: &DeliveryOptions,
        targets: &'t [Target],
    ) -> Cow<'t, [Target]> {
        if targets.iter().all(|target| self.reason_to_skip_subscriber(options, *target).is_none()) {
            return targets.into();
        }
        let (discards, mut others, mut offline) = (&self.cx.totals.discards, Vec::new(), 0);
        for &target in targets {
            match self.reason_to_skip_subscriber(options, target) {
                None => others.push(target),
                Some(Skip::Offline) => offline += 1,
                Some(Skip::Shortage(queue)) => {
                    discards.record_copy(queue.into(), DiscardReason::Shortage, Some(message));
                }
            }
        }
        self.discard(message, DiscardReason::SessionOffline, offline);
        others.into()
    }

    #[inline]
    fn reason_to_skip_subscriber(
        &self,
        options: &DeliveryOptions,
        target: Target,
    ) -> Option<Skip<'_>> {
        if options.persistent || !self.record.handle.policy().skips_subscribers {
            return None;
        }
        let (state, cluster) = (&self.phase.as_open()?.state, &self.cx.cluster);
        // The other queues of subscribers end with their connections.
        if target.durable && state.is_session_offline(target.id) {
            return Some(Skip::Offline);
        }
        let queue = cluster.alarms.may_hold_queues().then(|| state.queue_by_id(target.id))??;
        let is_short = QueueRole::of(&queue.name) == QueueRole::Subscriber
            && cluster.queue_hold(state, queue).is_some_and(|it| it.reason.is_shortage());
        is_short.then_some(Skip::Shortage(queue))
    }

    /// Whether `target` is a temporary queue on a node that has failed.
    fn has_failed(&self, target: Target) -> bool {
        let queue = || self.phase.as_open()?.state.queue_by_id(target.id);
        let is_gone = |home| !self.cx.cluster.may_be_healthy(home);
        !target.durable && queue().is_some_and(|it| self.is_home_down(it) && is_gone(it.home))
    }

    /// Nacks a publish, and counts it for those of its `targets` that are not in `accepting`.
    fn refuse_for_shortage(
        &mut self,
        publish: &Publish,
        cause: FlowCause,
        targets: &[Target],
        accepting: &[Target],
    ) {
        if accepting.is_empty() {
            self.meters.count_routed(publish, targets);
        } else {
            self.meters.exchange.published_out += (targets.len() - accepting.len()) as u64;
        }
        let refusing = targets.iter().filter(|target| !accepting.contains(target));
        for queue in refusing.filter_map(|it| self.phase.as_open()?.state.queue_by_id(it.id)) {
            let (discards, message) = (&self.cx.totals.discards, Some(&publish.message));
            discards.record_copy((&**queue).into(), DiscardReason::Shortage, message);
        }
        self.nack(publish, cause);
    }
}
