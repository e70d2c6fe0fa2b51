//! The messages that stay in the source, because the destination can never take them.

use admin_api::links::UnforwardableMessage;
use message::properties::MessageExt as _;
use model::message::Message;

use crate::stream::offset_of;

const MAX_LISTED: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Unforwardable {
    /// Their delivery tags. A defined stream keeps the messages without one.
    pub(super) tags: Vec<u64>,
    /// How many of them count against the prefetch of the current consumer.
    pub(super) blocked_slots: u16,
    pub(super) listed: Vec<UnforwardableMessage>,
    pub(super) count: u64,
}

impl Unforwardable {
    pub(super) fn add(
        &mut self,
        tag: Option<u64>,
        message: &Message,
        body_len: u64,
        reason: String,
    ) {
        self.tags.extend(tag);
        self.blocked_slots = self.blocked_slots.saturating_add(1);
        self.count += 1;
        if self.listed.len() < MAX_LISTED {
            self.listed.push(UnforwardableMessage { message: describe(message, body_len), reason });
        }
    }

    /// Call when the messages return to the source. Only a queue delivers them again.
    pub(super) fn on_returned(&mut self, is_stream: bool) {
        self.tags.clear();
        if !is_stream {
            (self.listed, self.count) = (Vec::new(), 0);
        }
    }

    /// Whether subscribing anew would try any of them again.
    pub(super) fn are_held(&self) -> bool {
        self.blocked_slots > 0 || !self.tags.is_empty()
    }
}

/// Identifies a message for an operator, without revealing its content.
fn describe(message: &Message, body_len: u64) -> String {
    let (exchange, key) = message.raw_route();
    let id = message.properties().message_id;
    let names = [("exchange", Some(exchange)), ("routing key", Some(key)), ("ID", id)];
    let names = names.into_iter().filter_map(|(label, name)| {
        name.map(|name| format!("{label} '{}', ", name[..name.len().min(80)].escape_ascii()))
    });
    let offset = offset_of(message).map(|offset| format!("offset {offset}, "));
    names.chain(offset).chain([format!("{body_len} bytes")]).collect()
}
