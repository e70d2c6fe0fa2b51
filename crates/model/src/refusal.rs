//! Errors returned to clients for refused commands and requests.

/// The result of an operation that can be refused.
pub type Result<T = (), E = Refusal> = std::result::Result<T, E>;

/// A rejected request, with RabbitMQ's reply code and error text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} - {}", self.code_name(), self.text)]
pub struct Refusal {
    pub kind: RefusalKind,
    /// The AMQP reply code. 403, 404, 405 and 406 close the channel; other codes close the
    /// connection.
    pub code: u16,
    /// The reply text, without the code name prefix.
    pub text: String,
}

/// The category of a refusal, which determines the HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
}

impl Refusal {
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

    /// The name of the reply code, such as `PRECONDITION_FAILED`.
    pub fn code_name(&self) -> &'static str {
        match self.code {
            403 => "ACCESS_REFUSED",
            404 => "NOT_FOUND",
            405 => "RESOURCE_LOCKED",
            406 => "PRECONDITION_FAILED",
            541 => "INTERNAL_ERROR",
            _ => "NOT_ALLOWED",
        }
    }
}
