//! Errors returned to clients for refused commands and requests.

use serde::{Deserialize, Serialize};

/// The result of an operation that can be refused.
pub type Result<T = (), E = Refusal> = std::result::Result<T, E>;

/// Reply codes of AMQP 0.9.1 that this server sends.
pub mod code {
    /// Authentication or authorization failed.
    pub const ACCESS_REFUSED: u16 = 403;
    /// The resource does not exist.
    pub const NOT_FOUND: u16 = 404;
    /// Another connection has exclusive use of the resource.
    pub const RESOURCE_LOCKED: u16 = 405;
    /// The request conflicts with the current state or has invalid arguments.
    pub const PRECONDITION_FAILED: u16 = 406;
    /// An operator or the server closed the connection.
    pub const CONNECTION_FORCED: u16 = 320;
    /// A frame is malformed.
    pub const FRAME_ERROR: u16 = 501;
    /// A method field cannot be decoded.
    pub const SYNTAX_ERROR: u16 = 502;
    /// The method is unknown or invalid in this context.
    pub const COMMAND_INVALID: u16 = 503;
    /// The channel is not open, or open already.
    pub const CHANNEL_ERROR: u16 = 504;
    /// A frame of the wrong kind.
    pub const UNEXPECTED_FRAME: u16 = 505;
    /// The server lacks the resources to go on serving the connection.
    pub const RESOURCE_ERROR: u16 = 506;
    /// The request violates a limit or a protocol rule.
    pub const NOT_ALLOWED: u16 = 530;
    /// The server does not support the feature.
    pub const NOT_IMPLEMENTED: u16 = 540;
    /// The server failed to complete the request.
    pub const INTERNAL_ERROR: u16 = 541;
}

/// The name that precedes the text of an error.
pub fn code_name(code: u16) -> &'static str {
    match code {
        311 => "CONTENT_TOO_LARGE",
        312 => "NO_ROUTE",
        313 => "NO_CONSUMERS",
        320 => "CONNECTION_FORCED",
        402 => "INVALID_PATH",
        403 => "ACCESS_REFUSED",
        404 => "NOT_FOUND",
        405 => "RESOURCE_LOCKED",
        406 => "PRECONDITION_FAILED",
        501 => "FRAME_ERROR",
        502 => "SYNTAX_ERROR",
        503 => "COMMAND_INVALID",
        504 => "CHANNEL_ERROR",
        505 => "UNEXPECTED_FRAME",
        506 => "RESOURCE_ERROR",
        530 => "NOT_ALLOWED",
        540 => "NOT_IMPLEMENTED",
        _ => "INTERNAL_ERROR",
    }
}

/// Whether the code closes only the channel. All other codes close the connection.
pub fn is_channel_error(code: u16) -> bool {
    matches!(code, 311 | 312 | 313 | 403..=406)
}

/// A rejected request, with RabbitMQ's reply code and error text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{} - {}", code_name(self.code), self.text)]
pub struct Refusal {
    pub kind: RefusalKind,
    /// The AMQP reply [`code`]; see [`is_channel_error`] for its scope.
    pub code: u16,
    /// The reply text, without the code name prefix.
    pub text: String,
}

/// The category of a refusal, which determines the HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalKind {
    /// 404: the object or one of its dependencies does not exist.
    NotFound,
    /// 403: no permission, or a reserved name.
    AccessRefused,
    /// 405: exclusive to another connection.
    Locked,
    /// 406: the arguments are invalid or differ from those of the existing object.
    Precondition,
    /// 406 (HTTP 400): an `if-unused` or `if-empty` condition failed.
    InUse,
    /// 530: access to the vhost is denied or a limit was reached.
    NotAllowed,
    /// HTTP 400: a value supplied through the HTTP API is invalid.
    Invalid,
    /// HTTP 412: the vhost is protected from deletion.
    Protected,
    /// 541 (HTTP 503): the request cannot be processed at the moment.
    Unavailable,
    /// 406 (HTTP 400): another object must be deleted first.
    LimitReached,
}

impl Refusal {
    /// Creates a refusal of the most general kind that has this reply code.
    pub fn new(code: u16, text: impl Into<String>) -> Self {
        let kind = match code {
            code::ACCESS_REFUSED => RefusalKind::AccessRefused,
            code::NOT_FOUND => RefusalKind::NotFound,
            code::RESOURCE_LOCKED => RefusalKind::Locked,
            code::NOT_ALLOWED => RefusalKind::NotAllowed,
            code::INTERNAL_ERROR => RefusalKind::Unavailable,
            _ => RefusalKind::Precondition,
        };
        Self { kind, code, text: text.into() }
    }

    pub fn not_found(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::NotFound, code: 404, text: text.into() }
    }

    pub fn access_refused(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::AccessRefused, code: 403, text: text.into() }
    }

    pub fn locked(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Locked, code: 405, text: text.into() }
    }

    pub fn precondition(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Precondition, code: 406, text: text.into() }
    }

    pub fn limit_reached(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::LimitReached, code: 406, text: text.into() }
    }

    pub fn in_use(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::InUse, code: 406, text: text.into() }
    }

    pub fn not_allowed(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::NotAllowed, code: 530, text: text.into() }
    }

    pub fn invalid(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Invalid, code: 406, text: text.into() }
    }

    pub fn protected(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Protected, code: 406, text: text.into() }
    }

    pub fn unavailable(text: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Unavailable, code: 541, text: text.into() }
    }

    pub fn not_implemented(text: impl Into<String>) -> Self {
        Self::new(code::NOT_IMPLEMENTED, text)
    }

    /// 406: a delivery on this channel stayed unacknowledged for `timeout_ms`.
    pub fn ack_timeout(channel: u16, timeout_ms: u64) -> Self {
        Self::precondition(format!(
            "delivery acknowledgement on channel {channel} timed out. Timeout value used: \
             {timeout_ms} ms. This timeout value can be configured, see consumers doc guide to learn more"
        ))
    }

    /// The `reply_text` of a close method: `NAME - text`, truncated to 255 bytes as in RabbitMQ.
    pub fn reply_text(&self) -> String {
        let mut text = self.to_string();
        if text.len() > 255 {
            text.truncate(text.floor_char_boundary(252));
            text.push_str("...");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_text_is_truncated_to_255_bytes() {
        let error = Refusal::not_found("é".repeat(200));
        assert!(error.reply_text().len() <= 255);
        assert!(error.reply_text().starts_with("NOT_FOUND - é"));
        assert!(error.reply_text().ends_with("..."));
        assert_eq!(Refusal::not_found("x").reply_text(), "NOT_FOUND - x");
    }

    #[test]
    fn scope_follows_from_the_code() {
        for code in [311, 312, 313, 403, 404, 405, 406] {
            assert!(is_channel_error(code), "{code}");
        }
        for code in [320, 402, 501, 502, 503, 504, 505, 506, 530, 540, 541] {
            assert!(!is_channel_error(code), "{code}");
        }
    }
}
