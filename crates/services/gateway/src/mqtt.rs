//! MQTT sessions: taking one over, and what remains of it when its connection has closed.
//!
//! ```text
//!  check permissions ─► claim the client ID ─► ask the previous owner's node ─► delete or resume
//!                       (metadata log)          to close it and hand over        the queues
//! ```
//!
//! The claim decides who owns a session, so a takeover needs nothing from a node that has failed.
//! The handover only adds the latest state of that connection. The metadata has the state of its last
//! step of QoS 2, or of its end.

pub mod client_ids;
mod closed_session;
mod delivery;
mod ownership;
pub mod retained;
pub mod turns;
mod wills;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use client_api::mqtt::{
    CloseSession, OpenSession, SessionExpiry, StoredSession, StoredSubscription, Will,
};
use client_api::request::{Error, Publish, QueueDeclare, Reply};
use client_api::status::ClientProtocol;
use metadata::access::{Access, Right};
use metadata::arguments;
use metadata::command::Command;
use metadata::objects::binding::{Binding, Destination};
use metadata::objects::client_claim::ClientClaim;
use metadata::objects::queue::Queue;
use metadata::routes::targets::Target;
use metadata::state::State;
use model::id::ConnectionId;
use model::message::Message;
use model::mqtt::{parse_session_queue, session_queues};
use model::refusal::code;
use model::version::V2;
use queue_shard::command::Command as ShardCommand;
use queue_shard::rpc::command::QueueCommand;

use crate::deletion::delete_command;
use crate::mqtt::client_ids::{HeldClientId, storable};
use crate::{Gateway, VhostSession};

/// The session of a connection, from the moment in which it asks for the client ID.
#[derive(Debug)]
pub(crate) struct OpenedSession {
    client_id: HeldClientId,
    will: Option<Will>,
    /// The replaced claim, if its will is unsettled. Only an accepted connection cancels that will.
    inherited: Option<Arc<ClientClaim>>,
    /// The claim with the connection's own will, while the metadata still has the replaced will.
    own_claim: Option<ClientClaim>,
    expiry: SessionExpiry,
    /// Passed on unchanged if the connection is not accepted after all.
    state: Bytes,
    /// Whether the connection was accepted, and has sent [`CloseSession`].
    was_accepted: bool,
}

/// The bindings that are the subscriptions of a session.
pub(crate) fn subscriptions(
    state: &State,
    vhost: &str,
    exchange: &str,
    client_id: &str,
) -> Vec<Arc<Binding>> {
    let mut bindings = Vec::new();
    for name in session_queues(client_id) {
        let queue = Destination::Queue(name.as_str().into());
        let all = state.bindings_to(vhost, &queue).chain(state.memberships(vhost, &name));
        bindings.extend(all.filter(|binding| &*binding.source == exchange).cloned());
    }
    bindings
}

/// The session whose queue `message` names in the default exchange. Routing leaves sessions out,
/// because only their owners may publish to them.
pub(crate) fn addressed_session(
    state: &State,
    access: &Access,
    message: &Message,
) -> Result<Option<Target>, Error> {
    let key = message.routing_key();
    let is_session = message.exchange().is_empty() && parse_session_queue(key).is_some();
    let Some(queue) = is_session.then(|| state.queue(&access.vhost, key)).flatten() else {
        return Ok(None);
    };
    access.check_session(state, &queue.name)?;
    Ok(Some(Target::new(queue.id, queue.durable)))
}

/// Checks that the user may receive the messages of a subscription.
pub(crate) fn check_subscription(
    state: &State,
    access: &Access,
    binding: &Binding,
) -> Result<(), Error> {
    access.check_queue(state, Right::Read, binding.destination.name())?;
    state.check_binding_source(access, binding)
}

impl VhostSession {
    /// Checks the permissions for a publish that happens later.
    pub(crate) async fn authorize_publish(&self, publish: &Publish) -> Result<(), Error> {
        let (exchange, key) = (publish.message.exchange(), publish.message.routing_key());
        let topic = message::mqtt::topic(&publish.message);
        let check = |access: &Access| {
            self.state.check_routing_key(access, Right::Write, exchange, key, Some(&topic))
        };
        self.principal.authorize(&self.access, check).await
    }

