//! Connections of clients inside the node, such as shovels.
//!
//! They take the same steps as an AMQP connection, so they are listed, limited, closed and notified
//! like one. [`LocalConnection`] does what the connection driver otherwise does for the node: it reports
//! the status of the connection and its cancelled consumers.

use std::net::Ipv4Addr;
use std::sync::Arc;

use amq_protocol_types::{AMQPValue, FieldTable};
use auth::Principal;
use client_api::mailbox::Mailbox;
use client_api::request::{
    ChannelId, Consume, Error, Event, QueueDeclare, Reply, Request, SaslCredentials,
};
use client_api::session::ClientSession;
use client_api::status::{
    AMQP_PROTOCOL, ChannelStatus, ConnectionStatus, ConsumerStatus, SessionStatus,
};
use model::refusal::code;
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::connection_handle::PublisherPolicy;
use queue_shard::event_sink::EventSink;

use crate::context::GatewayContext;
use crate::{ClientEndpoint, Gateway, Kind};

/// The only channel of a [`LocalConnection`].
pub const CHANNEL: ChannelId = 1;

/// How a client inside the node logs in.
pub enum LocalLogin<'a> {
    /// Checked by the authentication backends. `loopback_users` need `is_loopback`.
    Password { user: &'a str, password: &'a str, is_loopback: bool },
    /// A user whom the caller has authenticated.
    Trusted(Principal),
}

/// A connection without a socket, with one open channel.
///
/// The client must handle the events of [`Self::wait`] as an AMQP session does: drop the connection
/// on `Close` and `CloseChannel`, and stop consuming on `ConsumerRevoked`. It must ask for
/// [`Gateway::resource_hold`] before each publish. Messages of consumers that it has not ended count as failed deliveries on drop.
#[derive(Debug)]
pub struct LocalConnection {
    pub gateway: Box<Gateway>,
    pub mailbox: Mailbox,
    /// The status of the channel. The client updates its message counts.
    pub channel: ChannelStatus,
    mechanism: &'static str,
}

