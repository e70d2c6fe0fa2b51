//! Per-peer overflow queues for messages that must not be dropped under backpressure.
//!
//! A link rejects messages while its outbox is full. Rejected messages and all later ones are
//! queued here until the link has capacity or disconnects. The queues have no limit of their own;
//! the flow-control windows of publishers and consumers bound them.
//!
//! Each [`Flow`] keeps its order, and the flows share the link by weighted fair queuing, so that
//! the confirms of one queue do not wait for all the large messages of another.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use model::id::{NodeId, QueueId};
use parking_lot::Mutex;
use peer::outbox::SendError;

/// The backlog of a link from which it [is overloaded](SendQueues::is_overloaded).
const OVERLOAD_BYTES: usize = 32 << 20;

/// A bounded transport for messages to peers.
pub trait MessageSink: fmt::Debug + Send + Sync + 'static {
    /// Sends a message without waiting.
    fn try_send(&self, to: NodeId, channel: u8, payload: Bytes) -> Result<(), SendError>;

    /// Waits until the link may have capacity or is disconnected.
    fn wait_for_capacity(&self, to: NodeId) -> impl Future<Output = ()> + Send;
}

/// Messages that arrive in the order in which they were sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flow {
    /// Traffic that concerns many queues, such as that of a journal pair. It overtakes nothing.
    Node,
    Queue(QueueId),
    /// The direct replies within the virtual host with this incarnation.
    DirectReplies(u64),
}

/// The messages that wait for one link.
#[derive(Debug, Default)]
struct Backlog {
    bytes: usize,
    /// The virtual time: the bytes that each flow would have sent by now if all sent at once.
    now: u64,
    /// The virtual time at which each active flow will have sent all its messages.
    flows: BTreeMap<Flow, u64>,
    /// `(channel, payload)` pairs, by the virtual time at which they will have been sent.
    messages: BTreeMap<(u64, Flow), (u8, Bytes)>,
}

impl Backlog {
    fn push(&mut self, flow: Flow, channel: u8, payload: Bytes) {
        let last = self.messages.last_key_value().filter(|_| flow == Flow::Node);
        let start = last.map_or(0, |((end, _), _)| *end).max(self.now);
        let end = self.flows.entry(flow).or_default();
        *end = start.max(*end) + payload.len() as u64 + 1;
        self.bytes += payload.len();
        self.messages.insert((*end, flow), (channel, payload));
    }

    fn is_overloaded(&self, flow: Flow) -> bool {
        self.bytes >= OVERLOAD_BYTES
            && self.flows.get(&flow).is_some_and(|end| self.messages.contains_key(&(*end, flow)))
    }

    /// Passes messages to `send` until the link is full, and returns whether any remain.
    fn drain(&mut self, send: impl Fn(u8, Bytes) -> Result<(), SendError>) -> bool {
        self.flows
            .retain(|flow, end| *end > self.now || self.messages.contains_key(&(*end, *flow)));
        while let Some(first) = self.messages.first_entry() {
            match send(first.get().0, first.get().1.clone()) {
                Ok(()) | Err(SendError::TooLarge(_)) => {
                    let bytes = first.remove().1.len();
                    self.bytes -= bytes;
                    self.now += bytes.div_ceil(self.flows.len()) as u64;
                }
                Err(SendError::Full) => return true,
                Err(SendError::NotConnected) => break,
            }
        }
        false
    }
}

/// Wraps a [`MessageSink`] and buffers messages while it is full.
#[derive(Debug)]
pub struct SendQueues<S> {
    sink: S,
    /// Only congested peers have an entry.
    backlog: Mutex<BTreeMap<NodeId, Backlog>>,
}

impl<S: MessageSink> SendQueues<S> {
    pub fn new(sink: S) -> Self {
        Self { sink, backlog: Mutex::default() }
    }

    /// Sends or queues a message. Returns `false` if the peer is disconnected or the message is too
    /// large.
    pub fn send(self: &Arc<Self>, to: NodeId, flow: Flow, channel: u8, payload: Bytes) -> bool {
        let mut backlog = self.backlog.lock();
        if let Some(queue) = backlog.get_mut(&to) {
            queue.push(flow, channel, payload);
            return true;
        }
        match self.sink.try_send(to, channel, payload.clone()) {
            Ok(()) => true,
            Err(SendError::Full) => {
                backlog.entry(to).or_default().push(flow, channel, payload);
                drop(backlog);
                runtime::task::spawn(Arc::clone(self).drain(to));
                true
            }
            Err(SendError::NotConnected) => false,
            Err(error @ SendError::TooLarge(_)) => {
                tracing::error!(node = %to, channel, %error, "failed to send oversized message to peer");
                false
            }
        }
    }

    /// Whether messages of `flow` wait in a long backlog for `to`. Whatever is repeated after a
    /// timeout must not be sent meanwhile, because no window bounds the copies.
    pub fn is_overloaded(&self, to: NodeId, flow: Flow) -> bool {
        self.backlog.lock().get(&to).is_some_and(|backlog| backlog.is_overloaded(flow))
    }

    /// Discards the messages queued for `node`.
    pub fn on_disconnected(&self, node: NodeId) {
        self.backlog.lock().remove(&node);
    }

