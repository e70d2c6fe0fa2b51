//! Fuzzes the frame decoder.
//!
//! Fails if the decoder panics, the fast and slow paths disagree or a method does not round-trip.

#![no_main]

use amqp_codec::content::{ContentHeader, MessageAssembler};
use amqp_codec::frame::{self, FrameKind};
use message::properties::Properties;
use amqp_codec::{ack, deliver, method, publish};
use bytes::BytesMut;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    for frame_max in [0, 64, 4096, 131_072] {
        read_frames(data, frame_max);
    }
});

/// Decodes as a session does: the publish fast path first, then frame by frame.
fn read_frames(bytes: &[u8], frame_max: u32) {
    let mut buffer = BytesMut::from(bytes);
    let mut pending: Option<(Vec<u8>, Option<MessageAssembler>)> = None;
    loop {
        if pending.is_none() {
            let before = buffer.clone();
            if let Some(complete) = publish::decode_complete(&mut buffer, frame_max) {
                let mut slow = before.clone();
                let first = frame::decode(&mut slow, frame_max).expect("seen by the fast path");
                let first = first.expect("the frame is complete");
                let parsed = publish::parse(&first.payload).expect("seen by the fast path");
                assert_eq!(parsed.route, complete.message.route());
                let _ = Properties::parse(complete.message.encoded_properties());
                continue;
            }
        }
        let frame = match frame::decode(&mut buffer, frame_max) {
            Ok(Some(frame)) => frame,
            Ok(None) => return,
            Err(error) => {
                assert!(!error.to_string().is_empty());
                return;
            }
        };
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
