//! Decoding errors.

/// An error decoding a snapshot or message metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input has the wrong length or trailing bytes.
    #[error("invalid length or trailing data ({0} bytes)")]
    Length(usize),
    /// The format version is not supported.
    #[error("unsupported format version {0}")]
    Version(u8),
    /// Unknown or conflicting flags are set.
    #[error("invalid flags {0:#04x}")]
    Flags(u8),
    #[error("unexpected end of input")]
    Truncated,
    /// A value is out of range or inconsistent with the rest of the input.
    #[error("{0}")]
    Value(&'static str),
}
