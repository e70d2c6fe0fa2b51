//! Parsing and percent-encoding of paths and query strings.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::error::{ApiError, ApiResult};

/// The characters that are percent-encoded: all but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A path segment in raw and decoded form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    pub raw: String,
    /// Percent-decoded, with `+` preserved.
    pub decoded: String,
}

impl Segment {
    /// Decodes the segment with `+` as a space, as older tools encode it.
    pub fn decoded_with_spaces(&self) -> String {
        decode(&self.raw, true).unwrap_or_else(|| self.decoded.clone())
    }
}

/// Splits a path into segments, ignoring the leading slash and one trailing slash. Empty inner
/// segments are kept, because they name the default exchange.
///
/// # Errors
/// Returns 400 if a decoded segment is not valid UTF-8.
pub fn split_path(path: &str) -> ApiResult<Vec<Segment>> {
    let path = path.strip_prefix('/').unwrap_or(path);
    let path = path.strip_suffix('/').unwrap_or(path);
    path.split('/')
        .map(|raw| {
            let decoded = decode(raw, false)
                .ok_or_else(|| ApiError::bad_request("the path is not valid UTF-8"))?;
            Ok(Segment { raw: raw.to_owned(), decoded })
        })
        .collect()
}

/// A parsed query string. Repeated parameters keep all their values, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query {
    fields: BTreeMap<String, Vec<String>>,
    /// A listing fails as soon as it exceeds this size.
    pub max_response_bytes: Option<usize>,
}

impl Query {
    /// Parses `a=b&c=d`, skipping pairs that cannot be decoded.
    pub fn parse(query: &str) -> Self {
        let mut fields: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for pair in query.split('&').filter(|pair| percent_decode_str(pair).decode_utf8().is_ok()) {
            for (key, value) in form_urlencoded::parse(pair.as_bytes()).into_owned() {
                fields.entry(key).or_default().push(value);
            }
        }
        Self { fields, max_response_bytes: None }
    }

    /// The first value of a field.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.fields.get(key)?.first().map(String::as_str)
    }

    /// All values of a field.
    pub fn get_all(&self, key: &str) -> &[String] {
        self.fields.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether the parameter has the value `true`.
    pub fn is_true(&self, key: &str) -> bool {
        self.get(key) == Some("true")
    }
}

/// Percent-decodes `text`, or returns `None` if the result is not UTF-8. A `%` without two
/// hexadecimal digits is kept.
pub fn decode(text: &str, plus_is_space: bool) -> Option<String> {
    let text = if plus_is_space { &text.replace('+', " ") } else { text };
    percent_decode_str(text).decode_utf8().ok().map(String::from)
}

/// Percent-encodes everything but letters, digits, `-`, `.`, `_` and `~`; a space becomes `+`.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string().replace("%20", "+")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_are_decoded_one_by_one() {
        let segments = split_path("/api/bindings/%2F/e//q/a%2520+b/").unwrap();
        let texts: Vec<_> = segments.iter().map(|segment| segment.decoded.as_str()).collect();
        assert_eq!(texts, ["api", "bindings", "/", "e", "", "q", "a%20+b"]);
        assert_eq!(segments[6].decoded_with_spaces(), "a%20 b");
        assert_eq!(segments[6].raw, "a%2520+b");
    }

    #[test]
    fn invalid_utf8_is_refused() {
        assert_eq!(split_path("/api/%FF").unwrap_err().status, 400);
        assert_eq!(decode("100%", false).as_deref(), Some("100%"));
        assert_eq!(decode("%zz", false).as_deref(), Some("%zz"));
    }

    #[test]
    fn query_is_parsed_as_urlencoded_form() {
        let query = Query::parse("name=a+b%2B&family=x&family=y&flag");
        assert_eq!(query.get("name"), Some("a b+"));
        assert_eq!(query.get_all("family"), ["x", "y"]);
        assert_eq!(query.get("flag"), Some(""));
        assert!(!query.is_true("flag"));
    }

    #[test]
    fn encoding_round_trips() {
        for text in ["", "a b", "a+b", "/", "ü~#?", "100%"] {
            assert_eq!(decode(&encode(text), true).as_deref(), Some(text));
        }
        assert_eq!(encode("a.#"), "a.%23");
    }
}
