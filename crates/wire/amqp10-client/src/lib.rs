//! A client of AMQP 1.0 with one session and one link, whose caller controls batching and credit.
//!
//! [`Client::drive_io`] exchanges bytes, and [`Client::next_event`] parses those that have arrived.

mod handshake;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use amqp10_codec::frame::{
    self, ACCEPTED, Disposition, Flow, Frame, Layer, Performative, Transfer,
};
use amqp10_codec::value::Value;
use anyhow::{Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use fe2o3_amqp_types::performatives::Performative as Rare;
use runtime::net::Socket;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, Sleep};

pub use self::handshake::{LinkOptions, Options};

const WINDOW: u32 = 1 << 30;
const READ_BYTES: usize = 128 << 10;
const TICK: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Half of the time for which the broker may be silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Room for the header and the performative of a transfer.
const TRANSFER_BYTES: usize = 64;

/// A frame from the broker.
#[derive(Debug)]
pub enum Event {
    /// The state of the link, which [`Client::credit`] already reflects.
    Flow {
        drain: bool,
    },
    /// The outcome of a range of the client's deliveries.
    Settled {
        first: u32,
        last: u32,
        is_accepted: bool,
    },
    Delivery {
        id: u32,
        message: Bytes,
    },
    /// An encoded frame of the handshake.
    Other(Bytes),
}

#[derive(Debug)]
pub struct Client {
    socket: Box<dyn Socket>,
    input: BytesMut,
    pub output: BytesMut,
    /// The product and version of the broker.
    pub server_version: String,
    frame: Vec<u8>,
    frame_size: usize,
    is_receiver: bool,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    /// The transfer ID at which the broker's window ends.
    window_end: u32,
    /// The deliveries of the link so far, which also numbers those of a sender.
    delivery_count: u32,
    /// The delivery count at which the credit ends.
    credit_end: u32,
    partial: Option<(u32, BytesMut)>,
    next_tick: Pin<Box<Sleep>>,
    sent_at: Instant,
    received_at: Instant,
}

/// The distance to the `end` of a range of serial numbers, or 0 after it.
fn remaining(position: u32, end: u32) -> u32 {
    end.wrapping_sub(position).cast_signed().max(0).cast_unsigned()
}

impl Client {
    fn write(&mut self, layer: Layer, payload: &[u8], performative: impl FnOnce(&mut Vec<u8>)) {
        frame::begin(&mut self.frame, layer, 0);
        performative(&mut self.frame);
        frame::finish(&mut self.frame, payload.len());
        self.output.extend_from_slice(&self.frame);
        self.output.extend_from_slice(payload);
    }

    pub fn delivery_count(&self) -> u32 {
        self.delivery_count
    }

    /// The deliveries that the link's credit still allows.
    pub fn credit(&self) -> u32 {
        remaining(self.delivery_count, self.credit_end)
    }

    /// How many messages of `size` bytes a sender may send now. One may exceed a window that is open.
    pub fn quota(&self, size: usize) -> u32 {
        let frames =
            u32::try_from(size.div_ceil(self.frame_size - TRANSFER_BYTES)).unwrap_or(u32::MAX);
        self.credit().min(remaining(self.next_outgoing_id, self.window_end).div_ceil(frames.max(1)))
    }

    /// Sends the encoded sections of a message, within the [`Self::quota`].
    pub fn send(&mut self, mut message: &[u8], settled: bool) {
        let transfer =
            Transfer { delivery_id: Some(self.delivery_count), settled, ..Transfer::default() };
        self.delivery_count = self.delivery_count.wrapping_add(1);
        while !message.is_empty() {
            let part;
            (part, message) = message.split_at(message.len().min(self.frame_size - TRANSFER_BYTES));
            self.write(Layer::Amqp, part, |out| {
                Transfer { more: !message.is_empty(), ..transfer }.write(out);
            });
            self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        }
    }

