//! The interface between a client connection and the broker.

use std::pin::Pin;

use model::cancel::CancelReason;
use model::flow::FlowCause;
use model::id::ConsumerId;

use crate::request::{
    ChannelId, CreditRequest, Delivery, Error, MethodFailure, Publish, Reply, Request,
    WrittenDeliveries,
};
use crate::status::ConnectionStatus;

/// The result of an asynchronous method of [`ClientSession`].
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Why a publish must wait, and until when; see [`ClientSession::hold`].
pub struct Hold {
    pub cause: FlowCause,
    /// Completes when the publish may be offered again.
    pub release: BoxFuture<'static, ()>,
}

/// The broker side of one client connection. Used by a single task; no method may block the thread.
///
/// Front ends use it as a trait object. Generic code would be compiled in the `broker` crate, which
/// the `dev` profile does not optimise.
pub trait ClientSession: Send {
    /// Waits until the node can check logins. Called first, before the client is greeted.
    ///
    /// # Errors
    /// Fails if the client should use another node or try again. Its login would then fail alike.
    fn admit(&mut self) -> BoxFuture<'_, Result<(), Error>>;

    /// Publishes a message. Call only directly after [`ClientSession::can_publish_at_once`] has
    /// returned `true`, which refreshes the metadata. May be buffered until
    /// [`ClientSession::end_of_batch`].
    ///
    /// # Errors
    /// Returns an error if the publish is refused. Its code decides whether the channel or the
    /// connection is closed.
    fn publish(&mut self, publish: Publish) -> Result<(), Error>;

    /// Whether an external service authorises the requests.
    fn has_remote_permissions(&self) -> bool;

    /// If `false`, `publish` needs [`ClientSession::hold`] and
    /// [`ClientSession::authorize_and_publish`].
    fn can_publish_at_once(&mut self, publish: &Publish) -> bool;

    /// Whether `publish` must wait. Its connection is blocked meanwhile.
    fn hold<'a>(&'a mut self, publish: &'a Publish) -> BoxFuture<'a, Option<Hold>>;

    /// Like [`ClientSession::publish`], after waiting for current metadata, asking an external service for
    /// permission, or creating the store that the message needs. The connection neither reads nor writes
    /// meanwhile, which preserves the order of its requests.
    fn authorize_and_publish(&mut self, publish: Publish) -> BoxFuture<'_, Result<(), Error>>;

    /// Performs a request that has a reply ([`Request::expects_reply`]), after all earlier
    /// requests. The connection handles neither input nor events meanwhile, but sends its
    /// heartbeats. The future is only cancelled together with the connection task.
    fn call(&mut self, request: Request) -> BoxFuture<'_, Reply>;

    /// Submits a request that has no reply. May be buffered until [`ClientSession::end_of_batch`].
    fn cast(&mut self, request: Request);

    /// Reports that input has been read, so that the next requests do not continue earlier ones.
    fn on_input(&mut self) {}

    /// Flushes buffered work. Called after the requests of one socket read have been submitted.
    fn end_of_batch(&mut self);

    /// Waits until the changes reported by this batch's replies are durable, so that the replies
    /// may be sent. Waiting once per batch, rather than in each [`ClientSession::call`], lets
    /// pipelined declarations share one disk sync.
    fn wait_until_durable(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Whether [`ClientSession::wait_until_durable`] must precede the next write.
    fn has_unsynced_changes(&self) -> bool {
        false
    }

    /// Reports that the session closed a channel with an error.
    fn on_channel_failure(&mut self, _: &MethodFailure) {}

    /// Reports that the broker has cancelled a consumer, once per consumer.
    fn on_consumer_cancelled(&mut self, _: ConsumerId, _queue: &str, _tag: &str, _: CancelReason) {}

    /// Called before the session processes a delivery. Resulting work may be buffered until
    /// [`ClientSession::end_of_batch`].
    fn before_delivery(&mut self, _: &Delivery) {}

    /// Records a delivery to a consumer in the statistics.
    fn on_delivery_sent(&mut self, _: &Delivery, _no_ack: bool) {}

    /// Records a publisher confirm in the statistics.
    fn on_confirm_sent(&mut self) {}

    /// Records a nack in the statistics and in the state of the connection.
    fn on_nack(&self, _: &FlowCause) {}

    /// Records why the front end does not take further publishes, or that it does. Call after each
    /// batch. The broker adds the reasons for which it lacks [capacity](ClientSession::has_capacity).
    fn set_wait(&self, _: Option<FlowCause>) {}

    /// Records the bytes received and sent since the connection was accepted in the statistics.
    fn on_transferred(&mut self, _received: u64, _sent: u64) {}

    /// Frees what is only needed during a batch. [`Self::wake`] must precede the next batch, and the end.
    fn rest(&mut self) {}

    /// See [`Self::rest`].
    fn wake(&mut self) {}

    /// Reports after each batch the status that holds until the next one, if it is known.
    fn set_idle(&mut self, _: Option<&ConnectionStatus>) {}

    /// The number of messages published on an open channel that were dropped as unroutable.
    fn dropped_unroutable(&self, _: ChannelId) -> u64 {
        0
    }

    /// Reports deliveries written to the socket, so that their queue may send more.
    fn on_written(&mut self, deliveries: WrittenDeliveries);

    /// Reports that memory is reserved for the requested deliveries. May be buffered until
    /// [`ClientSession::end_of_batch`].
    fn grant_credit(&mut self, request: CreditRequest);

    /// Whether the broker accepts more work, counting buffered work. Checked before each client
    /// request.
    fn has_capacity(&self) -> bool;

    /// Waits until [`ClientSession::has_capacity`] may have become true. Must be cancel safe.
    fn wait_for_capacity(&mut self) -> BoxFuture<'_, ()>;

    /// Called once, as the last call, after the connection and its channels have closed. Must
    /// delete the connection's exclusive queues unless [`Request::Closing`] already did.
    fn on_disconnected(&mut self) -> BoxFuture<'_, ()>;
}
