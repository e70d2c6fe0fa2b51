//! Answers an `attach`.
//!
//! The client's values are repeated as they arrived. The library cannot encode all that it decodes:
//! it panics on a map with a timestamp as a key.

use amqp10_codec::frame::Layer;
use amqp10_codec::value::{Value, code};
use amqp10_codec::write;
use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::performatives::Attach;
use fe2o3_amqp_types::transaction::{Coordinator, TxnCapability};

use crate::context::{Context, encode};

const ATTACH: u8 = 0x12;
const SOURCE: u8 = 0x28;
const TARGET: u8 = 0x29;

/// The terminus at the broker's end of a link.
#[derive(Debug, Clone, Copy)]
pub(super) enum OwnEnd<'a> {
    AsRequested,
    /// As requested, with this address.
    Dynamic(&'a str),
    Coordinator,
    Refused,
}

impl OwnEnd<'_> {
    fn write(self, out: &mut Vec<u8>, descriptor: u8, requested: Value<'_>) {
        match self {
            Self::AsRequested => out.extend_from_slice(requested.raw()),
            Self::Dynamic(address) => {
                write::descriptor(out, descriptor);
                write::compound(out, code::LIST, |out| {
                    write::text(out, address.as_bytes());
                    let fields = requested.as_described().into_iter().flat_map(|it| it.1.items());
                    1 + fields.skip(1).inspect(|it| out.extend_from_slice(it.raw())).count()
                });
            }
            Self::Coordinator => {
                let offered =
                    vec![TxnCapability::LocalTransactions, TxnCapability::MultiTxnsPerSsn];
                out.extend(encode(&Coordinator::new(Some(offered.into()))));
            }
            Self::Refused => write::null(out),
        }
    }
}

/// `attach` has the settle mode that the broker has chosen, and `encoded` is what the client sent.
pub(super) fn send(
    cx: &mut Context,
    channel: u16,
    attach: &Attach,
    encoded: &[u8],
    end: OwnEnd<'_>,
) {
    let request = Value::parse(encoded).expect("the frame has been validated");
    let [name, handle, _, _, receiver_mode, source, target, .., properties] =
        request.described_fields::<14>();
    let is_receiver = attach.role == Role::Sender;
    let max_message_size = is_receiver.then_some(cx.core.limits.message_size);
    let (receiver_mode, source_end, target_end) = if is_receiver {
        (Value::NULL, OwnEnd::AsRequested, end)
    } else {
        (receiver_mode, end, OwnEnd::AsRequested)
    };
    let properties = if properties.get("paired").is_null() { Value::NULL } else { properties };
    cx.send_with(Layer::Amqp, channel, |out| {
        write::descriptor(out, ATTACH);
        write::compound(out, code::LIST, |out| {
            out.extend([name.raw(), handle.raw()].concat());
            write::boolean(out, is_receiver);
            out.extend(encode(&attach.snd_settle_mode));
            out.extend_from_slice(receiver_mode.raw());
            source_end.write(out, SOURCE, source);
            target_end.write(out, TARGET, target);
            // No deliveries are resumed.
            out.extend([code::NULL; 2]);
            write::optional(out, (!is_receiver).then_some(0), write::uint);
            write::optional(out, max_message_size, write::ulong);
            // There are no capabilities to offer or desire.
            out.extend([code::NULL; 2]);
            out.extend_from_slice(properties.raw());
            14
        });
    });
}
