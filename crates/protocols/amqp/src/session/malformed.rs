//! Errors for malformed methods, using RabbitMQ's codes and texts where they exist.

use amqp_codec::method::{ArgumentsError, MethodError};
use client_api::request::{ChannelId, Error, MethodFailure};
use model::refusal::code;

/// Converts a method decoding error into the failure to send to the client.
pub(super) fn malformed_method(
    channel: ChannelId,
    payload: &[u8],
    error: &MethodError,
) -> MethodFailure {
    let failure =
        |ids, code, text: String| MethodFailure { channel, ids, error: Error::new(code, text) };
    match error {
        MethodError::UnknownClass { class, method }
        | MethodError::UnknownMethod { class, method } => {
            failure((*class, *method), code::COMMAND_INVALID, error.to_string())
        }
        MethodError::Syntax { class, method, reason: ArgumentsError::Table(_) } => {
            failure((*class, *method), code::SYNTAX_ERROR, error.to_string())
        }
        MethodError::Syntax { class, method, .. } => {
            let arguments = payload.get(4..).unwrap_or_default();
            if has_invalid_utf8((*class, *method), arguments) {
                let text = "Malformed UTF-8 in shortstr".to_owned();
                return failure((0, 0), code::FRAME_ERROR, text);
            }
            let numbers: Vec<String> = arguments.iter().take(100).map(u8::to_string).collect();
            let text = format!("cannot decode <<{}>>", numbers.join(","));
            failure((*class, *method), code::FRAME_ERROR, text)
        }
    }
}

/// Whether one of the names at the beginning of the arguments is not UTF-8.
fn has_invalid_utf8(ids: (u16, u16), arguments: &[u8]) -> bool {
    // The number of bytes to skip, and of short strings that follow them.
    let (skip, count) = match ids {
        (10, 40) | (60, 30) => (0, 1),
        (40, 20) | (50, 10 | 30 | 40) | (60, 70) => (2, 1),
        (40, 10) | (60, 20 | 40) => (2, 2),
        (40, 30 | 40) | (50, 20 | 50) => (2, 3),
        _ => return false,
    };
    let mut rest = arguments.get(skip..).unwrap_or_default();
    for _ in 0..count {
        let Some((&length, after)) = rest.split_first() else { return false };
        let Some((text, after)) = after.split_at_checked(length.into()) else { return false };
        if std::str::from_utf8(text).is_err() {
            return true;
        }
        rest = after;
    }
    false
}
