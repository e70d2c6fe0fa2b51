//! Fuzzes the frame decoder: `fuzz_frames SECONDS [SEED]`.
//!
//! Mutates valid frame sequences and decodes them as the broker does. Fails if the decoder panics,
//! an input takes longer than 200 ms, the fast and slow paths disagree or a value does not
//! round-trip.

#[path = "fuzz/mutation.rs"]
mod mutation;

use amqp_codec::content::{ContentHeader, MessageAssembler};
use amqp_codec::frame::{self, FrameKind};
use amqp_codec::properties::Properties;
use amqp_codec::{ack, deliver, method, publish};
use bytes::BytesMut;

/// Decodes as a session does: the publish fast path first, then frame by frame.
fn read_frames(bytes: &[u8], frame_max: u32) -> u64 {
    let mut buffer = BytesMut::from(bytes);
    let mut pending: Option<(Vec<u8>, Option<MessageAssembler>)> = None;
    let mut decoded = 0;
    loop {
        if pending.is_none() {
            let before = buffer.clone();
            if let Some(complete) = publish::decode_complete(&mut buffer, frame_max) {
                decoded += 1;
                let mut slow = before.clone();
                let first = frame::decode(&mut slow, frame_max).expect("seen by the fast path");
                let first = first.expect("the frame is complete");
                let parsed = publish::parse(&first.payload).expect("seen by the fast path");
                assert_eq!(parsed.route, complete.message.route());
                let _ = Properties::parse(complete.message.properties());
                continue;
            }
        }
        let frame = match frame::decode(&mut buffer, frame_max) {
            Ok(Some(frame)) => frame,
            Ok(None) => return decoded,
            Err(error) => {
                assert!(!error.to_string().is_empty());
                return decoded;
            }
        };
        decoded += 1;
        match frame.kind {
            FrameKind::Method => {
                let is_settlement = ack::parse(&frame.payload).is_some();
                let _ = deliver::parse_deliver(&frame.payload);
                match method::parse(&frame.payload) {
                    Ok(class) => {
                        let mut out = BytesMut::new();
                        method::write_method(&mut out, frame.channel, &class);
                        let reencoded = frame::decode(&mut out, 0).expect("just written");
                        let reencoded = reencoded.expect("just written");
                        let reparsed = method::parse(&reencoded.payload).expect("just written");
                        // Compare the `Debug` output because NaN is not equal to itself.
                        assert_eq!(format!("{reparsed:?}"), format!("{class:?}"));
                    }
                    Err(error) => {
                        assert!(!is_settlement, "{error}");
                        assert!(!error.to_string().is_empty());
                    }
                }
                pending = publish::parse(&frame.payload)
                    .is_ok_and(|_| method::ids(&frame.payload) == Some(publish::IDS))
                    .then(|| (frame.payload.to_vec(), None));
            }
            FrameKind::Header => {
                let header = ContentHeader::parse(&frame.payload);
                if let (Some((method, assembler)), Ok(header)) = (&mut pending, header) {
                    let _ = Properties::parse(header.properties);
                    let parsed = publish::parse(method).expect("parsed before");
                    *assembler = Some(MessageAssembler::new(&parsed, &header));
                } else {
                    pending = None;
                }
            }
            FrameKind::Body => {
                if let Some((_, Some(assembler))) = &mut pending
                    && assembler.push(&frame.payload).is_err()
                {
                    pending = None;
                }
            }
            FrameKind::Heartbeat => {}
        }
        if pending.as_ref().is_some_and(|(_, assembler)| {
            assembler.as_ref().is_some_and(MessageAssembler::is_complete)
        }) && let Some((_, Some(assembler))) = pending.take()
        {
            let message = assembler.finish();
            assert!(message.body().len() <= bytes.len());
        }
    }
}

fn frame_corpus(tables: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut corpus = Vec::new();
    for table in tables {
        let headers = Properties {
            headers: Some(table),
            delivery_mode: Some(2),
            expiration: Some(b"1000"),
            correlation_id: Some(b"id"),
            ..Properties::default()
        };
        for (properties, body, frame_max) in
            [(headers.encode(), &b"hello"[..], 0), (vec![0, 0], b"a longer body", 12)]
        {
            let mut out = BytesMut::new();
            publish::write(&mut out, 1, "amq.topic", "a.b", true, &properties, body, frame_max);
            publish::write(&mut out, 1, "", "q", false, &[0x10, 0, 2], b"", 0);
            corpus.push(out.to_vec());
        }
        for prefix in [
            &b"\x00\x0a\x00\x0b"[..],
            b"\x00\x32\x00\x0a\x00\x00\x01q\x02",
            b"\x00\x28\x00\x0a\x00\x00\x01e\x05topic\x02",
            b"\x00\x3c\x00\x14\x00\x00\x01q\x01t\x00",
            b"\x00\x28\x00\x1e\x00\x00\x01d\x01s\x01k\x00",
        ] {
            let mut payload = prefix.to_vec();
            payload.extend_from_slice(
                &u32::try_from(table.len()).expect("length fits in u32").to_be_bytes(),
            );
            payload.extend_from_slice(table);
            if prefix[1] == 10 {
                payload.extend_from_slice(b"\x05PLAIN\x00\x00\x00\x04\x00a\x00b\x05en_US");
            }
            let mut out = Vec::new();
            frame::write(&mut out, FrameKind::Method, 1, &payload);
            corpus.push(out);
        }
    }
    let mut out = BytesMut::new();
    for settlement in [
        ack::Settlement::Ack { delivery_tag: 1, multiple: true },
        ack::Settlement::Nack { delivery_tag: 2, multiple: false, requeue: true },
        ack::Settlement::Reject { delivery_tag: 3, requeue: false },
    ] {
        ack::write(&mut out, 1, settlement);
    }
    out.extend_from_slice(&frame::HEARTBEAT);
    corpus.push(out.to_vec());
    corpus
}

fn main() {
    mutation::run(&frame_corpus(&mutation::table_corpus()), |variant, bytes| {
        read_frames(bytes, [0, 64, 4096, 131_072][variant % 4])
    });
}
