//! Delivers events to a local or remote connection.

use std::sync::Arc;

use client_api::mailbox::Mailbox;
use client_api::request::Event;
use model::id::QueueId;

/// Forwards the events of one queue to a connection on another node.
pub trait RemoteEventSink: std::fmt::Debug + Send + Sync {
    /// Forwards the events, leaving the list empty.
    fn post(&self, events: &mut Vec<Event>);
}

/// The destination of a connection's events. Posting never blocks; consumer windows and the
/// in-flight publish limit bound the backlog.
#[derive(Debug, Clone)]
pub enum EventSink {
    /// A connection on this node.
    Mailbox(Mailbox),
    /// A connection on another node. The sink serves a single queue.
    Remote(QueueId, Arc<dyn RemoteEventSink>),
}

impl EventSink {
    pub fn new(mailbox: Mailbox) -> Self {
        Self::Mailbox(mailbox)
    }

    /// Posts all events, leaving the list empty.
    pub fn post(&self, events: &mut Vec<Event>) {
        match self {
            Self::Mailbox(mailbox) => mailbox.post(events),
            Self::Remote(_, sink) => sink.post(events),
        }
    }

    pub fn post_one(&self, event: Event) {
        match self {
            Self::Mailbox(mailbox) => mailbox.post_one(event),
            Self::Remote(_, sink) => sink.post(&mut vec![event]),
        }
    }

    /// Returns `None` for a remote connection.
    pub fn mailbox(&self) -> Option<&Mailbox> {
        match self {
            Self::Mailbox(mailbox) => Some(mailbox),
            Self::Remote(..) => None,
        }
    }
}
