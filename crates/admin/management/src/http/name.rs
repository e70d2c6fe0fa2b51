//! Validation of names and keys that AMQP encodes as short strings.

use super::error::{ApiError, ApiResult};

const MAX_SHORT_STRING_BYTES: usize = 255;

/// Validates a short string such as a routing key. `label` names the value in the error.
///
/// # Errors
/// Returns 400 if `text` exceeds 255 bytes, since it could not be sent to an AMQP client.
pub fn validate_short_string(label: &str, text: String) -> ApiResult<String> {
    if text.len() > MAX_SHORT_STRING_BYTES {
        let reason = format!("{label} is longer than {MAX_SHORT_STRING_BYTES} bytes");
        return Err(ApiError::bad_request(reason));
    }
    Ok(text)
}

/// Validates the name of a new queue or exchange.
///
/// # Errors
/// Returns 400 if the name is empty or exceeds 255 bytes.
pub fn validate_name(label: &str, text: String) -> ApiResult<String> {
    if text.is_empty() {
        return Err(ApiError::bad_request(format!("{label} name must not be empty")));
    }
    validate_short_string(&format!("{label} name"), text)
}
