//! Per-peer overflow queues for messages that must not be dropped under backpressure.
//!
//! A link rejects messages while its outbox is full. Rejected messages and all later ones are
//! queued here in order until the link has capacity or disconnects. The queues have no limit of
//! their own; the flow-control windows of publishers and consumers bound them.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use model::id::NodeId;
use parking_lot::Mutex;
use peer::outbox::SendError;

/// A bounded transport for messages to peers.
pub trait MessageSink: fmt::Debug + Send + Sync + 'static {
    /// Sends a message without waiting.
    fn try_send(&self, to: NodeId, channel: u8, payload: Bytes) -> Result<(), SendError>;

    /// Waits until the link may have capacity or is disconnected.
    fn wait_for_capacity(&self, to: NodeId) -> impl Future<Output = ()> + Send;
}

/// Wraps a [`MessageSink`] and buffers messages while it is full.
#[derive(Debug)]
pub struct SendQueues<S> {
    sink: S,
    /// Queued `(channel, payload)` pairs. Only congested peers have an entry.
    backlog: Mutex<BTreeMap<NodeId, VecDeque<(u8, Bytes)>>>,
}

impl<S: MessageSink> SendQueues<S> {
    pub fn new(sink: S) -> Self {
        Self { sink, backlog: Mutex::default() }
    }

    /// Sends or queues a message, preserving order. Returns `false` if the peer is disconnected or
    /// the message is too large.
    pub fn send(self: &Arc<Self>, to: NodeId, channel: u8, payload: Bytes) -> bool {
        let mut backlog = self.backlog.lock();
        if let Some(queue) = backlog.get_mut(&to) {
            queue.push_back((channel, payload));
            return true;
        }
        match self.sink.try_send(to, channel, payload.clone()) {
            Ok(()) => true,
            Err(SendError::Full) => {
                backlog.insert(to, VecDeque::from([(channel, payload)]));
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

    /// Discards the messages queued for `node`.
    pub fn on_disconnected(&self, node: NodeId) {
        self.backlog.lock().remove(&node);
    }

    async fn drain(self: Arc<Self>, to: NodeId) {
        loop {
            self.sink.wait_for_capacity(to).await;
            let mut backlog = self.backlog.lock();
            let Some(queue) = backlog.get_mut(&to) else { return };
            loop {
                let Some((channel, payload)) = queue.front() else {
                    backlog.remove(&to);
                    return;
                };
                match self.sink.try_send(to, *channel, payload.clone()) {
                    Ok(()) | Err(SendError::TooLarge(_)) => {
                        queue.pop_front();
                    }
                    Err(SendError::Full) => break,
                    Err(SendError::NotConnected) => {
                        backlog.remove(&to);
                        return;
                    }
                }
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
        assert!(!queues.send(B, 1, message(0)), "B is not connected");
        for number in 0..7 {
            assert!(queues.send(A, 1, message(number)));
        }
        while sink.state.lock().2.len() < 7 {
            sink.drain();
            tokio::task::yield_now().await;
        }
        assert!(queues.send(A, 1, message(7)));
        sink.drain();
        assert_eq!(sink.state.lock().2, (0..8).map(message).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn disconnect_discards_backlog() {
        let sink = Arc::new(BoundedSink::default());
        let queues = Arc::new(SendQueues::new(Arc::clone(&sink)));
        for number in 0..5 {
            assert!(queues.send(A, 1, message(number)));
        }
        sink.state.lock().0 = true;
        queues.on_disconnected(A);
        assert!(!queues.send(A, 1, message(5)));
        // The old backlog must not be delivered after a reconnect.
        *sink.state.lock() = (false, Vec::new(), Vec::new());
        assert!(queues.send(A, 1, message(6)));
        for _ in 0..10 {
            sink.drain();
            tokio::task::yield_now().await;
        }
        assert_eq!(sink.state.lock().2, [message(6)]);
    }
}