impl LocalConnection {
    /// Logs in, and opens `vhost` and [`CHANNEL`]. `name` must be unique in the cluster.
    ///
    /// # Errors
    /// 403 if the login is refused, and 530 without access to `vhost` or if a limit is reached.
    pub async fn open(
        cx: Arc<GatewayContext>,
        name: String,
        login: LocalLogin<'_>,
        vhost: &str,
    ) -> Result<Self, Error> {
        let is_loopback = matches!(login, LocalLogin::Password { is_loopback: true, .. });
        let ip = if is_loopback { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        let peer = ClientEndpoint::without_socket(ip);
        let mailbox = Mailbox::new();
        let record = cx.connections.add_named(name, peer, |id| {
            ConnectionHandle::new(id, EventSink::new(mailbox.clone()), Arc::clone(&cx.totals))
        });
        record.handle.set_policy(PublisherPolicy::SHOVEL);
        let mut this = Self {
            gateway: Box::new(Gateway::new(cx, record)),
            mailbox,
            channel: ChannelStatus { number: CHANNEL, ..ChannelStatus::default() },
            mechanism: "",
        };
        this.gateway.kind = Kind::InProcess { trusts_user_id: false };
        this.log_in(login).await?;
        this.gateway.open_vhost(vhost).await?;
        this.gateway.channel_open().await?;
        Ok(this)
    }

    async fn log_in(&mut self, login: LocalLogin<'_>) -> Result<(), Error> {
        match login {
            LocalLogin::Password { user, password, .. } => {
                self.mechanism = "PLAIN";
                let (name, user, password) = (self.mechanism, user.into(), password.into());
                let credentials = SaslCredentials::Password { name, user, password };
                let properties = self.client_properties();
                self.gateway.authenticate(credentials, properties, None).await?;
            }
            LocalLogin::Trusted(user) => {
                self.gateway.wait_until_ready().await?;
                self.gateway.client_name = Some(self.gateway.record.name.clone());
                self.gateway.set_user(&user);
            }
        }
        Ok(())
    }

    fn client_properties(&self) -> FieldTable {
        let mut properties = FieldTable::default();
        let name = AMQPValue::LongString(self.gateway.record.name.as_str().into());
        properties.insert("connection_name".into(), name);
        properties
    }

    /// Accepts any `user_id` in published messages. Only for messages whose `user_id` this cluster
    /// has already checked.
    pub fn trust_user_id(&mut self) {
        self.gateway.kind = Kind::InProcess { trusts_user_id: true };
    }

    /// Performs a request and waits until its changes are durable.
    pub async fn call(&mut self, request: Request) -> Result<Reply, Error> {
        let consume = match &request {
            Request::Consume(consume) => Some(consume.clone()),
            Request::Cancel { consumer, .. } => {
                self.channel.consumers.retain(|status| status.id != *consumer);
                None
            }
            _ => None,
        };
        let reply = self.gateway.call(request).await;
        self.gateway.wait_until_durable().await;
        if let (Some(consume), &Reply::Consuming { consumer: id, queue, .. }) = (consume, &reply) {
            let Consume { queue: queue_name, tag, no_ack, exclusive, flow, .. } = consume;
            let prefetch = flow.prefetch();
            let status = ConsumerStatus { id, queue, queue_name, tag, no_ack, exclusive, prefetch };
            self.channel.prefetch = prefetch;
            self.channel.consumers.push(status);
        }
        match reply {
            Reply::Refused(error) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Returns the name of the queue and its number of ready messages.
    pub async fn declare(&mut self, declare: QueueDeclare) -> Result<(String, u64), Error> {
        match self.call(Request::QueueDeclare(declare)).await? {
            Reply::QueueDeclared { queue, messages, .. } => Ok((queue, messages.into())),
            _ => Err(Error::new(code::INTERNAL_ERROR, "unexpected reply to queue.declare")),
        }
    }

    /// Waits for events, or for room in the publish window if that is full or the caller
    /// `has_publishes`. Also returns after it has answered status requests. Cancel safe.
    pub async fn wait(&mut self, has_publishes: bool) -> Vec<Event> {
        let wants_capacity = has_publishes || !self.gateway.has_capacity();
        let (mut events, mut requests) = (Vec::new(), Vec::new());
        let posted =
            std::future::poll_fn(|task| self.mailbox.poll_take(task, &mut events, &mut requests));
        tokio::select! {
            biased;
            () = posted => {}
            // This is ready at once if the batch ended only to let other tasks run.
            () = self.gateway.wait_for_capacity(), if wants_capacity => {
                tokio::task::yield_now().await;
            }
        }
        for cause in events.iter().filter_map(|event| event.confirm()?.1) {
            self.gateway.on_nack(cause);
        }
        for (_, id, reason) in events.iter().filter_map(Event::cancellation) {
            for consumer in self.channel.consumers.extract_if(.., |consumer| consumer.id == id) {
                self.gateway.on_consumer_cancelled(id, &consumer.queue_name, &consumer.tag, reason);
            }
        }
        for request in requests {
            drop(request.send(self.status()));
        }
        events
    }

    /// Waits until the node closes a connection that neither publishes nor consumes. Cancel safe.
    pub async fn closed(&mut self) -> Error {
        loop {
            for event in self.wait(false).await {
                if let Event::Close(error) = event {
                    return error;
                }
            }
        }
    }

    fn status(&self) -> ConnectionStatus {
        let phase = &self.gateway.phase;
        let session = SessionStatus {
            protocol: AMQP_PROTOCOL.to_owned(),
            state: "running",
            user: phase.user().map_or_default(|user| user.name.to_string()),
            vhost: phase.as_open().map_or_default(|session| session.vhost.to_string()),
            mechanism: self.mechanism,
            client_properties: self.client_properties(),
            channel_max: CHANNEL,
            channels: vec![self.channel.clone()],
            ..SessionStatus::default()
        };
        let is_throttled = !self.gateway.has_capacity();
        ConnectionStatus { session, bytes_in: 0, bytes_out: 0, bytes_pending: 0, is_throttled }
    }

    /// Flushes the buffered requests and deletes the exclusive queues.
    pub async fn close(&mut self) {
        self.mailbox.close();
        self.gateway.on_disconnected().await;
    }
}

impl Drop for LocalConnection {
    fn drop(&mut self) {
        // Queues may keep the mailbox for a while, which must not keep deliveries in memory.
        self.mailbox.close();
        if !self.gateway.channel_permits.is_empty() {
            let (consumers, unsettled) = (Vec::new(), Vec::new());
            self.gateway.cast(Request::ChannelClosed { channel: CHANNEL, consumers, unsettled });
        }
    }
}
