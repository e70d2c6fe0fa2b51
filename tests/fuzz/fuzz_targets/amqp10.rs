//! Fuzzes the decoder and the connection of AMQP 1.0. See [`common`] for the input and the checks.
//!
//! A mutation would rarely keep the size of a frame right. The client's bytes are therefore the bodies of
//! frames, separated by [`NEXT_FRAME`], unless they start with `0xff`.

#![no_main]

mod common;

use amqp10_codec::frame::{self, Frame, Layer, Performative};
use amqp10_codec::sections::Sections;
use bytes::{Buf, BytesMut};

const NEXT_FRAME: u8 = 0xfe;

const TARGET: common::Target = common::Target {
    logins: &[
        b"AMQP\x03\x01\0\0\0\0\0\x1b\x02\x01\0\0\0\x53\x41\xc0\x0e\x02\xa3\x05PLAIN\xa0\x04\0u\0p\
          AMQP\0\x01\0\0\0\0\0\x17\x02\0\0\0\0\x53\x10\xc0\x0a\x03\xa1\x01c\x40\x70\0\0\x02\0",
    ],
    new_session: |limits, _, _| {
        amqp10::Connection::boxed(amqp10::Config { limits, ..amqp10::Config::default() }, 1)
    },
    check_output,
};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let (client, choices) = common::split(input);
    let framed = client.strip_prefix(&[0xff]).map_or_else(|| add_headers(client), <[u8]>::to_vec);
    common::run(&TARGET, (&framed, choices));
});

fn add_headers(bodies: &[u8]) -> Vec<u8> {
    let with_header = |body: &[u8]| {
        let mut out = Vec::new();
        frame::begin(&mut out, Layer::Amqp, 0);
        out.extend_from_slice(body);
        frame::finish(&mut out, 0);
        out
    };
    bodies.split(|byte| *byte == NEXT_FRAME).flat_map(with_header).collect()
}

fn check_output(mut output: BytesMut, _: &str) {
    let mut message = Vec::new();
    while let Some(size) = frame::announced_size(&output) {
        if output.starts_with(b"AMQP") {
            output.advance(8);
            continue;
        }
        let bytes = output.split_to(size);
        let mut body = Frame::parse(&bytes).expect("a valid frame").body;
        match (!body.is_empty()).then(|| Performative::take(&mut body).expect("a performative")) {
            Some(Performative::Transfer(transfer)) => {
                message.extend_from_slice(body);
                if !transfer.more {
                    Sections::parse(&std::mem::take(&mut message)).expect("a valid message");
                }
            }
            // A link may end within a message.
            Some(Performative::Other(_)) if !message.is_empty() => return,
            _ => {}
        }
    }
}
