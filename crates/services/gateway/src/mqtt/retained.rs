//! Access to the retained messages of a virtual host.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use client_api::request::{Error, Publish, Reply};
use futures_util::future::BoxFuture;
use metadata::access::{Access, Right};
use metadata::command::{Command, DeclareQueue};
use metadata::state::State;
use model::id::QueueId;
use model::message::Message;
use model::mqtt::{self, RETAINED_QUEUE, TopicCursor};
use model::refusal::RefusalKind;

use crate::{Gateway, VhostSession};

/// The delay before a read is repeated while the store has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reads from the node that leads a store of retained messages.
pub trait RetainedReader: Debug + Send + Sync {
    /// Returns [`Reply::Retained`] with the messages at `cursor`, whose total
    /// [`Message::encoded_len`](model::message::Message::encoded_len) is at most `max_bytes`, or
    /// [`Reply::TooLarge`] if the first does not fit. A read from the start reflects every confirmed
    /// publish.
    fn read(
        &self,
        store: QueueId,
        cursor: TopicCursor,
        max_bytes: u64,
    ) -> BoxFuture<'_, Result<Reply, Error>>;
}

impl Gateway {
    /// Checks that a retained message may replace another, and creates the store for the first.
    pub(crate) async fn prepare_retained(&mut self, publish: &Publish) -> Result<(), Error> {
        if !publish.is_retained() {
            return Ok(());
        }
        // A node that was suspended must not overwrite what the client has published elsewhere.
        self.wait_current().await?;
        self.claim().map_or(Ok(()), |claim| self.cx.router.state().check_claim(claim))?;
        let VhostSession { state, vhost, principal, .. } = self.phase.session()?;
        if state.queue(vhost, RETAINED_QUEUE).is_some() || publish.message.body().is_empty() {
            return Ok(());
        }
        self.phase.session()?.authorize_publish(publish).await?;
        self.cx.check_queue_limit(state)?;
        let declare = DeclareQueue::retained_store(Arc::clone(vhost), Arc::clone(&principal.name));
        let result = self.change_metadata(Command::DeclareQueue(declare)).await;
        // The confirm of the publish must not precede the sync of the declaration.
        if let Some(lsn) = self.unsynced_lsn.take() {
            self.cx.metadata_store.wait_durable(lsn).await;
        }
        self.refresh_metadata();
        let VhostSession { state, vhost, .. } = self.phase.session()?;
        // The declaration is refused if another connection has been faster.
        if state.queue(vhost, RETAINED_QUEUE).is_some() { Ok(()) } else { result.map(drop) }
    }

    /// The store of the connection's virtual host, once it exists.
    pub(crate) fn retained_store(&self) -> Option<QueueId> {
        let VhostSession { state, vhost, .. } = self.phase.as_open()?;
        state.queue(vhost, RETAINED_QUEUE).map(|store| store.id)
    }

    /// Whether `store` has a message for the topic of `message`.
    pub(crate) async fn has_retained(&mut self, store: Option<QueueId>, message: &Message) -> bool {
        let Some(store) = store else { return false };
        let cursor = TopicCursor { filter: message::mqtt::topic(message), after: String::new() };
        matches!(self.cx.retained_reader.read(store, cursor, 0).await, Ok(Reply::TooLarge(_)))
    }

    /// Reads a page, and waits for that while the store is unavailable.
    pub(crate) async fn wait_for_retained(
        &mut self,
        cursor: TopicCursor,
        max_bytes: u64,
    ) -> Result<Reply, Error> {
        loop {
            let result = self.read_retained(cursor.clone(), max_bytes).await;
            let is_unavailable = matches!(&result, Err(it) if it.kind == RefusalKind::Unavailable);
            if !is_unavailable || !self.keeps_waiting().await {
                return result;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn read_retained(&mut self, cursor: TopicCursor, max_bytes: u64) -> Result<Reply, Error> {
        let VhostSession { state, vhost, principal, access, .. } = self.phase.session()?;
        let Some(store) = state.queue(vhost, RETAINED_QUEUE) else {
            return Ok(Reply::Retained { messages: Vec::new(), next: None });
        };
        let (exchange, filter) = (&self.cx.config.mqtt_exchange, cursor.filter.clone());
        let key = mqtt::routing_key(&filter);
        let check = |state: &State, access: &Access| {
            state.check_routing_key(access, Right::Read, exchange, &key, Some(&filter))
        };
        principal.authorize(access, |access| check(state, access)).await?;
        let page = self.cx.retained_reader.read(store.id, cursor, max_bytes).await?;
        // The read can wait for seconds, and then return messages from after a revocation.
        let (state, mut access) = (self.cx.router.state(), access.clone());
        access.refresh(&state);
        principal.reauthorize(&access, |access| check(&state, access)).await.map(|()| page)
    }
}