    /// Checks that the user may delete or resume a session.
    async fn authorize_session(
        &self,
        exchange: &str,
        client_id: &str,
        clean_start: bool,
    ) -> Result<(), Error> {
        let Self { state, vhost, principal, access, .. } = self;
        let mut is_resumed = false;
        for name in session_queues(client_id) {
            let queue = state.queue(vhost, &name);
            is_resumed |=
                !clean_start && queue.is_some_and(|queue| queue.exclusive_owner.is_none());
            if queue.is_some() {
                principal
                    .authorize(access, |access| access.check_queue(state, Right::Configure, &name))
                    .await?;
            }
        }
        if is_resumed {
            for binding in subscriptions(state, vhost, exchange, client_id) {
                let result =
                    principal.authorize(access, |it| check_subscription(state, it, &binding)).await;
                result.map_err(|error| match error.code {
                    code::ACCESS_REFUSED => Error::access_refused(format!(
                        "cannot resume session '{client_id}': {}; connect with a clean session",
                        error.text
                    )),
                    _ => error,
                })?;
            }
        }
        Ok(())
    }
}

impl Gateway {
    #[expect(clippy::too_many_lines, reason = "one sequence of dependent steps")]
    pub(super) async fn open_session(&mut self, open: OpenSession) -> Result<Reply, Error> {
        let OpenSession { client_id, clean_start, expiry, will } = open;
        if let Some(will) = &will {
            self.phase.session()?.authorize_publish(&will.publish).await?;
        }
        let asks_to_store = expiry != SessionExpiry::AT_CLOSE;
        let client_id = self.phase.session()?.claim_name(client_id, asks_to_store).await?;
        // A client that may not have the session must not disconnect its owner.
        self.phase
            .session()?
            .authorize_session(&self.cx.config.mqtt_exchange, &client_id, clean_start)
            .await?;
        let VhostSession { vhost, principal, .. } = self.phase.session()?;
        let claim = ClientClaim {
            vhost: Arc::clone(vhost),
            client_id: client_id.as_str().into(),
            owner: self.id(),
            user: Arc::clone(&principal.name),
            user_backend: principal.user_backend().map(Into::into),
            will: None,
        };
        let stored_will = will.as_ref().map(|will| wills::store(will, principal, expiry, true));
        let mut held = HeldClientId::new(&self.cx, claim.clone(), Arc::clone(&self.record));
        let new = ClientClaim { will: stored_will, ..claim.clone() };
        // The will of `old` stays in the metadata until this connection is accepted, so neither a
        // crash nor an unknown outcome loses it. The fence ensures that it was not cancelled or
        // published in the meantime.
        let (outcome, own_claim) = loop {
            let old = self.cx.router.state().client_claim(&claim.vhost, &client_id).cloned();
            let old = old.filter(|it| it.will.is_some());
            held.claim = old.as_ref().map_or_else(|| claim.clone(), |it| it.closed_by(claim.owner));
            let first = old.as_ref().map_or_else(|| new.clone(), |it| it.held_by(claim.owner));
            let fence = old.as_deref().map(|it| ClientClaim { will: None, ..it.clone() });
            match self.change_fenced(Command::ClaimClientId(first), fence).await {
                Err(error) if error.code == code::CONNECTION_FORCED => {}
                result => break (result?, old.map(|_| new)),
            }
        };
        let is_other_user =
            (&held.claim.user, &held.claim.user_backend) != (&claim.user, &claim.user_backend);
        held.on_claimed();
        let mut is_settled = false;
        if let Some(closed) = outcome.replaced_claim.as_ref().filter(|it| it.is_closed()) {
            is_settled = Box::pin(wills::settle_replaced(&self.cx, closed, clean_start)).await;
        }
        let mut state = outcome.session_state.map_or_default(Bytes::from_owner);
        let (mut has_ended, mut unresponsive) = (false, None);
        if let Some(previous) = outcome.previous_owner {
            match self.cx.take_over(previous, clean_start).await {
                Some(it) if it.1.is_empty() => (has_ended, is_settled) = (it.0, it.2),
                Some(it) => (has_ended, state, is_settled) = (it.0, it.1.into(), it.2),
                None => unresponsive = Some(previous),
            }
        }
        held.claim = claim;
        let clean_start = clean_start || has_ended;
        let mut inherited = outcome.replaced_claim.filter(|it| !is_settled && it.will.is_some());
        // Another user is not the client that has left, and is about to overwrite its claim.
        if let Some(old) = inherited.as_ref().filter(|_| is_other_user)
            && Box::pin(wills::settle_replaced(&self.cx, old, true)).await
        {
            inherited = None;
        }
        let session = OpenedSession {
            client_id: held,
            will,
            inherited,
            own_claim,
            expiry,
            state,
            was_accepted: false,
        };
        self.mqtt = Some(Box::new(session));
        self.refresh_metadata();
        // Even if this connection fails, because the next one cannot learn of the previous owner.
        if let Some(connection) = unresponsive {
            self.evict(&client_id, connection)?;
        }
        // A session without queues belongs to the user in its claim.
        if is_other_user {
            self.replace_will().await?;
            self.refresh_metadata();
        }
        self.phase
            .session()?
            .authorize_session(&self.cx.config.mqtt_exchange, &client_id, clean_start)
            .await?;
        // A client that has given up may have stored another session through another node since.
        let mut stored = self.session_queues(&client_id)?.into_iter().flatten();
        if let Some(queue) = stored.find(|queue| !has_ended && queue.exclusive_owner.is_none()) {
            self.check_not_abandoned(&queue.name)?;
        }
        self.resume_or_delete_queues(&client_id, clean_start, expiry).await?;
        self.refresh_metadata();
        let queues = self.session_queues(&client_id)?;
        let VhostSession { state: metadata, vhost, .. } = self.phase.session()?;
        let bindings = subscriptions(metadata, vhost, &self.cx.config.mqtt_exchange, &client_id);
        let stored = |binding: Arc<Binding>| StoredSubscription {
            queue: binding.destination.name().to_string(),
            binding_key: binding.routing_key.to_string(),
            arguments: binding.arguments.clone(),
        };
        let has_queues = queues.map(|queue| queue.is_some());
        let can_save = metadata.version() >= V2;
        let (mut state, mut has_old_will) = (Bytes::new(), false);
        if let Some(session) = &mut self.mqtt {
            if !has_queues.contains(&true) {
                session.state.clear();
            }
            (state, has_old_will) = (session.state.clone(), session.own_claim.is_some());
        }
        let subscriptions = bindings.into_iter().map(stored).collect();
        let session = StoredSession { has_queues, subscriptions, state, can_save, has_old_will };
        Ok(Reply::Session(Box::new(session)))
    }