    /// Sets the credit of a receiver. With `echo`, the broker answers with [`Event::Flow`].
    pub fn set_credit(&mut self, credit: u32, drain: bool, echo: bool) {
        self.credit_end = self.delivery_count.wrapping_add(credit);
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: Some(0),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(credit),
            drain,
            echo,
            is_active: None,
        };
        self.write(Layer::Amqp, &[], |out| flow.write(out));
    }

    pub fn accept(&mut self, first: u32, last: u32) {
        let disposition =
            Disposition { is_receiver: true, first, last, settled: true, state: Some(ACCEPTED) };
        self.write(Layer::Amqp, &[], |out| disposition.write(out));
    }

    /// Returns `None` if no event is complete.
    ///
    /// # Errors
    /// Fails if the broker ends the link, the session or the connection with an error.
    pub fn next_event(&mut self) -> Result<Option<Event>> {
        while let Some(size) =
            frame::announced_size(&self.input).filter(|size| *size <= self.input.len())
        {
            let bytes = self.input.split_to(size).freeze();
            let Frame { layer, mut body, .. } = Frame::parse(&bytes)?;
            let event =
                match (!body.is_empty()).then(|| Performative::take(&mut body)).transpose()? {
                    None => None,
                    Some(Performative::Flow(flow)) => self.on_flow(&flow),
                    Some(Performative::Transfer(transfer)) => {
                        self.on_transfer(&transfer, bytes.slice_ref(body))
                    }
                    Some(Performative::Disposition(Disposition { first, last, state, .. })) => {
                        let is_accepted =
                            state.is_some_and(|state| state.starts_with(&ACCEPTED[..3]));
                        Some(Event::Settled { first, last, is_accepted })
                    }
                    Some(Performative::Other(value)) if layer == Layer::Sasl => {
                        Some(Event::Other(bytes.slice_ref(value.raw())))
                    }
                    Some(Performative::Other(value)) => {
                        check_no_error(value)?;
                        Some(Event::Other(bytes.slice_ref(value.raw())))
                    }
                };
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }

    fn on_flow(&mut self, flow: &Flow) -> Option<Event> {
        self.window_end =
            flow.next_incoming_id.unwrap_or(0).wrapping_add(flow.incoming_window.min(WINDOW));
        let count = flow.handle.and(flow.delivery_count.or(Some(0)))?;
        if self.is_receiver {
            self.delivery_count = count;
        } else {
            self.credit_end = count.wrapping_add(flow.link_credit.unwrap_or(0).min(WINDOW));
        }
        Some(Event::Flow { drain: flow.drain })
    }

    fn on_transfer(&mut self, transfer: &Transfer<'_>, payload: Bytes) -> Option<Event> {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        let (id, message) = match self.partial.take() {
            None if !transfer.more => (transfer.delivery_id?, payload),
            partial => {
                let (id, mut message) =
                    partial.or(transfer.delivery_id.zip(Some(BytesMut::new())))?;
                message.extend_from_slice(&payload);
                if transfer.more {
                    self.partial = Some((id, message));
                    return None;
                }
                (id, message.freeze())
            }
        };
        self.delivery_count = self.delivery_count.wrapping_add(1);
        Some(Event::Delivery { id, message })
    }

    /// Waits for the next event. Cancel safe.
    pub async fn receive(&mut self) -> Result<Event> {
        loop {
            if let Some(event) = self.next_event()? {
                return Ok(event);
            }
            self.drive_io().await?;
        }
    }

    /// Reads and writes, and returns after some progress or a tenth of a second. Cancel safe.
    pub async fn drive_io(&mut self) -> Result<()> {
        poll_fn(|cx| {
            self.input.reserve(READ_BYTES / 2);
            let read = pin!(self.socket.read_buf(&mut self.input)).poll(cx)?;
            let mut socket = Pin::new(&mut self.socket);
            let written = if self.output.is_empty() {
                Poll::Pending
            } else {
                socket.as_mut().poll_write(cx, &self.output)?
            };
            // TLS buffers the records that did not fit the socket. An error recurs when reading.
            drop(socket.poll_flush(cx));
            let has_ticked = self.next_tick.as_mut().poll(cx).is_ready();
            if read.is_pending() && written.is_pending() && !has_ticked {
                return Poll::Pending;
            }
            Poll::Ready(self.on_progress(read, written, has_ticked))
        })
        .await
    }

    fn on_progress(
        &mut self,
        read: Poll<usize>,
        written: Poll<usize>,
        has_ticked: bool,
    ) -> Result<()> {
        let now = Instant::now();
        if let Poll::Ready(count) = read {
            ensure!(count > 0, "the broker closed the connection");
            self.received_at = now;
        }
        if let Poll::Ready(count) = written {
            self.output.advance(count);
            self.sent_at = now;
        }
        if has_ticked {
            self.next_tick.as_mut().reset(now + TICK);
            ensure!(now - self.received_at < 2 * IDLE_TIMEOUT, "the broker does not respond");
            if self.output.is_empty() && now - self.sent_at >= HEARTBEAT_INTERVAL {
                self.output.extend_from_slice(&frame::HEARTBEAT);
            }
        }
        Ok(())
    }
}

fn check_no_error(performative: Value<'_>) -> Result<()> {
    let error = match serde_amqp::from_slice(performative.raw())? {
        Rare::Detach(detach) => detach.error,
        Rare::End(end) => end.error,
        Rare::Close(close) => close.error,
        _ => None,
    };
    if let Some(error) = error {
        bail!(
            "the broker reported {:?}: {}",
            error.condition,
            error.description.unwrap_or_default()
        );
    }
    Ok(())
}
