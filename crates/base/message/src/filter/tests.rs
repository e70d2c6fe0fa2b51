use super::*;
use crate::properties::Properties;

#[test]
fn filters_match_headers_and_bodies_but_not_bcc() {
    let (mut headers, mut death, mut deaths) = (Vec::new(), Vec::new(), Vec::new());
    table::append(&mut death, "queue", Value::string(b"orders"));
    table::put_value(&mut deaths, Value { tag: b'F', bytes: &death });
    table::append(&mut headers, "x-death", Value { tag: b'A', bytes: &deaths });
    table::append(&mut headers, "tenant", Value::string(b"acme"));
    table::append(&mut headers, "price", Value { tag: b'd', bytes: &1.5_f64.to_be_bytes() });
    table::append(&mut headers, "at", Value { tag: b'T', bytes: &1700_u64.to_be_bytes() });
    table::append(&mut headers, "BCC", Value::string(b"hidden"));
    let properties = Properties { headers: Some(&headers), ..Properties::default() };
    let message = Message::from_parts("", "a.b", &properties.encode(), b"order 4711, late");
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    for (key, header, value, body, expected) in [
        ("", "", "", "", true),
        ("a.*", "tenant", "cm", "4711", true),
        ("", "tenant", "", "", true),
        ("", "x-death", "orders", "", true),
        ("", "price", "1.5", "", true),
        ("", "at", "1700", "", true),
        ("a", "", "", "", false),
        ("b.*", "", "", "", false),
        ("", "tenant", "other", "", false),
        ("", "x-death", "invoices", "", false),
        ("", "absent", "", "", false),
        ("", "BCC", "", "", false),
        ("", "", "", "4712", false),
        ("", "", "", "late", false),
    ] {
        let filter = MessageFilter {
            routing_key: text(key),
            header: text(header),
            header_value: text(value),
            body: text(body),
        };
        assert_eq!(filter.matches(&message, 10), expected, "{filter:?}");
    }
}

#[test]
fn patterns_match_like_topic_bindings() {
    let matching = [("#", ""), ("", ""), ("a.#", "a"), ("#.b.c", "b.b.c"), ("#.*.#.c", "a.c.c")];
    for (pattern, key) in matching {
        assert!(matches_topic(pattern, key), "{pattern} {key}");
    }
    for (pattern, key) in [("*", ""), ("", "a"), ("a.*", "a.b.c"), ("#.b", "b.c"), ("a", "ab")] {
        assert!(!matches_topic(pattern, key), "{pattern} {key}");
    }
}