    async fn drain(self: Arc<Self>, to: NodeId) {
        loop {
            self.sink.wait_for_capacity(to).await;
            let mut backlog = self.backlog.lock();
            let Some(queue) = backlog.get_mut(&to) else { return };
            if !queue.drain(|channel, payload| self.sink.try_send(to, channel, payload)) {
                backlog.remove(&to);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    /// Accepts `CAPACITY` messages between drains. `state` is
    /// `(disconnected, buffered, delivered)`.
    #[derive(Debug, Default)]
    struct BoundedSink {
        state: Mutex<(bool, Vec<Bytes>, Vec<Bytes>)>,
        drained: Notify,
    }

    const CAPACITY: usize = 2;

    impl MessageSink for Arc<BoundedSink> {
        fn try_send(&self, to: NodeId, _: u8, payload: Bytes) -> Result<(), SendError> {
            let mut state = self.state.lock();
            let (disconnected, buffered, _) = &mut *state;
            if *disconnected || to != A {
                return Err(SendError::NotConnected);
            }
            if buffered.len() == CAPACITY {
                return Err(SendError::Full);
            }
            buffered.push(payload);
            Ok(())
        }

        async fn wait_for_capacity(&self, _: NodeId) {
            self.drained.notified().await;
        }
    }

    impl BoundedSink {
        fn drain(&self) {
            let mut state = self.state.lock();
            let (_, buffered, delivered) = &mut *state;
            delivered.append(buffered);
            self.drained.notify_one();
        }
    }

    fn message(number: u8) -> Bytes {
        Bytes::copy_from_slice(&[number])
    }

    #[tokio::test]
    async fn overflow_is_delivered_in_order() {
        let sink = Arc::new(BoundedSink::default());
        let queues = Arc::new(SendQueues::new(Arc::clone(&sink)));
        assert!(!queues.send(B, Flow::Node, 1, message(0)), "B is not connected");
        for number in 0..7 {
            assert!(queues.send(A, Flow::Node, 1, message(number)));
        }
        while sink.state.lock().2.len() < 7 {
            sink.drain();
            tokio::task::yield_now().await;
        }
        assert!(queues.send(A, Flow::Node, 1, message(7)));
        sink.drain();
        assert_eq!(sink.state.lock().2, (0..8).map(message).collect::<Vec<_>>());
    }

    /// Returns the channel of the next message, as a link with room for one would take it.
    fn pop(backlog: &mut Backlog) -> Option<u8> {
        let sent = std::cell::OnceCell::new();
        backlog.drain(|channel, _| sent.set(channel).map_err(|_| SendError::Full));
        sent.into_inner()
    }

    #[test]
    fn small_messages_overtake_the_large_ones_of_other_flows() {
        let (mut backlog, large) = (Backlog::default(), Bytes::from(vec![0; 1 << 20]));
        for number in 0..40 {
            backlog.push(Flow::Queue(QueueId(u64::from(number % 20))), number, large.clone());
        }
        // Once in a round, every flow is due.
        for number in 0..19 {
            backlog.push(Flow::Queue(QueueId(99)), 100, message(0));
            assert_eq!([pop(&mut backlog), pop(&mut backlog)], [Some(100), Some(number)]);
        }
        backlog.push(Flow::Queue(QueueId(0)), 101, message(0));
        let rest: Vec<u8> = std::iter::from_fn(|| pop(&mut backlog)).collect();
        assert_eq!(rest, (19..40).chain([101]).collect::<Vec<u8>>());
    }

    #[test]
    fn node_traffic_overtakes_nothing() {
        let mut backlog = Backlog::default();
        backlog.push(Flow::Queue(QueueId(1)), 1, vec![0; 1000].into());
        backlog.push(Flow::Node, 2, message(0));
        assert_eq!([pop(&mut backlog), pop(&mut backlog)], [Some(1), Some(2)]);
    }

    #[test]
    fn only_flows_that_wait_in_a_long_backlog_are_overloaded() {
        let (mut backlog, flows) = (Backlog::default(), [1, 2].map(|id| Flow::Queue(QueueId(id))));
        backlog.push(flows[0], 1, message(0));
        assert!(!backlog.is_overloaded(flows[0]));
        backlog.push(flows[1], 2, vec![0; OVERLOAD_BYTES].into());
        assert_eq!(flows.map(|flow| backlog.is_overloaded(flow)), [true, true]);
        pop(&mut backlog);
        assert_eq!(flows.map(|flow| backlog.is_overloaded(flow)), [false, true]);
    }

    #[test]
    fn large_message_is_not_starved() {
        let mut backlog = Backlog::default();
        backlog.push(Flow::Queue(QueueId(1)), 1, vec![0; 1000].into());
        let overtaken = (0..1000).position(|_| {
            backlog.push(Flow::DirectReplies(1), 2, vec![0; 99].into());
            pop(&mut backlog) == Some(1)
        });
        assert_eq!(overtaken, Some(10));
    }

    #[tokio::test]
    async fn disconnect_discards_backlog() {
        let sink = Arc::new(BoundedSink::default());
        let queues = Arc::new(SendQueues::new(Arc::clone(&sink)));
        for number in 0..5 {
            assert!(queues.send(A, Flow::Node, 1, message(number)));
        }
        sink.state.lock().0 = true;
        queues.on_disconnected(A);
        assert!(!queues.send(A, Flow::Node, 1, message(5)));
        // The old backlog must not be delivered after a reconnect.
        *sink.state.lock() = (false, Vec::new(), Vec::new());
        assert!(queues.send(A, Flow::Node, 1, message(6)));
        for _ in 0..10 {
            sink.drain();
            tokio::task::yield_now().await;
        }
        assert_eq!(sink.state.lock().2, [message(6)]);
    }
}
