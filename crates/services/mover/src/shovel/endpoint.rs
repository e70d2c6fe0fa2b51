//! The protocol between a shovel and the tasks that run its two endpoints.
//!
//! An endpoint is a future that connects, reports `Opened` and then serves commands. When its
//! command channel closes, it disconnects; a source first sends the queued acknowledgements, and
//! requeues the other messages without counting a failed delivery.
//!
//! It returns an error as soon as it cannot continue, and never reconnects by itself. It must also
//! release everything if it is dropped.

use std::time::Duration;

use admin_api::shovels::Target;
use model::refusal::code;
use tokio::sync::mpsc;

use super::budget::HeldMessage;
use super::stream::Position;

pub(super) const MAX_COMMANDS_PER_BATCH: usize = 1024;
/// The size of the messages after which a task yields. Dense headers take milliseconds for this.
pub(super) const YIELD_BYTES: usize = 256 << 10;

/// How often a source without a consumer redeclares its queue, so that `x-expires` does not delete
/// the messages that wait for the destination.
pub(super) const TOUCH_INTERVAL: Duration = Duration::from_secs(1);

/// The error text is shown in the status and logged, so it must contain no credentials.
pub(super) type EndpointResult = Result<(), String>;

/// An endpoint's ends of its channels. The prefetch count and the memory budget bound both.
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

pub(super) type SourceChannels = Channels<SourceCommand, SourceEvent>;
pub(super) type DestinationChannels = Channels<Publish, DestinationEvent>;

/// A request to a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SourceCommand {
    /// Starts consuming with this prefetch count; in a stream, at this position.
    Subscribe(Position, u16),
    /// Acknowledges the delivery with this tag, also after `Pause`.
    Ack(u64),
    /// Cancels the consumer and requeues its deliveries in order, including those in transit but
    /// except for the tags in `keep`. Answered by [`SourceEvent::Paused`], which must precede the
    /// next `Subscribe` or `Pause`.
    Pause { keep: Vec<u64> },
}

/// A notification from a source.
#[derive(Debug)]
pub(super) enum SourceEvent {
    /// Precedes the first delivery if a remote queue has refused a stream offset.
    NotStream,
    /// Precedes the first delivery if a pause does not cancel the consumer. `Subscribe` then
    /// requeues instead, and except in a stream, the prefetch count remains the configured one.
    KeepsConsumer,
    /// The queue exists and has `ready` messages. A stream of this cluster has a `stream_id`.
    Opened { ready: u64, stream_id: Option<u64> },
    /// A delivery that is too large has a `refusal`, and lacks the parts that are.
    Delivery { held: HeldMessage, is_redelivered: bool, body_len: u64, refusal: Option<String> },
    /// The delivery that is arriving from another broker has failed `count` times.
    Redelivery { tag: u64, count: u64 },
    /// The source is about to fail, because its broker has refused the first subscription.
    ConsumerRefused,
    /// No delivery follows until the next `Subscribe`.
    Paused,
}

/// A request to a destination: publish with `mandatory`, to the exchange and routing key of the
/// message. Answered by [`DestinationEvent::Settled`].
#[derive(Debug)]
pub(super) struct Publish {
    pub(super) number: u64,
    pub(super) held: HeldMessage,
}

/// A notification from a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DestinationEvent {
    Opened,
    /// The result of the [`Publish`] with this number. `Ok` means that the message was routed, and
    /// that all its queues have confirmed it.
    Settled(u64, Result<(), PublishRefusal>),
    /// The destination makes publishes wait, for this reason, or accepts them again.
    Blocked(Option<String>),
}

/// Why a destination has not taken a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PublishRefusal {
    /// The message was or may have been returned.
    Unroutable,
    Nacked,
    /// Another attempt would fail for the same reason.
    Invalid(String),
    /// One of the messages in flight was invalid. The destination fails next.
    Suspected,
}

impl PublishRefusal {
    /// Returns [`Self::Invalid`] if an AMQP error concerns one message, and not all that are
    /// published to `target`.
    pub(super) fn for_error(target: &Target, code: u16, text: &str) -> Option<Self> {
        let has_own_exchange = matches!(target, Target::Exchange { name: None, .. });
        let has_own_key = matches!(target, Target::Exchange { routing_key: None, .. });
        let is_invalid = match code {
            code::PRECONDITION_FAILED | code::FRAME_ERROR | code::SYNTAX_ERROR => true,
            code::NOT_FOUND => has_own_exchange,
            code::ACCESS_REFUSED => {
                has_own_exchange || (has_own_key && text.contains("to topic '"))
            }
            _ => false,
        };
        // Some texts end with the name of the user, which the status must hide.
        let text = [" refused for user", " but authenticated user"]
            .iter()
            .fold(text, |text, end| text.split_once(end).map_or(text, |(start, _)| start));
        is_invalid.then(|| Self::Invalid(format!("the destination refused it: {code} {text}")))
    }
}
