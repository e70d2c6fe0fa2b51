//! Decodes the JSON that nodes store and exchange.

use serde::de::DeserializeOwned;

/// Why JSON cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum JsonError {
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("the field '{0}' is unknown, and was probably written by a newer release")]
    UnknownField(String),
}

/// Decodes `bytes` without dropping anything, so that an older node cannot act on half of a value.
///
/// # Errors
/// Fails if the JSON is malformed, or has a field at any depth that `T` lacks.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, JsonError> {
    let (mut input, mut unknown) = (serde_json::Deserializer::from_slice(bytes), None);
    let value = serde_ignored::deserialize(&mut input, |path| unknown = Some(path.to_string()))?;
    input.end()?;
    unknown.map_or(Ok(value), |field| Err(JsonError::UnknownField(field)))
}
