//! Parsing and percent-encoding of paths and query strings.

use axum::http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;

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

/// The query string of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query {
    uri: Uri,
    fields: Vec<(String, String)>,
    /// A listing fails as soon as it exceeds this size.
    pub max_response_bytes: Option<usize>,
}

impl Query {
    pub fn new(uri: Uri) -> Self {
        let query = Self { uri, ..Self::default() };
        Self { fields: query.decode().expect("every query is a list of pairs"), ..query }
    }

    /// Decodes the parameters as the fields of `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> ApiResult<T> {
        let query = axum::extract::Query::<T>::try_from_uri(&self.uri);
        query.map(|query| query.0).map_err(|error| ApiError::bad_request(error.body_text()))
    }

    /// The first value of a field.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.get_all(key).next()
    }

    /// All values of a field, in order.
    pub fn get_all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |(name, _)| name == key).map(|(_, value)| &**value)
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
        let query = Query::new(Uri::from_static("/?name=a+b%2B&family=x&family=y&flag&bad=%FF%"));
        assert_eq!(query.get("name"), Some("a b+"));
        assert_eq!(query.get_all("family").collect::<Vec<_>>(), ["x", "y"]);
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
