//! Encoding of journal operations for replication.
//!
//! ```text
//!  operation*           integers are little-endian
//!    1 put              keyspace u64 · seq u64 · class u8 · metadata · length u32 · payload
//!    2 metadata update  keyspace u64 · seq u64 · metadata
//!    3 release          keyspace u64 · first u64 · last u64
//!    4 drop             keyspace u64
//!    5 compared put     a put without its payload, which the backup found in its previous copy
//!
//!  metadata             length u8 · bytes
//! ```

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use journal::op::{Op, Payload, PutClass, RecordMeta};
use model::DecodeError;
use model::id::{KeyspaceId, Seq};

const MALFORMED: DecodeError = DecodeError("invalid or unsupported journal operations");

/// The payloads that matched in the last comparison with the active node.
pub(crate) type ComparedPayloads = BTreeMap<(KeyspaceId, Seq), Bytes>;

/// Returns the approximate encoded size in bytes.
pub(crate) fn estimated_size(op: &Op) -> usize {
    match op {
        Op::Put { payload, .. } => 48 + payload.len(),
        Op::UpdateMeta { .. } | Op::Release { .. } | Op::Drop { .. } => 48,
    }
}

/// Encodes an operation. If `is_compared`, a put omits its payload.
pub(crate) fn encode(op: &Op, is_compared: bool, out: &mut BytesMut) {
    match op {
        Op::Put { keyspace, seq, class, meta, payload } => {
            out.put_u8(if is_compared { 5 } else { 1 });
            out.put_u64_le(keyspace.0);
            out.put_u64_le(seq.0);
            out.put_u8(match class {
                // The journal of a pair has no log reserve.
                PutClass::Bulk | PutClass::Log => 0,
                PutClass::Reserved => 1,
            });
            put_meta(meta, out);
            if is_compared {
                return;
            }
            out.put_u32_le(u32::try_from(payload.len()).expect("a payload is below 1 GiB"));
            match payload {
                Payload::Message(message) => message.encode_into(out),
                Payload::Bytes(bytes) => out.put_slice(bytes),
                Payload::Divided(divided) => out.put_slice(&divided.bytes),
                Payload::Shared(shared) => shared.message().encode_into(out),
            }
        }
        Op::UpdateMeta { keyspace, seq, meta } => {
            out.put_u8(2);
            out.put_u64_le(keyspace.0);
            out.put_u64_le(seq.0);
            put_meta(meta, out);
        }
        Op::Release { keyspace, first, last } => {
            out.put_u8(3);
            out.put_u64_le(keyspace.0);
            out.put_u64_le(first.0);
            out.put_u64_le(last.0);
        }
        Op::Drop { keyspace } => {
            out.put_u8(4);
            out.put_u64_le(keyspace.0);
        }
    }
}

/// Decodes a sequence of operations. Payloads share the input buffer.
pub(crate) fn decode(
    mut bytes: Bytes,
    compared: &mut ComparedPayloads,
) -> Result<Vec<Op>, DecodeError> {
    let mut ops = Vec::new();
    while bytes.has_remaining() {
        let kind = bytes.get_u8();
        let keyspace = KeyspaceId(get_u64(&mut bytes)?);
        ops.push(match kind {
            1 | 5 => {
                let seq = Seq(get_u64(&mut bytes)?);
                let class = match bytes.try_get_u8() {
                    Ok(0) => PutClass::Bulk,
                    Ok(1) => PutClass::Reserved,
                    _ => return Err(MALFORMED),
                };
                let meta = get_meta(&mut bytes)?;
                let payload = Payload::Bytes(if kind == 5 {
                    compared.remove(&(keyspace, seq)).ok_or(MALFORMED)?
                } else {
                    get_payload(&mut bytes)?
                });
                Op::Put { keyspace, seq, class, meta, payload }
            }
            2 => {
                let seq = Seq(get_u64(&mut bytes)?);
                Op::UpdateMeta { keyspace, seq, meta: get_meta(&mut bytes)? }
            }
            3 => {
                let (first, last) = (Seq(get_u64(&mut bytes)?), Seq(get_u64(&mut bytes)?));
                if first > last {
                    return Err(MALFORMED);
                }
                Op::Release { keyspace, first, last }
            }
            4 => Op::Drop { keyspace },
            _ => return Err(MALFORMED),
        });
    }
    Ok(ops)
}

fn put_meta(meta: &RecordMeta, out: &mut BytesMut) {
    let bytes = meta.as_slice();
    out.put_u8(u8::try_from(bytes.len()).expect("record metadata is shorter than 256 bytes"));
    out.put_slice(bytes);
}

fn get_meta(bytes: &mut Bytes) -> Result<RecordMeta, DecodeError> {
    let length = usize::from(bytes.try_get_u8().map_err(|_| MALFORMED)?);
    if length > RecordMeta::MAX_LEN || length > bytes.len() {
        return Err(MALFORMED);
    }
    Ok(RecordMeta::new(&bytes.split_to(length)))
}