    pub(super) async fn replace_will(&mut self) -> Result<(), Error> {
        let Some(claim) = self.mqtt.as_mut().and_then(|it| it.own_claim.take()) else {
            return Ok(());
        };
        self.change_metadata(Command::ClaimClientId(claim)).await.map(drop)
    }

    pub(super) async fn save_session(&mut self, state: &[u8]) -> Result<(), Error> {
        let Some(claim) = self.claim().cloned() else { return Ok(()) };
        let command = Command::SaveSession { claim, state: storable(state) };
        self.change_fenced(command, None).await.map(drop)
    }

    /// Removes the consumers of a previous owner of the session, whose node does not respond.
    fn evict(&mut self, client_id: &str, connection: ConnectionId) -> Result<(), Error> {
        let queues = self.session_queues(client_id)?;
        let VhostSession { state, vhost, .. } = self.phase.session()?;
        let bindings = subscriptions(state, vhost, &self.cx.config.mqtt_exchange, client_id);
        let bound = bindings.iter().filter_map(|it| state.queue(vhost, it.destination.name()));
        // Other queues drop the consumers of a disconnected node at once.
        let replicated = bound.chain(queues.iter().flatten()).filter(|it| it.has_raft_group());
        for queue in replicated.map(|queue| queue.id).collect::<BTreeSet<_>>() {
            self.outbox.stage(queue, QueueCommand::Evict { connection });
        }
        Ok(())
    }

    async fn resume_or_delete_queues(
        &mut self,
        client_id: &str,
        mut clean_start: bool,
        expiry: SessionExpiry,
    ) -> Result<(), Error> {
        let queues = self.session_queues(client_id)?;
        // The queue for QoS 1 comes first, because the other ends with it.
        for queue in queues.into_iter().flatten().rev() {
            if clean_start || queue.exclusive_owner.is_some() {
                // The messages are unwanted, so the queue's node need not agree.
                self.change_metadata(delete_command(&queue, None)).await?;
            } else {
                let VhostSession { state, access, .. } = self.phase.session()?;
                if state.queue_owner(&queue).is_none() {
                    let (queue, owner) = (queue.id, access.identity());
                    self.change_metadata(Command::SetSessionOwner { queue, owner }).await?;
                }
                self.set_expiry(&queue, expiry).await?;
                // This would cost a Raft group an entry. If it has just expired, the consumer fails.
                if !queue.has_raft_group() {
                    clean_start = self.touch_queue(&queue).await?.is_none();
                }
            }
        }
        Ok(())
    }

