//! The headers that say why a message was [set aside](model::set_aside), and where it came from.

use model::message::Message;
use model::set_aside::{OWNER_HEADER, REASON_HEADER, Reason, SOURCE_HEADER};

use crate::properties::{MessageExt as _, Properties};
use crate::table::{self, Value};

/// Describes a message in a store. Anywhere else, a publisher may have written these headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label<'a> {
    pub reason: Reason,
    /// The delayed exchange for [`Reason::DelayedUnroutable`], and otherwise a queue.
    pub source: &'a str,
    /// The identity of the user who owned the source, if that is an MQTT session or exclusive.
    pub owner: Option<&'a str>,
}

impl<'a> Label<'a> {
    pub fn read(message: &'a Message) -> Option<Self> {
        let text = |name: &str| std::str::from_utf8(message.header(name)?.as_string()?).ok();
        let reason = Reason::parse(text(REASON_HEADER)?)?;
        Some(Self { reason, source: text(SOURCE_HEADER)?, owner: text(OWNER_HEADER) })
    }

    /// Returns a copy of `message` with this label instead of any other.
    pub fn attach(self, message: &Message) -> Message {
        let fields = [(REASON_HEADER, self.reason.label()), (SOURCE_HEADER, self.source)];
        relabel(message, fields.into_iter().chain(self.owner.map(|it| (OWNER_HEADER, it))))
    }

    /// Returns a copy of a message that leaves its store.
    pub fn detach(message: &Message) -> Message {
        relabel(message, std::iter::empty())
    }
}

fn relabel<'a>(message: &Message, fields: impl Iterator<Item = (&'a str, &'a str)>) -> Message {
    let properties = message.properties();
    let mut headers = properties.headers.unwrap_or_default().to_vec();
    for name in [REASON_HEADER, SOURCE_HEADER, OWNER_HEADER] {
        headers = table::without_key(&headers, name);
    }
    for (name, value) in fields {
        table::set(&mut headers, name, Value { tag: b'S', bytes: value.as_bytes() });
    }
    let headers = Some(&*headers).filter(|headers| !headers.is_empty());
    message.with_properties(&Properties { headers, ..properties })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_replaces_a_forged_one_and_leaves_no_trace() {
        let plain = Message::from_parts("", "q", &Properties::default().encode(), b"body");
        let forged = Label { reason: Reason::SessionExpired, source: "other", owner: Some("eve") };
        let label = Label { reason: Reason::NoQueue, source: "q", owner: None };
        assert_eq!(Label::read(&forged.attach(&plain)), Some(forged));
        let labelled = label.attach(&forged.attach(&plain));
        assert_eq!(Label::read(&labelled), Some(label));
        assert_eq!(Label::detach(&labelled).encoded_properties(), plain.encoded_properties());
    }
}
