//! Drives an AMQP 1.0, MQTT or STOMP session with arbitrary bytes and a scripted broker.
//!
//! An input consists of the client's bytes, [`SEPARATOR`] and choices. The choices select a valid
//! login to send first, the read and write sizes, ticks, and the broker's replies and events. The
//! session must not panic, loop, settle a message twice or keep memory after it has closed.

mod broker;
mod choices;

use std::io::IoSlice;

use arbitrary::Unstructured;
use bytes::{Buf, BytesMut};
use client_api::request::{Event, Request};
use connection_driver::login::ImplicitLogin;
use connection_driver::protocol::{CHANNEL, Limits};
use connection_driver::session::Session;

use self::broker::Broker;
pub use self::choices::Choices;

const SEPARATOR: &[u8] = b"\n====\n";
/// Far more than an input can cause.
const MAX_REQUESTS: usize = 100_000;

/// The protocol under test.
pub struct Target {
    /// Valid first frames.
    pub logins: &'static [&'static [u8]],
    pub new_session: fn(Limits, ImplicitLogin, &mut Choices<'_>) -> Box<dyn Session>,
    /// Panics unless the whole output of a connection is valid. Also gets the protocol version, as
    /// the management API names it.
    pub check_output: fn(BytesMut, &str),
}

/// Returns the client's bytes and the choices.
pub fn split(input: &[u8]) -> (&[u8], &[u8]) {
    let split = input.windows(SEPARATOR.len()).position(|window| window == SEPARATOR);
    split.map_or((input, &[]), |at| (&input[..at], &input[at + SEPARATOR.len()..]))
}

pub fn run(target: &Target, (client, choices): (&[u8], &[u8])) {
    let mut broker = Broker::new(Choices(Unstructured::new(choices)));
    let login = target.logins.get(broker.choices.below(target.logins.len() + 1));
    let script = [login.copied().unwrap_or_default(), client].concat();
    // A later connection resumes what the earlier ones have left in the broker.
    for _ in 0..=broker.choices.below(3) {
        let choices = &mut broker.choices;
        let limits = Limits {
            initial_frame_size: 1024,
            frame_size: 2048,
            message_size: if choices.one_in(4) { 100 } else { 20_000 },
            consumers: choices.one_in(4).then_some(2),
            ..Limits::default()
        };
        let implicit_login =
            if choices.one_in(2) { ImplicitLogin::Anonymous } else { ImplicitLogin::Disabled };
        let mut connection = Connection {
            session: (target.new_session)(limits, implicit_login, choices),
            broker: &mut broker,
            input: BytesMut::new(),
            output: BytesMut::new(),
            pending: None,
            requests: 0,
            unwritten: 0,
        };
        connection.run(&script);
        connection.disconnect();
        (target.check_output)(connection.output, &connection.session.status().protocol);
    }
}

/// The most bytes for one read or write. Unlimited once the choices are exhausted.
fn transfer_size(choices: &mut Choices<'_>) -> usize {
    Some(choices.below(64)).filter(|size| *size > 0).unwrap_or(usize::MAX)
}

struct Connection<'a, 'b> {
    session: Box<dyn Session>,
    broker: &'a mut Broker<'b>,
    input: BytesMut,
    output: BytesMut,
    /// The request that awaits its reply.
    pending: Option<Request>,
    requests: usize,
    /// Deliveries that the session has taken and not reported as written.
    unwritten: u32,
}

impl Connection<'_, '_> {
    fn run(&mut self, script: &[u8]) {
        let (mut read, mut now) = (0, 0);
        while !self.session.wants_close() {
            let choices = &mut self.broker.choices;
            match choices.below(16) {
                0..=4 if read < script.len() => {
                    let length = transfer_size(choices).min(script.len() - read);
                    self.input.extend_from_slice(&script[read..read + length]);
                    read += length;
                }
                0 => break,
                5 | 6 => {
                    let limit = transfer_size(choices);
                    self.write(limit);
                }
                7 => {
                    now += [100, 2000, 40_000][choices.below(3)];
                    self.session.on_tick(now, read as u64, !choices.one_in(4));
                }
                8 if choices.one_in(32) => self.session.evict("out of memory"),
                9 if self.session.parks_publishes() => self.session.unpark(),
                _ => match self.broker.event() {
                    Some(Event::Deliver(delivery)) => {
                        self.unwritten += u32::from(self.session.on_delivery(&delivery).is_some());
                    }
                    Some(event) => self.session.on_event(event),
                    None => {}
                },
            }
            let may_delay = self.broker.choices.one_in(4);
            self.serve(may_delay);
        }
    }

    /// Performs requests until there is none or, if `may_delay`, a reply is delayed.
    fn serve(&mut self, may_delay: bool) {
        loop {
            if let Some(request) = self.pending.take() {
                self.session.on_reply(self.broker.reply(request));
            }
            let Some(request) = self.session.next_request(&mut self.input) else { return };
            self.requests += 1;
            assert!(self.requests < MAX_REQUESTS, "the session repeats {request:?}");
            if request.expects_reply() {
                self.pending = Some(request);
                if may_delay && self.broker.choices.one_in(2) {
                    return;
                }
            } else if let Request::Publish(publish) = &request
                && self.session.parks_publishes()
                && self.broker.choices.one_in(8)
            {
                self.session.park(publish.clone());
            } else if let Err(error) = self.broker.perform(request) {
                self.session.on_publish_refused(CHANNEL, error);
            }
        }
    }

    /// Writes at most `limit` bytes.
    fn write(&mut self, mut limit: usize) {
        loop {
            let mut slices = [IoSlice::new(&[])];
            self.session.output().chunks_vectored(&mut slices);
            let length = slices[0].len().min(limit);
            self.output.extend_from_slice(&slices[0][..length]);
            self.session.on_written(length, &mut |written| {
                let rest = self.unwritten.checked_sub(written.count);
                self.unwritten = rest.expect("more deliveries were written than taken");
            });
            if length == 0 {
                return;
            }
            limit -= length;
        }
    }

    fn disconnect(&mut self) {
        self.write(usize::MAX);
        let is_complete = self.session.withheld_bytes() == 0 && !self.broker.has_ended_link();
        if self.session.is_running() && is_complete {
            assert_eq!(self.unwritten, 0, "a queue does not get its credit back");
        }
        drop(self.session.status());
        self.session.on_disconnected();
        self.serve(false);
        self.write(usize::MAX);
        assert!(self.session.wants_close() && !self.session.has_output());
        assert_eq!(self.session.input_usage().held, 0, "input is still accounted for");
        assert_eq!(self.session.withheld_bytes(), 0, "deliveries are still accounted for");
        self.broker.end_connection();
    }
}
