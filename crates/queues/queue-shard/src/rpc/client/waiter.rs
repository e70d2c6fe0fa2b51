//! Recipients of the results of queue commands, and what becomes of a publish that its queue does
//! not store.
//!
//! `PendingPublish::patience` decides how long a publish waits for an unreachable queue. The first
//! matching row applies:
//!
//! | Publish | Patience | When that ends |
//! |---|---|---|
//! | Nobody waits for a confirm | None | Skips a temporary queue, and fails for any other |
//! | To a temporary queue whose node has failed | None | Skips the queue |
//! | From a connection that outwaits queues | Unlimited | |
//! | To a temporary queue whose node may be healthy | Until the timeout | Fails |
//! | Any other | None | Fails |
//!
//! Whether a connection outwaits queues is part of its
//! [`PublisherPolicy`](crate::connection_handle::PublisherPolicy), which the gateway chooses by
//! protocol at the login.
//!
//! A publish that must reach a queue fails instead of skipping it; see
//! `ConfirmTarget::may_skip_queue`.

use std::sync::Arc;

use metadata::objects::Name;
use model::flow::FlowReason;
use model::time::Timestamp;

use crate::command::ConfirmTarget;
use crate::confirms::PendingConfirms;
use crate::connection_handle::ConnectionHandle;
use crate::discards::{DiscardReason, Origin, Source};
use crate::rpc::command::QueueCommand;
use crate::rpc::reply_to::ReplyTo;

/// The recipient of a command's result.
#[derive(Debug)]
pub enum Waiter {
    None,
    Publisher(PendingPublish),
    /// A command that has a reply. That of a resubscription goes to [`ReplyTo::None`].
    Reply(ReplyTo),
}

/// The queue to which publishes are sent.
#[derive(Debug)]
pub(super) struct Destination {
    pub(super) vhost: Name,
    pub(super) name: Name,
    /// Whether the queue is exclusive or transient, so that publishes skip it instead of failing.
    pub(super) is_temporary: bool,
    /// Present while the queue is temporary, and its node may be healthy although it is unreachable.
    pub(super) doubt_until: Option<Timestamp>,
    /// The [cluster version](model::version). Kept current only for a temporary queue.
    pub(super) cluster_version: u8,
    /// Whether consumers outlast an outage, because the broker has subscribed them for clients that
    /// could not subscribe again.
    pub(super) keeps_consumers: bool,
    /// See [`Origin::is_private`].
    pub(super) is_private: bool,
}

/// How long a publish is kept while the home node of its classic queue is disconnected. While a
/// leader is elected or a journal pair fails over, one with a confirm waits at least until the timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    None,
    UntilTimeout,
    /// For as long as the publisher is connected. This also lifts the timeout of any other queue.
    Unlimited,
}

/// A publish that has not been confirmed or nacked yet.
#[derive(Debug)]
pub struct PendingPublish {
    pub(crate) connection: Option<Arc<ConnectionHandle>>,
    /// The bytes counted against the in-flight limit of the connection.
    pub(crate) bytes: usize,
    pub(crate) confirm: ConfirmTarget,
}

impl PendingPublish {
    /// Whether a publisher waits for the confirm.
    pub(super) fn has_confirm(&self) -> bool {
        matches!(self.confirm, ConfirmTarget::Confirm { .. } | ConfirmTarget::Fanout(_))
    }

    /// See the [table](self).
    pub(super) fn patience(&self, queue: &Destination) -> Patience {
        let is_in_doubt = queue.doubt_until.is_some();
        if !self.has_confirm() || (queue.is_temporary && !is_in_doubt) {
            Patience::None
        } else if self.connection.as_deref().is_some_and(ConnectionHandle::outwaits_queues) {
            Patience::Unlimited
        } else if is_in_doubt {
            Patience::UntilTimeout
        } else {
            Patience::None
        }
    }

    /// Nacks the publish in `command`, or skips its queue if that is temporary. Returns whether the
    /// queue was skipped.
    pub(super) fn fail(
        self,
        queue: &Destination,
        command: &QueueCommand,
        reason: FlowReason,
    ) -> bool {
        let is_skipped = queue.is_temporary && self.patience(queue) == Patience::None;
        if is_skipped && self.confirm.may_skip_queue(self.connection.as_deref()) {
            self.confirm_dropped(queue, command, DiscardReason::TemporaryQueueSkipped);
            return true;
        }
        self.record(queue, command, DiscardReason::QueueUnavailable);
        // Dropping the receipt makes the forwarder retry.
        if !matches!(self.confirm, ConfirmTarget::Forwarder(_)) {
            self.confirm.refuse(self.connection.as_deref(), reason.of_queue(&queue.name));
        }
        if let Some(connection) = self.connection {
            connection.in_flight.release(self.bytes);
        }
        false
    }

    fn record(&self, queue: &Destination, command: &QueueCommand, reason: DiscardReason) {
        if let Some(connection) = &self.connection {
            let Destination { vhost, name, is_private, .. } = queue;
            let origin = Origin { vhost, source: Source::Queue(name), is_private: *is_private };
            connection.totals.discards.record_copy(origin, reason, command.message());
        }
    }

    /// Confirms and records a publish that its queue has not stored.
    pub(super) fn confirm_dropped(
        self,
        queue: &Destination,
        command: &QueueCommand,
        reason: DiscardReason,
    ) {
        self.record(queue, command, reason);
        let Self { connection, bytes, confirm } = self;
        let mut confirms = PendingConfirms { connection, bytes, ..PendingConfirms::default() };
        // Dropping the receipt makes the forwarder route the message again.
        if !matches!(confirm, ConfirmTarget::Forwarder(_)) {
            confirms.add(confirm);
        }
        confirms.send();
    }
}
