//! Fuzzes the input of the AMQP client, as a hostile broker would.
//!
//! The first byte sets the size of each read. Fails if the decoder panics, stops making progress,
//! or reports content that differs from what it has announced.

#![no_main]

use amqp_client::{Decoder, Event};

libfuzzer_sys::fuzz_target!(|data: &[u8]| check(data));

fn check(data: &[u8]) {
    let Some((&step, mut input)) = data.split_first() else { return };
    let step = usize::from(step).pow(2) + 1;
    let mut decoder = Decoder::new(0);
    // The bytes of properties and body that the current message still lacks.
    let mut missing: Option<(usize, u64)> = None;
    while !input.is_empty() {
        let spare = decoder.spare();
        let (read, rest) = input.split_at(step.min(spare.len()).min(input.len()));
        assert!(!read.is_empty(), "the buffer is full, but holds no event");
        spare[..read.len()].copy_from_slice(read);
        decoder.commit(read.len());
        input = rest;
        loop {
            let Ok(event) = decoder.next_event() else { return };
            missing = match (event, missing) {
                (None, _) => break,
                (Some(Event::Start(start)), None) => {
                    let length = start.route.len();
                    let route = start.route.to_vec().into();
                    model::message::Message::from_spans(route, 0..length, 0..0, 0..0).unwrap();
                    Some((start.properties_len, start.body_len))
                }
                (Some(Event::Properties(chunk)), Some((properties, body))) => {
                    Some((properties.checked_sub(chunk.len()).unwrap(), body))
                }
                (Some(Event::Body(chunk)), Some((0, body))) => {
                    Some((0, body.checked_sub(chunk.len() as u64).unwrap()))
                }
                (Some(Event::End), Some((0, 0))) => None,
                (Some(Event::Confirm(_) | Event::Blocked | Event::Method(_)), _) => missing,
                (event, _) => panic!("{event:?} while {missing:?} bytes are missing"),
            };
        }
    }
}
