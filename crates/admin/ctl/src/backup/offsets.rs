//! The offsets of a restored stream.

use std::collections::BTreeMap;

use model::stream::RESTORE_OFFSETS_PER_SECOND;
use serde_json::Value;

use crate::exit::{CommandError, Result};

/// Each offset takes a replicated write, and a request must finish within `--timeout`.
const OFFSETS_PER_REQUEST: usize = 256;

/// The end of a stream in a backup.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StreamEnd {
    pub(super) next_offset: u64,
    /// When it was read, in Unix time. Older backups do not record this.
    pub(super) read_at_ms: Option<u64>,
}

impl StreamEnd {
    /// Returns an offset that the stream has not reached by the Unix time `now_ms`, neither in the
    /// source nor in any earlier restore.
    pub(super) fn unused_offset(self, now_ms: u64) -> u64 {
        // A salvage can move the offsets ahead of the clock. Then the backup's age decides.
        let offset_secs = self.next_offset / RESTORE_OFFSETS_PER_SECOND;
        let since = self.read_at_ms.map_or(offset_secs, |time| offset_secs.min(time / 1000));
        // A shovel recognises the gap because it is a multiple of the rate.
        let seconds = (now_ms / 1000).saturating_sub(since) + 1;
        self.next_offset.saturating_add(seconds * RESTORE_OFFSETS_PER_SECOND)
    }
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
        let restore = |next_offset, now_ms| {
            StreamEnd { next_offset, read_at_ms: Some(2000) }.unused_offset(now_ms)
        };
        let first = restore(7, 1000);
        assert_eq!(restore(first, 61_000), restore(7, 61_000), "after a backup of the first");
        for end in [7, first, first + (1 << 30)] {
            let (earlier, later) = (restore(end, 3000), restore(end, 63_000));
            assert!(earlier > end);
            assert_eq!(later - earlier, 60 * RESTORE_OFFSETS_PER_SECOND);
        }
        // JavaScript and many JSON tools round larger integers.
        assert!(restore(0, 200 * 365 * 86_400_000) < 1 << 53);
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
