//! `basic.ack`, `basic.nack` and `basic.reject`, in both directions.
//!
//! ```text
//!  ack      [60][80][delivery tag: u64][bits: u8]    1 multiple
//!  reject   [60][90][delivery tag: u64][bits: u8]    1 requeue
//!  nack     [60][120][delivery tag: u64][bits: u8]   1 multiple, 2 requeue
//! ```

use bytes::{BufMut, BytesMut};

use crate::frame::{END, FrameKind, OVERHEAD, write_header};

/// A settlement by a consumer, or a confirm by the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// `basic.ack`
    Ack {
        delivery_tag: u64,
        /// Also covers all earlier tags. With tag 0, covers all outstanding messages.
        multiple: bool,
    },
    /// `basic.nack`
    Nack {
        delivery_tag: u64,
        /// Also covers all earlier tags. With tag 0, covers all outstanding messages.
        multiple: bool,
        requeue: bool,
    },
    /// `basic.reject`
    Reject { delivery_tag: u64, requeue: bool },
}

const PAYLOAD_LEN: usize = 13;

/// Parses a method frame payload. Returns `None` for other methods or a wrong length.
#[inline]
pub fn parse(payload: &[u8]) -> Option<Settlement> {
    let &[0, 60, 0, method, t0, t1, t2, t3, t4, t5, t6, t7, bits] = payload else {
        return None;
    };
    let delivery_tag = u64::from_be_bytes([t0, t1, t2, t3, t4, t5, t6, t7]);
    let (bit0, bit1) = (bits & 1 != 0, bits & 2 != 0);
    match method {
        80 => Some(Settlement::Ack { delivery_tag, multiple: bit0 }),
        90 => Some(Settlement::Reject { delivery_tag, requeue: bit0 }),
        120 => Some(Settlement::Nack { delivery_tag, multiple: bit0, requeue: bit1 }),
        _ => None,
    }
}

/// Writes the method frame.
#[inline]
pub fn write(out: &mut BytesMut, channel: u16, settlement: Settlement) {
    let (method, tag, bits) = match settlement {
        Settlement::Ack { delivery_tag, multiple } => (80, delivery_tag, u8::from(multiple)),
        Settlement::Reject { delivery_tag, requeue } => (90, delivery_tag, u8::from(requeue)),
        Settlement::Nack { delivery_tag, multiple, requeue } => {
            (120, delivery_tag, u8::from(multiple) | u8::from(requeue) << 1)
        }
    };
    let mut frame = [0; PAYLOAD_LEN + OVERHEAD];
    let mut rest = &mut frame[..];
    write_header(&mut rest, FrameKind::Method, channel, PAYLOAD_LEN);
    rest.put_slice(&[0, 60, 0, method]);
    rest.put_u64(tag);
    rest.put_slice(&[bits, END]);
    out.put_slice(&frame);
}

#[cfg(test)]
mod tests;
