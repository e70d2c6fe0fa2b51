//! Errors as clients see them, and what each one ends.

use client_api::request::Error;
use fe2o3_amqp_types::definitions::{self, AmqpError, ConnectionError, ErrorCondition};
use model::refusal::{RefusalKind, code, is_channel_error};

/// Keeps an error within the smallest frame that a client may ask for.
const MAX_DESCRIPTION_BYTES: usize = 400;

/// The extent of an error. A refused message ends its link only if the client has settled it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Link,
    Session,
    Connection,
}

#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) scope: Scope,
    pub(crate) condition: ErrorCondition,
    pub(crate) description: String,
}

impl Failure {
    pub(crate) fn link(
        condition: impl Into<ErrorCondition>,
        description: impl Into<String>,
    ) -> Self {
        Self { scope: Scope::Link, condition: condition.into(), description: description.into() }
    }

    pub(crate) fn session(
        condition: impl Into<ErrorCondition>,
        description: impl Into<String>,
    ) -> Self {
        Self { scope: Scope::Session, ..Self::link(condition, description) }
    }

    pub(crate) fn connection(
        condition: impl Into<ErrorCondition>,
        description: impl Into<String>,
    ) -> Self {
        Self { scope: Scope::Connection, ..Self::link(condition, description) }
    }

    pub(crate) fn not_implemented(what: &str) -> Self {
        Self::link(AmqpError::NotImplemented, format!("Leveret does not implement {what}"))
    }

    pub(crate) fn malformed(error: impl std::fmt::Display) -> Self {
        Self::connection(AmqpError::DecodeError, format!("cannot decode a frame: {error}"))
    }

    pub(crate) fn to_error(&self) -> definitions::Error {
        let mut description = self.description.clone();
        description.truncate(description.floor_char_boundary(MAX_DESCRIPTION_BYTES));
        definitions::Error::new(self.condition.clone(), description, None)
    }

    /// The same for the log, which has the codes of AMQP 0.9.1.
    pub(crate) fn to_refusal(&self) -> Error {
        let code = match self.condition {
            ErrorCondition::AmqpError(AmqpError::UnauthorizedAccess) => code::ACCESS_REFUSED,
            ErrorCondition::AmqpError(AmqpError::NotFound | AmqpError::ResourceDeleted) => {
                code::NOT_FOUND
            }
            ErrorCondition::AmqpError(AmqpError::ResourceLocked) => code::RESOURCE_LOCKED,
            ErrorCondition::AmqpError(AmqpError::NotImplemented) => code::NOT_IMPLEMENTED,
            _ => code::PRECONDITION_FAILED,
        };
        Error::new(code, &*self.description)
    }
}

impl From<&Error> for Failure {
    fn from(error: &Error) -> Self {
        let condition = match error.code {
            _ if error.kind == RefusalKind::LimitReached => AmqpError::ResourceLimitExceeded.into(),
            code::ACCESS_REFUSED => AmqpError::UnauthorizedAccess.into(),
            code::NOT_FOUND => AmqpError::NotFound.into(),
            code::RESOURCE_LOCKED => AmqpError::ResourceLocked.into(),
            code::PRECONDITION_FAILED => AmqpError::PreconditionFailed.into(),
            code::CONNECTION_FORCED => ConnectionError::ConnectionForced.into(),
            code::RESOURCE_ERROR => AmqpError::ResourceLimitExceeded.into(),
            code::NOT_ALLOWED => AmqpError::NotAllowed.into(),
            code::NOT_IMPLEMENTED => AmqpError::NotImplemented.into(),
            _ => AmqpError::InternalError.into(),
        };
        let scope = match error.code {
            code::ACCESS_REFUSED => Scope::Session,
            code if is_channel_error(code) || code == code::NOT_IMPLEMENTED => Scope::Link,
            _ => Scope::Connection,
        };
        Self { scope, condition, description: error.text.clone() }
    }
}