fn get_payload(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let length = bytes.try_get_u32_le().map_err(|_| MALFORMED)? as usize;
    if length > bytes.len() || length >= Op::MAX_PAYLOAD_BYTES {
        return Err(MALFORMED);
    }
    Ok(bytes.split_to(length))
}

fn get_u64(bytes: &mut Bytes) -> Result<u64, DecodeError> {
    bytes.try_get_u64_le().map_err(|_| MALFORMED)
}

#[cfg(test)]
mod tests {
    use model::message::Message;
    use proptest::prelude::*;

    use super::*;
    use crate::golden;

    fn decode(bytes: Bytes) -> Result<Vec<Op>, DecodeError> {
        super::decode(bytes, &mut ComparedPayloads::new())
    }

    fn encode_all(ops: &[Op]) -> Bytes {
        let mut out = BytesMut::new();
        for op in ops {
            encode(op, false, &mut out);
        }
        out.freeze()
    }

    fn ops() -> impl Strategy<Value = Op> {
        let bytes = |max_len| proptest::collection::vec(any::<u8>(), 0..max_len);
        let put =
            (any::<u64>(), any::<u64>(), any::<bool>(), bytes(RecordMeta::MAX_LEN), bytes(60));
        prop_oneof![
            put.prop_map(|(keyspace, seq, reserved, meta, payload)| Op::Put {
                keyspace: KeyspaceId(keyspace),
                seq: Seq(seq),
                class: if reserved { PutClass::Reserved } else { PutClass::Bulk },
                meta: RecordMeta::new(&meta),
                payload: Payload::Bytes(payload.into()),
            }),
            (any::<u64>(), any::<u64>(), bytes(RecordMeta::MAX_LEN)).prop_map(
                |(keyspace, seq, meta)| {
                    Op::UpdateMeta {
                        keyspace: KeyspaceId(keyspace),
                        seq: Seq(seq),
                        meta: RecordMeta::new(&meta),
                    }
                }
            ),
            (any::<u64>(), any::<u64>(), 0..9_u64).prop_map(|(keyspace, first, span)| {
                Op::Release {
                    keyspace: KeyspaceId(keyspace),
                    first: Seq(first),
                    last: Seq(first.saturating_add(span)),
                }
            }),
            any::<u64>().prop_map(|keyspace| Op::Drop { keyspace: KeyspaceId(keyspace) }),
        ]
    }

    #[test]
    fn operations_match_golden() {
        let (keyspace, seq, meta) = (KeyspaceId(7), Seq(3), || RecordMeta::new(b"h"));
        let body = || Bytes::from_static(b"body");
        let put =
            |class| Op::Put { keyspace, seq, class, meta: meta(), payload: Payload::Bytes(body()) };
        let ops = [
            put(PutClass::Bulk),
            put(PutClass::Reserved),
            Op::UpdateMeta { keyspace, seq, meta: meta() },
            Op::Release { keyspace, first: seq, last: Seq(4) },
            Op::Drop { keyspace },
        ];
        golden::assert_covers! { ops;
            Op::Put { .. }, Op::UpdateMeta { .. }, Op::Release { .. }, Op::Drop { .. },
        };
        for (file, is_compared) in [("pair-ops", false), ("pair-compared-ops", true)] {
            golden::assert_values(
                file,
                &ops,
                |op| golden::capture(|out| encode(op, is_compared, out)),
                |bytes| {
                    let mut compared = ComparedPayloads::from([((keyspace, seq), body())]);
                    super::decode(bytes, &mut compared).unwrap().remove(0)
                },
            );
        }
    }

    #[test]
    fn messages_are_encoded_in_storage_format() {
        let message = Message::from_parts("e", "k", &[0, 0], b"body");
        let mut stored = BytesMut::new();
        message.encode_into(&mut stored);
        let (keyspace, seq, class, meta) =
            (KeyspaceId(7), Seq(3), PutClass::Bulk, RecordMeta::new(b"h"));
        let put = Op::Put { keyspace, seq, class, meta, payload: Payload::Message(message) };
        let [Op::Put { payload: Payload::Bytes(bytes), .. }] =
            &decode(encode_all(&[put])).unwrap()[..]
        else {
            panic!("expected a single put")
        };
        assert_eq!(*bytes, stored);
    }

    proptest! {
        #[test]
        fn operations_round_trip(ops in proptest::collection::vec(ops(), 0..9)) {
            let bytes = encode_all(&ops);
            let decoded = decode(bytes.clone()).unwrap();
            prop_assert_eq!(decoded.len(), ops.len());
            prop_assert_eq!(encode_all(&decoded), bytes);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _result = decode(bytes.into());
        }

        /// Only truncation within an operation is detectable.
        #[test]
        fn truncation_is_detected(op in ops(), cut in 1..40_usize) {
            let bytes = encode_all(&[op]);
            prop_assume!(cut < bytes.len());
            prop_assert_eq!(decode(bytes.slice(..bytes.len() - cut)).map(|_| ()), Err(MALFORMED));
        }
    }
}
