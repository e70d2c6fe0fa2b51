//! Run-length and delta encoding of message lists.
//!
//! ```text
//!  flags [count] [seq] bytes [expires at] [delivery count] [acquired count] [priority] [timestamp]
//! ```
//!
//! A run consists of messages with consecutive sequence numbers and otherwise equal metadata.
//! `flags` and `priority` are single bytes; the other fields are varints. Fields in brackets are
//! present only if their flag is set. `seq`, `expires at` and `timestamp` are deltas from the
//! previous run. `bytes` carries the size class of the properties above its low 32 bits, and the
//! suspicion above that byte.

use model::id::Seq;
use model::time::Timestamp;

use crate::error::DecodeError;
use crate::message::{Message, NEVER};
use crate::meta::SizeClass;
use crate::varint::{self, Reader};

/// The run has more than one message.
const COUNT: u8 = 1;
/// The first sequence number does not continue the previous run.
const SEQ_GAP: u8 = 1 << 1;
const DELIVERED: u8 = 1 << 2;
const EXPIRES: u8 = 1 << 3;
const FAILED: u8 = 1 << 4;
/// The priority differs from the previous run.
const PRIORITY: u8 = 1 << 5;
/// The timestamp differs from the previous run.
const TIMESTAMP: u8 = 1 << 6;
const ACQUIRED: u8 = 1 << 7;

/// A message and a timestamp: the delivery time if it is unsettled, the due time if it is delayed.
pub(crate) type Entry = (Message, Timestamp);

/// The entry that the first run's deltas refer to.
fn baseline(priority: u8) -> Entry {
    let message = Message {
        seq: Seq(0),
        expires_at: Timestamp(0),
        bytes: 0,
        properties: SizeClass(0),
        delivery_count: 0,
        acquired_count: 0,
        suspicion: 0,
        priority,
        delivered: false,
    };
    (message, Timestamp(0))
}

/// Encodes `entries` in order. The caller must store their count.
pub(crate) fn encode(out: &mut Vec<u8>, priority: u8, entries: impl Iterator<Item = Entry>) {
    let mut previous = baseline(priority);
    let mut entries = entries.peekable();
    while let Some(first) = entries.next() {
        let mut last = first;
        let follows = |last: &Entry, next: &Entry| {
            let message = Message { seq: Seq(last.0.seq.0.wrapping_add(1)), ..last.0 };
            *next == (message, last.1) && next.0.seq > last.0.seq
        };
        while let Some(next) = entries.next_if(|next| follows(&last, next)) {
            last = next;
        }
        encode_run(out, &previous, &first, last.0.seq.0 - first.0.seq.0 + 1);
        let expires_at = if first.0.expires_at == NEVER { previous.0 } else { first.0 }.expires_at;
        previous = (Message { expires_at, ..last.0 }, last.1);
    }
}

fn encode_run(out: &mut Vec<u8>, previous: &Entry, (message, timestamp): &Entry, count: u64) {
    let expected = previous.0.seq.0.wrapping_add(1);
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    let flags = flag(count > 1, COUNT)
        | flag(message.seq.0 != expected, SEQ_GAP)
        | flag(message.delivered, DELIVERED)
        | flag(message.expires_at != NEVER, EXPIRES)
        | flag(message.delivery_count > 0, FAILED)
        | flag(message.acquired_count > 0, ACQUIRED)
        | flag(message.priority != previous.0.priority, PRIORITY)
        | flag(*timestamp != previous.1, TIMESTAMP);
    out.push(flags);
    if flags & COUNT != 0 {
        varint::put(out, count);
    }
    if flags & SEQ_GAP != 0 {
        varint::put_delta(out, expected, message.seq.0);
    }
    let upper = u16::from_le_bytes([message.properties.0, message.suspicion]);
    varint::put(out, (u64::from(upper) << 32) | u64::from(message.bytes));
    if flags & EXPIRES != 0 {
        varint::put_delta(out, previous.0.expires_at.0, message.expires_at.0);
    }
    if flags & FAILED != 0 {
        varint::put(out, message.delivery_count.into());
    }
    if flags & ACQUIRED != 0 {
        varint::put(out, message.acquired_count.into());
    }
    if flags & PRIORITY != 0 {
        out.push(message.priority);
    }
    if flags & TIMESTAMP != 0 {
        varint::put_delta(out, previous.1.0, timestamp.0);
    }
}

/// Decodes `count` entries, calling `on_entry` for each.
pub(crate) fn decode(
    reader: &mut Reader<'_>,
    priority: u8,
    mut count: u64,
    mut on_entry: impl FnMut(Entry) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    let mut previous = baseline(priority);
    while count > 0 {
        let ((mut message, timestamp), run_len) = decode_run(reader, &previous)?;
        count = count
            .checked_sub(run_len)
            .ok_or(DecodeError::Value("run exceeds the message count"))?;
        let last = message.seq.0.checked_add(run_len - 1);
        let last = last.ok_or(DecodeError::Value("sequence number overflow"))?;
        for seq in message.seq.0..=last {
            message.seq = Seq(seq);
            on_entry((message, timestamp))?;
        }
        let expires_at = if message.expires_at == NEVER { previous.0 } else { message }.expires_at;
        previous = (Message { expires_at, ..message }, timestamp);
    }
    Ok(())
}

