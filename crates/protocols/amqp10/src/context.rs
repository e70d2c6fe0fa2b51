//! The output, requests and memory that the sessions of a connection share.

use std::collections::{BTreeSet, VecDeque};

use amqp10_codec::convert::Converter;
use amqp10_codec::frame::{self, ACCEPTED, Disposition, Layer};
use client_api::request::{MethodFailure, Request};
use connection_driver::protocol::{Core, InputUsage};
use serde::Serialize;

use crate::failure::Failure;
use crate::management;
use crate::session::attach::Attaching;

/// A link by the numbers that the client has given to it and to its session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LinkId {
    pub(crate) channel: u16,
    pub(crate) handle: u32,
}

/// The purpose of a request that awaits its reply.
#[derive(Debug)]
pub(crate) enum Pending {
    /// A refusal does not matter.
    Nothing,
    Login,
    Open,
    Close,
    Begin(u16),
    Attach(Box<Attaching>),
    /// The cancellation of a link's consumer, and the flag `closed` of the client's `detach`.
    Detach(LinkId, bool),
    Manage(LinkId, management::Call),
    Commit(u16),
}

/// Where a publish comes from.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Origin {
    pub(crate) link: LinkId,
    pub(crate) confirm: Option<u64>,
    /// Whether its `user-id` names someone else, which only some users may do.
    pub(crate) claims_other_user: bool,
}

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) core: Core,
    /// One for each queued or running request that has a reply.
    pub(crate) calls: VecDeque<Pending>,
    /// The frame that is being built.
    pub(crate) frame: Vec<u8>,
    pub(crate) converter: Converter,
    pub(crate) peer_frame_size: usize,
    /// A session and a range of its deliveries that have been accepted, but not reported yet.
    accepted: Option<(u16, u32, u32)>,
    pub(crate) last_confirm: u64,
    /// The publish that the driver has pulled last.
    pub(crate) last_publish: Origin,
    pub(crate) usage: InputUsage,
    /// The part of `usage` that is parked.
    pub(crate) parked_bytes: u64,
    /// The links whose parked publishes wait for the broker, and those that may offer them again.
    pub(crate) parked: BTreeSet<LinkId>,
    pub(crate) unparked: BTreeSet<LinkId>,
    /// The same for the sessions whose next commit is parked.
    pub(crate) parked_commits: BTreeSet<u16>,
    pub(crate) unparked_commits: BTreeSet<u16>,
    /// The size of the deliveries that wait for credit or for a session's window.
    pub(crate) withheld_bytes: u64,
    /// The links whose credit has changed in this batch of input.
    pub(crate) credited: BTreeSet<LinkId>,
    pub(crate) link_count: usize,
}

/// Encodes a performative or a delivery state.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_amqp::to_vec(value).expect("the types of the protocol can be encoded")
}

impl Context {
    pub(crate) fn new(core: Core) -> Self {
        Self {
            core,
            calls: VecDeque::new(),
            frame: Vec::new(),
            converter: Converter::default(),
            peer_frame_size: 0,
            accepted: None,
            last_confirm: 0,
            last_publish: Origin::default(),
            usage: InputUsage::default(),
            parked_bytes: 0,
            parked: BTreeSet::new(),
            unparked: BTreeSet::new(),
            parked_commits: BTreeSet::new(),
            unparked_commits: BTreeSet::new(),
            withheld_bytes: 0,
            credited: BTreeSet::new(),
            link_count: 0,
        }
    }

    pub(crate) fn call(&mut self, request: Request, pending: Pending) {
        self.calls.push_back(pending);
        self.core.requests.push(request);
    }

    /// Sends the frame whose body `write` appends. It follows the outcomes that have been held back.
    pub(crate) fn send_with(
        &mut self,
        layer: Layer,
        channel: u16,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.flush_accepted();
        frame::begin(&mut self.frame, layer, channel);
        write(&mut self.frame);
        frame::finish(&mut self.frame, 0);
        self.core.outbox.write_frame(&self.frame);
    }

    pub(crate) fn send(&mut self, channel: u16, performative: &impl Serialize) {
        self.send_with(Layer::Amqp, channel, |out| out.extend(encode(performative)));
    }

    /// Settles a transfer of the client with this encoded `state`.
    pub(crate) fn send_outcome(&mut self, channel: u16, id: u32, state: &[u8]) {
        self.send_disposition(channel, true, (id, id), Some(state));
    }

    pub(crate) fn send_disposition(
        &mut self,
        channel: u16,
        is_receiver: bool,
        (first, last): (u32, u32),
        state: Option<&[u8]>,
    ) {
        let disposition = Disposition { is_receiver, first, last, settled: true, state };
        self.send_with(Layer::Amqp, channel, |out| disposition.write(out));
    }

    /// Like [`Self::send_outcome`] with `accepted`. Consecutive transfers share a frame.
    #[inline]
    pub(crate) fn accept(&mut self, channel: u16, id: u32) {
        match &mut self.accepted {
            Some((session, _, last)) if *session == channel && last.checked_add(1) == Some(id) => {
                *last = id;
            }
            _ => {
                self.flush_accepted();
                self.accepted = Some((channel, id, id));
            }
        }
    }

    #[inline]
    pub(crate) fn flush_accepted(&mut self) {
        if let Some((channel, first, last)) = self.accepted.take() {
            self.send_disposition(channel, true, (first, last), Some(ACCEPTED));
        }
    }

    /// Reports the end of a link or a session to the log.
    pub(crate) fn log(&mut self, channel: u16, failure: &Failure) {
        let failure =
            MethodFailure { channel: channel + 1, ids: (0, 0), error: failure.to_refusal() };
        self.core.channel_failures.push(failure);
    }

    /// Releases the memory that a large frame has needed.
    pub(crate) fn trim(&mut self) {
        self.frame.clear();
        self.frame.shrink_to(2048);
        self.converter.trim();
    }
}
