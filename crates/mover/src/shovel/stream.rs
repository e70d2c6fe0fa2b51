//! The position of a shovel in a stream.
//!
//! A stream ignores requeues, so each subscription names the first message that the shovel needs.
//! Offsets come from the header of each delivery, and may have gaps.

use std::collections::BTreeSet;

use admin_api::shovels::STREAM_OFFSET;
use amq_protocol_types::{AMQPValue, FieldTable};
use amqp_codec::properties::Properties;
use amqp_codec::table;
use model::message::Message;

/// Where a subscription starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Position {
    /// As the definition says. Always the position of a source that is not a stream.
    #[default]
    Initial,
    /// The shovel has subscribed at about this Unix time in seconds, and has received nothing.
    Time(u64),
    Offset(u64),
}

impl Position {
    pub(super) fn offset(self) -> Option<u64> {
        if let Self::Offset(offset) = self { Some(offset) } else { None }
    }

    /// Returns the `defined` consumer arguments, adjusted to start at this position.
    pub(super) fn consumer_arguments(self, defined: &FieldTable) -> FieldTable {
        let start = match (self, defined.inner().get(STREAM_OFFSET)) {
            (Self::Offset(offset), _) => i64::try_from(offset).ok().map(AMQPValue::LongLongInt),
            // Evaluating a relative start again would skip the messages that arrived meanwhile.
            (Self::Time(secs), Some(AMQPValue::LongString(text))) => {
                let age_secs = match &*String::from_utf8_lossy(text.as_bytes()) {
                    "next" | "last" => Some(0),
                    text => metadata::interval::parse(text).map(|age| age.0 / 1000),
                };
                age_secs.map(|age_secs| AMQPValue::Timestamp(secs.saturating_sub(age_secs)))
            }
            _ => None,
        };
        let mut arguments = defined.clone();
        if let Some(start) = start {
            arguments.insert(STREAM_OFFSET.into(), start);
        }
        arguments
    }
}

/// The offset in the header of a delivery.
pub(super) fn offset_of(message: &Message) -> Option<u64> {
    let headers = Properties::find_headers(message.properties())?;
    u64::try_from(table::get(headers, STREAM_OFFSET)?.as_integer()?).ok()
}

/// Tracks the messages of a stream that a shovel has received.
#[derive(Debug)]
pub(super) struct StreamCursor {
    /// The position after the messages that are confirmed or held.
    next: Position,
    unconfirmed: BTreeSet<u64>,
    last_confirmed: Option<u64>,
    started_at_secs: u64,
    /// A position at or before the first message that was set aside.
    first_set_aside: Option<Position>,
}

impl StreamCursor {
    /// `started_at_secs` is the Unix time at which the shovel started.
    pub(super) fn new(next: Position, started_at_secs: u64) -> Self {
        Self {
            next,
            unconfirmed: BTreeSet::new(),
            last_confirmed: None,
            started_at_secs,
            first_set_aside: None,
        }
    }

    /// Where to resume if the unconfirmed messages are lost.
    pub(super) fn resume_position(&self) -> Position {
        self.unconfirmed.first().map_or(self.next, |offset| Position::Offset(*offset))
    }

    /// Where a restarted shovel resumes. It tries the messages that were set aside again.
    pub(super) fn restart_position(&self) -> Position {
        match (self.first_set_aside, self.resume_position()) {
            (Some(Position::Offset(first)), Position::Offset(next)) => {
                Position::Offset(first.min(next))
            }
            (first, next) => first.unwrap_or(next),
        }
    }

    pub(super) fn on_set_aside(&mut self, message: &Message) {
        self.first_set_aside = Some(self.restart_position());
        self.on_confirmed(message);
    }

    /// Returns the start of a new subscription.
    pub(super) fn subscribe(&mut self) -> Position {
        let start = self.next;
        if start == Position::Initial {
            self.next = Position::Time(self.started_at_secs);
        }
        start
    }

    pub(super) fn on_delivery(&mut self, message: &Message) {
        if let Some(offset) = offset_of(message) {
            self.unconfirmed.insert(offset);
            self.next = Position::Offset(offset + 1);
        }
    }

    pub(super) fn on_confirmed(&mut self, message: &Message) {
        if let Some(offset) = offset_of(message) {
            self.unconfirmed.remove(&offset);
            self.last_confirmed = self.last_confirmed.max(Some(offset));
        }
    }

    /// Whether a later message is confirmed, which reading `message` again would duplicate.
    pub(super) fn is_overtaken(&self, message: &Message) -> bool {
        offset_of(message) < self.last_confirmed
    }

    /// Makes the next subscription start at `message`. The shovel drops it and all later ones.
    pub(super) fn rewind_to(&mut self, message: &Message) {
        if let Some(offset) = offset_of(message) {
            self.unconfirmed.retain(|held| *held < offset);
            self.next = Position::Offset(offset);
        }
    }

    /// Makes the next subscription start at the first unconfirmed message.
    pub(super) fn reset(&mut self) {
        (self.next, self.last_confirmed) = (self.resume_position(), None);
        self.unconfirmed.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_relative_start_is_replaced_by_a_time() {
        let text = |text: &str| AMQPValue::LongString(text.into());
        let cases = [
            (Position::Initial, text("next"), text("next")),
            (Position::Time(100), text("next"), AMQPValue::Timestamp(100)),
            (Position::Time(100), text("1m"), AMQPValue::Timestamp(40)),
            (Position::Time(100), text("first"), text("first")),
            (Position::Time(100), AMQPValue::LongLongInt(3), AMQPValue::LongLongInt(3)),
            (Position::Offset(7), text("first"), AMQPValue::LongLongInt(7)),
        ];
        for (position, start, expected) in cases {
            let mut defined = FieldTable::default();
            defined.insert(STREAM_OFFSET.into(), start);
            let arguments = position.consumer_arguments(&defined);
            assert_eq!(arguments.inner().get(STREAM_OFFSET), Some(&expected));
        }
    }
}
