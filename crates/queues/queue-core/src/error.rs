//! Decoding errors.

use std::fmt;

/// An error decoding a snapshot or message metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodeError {
    /// The input has the wrong length or trailing bytes.
    Length(usize),
    /// The format version is not supported.
    Version(u8),
    /// Unknown or conflicting flags are set.
    Flags(u8),
    Truncated,
    /// A value is out of range or inconsistent with the rest of the input.
    Value(&'static str),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length(length) => write!(f, "invalid length or trailing data ({length} bytes)"),
            Self::Version(version) => write!(f, "unsupported format version {version}"),
            Self::Flags(flags) => write!(f, "invalid flags {flags:#04x}"),
            Self::Truncated => write!(f, "unexpected end of input"),
            Self::Value(reason) => write!(f, "{reason}"),
        }
    }
}

impl std::error::Error for DecodeError {}
