//! The state of links. They are named after the client's role.

use std::collections::VecDeque;

use client_api::request::{Delivery, LinkSource, Publish};
use client_api::status::{ConsumerStatus, LinkStatus};

use crate::address::Address;
use crate::context::{Context, Origin};
use crate::credit::Credit;
use crate::outcome::Verdict;

/// Estimated memory of a buffered message, in addition to its content.
const MESSAGE_OVERHEAD: u64 = 256;
pub(crate) const MAX_CREDIT: u32 = 1000;
/// The size that is assumed for the messages of a new link.
const FIRST_MESSAGE_BYTES: u64 = 32 << 10;

#[derive(Debug)]
pub(crate) enum Link {
    Sender(Box<Sender>),
    Receiver(Box<Receiver>),
    /// The broker has not attached it yet, or has detached it. Its frames are ignored.
    Detached,
}

/// How operators know a link.
#[derive(Debug, Clone)]
pub(crate) struct Label {
    pub(crate) name: String,
    pub(crate) address: Option<String>,
}

impl Link {
    pub(crate) fn has_partial_message(&self, transaction: u64) -> bool {
        let Self::Sender(sender) = self else { return false };
        sender.partial.as_ref().is_some_and(|it| it.0.transaction == Some(transaction))
    }

    pub(crate) fn status(&self, handle: u32) -> Option<LinkStatus> {
        let (label, (delivery_count, credit, _)) = match self {
            Self::Sender(it) => (&it.label, (it.delivery_count, it.credit, false)),
            Self::Receiver(it) => (&it.label, it.credit.state()),
            Self::Detached => return None,
        };
        let (Label { name, address }, is_sender) = (label.clone(), matches!(self, Self::Sender(_)));
        Some(LinkStatus { handle, name, address, is_sender, delivery_count, credit })
    }
}

/// The destination of the messages of a [`Sender`].
#[derive(Debug)]
pub(crate) enum Target {
    Fixed(Address),
    /// Each message has its address in `to`.
    Relay,
    /// Requests, whose responses go to the receiver with this name.
    Management(String),
    /// Declares and discharges transactions.
    Coordinator,
}

/// A link on which the client sends.
#[derive(Debug)]
pub(crate) struct Sender {
    pub(crate) label: Label,
    pub(crate) target: Target,
    /// A queue that ends with the link.
    pub(crate) own_queue: Option<String>,
    pub(crate) delivery_count: u32,
    pub(crate) credit: u32,
    pub(crate) unconfirmed: u32,
    /// The size of its largest recent message.
    recent_bytes: u64,
    /// A message whose last frame is still to come.
    pub(crate) partial: Option<(Incoming, Vec<u8>)>,
    /// Publishes that the broker cannot accept yet, oldest first.
    pub(crate) parked: VecDeque<(Origin, Publish)>,
}

/// The fields of a transfer that describe its message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Incoming {
    pub(crate) id: u32,
    pub(crate) format: u32,
    pub(crate) is_settled: bool,
    pub(crate) transaction: Option<u64>,
}

/// The memory of a parked or uncommitted publish.
pub(crate) fn size_of(publish: &Publish) -> u64 {
    publish.message.encoded_len() as u64 + MESSAGE_OVERHEAD
}

impl Sender {
    pub(crate) fn new(
        label: Label,
        target: Target,
        own_queue: Option<String>,
        delivery_count: u32,
    ) -> Self {
        Self {
            label,
            target,
            own_queue,
            delivery_count,
            credit: 0,
            unconfirmed: 0,
            recent_bytes: FIRST_MESSAGE_BYTES,
            partial: None,
            parked: VecDeque::new(),
        }
    }

    #[inline]
    pub(crate) fn on_message(&mut self, bytes: u64) {
        self.recent_bytes = (bytes + MESSAGE_OVERHEAD).max(self.recent_bytes / 8 * 7);
    }

    /// As many messages as several links can park without stopping their connection.
    #[inline]
    pub(crate) fn full_credit(&self, cx: &Context) -> u32 {
        let count = cx.core.parking_capacity() / 16 / self.recent_bytes;
        u32::try_from(count).map_or(MAX_CREDIT, |count| count.clamp(2, MAX_CREDIT))
    }

    /// Parks a publish at `index` among the others.
    pub(crate) fn park(
        &mut self,
        cx: &mut Context,
        index: usize,
        origin: Origin,
        publish: Publish,
    ) {
        cx.usage.replace(0, size_of(&publish));
        cx.parked_bytes += size_of(&publish);
        self.parked.insert(index, (origin, publish));
    }

    pub(crate) fn unpark(&mut self, cx: &mut Context) -> Option<(Origin, Publish)> {
        self.parked.pop_front().inspect(|(_, publish)| {
            cx.usage.replace(size_of(publish), 0);
            cx.parked_bytes -= size_of(publish);
        })
    }

    pub(crate) fn take_partial(&mut self, cx: &mut Context) -> Option<(Incoming, Vec<u8>)> {
        self.partial.take().inspect(|(_, bytes)| cx.usage.replace(bytes.len() as u64, 0))
    }

    /// Whether it has parked a message that the client would not send again.
    pub(crate) fn owes_messages(&self) -> bool {
        self.parked.iter().any(|(origin, _)| origin.confirm.is_none())
    }
}

/// Where the messages of a [`Receiver`] come from.
#[derive(Debug)]
pub(crate) enum Feed {
    Consumer(ConsumerStatus, LinkSource),
    /// The responses to the sender with this name.
    Management(String),
}

/// A link on which the client receives.
#[derive(Debug)]
pub(crate) struct Receiver {
    pub(crate) label: Label,
    pub(crate) feed: Feed,
    /// A queue that ends with the link.
    pub(crate) own_queue: Option<String>,
    pub(crate) credit: Credit,
    /// Whether deliveries are settled as they are sent.
    pub(crate) is_settled: bool,
    pub(crate) max_message_size: u64,
    /// For a delivery that the client leaves without an outcome.
    pub(crate) default_verdict: Verdict,
    /// Deliveries that wait for credit or for the session's window. One without a consumer is a response,
    /// whose body has all its sections.
    pub(crate) backlog: VecDeque<Delivery>,
    /// Whether it is the single active consumer, if its queue has one.
    pub(crate) is_active: Option<bool>,
    /// Its consumer is about to end, so nothing more is sent.
    pub(crate) is_closing: bool,
}

impl Receiver {
    pub(crate) fn consumer(&self) -> Option<&ConsumerStatus> {
        if let Feed::Consumer(consumer, _) = &self.feed { Some(consumer) } else { None }
    }

    /// The consumer, if a queue or a stream follows its grants and awaits its settlements.
    pub(crate) fn queue_consumer(&self) -> Option<&ConsumerStatus> {
        self.consumer().filter(|_| !matches!(self.feed, Feed::Consumer(_, LinkSource::Replies(_))))
    }

    /// Whether a delivery that is returned comes again.
    pub(crate) fn can_return(&self) -> bool {
        matches!(self.feed, Feed::Consumer(_, LinkSource::Queue))
    }

    pub(crate) fn push(&mut self, cx: &mut Context, delivery: Delivery) {
        cx.withheld_bytes += delivery.message.encoded_len() as u64 + MESSAGE_OVERHEAD;
        self.backlog.push_back(delivery);
    }

    pub(crate) fn pop(&mut self, cx: &mut Context) -> Option<Delivery> {
        let delivery = self.backlog.pop_front()?;
        cx.withheld_bytes -= delivery.message.encoded_len() as u64 + MESSAGE_OVERHEAD;
        Some(delivery)
    }
}
