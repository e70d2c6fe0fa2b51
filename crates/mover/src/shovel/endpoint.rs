//! The protocol between a shovel and the tasks that run its two endpoints.
//!
//! An endpoint is a future that connects, reports `Opened` and then serves commands. When its
//! command channel closes, it finishes the queued commands and disconnects; a source first requeues
//! every unacknowledged message without counting a failed delivery. It returns an error as soon as
//! it cannot continue, and never reconnects by itself. It must also release everything if it is
//! dropped.

use std::sync::Arc;
use std::time::Duration;

use memory_budget::{Pool, Reservation};
use model::message::Message;
use tokio::sync::{Notify, mpsc};

use super::stream::Position;

/// Bytes of unconfirmed messages at which one shovel stops receiving.
const MAX_SHOVEL_BYTES: u64 = 16 << 20;
/// Bytes charged per message in addition to its encoded size.
const MESSAGE_OVERHEAD: u64 = 256;

/// How often a source without a consumer redeclares its queue, so that `x-expires` does not delete
/// the messages that wait for the destination.
pub(super) const TOUCH_INTERVAL: Duration = Duration::from_secs(1);

/// The error text is shown in the status and logged, so it must contain no credentials.
pub(super) type EndpointResult = Result<(), String>;

/// An endpoint's ends of its channels. The prefetch count and the [`DeliveryBudget`] bound both.
#[derive(Debug)]
pub(super) struct Channels<Command, Event> {
    pub(super) commands: mpsc::UnboundedReceiver<Command>,
    pub(super) events: mpsc::UnboundedSender<Event>,
}

impl<Command, Event> Channels<Command, Event> {
    /// Reports an event, unless the shovel has stopped listening.
    pub(super) fn emit(&self, event: Event) {
        drop(self.events.send(event));
    }
}

pub(super) type SourceChannels = Channels<SourceCommand, SourceEvent<HeldMessage>>;
pub(super) type DestinationChannels = Channels<Publish, DestinationEvent>;

/// A request to a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SourceCommand {
    /// Starts consuming; in a stream, at this position.
    Subscribe(Position),
    /// Acknowledges the delivery with this tag, also after `Pause`.
    Ack(u64),
    /// Cancels the consumer and requeues its deliveries in order, including those in transit but
    /// except for the tags in `keep`. Answered by [`SourceEvent::Paused`].
    Pause { keep: Vec<u64> },
}

/// A notification from a source.
#[derive(Debug)]
pub(super) enum SourceEvent<M> {
    /// The queue exists and has this many ready messages.
    Opened { ready: u64 },
    /// Tags ascend for as long as the endpoint runs.
    Delivery { tag: u64, message: M },
    /// No delivery follows until the next `Subscribe`.
    Paused,
}

/// A request to a destination: publish with `mandatory`, to the exchange and routing key of the
/// message. Answered by [`DestinationEvent::Confirmed`] or [`DestinationEvent::Refused`].
#[derive(Debug)]
pub(super) struct Publish {
    pub(super) number: u64,
    pub(super) message: Message,
}

/// A notification from a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DestinationEvent {
    Opened,
    /// The message was routed, and all its queues have confirmed it.
    Confirmed {
        number: u64,
    },
    /// The message was or may have been returned, or was nacked.
    Refused {
        number: u64,
        refusal: PublishRefusal,
    },
    /// A resource alarm has started, with this description, or has ended.
    Blocked(Option<String>),
}

/// Why a destination has not taken a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PublishRefusal {
    Unroutable,
    Nacked,
}

/// Limits the memory of one shovel's unconfirmed messages. Clones share the budget.
#[derive(Debug, Clone)]
pub(super) struct DeliveryBudget {
    shovel: Pool,
    node: Pool,
    released: Arc<Notify>,
}

impl DeliveryBudget {
    pub(super) fn new(node: Pool) -> Self {
        Self { shovel: Pool::new(MAX_SHOVEL_BYTES), node, released: Arc::default() }
    }

    /// Whether the source may take another message. One message always fits, so that no shovel
    /// depends on the progress of another.
    pub(super) fn has_room(&self) -> bool {
        self.shovel.used() == 0 || (self.shovel.available() > 0 && self.node.available() > 0)
    }

    /// Waits until [`Self::has_room`]. Cancel safe.
    pub(super) async fn wait_for_room(&self) {
        loop {
            let released = self.released.notified();
            if self.has_room() {
                return;
            }
            released.await;
        }
    }

    /// Charges a message to the budget, even if that has no room.
    pub(super) fn hold(&self, message: Message) -> HeldMessage {
        let bytes = message.encoded_len() as u64 + MESSAGE_OVERHEAD;
        let reservations = Some([self.shovel.charge(bytes), self.node.charge(bytes)]);
        HeldMessage { message, reservations, released: Arc::clone(&self.released) }
    }
}

/// A message that counts against a [`DeliveryBudget`] until it is dropped.
#[derive(Debug)]
pub(super) struct HeldMessage {
    pub(super) message: Message,
    reservations: Option<[Reservation; 2]>,
    released: Arc<Notify>,
}

impl AsRef<Message> for HeldMessage {
    fn as_ref(&self) -> &Message {
        &self.message
    }
}

impl Drop for HeldMessage {
    fn drop(&mut self) {
        drop(self.reservations.take());
        self.released.notify_waiters();
    }
}