    /// Gives the durable queue of an MQTT session the default type of its virtual host.
    pub(super) fn choose_session_type(&self, declare: &mut QueueDeclare) -> Result<(), Error> {
        if self.record.peer.protocol == ClientProtocol::Mqtt
            && declare.durable
            && arguments::string(&declare.arguments, "x-queue-type").is_none()
        {
            let VhostSession { state, vhost, .. } = self.phase.session()?;
            // A session cannot be a stream, and a quorum queue is the closest type.
            let default = state.vhost(vhost).and_then(|it| it.default_queue_type.as_deref());
            let is_quorum = matches!(default, Some("quorum" | "stream"));
            client_api::mqtt::set_queue_type(&mut declare.arguments, is_quorum);
        }
        Ok(())
    }

    /// The claim of an MQTT connection to its client ID.
    pub(super) fn claim(&self) -> Option<&ClientClaim> {
        self.mqtt.as_ref().map(|session| &session.client_id.claim)
    }

    fn session_queues(&self, client_id: &str) -> Result<[Option<Arc<Queue>>; 2], Error> {
        let VhostSession { state, vhost, .. } = self.phase.session()?;
        Ok(session_queues(client_id).map(|name| state.queue(vhost, &name).cloned()))
    }

    async fn set_expiry(&mut self, queue: &Queue, expiry: SessionExpiry) -> Result<(), Error> {
        let expires_ms = expiry.queue_expiry();
        if arguments::integer(&queue.arguments, "x-expires").map(i64::cast_unsigned) != expires_ms {
            self.change_metadata(Command::SetQueueExpiry { queue: queue.id, expires_ms }).await?;
        }
        Ok(())
    }

    pub(super) fn on_session_closed(&mut self, close: CloseSession) {
        if let Some(session) = &mut self.mqtt {
            session.will.take_if(|_| !close.publish_will);
            session.inherited = None;
            (session.expiry, session.state, session.was_accepted) =
                (close.expiry, close.state, true);
        }
    }

    /// Runs after the consumers and exclusive queues of the connection are gone.
    pub(super) async fn end_session(&mut self, turn: Option<turns::Turn>) {
        let Some(session) = self.mqtt.as_deref_mut() else { return };
        session.will.take_if(|_| !session.was_accepted);
        let (client_id, expiry) = (Arc::clone(&session.client_id.claim.client_id), session.expiry);
        let result =
            if session.was_accepted { self.leave_queues(&client_id, expiry).await } else { Ok(()) };
        self.keep_will();
        let Some(session) = self.mqtt.take() else { return };
        let is_replaced = result.as_ref().is_err_and(|it| it.code == code::CONNECTION_FORCED);
        if let (Err(error), false) = (result, is_replaced) {
            tracing::warn!(
                client_id = self.client_name, reason = %error.text,
                "failed to apply the expiry of a closed MQTT session; its earlier expiry applies"
            );
        }
        let has_ended = is_replaced && expiry == SessionExpiry::AT_CLOSE;
        let OpenedSession { mut client_id, state, .. } = *session;
        client_id.state = state;
        runtime::task::spawn(client_id.finish(has_ended, turn));
    }

    /// Puts the pending will into the claim, whose release would otherwise delete it. Also runs for
    /// a connection that is aborted.
    pub(super) fn keep_will(&mut self) {
        let Some(session) = self.mqtt.as_deref_mut() else { return };
        let claim = &mut session.client_id.claim;
        if let (Some(will), Some(open)) = (&session.will, self.phase.as_open()) {
            claim.will = Some(wills::store(will, &open.principal, session.expiry, false));
        } else if let Some(old) = &session.inherited {
            *claim = old.closed_by(claim.owner);
        }
    }

    async fn leave_queues(&mut self, client_id: &str, expiry: SessionExpiry) -> Result<(), Error> {
        // The next connection must not subscribe before the unacknowledged messages are requeued.
        for queue in self.consumers.used_queues().clone() {
            if self.cx.router.state().queue_by_id(queue).is_some() {
                let count = |reply_to| ShardCommand::request(queue, QueueCommand::Count, reply_to);
                self.call_shard_ignoring_close(queue, count).await?;
            }
        }
        self.refresh_metadata();
        let queues = self.session_queues(client_id)?;
        for queue in queues.into_iter().flatten().filter(|queue| queue.exclusive_owner.is_none()) {
            if expiry == SessionExpiry::AT_CLOSE {
                self.change_metadata(delete_command(&queue, None)).await?;
            } else {
                self.set_expiry(&queue, expiry).await?;
            }
        }
        Ok(())
    }
}