fn decode_run(reader: &mut Reader<'_>, previous: &Entry) -> Result<(Entry, u64), DecodeError> {
    let flags = reader.byte()?;
    let has = |flag| flags & flag != 0;
    let run_len = if has(COUNT) { reader.take()?.max(1) } else { 1 };
    let expected = previous.0.seq.0.wrapping_add(1);
    let seq = Seq(if has(SEQ_GAP) { reader.take_delta(expected)? } else { expected });
    let sizes = reader.take()?;
    let [class, suspicion] = u16::try_from(sizes >> 32).unwrap_or(u16::MAX).to_le_bytes();
    let message = Message {
        seq,
        bytes: (sizes & 0xffff_ffff) as u32,
        properties: SizeClass::try_from(class)?,
        expires_at: if has(EXPIRES) {
            Timestamp(reader.take_delta(previous.0.expires_at.0)?)
        } else {
            NEVER
        },
        delivery_count: if has(FAILED) { reader.take_as()? } else { 0 },
        acquired_count: if has(ACQUIRED) { reader.take_as()? } else { 0 },
        suspicion,
        priority: if has(PRIORITY) { reader.byte()? } else { previous.0.priority },
        delivered: has(DELIVERED),
    };
    let timestamp =
        if has(TIMESTAMP) { Timestamp(reader.take_delta(previous.1.0)?) } else { previous.1 };
    Ok(((message, timestamp), run_len))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(seq: u64) -> Message {
        Message {
            seq: Seq(seq),
            properties: SizeClass(0),
            expires_at: NEVER,
            bytes: 1_000,
            delivery_count: 0,
            acquired_count: 0,
            suspicion: 0,
            priority: 4,
            delivered: false,
        }
    }

    fn round_trip(entries: &[Entry]) -> usize {
        let mut out = Vec::new();
        encode(&mut out, 4, entries.iter().copied());
        let mut decoded = Vec::new();
        let mut reader = Reader::new(&out);
        decode(&mut reader, 4, entries.len() as u64, |entry| {
            decoded.push(entry);
            Ok(())
        })
        .unwrap();
        assert_eq!(reader.finish(), Ok(()));
        assert_eq!(decoded, entries);
        out.len()
    }

    #[test]
    fn identical_messages_encode_as_one_run() {
        let entries: Vec<Entry> = (7..100_007).map(|seq| (message(seq), Timestamp(0))).collect();
        assert_eq!(round_trip(&entries), 7);
    }

    #[test]
    fn varying_sizes_and_deadlines_encode_compactly() {
        let entry = |seq| {
            let bytes = 100 + u32::try_from(seq * 7_919 % 5_000).unwrap();
            (
                Message { bytes, expires_at: Timestamp(1_700_000_000_000 + seq), ..message(seq) },
                Timestamp(0),
            )
        };
        let entries: Vec<Entry> = (7..1_007).map(entry).collect();
        assert!(round_trip(&entries) < 4 * entries.len() + 20);
    }

    #[test]
    fn all_fields_round_trip() {
        let mut entries = Vec::new();
        for step in 0..256_u64 {
            let bit = |bit: u64| step >> bit & 1 != 0;
            let seq = if bit(0) { step } else { u64::MAX - step };
            let message = Message {
                properties: SizeClass(17),
                seq: Seq(seq),
                expires_at: if bit(1) { Timestamp(step << 50) } else { NEVER },
                bytes: if bit(2) { u32::MAX } else { 0 },
                delivery_count: if bit(3) { u32::MAX } else { 0 },
                acquired_count: if bit(7) { u32::MAX } else { 0 },
                suspicion: if bit(3) { u8::MAX } else { 0 },
                priority: if bit(4) { u8::MAX } else { 0 },
                delivered: bit(5),
            };
            entries.push((message, Timestamp(if bit(6) { step << 40 } else { 0 })));
        }
        round_trip(&entries);
        let last = (message(u64::MAX), Timestamp(0));
        round_trip(&[last, (message(0), Timestamp(0)), last, last]);
    }

    #[test]
    fn overlong_run_is_rejected() {
        for (bytes, count) in [(&[COUNT, 3, 0][..], 2), (&[SEQ_GAP | COUNT, 3, 3, 0][..], 3)] {
            let result = decode(&mut Reader::new(bytes), 0, count, |_| Ok(()));
            assert!(matches!(result, Err(DecodeError::Value(_))), "{result:?}");
        }
    }
}
