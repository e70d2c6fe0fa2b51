//! The queue of events from the broker to a connection.
//!
//! Posting never blocks. The senders bound the length: a queue limits the deliveries in flight to a
//! consumer, and each publish gets one confirm.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use model::flow::FlowCause;
use tokio::sync::oneshot;

use crate::request::Event;
use crate::status::ConnectionStatus;

/// A handle to a connection's event queue. Clones share the queue.
#[derive(Debug, Clone, Default)]
pub struct Mailbox(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    events: Vec<Event>,
    status_requests: Vec<oneshot::Sender<ConnectionStatus>>,
    waker: Option<Waker>,
    /// Set when the connection has closed; later events are dropped.
    closed: bool,
    is_client_gone: bool,
    request_hold: Option<FlowCause>,
    unsettled_bytes: u64,
}

impl Mailbox {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds events, in order, and leaves `events` empty. Wakes the connection.
    pub fn post(&self, events: &mut Vec<Event>) {
        if events.is_empty() {
            return;
        }
        let mut inner = self.lock();
        if inner.closed {
            events.clear();
        } else if inner.events.is_empty() {
            // Swap the vectors so that both allocations are reused.
            std::mem::swap(&mut inner.events, events);
        } else {
            inner.events.append(events);
        }
        Self::wake(inner);
    }

    /// Adds one event, and wakes the connection.
    pub fn post_one(&self, event: Event) {
        let mut inner = self.lock();
        if !inner.closed {
            inner.events.push(event);
        }
        Self::wake(inner);
    }

    /// Requests a status snapshot. The receiver fails if the connection closes first.
    pub fn request_status(&self) -> oneshot::Receiver<ConnectionStatus> {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.lock();
        if !inner.closed {
            inner.status_requests.push(sender);
        }
        Self::wake(inner);
        receiver
    }

    /// Waits for events and returns all that are queued.
    pub async fn recv(&self) -> Vec<Event> {
        let (mut events, mut status_requests) = (Vec::new(), Vec::new());
        std::future::poll_fn(|context| self.poll_take(context, &mut events, &mut status_requests))
            .await;
        events
    }

    /// Moves the queued items into `events` and `status_requests`, which must be empty. Registers
    /// the waker if nothing is queued.
    pub fn poll_take(
        &self,
        context: &mut Context<'_>,
        events: &mut Vec<Event>,
        status_requests: &mut Vec<oneshot::Sender<ConnectionStatus>>,
    ) -> Poll<()> {
        debug_assert!(
            events.is_empty() && status_requests.is_empty(),
            "previous batch was not fully processed"
        );
        let mut inner = self.lock();
        if inner.events.is_empty() && inner.status_requests.is_empty() {
            match &mut inner.waker {
                Some(waker) => waker.clone_from(context.waker()),
                None => inner.waker = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        std::mem::swap(&mut inner.events, events);
        std::mem::swap(&mut inner.status_requests, status_requests);
        Poll::Ready(())
    }

    /// Moves the queued events into `events`, which must be empty, without waiting.
    pub fn take_events(&self, events: &mut Vec<Event>) {
        debug_assert!(events.is_empty(), "previous batch was not fully processed");
        std::mem::swap(&mut self.lock().events, events);
    }

    /// Records the memory that is charged for the connection's unacknowledged deliveries.
    pub fn set_unsettled_bytes(&self, bytes: u64) {
        self.lock().unsettled_bytes = bytes;
    }

    /// See [`Self::set_unsettled_bytes`]. Unlike a status request, this does not wake the connection.
    pub fn unsettled_bytes(&self) -> u64 {
        self.lock().unsettled_bytes
    }

    /// Records that the client has disconnected, although its requests are still being processed.
    pub fn set_client_gone(&self) {
        self.lock().is_client_gone = true;
    }

    /// Whether [`Self::set_client_gone`] has been called.
    pub fn is_client_gone(&self) -> bool {
        self.lock().is_client_gone
    }

    /// Records why the running request, such as a commit, waits. The connection takes no events until
    /// that request has ended.
    pub fn set_request_hold(&self, cause: Option<FlowCause>) {
        self.lock().request_hold = cause;
    }

    /// See [`Self::set_request_hold`].
    pub fn request_hold(&self) -> Option<FlowCause> {
        self.lock().request_hold.clone()
    }

    /// Drops all queued and future events.
    pub fn close(&self) {
        let mut inner = self.lock();
        inner.closed = true;
        inner.events = Vec::new();
        inner.status_requests = Vec::new();
        inner.waker = None;
    }

    /// Whether the connection has ended, or its client has left while a request waits.
    pub fn is_abandoned(&self) -> bool {
        self.is_client_gone() || self.lock().closed
    }

    fn wake(mut inner: MutexGuard<'_, Inner>) {
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No code panics while holding the lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
