//! The tracked consumer offsets of a stream in a backup: a JSON object from names to offsets.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::exit::{CommandError, Result};

/// Each offset takes a replicated write, and a request must finish within `--timeout`.
const OFFSETS_PER_REQUEST: usize = 256;

/// Converts a frame into the bodies of restore requests.
///
/// `next_offset` follows the last message in the backup, or is 0 without messages. The restored
/// stream continues there, so a higher offset is lowered: its consumer would miss new messages.
pub(super) fn to_requests(frame: &[u8], next_offset: u64) -> Result<Vec<String>> {
    let offsets: BTreeMap<String, u64> = serde_json::from_slice(frame)
        .map_err(|error| CommandError::data(format!("invalid stream offsets: {error}")))?;
    let offsets: Vec<(String, u64)> =
        offsets.into_iter().map(|(name, offset)| (name, offset.min(next_offset))).collect();
    let bodies = offsets
        .chunks(OFFSETS_PER_REQUEST)
        .map(|chunk| chunk.iter().cloned().collect::<Value>().to_string());
    Ok(bodies.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_beyond_the_restored_messages_are_lowered() {
        let frame = br#"{"a":0,"b":7,"c":90}"#;
        assert_eq!(to_requests(frame, 8).unwrap(), [r#"{"a":0,"b":7,"c":8}"#]);
        assert_eq!(to_requests(frame, 0).unwrap(), [r#"{"a":0,"b":0,"c":0}"#]);
        assert!(to_requests(b"{}", 8).unwrap().is_empty());
        to_requests(b"[1]", 8).unwrap_err();
    }
}
