//! HTTP Basic credentials and bearer tokens.

use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// A user name and password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub user: String,
    pub password: Vec<u8>,
}

impl std::fmt::Debug for Credentials {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Credentials {
    /// Parses `Authorization: Bearer`. The token becomes the password of the empty user name.
    pub fn from_bearer(headers: &HeaderMap) -> Option<Self> {
        let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, token) = value.trim().split_once(' ')?;
        let password = token.trim().as_bytes().to_vec();
        scheme.eq_ignore_ascii_case("bearer").then(|| Self { user: String::new(), password })
    }

    /// Parses the `Authorization` header. Returns `None` if it is missing, malformed or not
    /// `Basic`.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, encoded) = value.trim().split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let decoded = STANDARD.decode(encoded.trim()).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        let user = String::from_utf8(decoded[..colon].to_vec()).ok()?;
        Some(Self { user, password: decoded[colon + 1..].to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn parse_header(value: &str) -> Option<(String, Vec<u8>)> {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_str(value).unwrap());
        Credentials::from_headers(&headers).map(|found| (found.user, found.password))
    }

    #[test]
    fn passwords_may_contain_colons() {
        assert_eq!(parse_header("Basic YTpiOmM="), Some(("a".into(), b"b:c".to_vec())));
        assert_eq!(parse_header("basic YTo="), Some(("a".into(), vec![])));
    }

    #[test]
    fn malformed_header_yields_no_credentials() {
        for value in ["Bearer abc", "Basic", "Basic !!!", "Basic YWJj", ""] {
            assert_eq!(parse_header(value), None, "{value}");
        }
        assert_eq!(Credentials::from_headers(&HeaderMap::new()), None);
    }
}
