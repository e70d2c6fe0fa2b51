//! The offsets of a restored stream.

use std::collections::BTreeMap;

use admin_api::browse::RESTORE_OFFSETS_PER_SECOND;
use serde_json::Value;

use crate::exit::{CommandError, Result};

/// Each offset takes a replicated write, and a request must finish within `--timeout`.
const OFFSETS_PER_REQUEST: usize = 256;

/// Returns an offset that a stream, which ended at `next_offset` in a backup, has not reached by the
/// Unix time `now_ms`, neither in the source nor in any earlier restore.
pub(super) fn unused_offset(next_offset: u64, now_ms: u64) -> u64 {
    // A shovel recognises the gap because it is a multiple of the rate.
    let seconds = now_ms.div_ceil(1000).saturating_sub(next_offset / RESTORE_OFFSETS_PER_SECOND);
    next_offset.saturating_add(seconds * RESTORE_OFFSETS_PER_SECOND)
}

/// Converts tracked offsets, a JSON object from names to offsets, into the bodies of restore
/// requests. An offset beyond `next_offset`, the end of the stream in the backup, is lowered: its
/// consumer could miss new messages.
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
    fn later_restore_of_a_backup_starts_beyond_an_earlier_one() {
        let (first, second) = (unused_offset(7, 1000), unused_offset(7, 61_000));
        assert_eq!(second - first, 60 * RESTORE_OFFSETS_PER_SECOND);
        assert_eq!(unused_offset(first, 61_000), second, "also after a backup of the first");
        // JavaScript and many JSON tools round larger integers.
        assert!(unused_offset(0, 200 * 365 * 86_400_000) < 1 << 53);
    }

    #[test]
    fn offsets_beyond_the_restored_messages_are_lowered() {
        let frame = br#"{"a":0,"b":7,"c":90}"#;
        assert_eq!(to_requests(frame, 8).unwrap(), [r#"{"a":0,"b":7,"c":8}"#]);
        assert_eq!(to_requests(frame, 0).unwrap(), [r#"{"a":0,"b":0,"c":0}"#]);
        assert!(to_requests(b"{}", 8).unwrap().is_empty());
        to_requests(b"[1]", 8).unwrap_err();
    }
}
