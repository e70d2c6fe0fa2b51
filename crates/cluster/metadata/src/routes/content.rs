//! Message properties that exchanges can route on, in addition to the routing key.

use amq_protocol_types::FieldTable;
use model::id::QueueId;

/// Lazy access to message properties, so that headers are parsed only for exchanges that use them.
pub trait Content {
    /// Returns the parsed headers, if the message has any.
    fn headers(&self) -> Option<&FieldTable>;

    fn message_id(&self) -> Option<&str>;

    fn correlation_id(&self) -> Option<&str>;

    /// Returns the `timestamp` property, in seconds.
    fn timestamp(&self) -> Option<u64>;

    /// Returns a per-message random number for the random exchange types.
    fn random(&self) -> u64;

    /// Whether `queue` is stored on the node of the publisher.
    fn is_local(&self, _queue: QueueId) -> bool {
        false
    }

    /// Whether a delayed exchange must pass the message to its delay queue instead of routing it,
    /// because it has a delay or cancels another message.
    fn is_delayed(&self) -> bool {
        false
    }
}

/// A message without properties. Its random number is always 0.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoContent;

impl Content for NoContent {
    fn headers(&self) -> Option<&FieldTable> {
        None
    }

    fn message_id(&self) -> Option<&str> {
        None
    }

    fn correlation_id(&self) -> Option<&str> {
        None
    }

    fn timestamp(&self) -> Option<u64> {
        None
    }

    fn random(&self) -> u64 {
        0
    }
}
