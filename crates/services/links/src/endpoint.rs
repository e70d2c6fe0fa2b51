//! The protocol between a link and the tasks that run its two endpoints.
//!
//! An endpoint is a future that connects, reports `Opened` and then serves commands. When its
//! command channel closes, it disconnects; a source first sends the queued acknowledgements, and
//! requeues the other messages without counting a failed delivery.
//!
//! It returns an error as soon as it cannot continue, and never reconnects by itself. It must also
//! release everything if it is dropped.

use std::time::Duration;

use admin_api::links::{LinkSpec, Target};
use model::refusal::code;
use tokio::sync::mpsc;

use crate::budget::HeldMessage;
use crate::stream::Position;

pub(crate) const MAX_COMMANDS_PER_BATCH: usize = 1024;
/// The size of the messages after which a task yields. Dense headers take milliseconds for this.
pub(crate) const YIELD_BYTES: usize = 256 << 10;

/// How often a source without a consumer redeclares its queue, so that `x-expires` does not delete
/// the messages that wait for the destination.
pub(crate) const TOUCH_INTERVAL: Duration = Duration::from_secs(1);

/// How often a source that reports its backlog counts it.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// How often a source looks its queue up, if at all.
pub(crate) fn lookup_interval(spec: &LinkSpec, is_consuming: bool) -> Option<Duration> {
    // Without demand, a link waits most of the time.
    if is_consuming || spec.is_on_demand {
        spec.source.reports_backlog.then_some(COUNT_INTERVAL)
    } else {
        Some(TOUCH_INTERVAL)
    }
}

/// The error text is shown in the status and logged, so it must contain no credentials.
pub(crate) type EndpointResult = Result<(), String>;

/// An endpoint's ends of its channels. The prefetch count and the memory budget bound both.
#[derive(Debug)]
pub(crate) struct Channels<Command, Event> {
    pub(crate) commands: mpsc::UnboundedReceiver<Command>,
    pub(crate) events: mpsc::UnboundedSender<Event>,
}

impl<Command, Event> Channels<Command, Event> {
    /// Reports an event, unless the link has stopped listening.
    pub(crate) fn emit(&self, event: Event) {
        drop(self.events.send(event));
    }
}

pub(crate) type SourceChannels = Channels<SourceCommand, SourceEvent>;
pub(crate) type DestinationChannels = Channels<Publish, DestinationEvent>;

/// A request to a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceCommand {
    /// Starts consuming with this prefetch count; in a stream, at this position.
    Subscribe(Position, u16),
    /// Acknowledges the delivery with this tag, also after `Pause`.
    Ack(u64),
    /// Cancels the consumer and requeues its deliveries in order, including those in transit but
    /// except for the tags in `keep`. Answered by [`SourceEvent::Paused`], which must precede the
    /// next `Subscribe` or `Pause`.
    Pause { keep: Vec<u64> },
    /// Like `Pause`, but keeps the deliveries, and passes on those that another broker has sent already.
    /// Not for a source that [keeps its consumer](SourceEvent::KeepsConsumer).
    Cancel,
}

/// The broker to which a federation link has connected.
#[derive(Debug, Clone, Default)]
pub(crate) struct Upstream {
    /// Without credentials.
    pub(crate) uri: String,
    /// Only an exchange link asks for it.
    pub(crate) cluster_name: String,
    /// Whether the queue is known to have no delivery limit.
    pub(crate) is_unlimited: bool,
    pub(crate) notice: Option<String>,
}

/// A notification from a source.
#[derive(Debug)]
pub(crate) enum SourceEvent {
    /// Precedes `Opened` in a federation link.
    Upstream(Upstream),
    /// Why the queue misses some messages, or that it no longer does.
    Impaired(Option<String>),
    /// Only from a source that reports its backlog.
    Counted { ready: u64, consumers: u64 },
    /// Precedes the first delivery if a remote queue has refused a stream offset.
    NotStream,
    /// Precedes the first delivery if a pause does not cancel the consumer. `Subscribe` then
    /// requeues instead, and except in a stream, the prefetch count remains the configured one.
    KeepsConsumer,
    /// The queue exists and has `ready` messages. A stream of this cluster has a `stream_id`.
    Opened { ready: u64, stream_id: Option<u64> },
    /// A delivery that is too large has a `refusal`, and lacks the parts that are.
    Delivery { held: HeldMessage, body_len: u64, refusal: Option<String> },
    /// The delivery that is arriving from another broker has failed `count` times.
    Redelivery { tag: u64, count: u64 },
    /// The source is about to fail, because its broker has refused the first subscription.
    ConsumerRefused,
    /// No delivery follows until the next `Subscribe`.
    Paused,
}

/// A request to a destination: publish to the exchange and routing key of the
/// message. Answered by [`DestinationEvent::Settled`].
#[derive(Debug)]
pub(crate) struct Publish {
    pub(crate) number: u64,
    pub(crate) held: HeldMessage,
}

/// A notification from a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DestinationEvent {
    Opened,
    /// The result of the [`Publish`] with this number. `Ok` means that all queues of the message
    /// have confirmed it, and that a mandatory one has any.
    Settled(u64, Result<(), PublishRefusal>),
    /// The destination makes publishes wait, for this reason, or accepts them again.
    Blocked(Option<String>),
}

/// Why a destination has not taken a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PublishRefusal {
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
    pub(crate) fn for_error(target: &Target, code: u16, text: &str) -> Option<Self> {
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
