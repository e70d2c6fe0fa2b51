//! The frames of a client, encoded by the library. The tests of the connection driver include this file.

use amqp10_codec::frame::{self, AMQP_HEADER, Layer, SASL_HEADER};
use serde_amqp::Value::{self, Null};
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;

pub(crate) fn describe(code: u64, value: Value) -> Value {
    Value::Described(Box::new(Described { descriptor: Descriptor::Code(code), value }))
}

pub(crate) fn list<const N: usize>(code: u64, fields: [Value; N]) -> Value {
    describe(code, Value::List(fields.into()))
}

pub(crate) fn symbol(name: &str) -> Value {
    Value::Symbol(name.into())
}

pub(crate) fn binary(bytes: &[u8]) -> Value {
    Value::Binary(bytes.to_vec().into())
}

pub(crate) fn encode(value: &Value) -> Vec<u8> {
    serde_amqp::to_vec(value).unwrap()
}

fn frame_of(layer: Layer, performative: &Value, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::begin(&mut out, layer, 0);
    out.extend([&encode(performative), payload].concat());
    frame::finish(&mut out, 0);
    out
}

/// A frame on channel 0.
pub(crate) fn frame(performative: &Value, payload: &[u8]) -> Vec<u8> {
    frame_of(Layer::Amqp, performative, payload)
}

/// Logs in as `u` with an idle timeout of 20 seconds, and begins a session.
pub(crate) fn login(frame_size: u32, window: u32) -> Vec<u8> {
    let init = frame_of(Layer::Sasl, &list(0x41, [symbol("PLAIN"), binary(b"\0u\0p")]), &[]);
    let open = list(0x10, ["c".into(), Null, frame_size.into(), Null, 20_000_u32.into()]);
    let begin = list(0x11, [Null, 0_u32.into(), window.into(), window.into()]);
    [SASL_HEADER.into(), init, AMQP_HEADER.into(), frame(&open, &[]), frame(&begin, &[])].concat()
}

pub(crate) fn attach(handle: u32, source: Value, target: Value) -> Vec<u8> {
    let (name, is_receiver) = ("link".into(), (source != Null).into());
    let fields = [name, handle.into(), is_receiver, Null, Null, source, target];
    frame(&list(0x12, fields), &[])
}

pub(crate) fn sender(handle: u32, address: &str) -> Vec<u8> {
    attach(handle, Null, list(0x29, [address.into()]))
}

pub(crate) fn receiver(handle: u32, address: &str) -> Vec<u8> {
    attach(handle, list(0x28, [address.into()]), Null)
}

/// The client accepts `window` frames after the first `frames`.
pub(crate) fn flow((frames, window): (u32, u32), link: [Value; 5]) -> Vec<u8> {
    let session = [frames, window, 0, window].map(Value::from);
    frame(&describe(0x13, Value::List(session.into_iter().chain(link).collect())), &[])
}

/// The client has seen `count` deliveries, and has an unlimited window.
pub(crate) fn credit(handle: u32, count: u32, credit: u32, drain: bool) -> Vec<u8> {
    flow((0, u32::MAX), [handle.into(), count.into(), credit.into(), Null, drain.into()])
}

/// `flags` are `settled` and `more`.
pub(crate) fn transfer(
    (handle, id): (u32, u32),
    flags: [bool; 2],
    state: Value,
    payload: &[u8],
) -> Vec<u8> {
    let ([settled, more], tag) = (flags.map(Value::from), binary(&id.to_be_bytes()));
    frame(&list(0x14, [handle.into(), id.into(), tag, Null, settled, more, Null, state]), payload)
}

pub(crate) fn data(body: &[u8]) -> Vec<u8> {
    encode(&describe(0x75, binary(body)))
}

pub(crate) fn settle(first: u32, last: u32, state: Value) -> Vec<u8> {
    frame(&list(0x15, [true.into(), first.into(), last.into(), true.into(), state]), &[])
}

pub(crate) fn accepted() -> Value {
    list(0x24, [])
}
