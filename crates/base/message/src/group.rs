//! Finds the message group to which a message belongs.
//!
//! Every member of a quorum queue does this when it applies a publish, so the results are part of
//! the stored format.

use std::borrow::Cow;

use model::message::Message;
use model::scheduling::{GroupBy, GroupId};
use sha2::{Digest as _, Sha256};

use crate::properties::MessageExt as _;

/// Returns `None` if the key is missing, void or empty. An integer equals its decimal text.
pub fn group_key<'a>(by: &GroupBy, message: &'a Message) -> Option<Cow<'a, [u8]>> {
    let key = match by {
        GroupBy::Header(name) => message.header(name)?.as_key()?,
        GroupBy::RoutingKey => message.raw_route().1.into(),
        GroupBy::CorrelationId => message.properties().correlation_id?.into(),
        GroupBy::Type => message.properties().kind?.into(),
        GroupBy::AppId => message.properties().app_id?.into(),
        GroupBy::UserId => message.properties().user_id?.into(),
    };
    (!key.is_empty()).then_some(key)
}

/// The first 64 bits of the key's SHA-256, so that a key of any length takes the same memory. A
/// collision merges two groups, which cannot break the order of either.
pub fn group_id(key: &[u8]) -> GroupId {
    let digest = Sha256::digest(key);
    GroupId(u64::from_be_bytes(std::array::from_fn(|index| digest[index])))
}

#[cfg(test)]
mod tests {
    use amq_protocol::types::{AMQPValue, FieldTable};

    use super::*;
    use crate::properties::Properties;

    #[test]
    fn the_hash_of_a_key_never_changes() {
        assert_eq!(group_id(b"abc"), GroupId(0xba78_16bf_8f01_cfea));
    }

    #[test]
    fn a_key_comes_from_a_header_the_routing_key_or_a_property() {
        let mut headers = FieldTable::default();
        headers.insert("number".into(), AMQPValue::ShortInt(42));
        headers.insert("void".into(), AMQPValue::Void);
        let headers = crate::table::encode(&headers);
        let properties = Properties {
            headers: Some(&headers[4..]),
            correlation_id: Some(b"c"),
            kind: Some(b"t"),
            app_id: Some(b""),
            ..Properties::default()
        };
        let message = Message::from_parts("exchange", "route", &properties.encode(), b"");
        for (by, key) in [
            ("header:number", Some("42")),
            ("header:void", None),
            ("header:missing", None),
            ("routing-key", Some("route")),
            ("property:correlation_id", Some("c")),
            ("property:type", Some("t")),
            ("property:app_id", None),
            ("property:user_id", None),
        ] {
            let found = group_key(&GroupBy::parse(by).unwrap(), &message);
            assert_eq!(found.as_deref(), key.map(str::as_bytes), "{by}");
        }
    }
}
