//! Connection lifecycle: authentication, opening the virtual host and channels, and cleanup on
//! close.

use std::sync::Arc;

use amq_protocol_types::FieldTable;
use auth::{Principal, Secret};
use client_api::request::{Error, Reply, SaslCredentials};
use client_api::status::ClientProtocol;
use metadata::access::LoginRefusal;
use metadata::command::Command;
use metadata::objects::limit::{UserLimit, VhostLimit};
use metadata::{access, arguments, limits};
use model::address::ClientAddress;
use model::refusal::{RefusalKind, code};
use queue_shard::connection_handle::PublisherPolicy;

use crate::connection_limits::{Counter, Permit};
use crate::context::GatewayContext;
use crate::login::{self, Attempt, Protocol};
use crate::phase::Phase;
use crate::revocation::{self, start_expiry_timer, start_recheck_timer};
use crate::{Gateway, SHOVEL_NAME_PREFIX, VhostSession};

impl Gateway {
    /// Waits until the node may check the login of this connection. A later loss of the lease does not
    /// matter, because it would not close a connection that had been quicker either.
    pub(super) async fn wait_until_ready(&mut self) -> Result<(), Error> {
        if matches!(self.phase, Phase::Accepted) {
            let result = self.record.until_closed(self.cx.cluster.admit_client()).await;
            self.phase = result.map_or_else(Phase::Unavailable, |()| Phase::Ready);
        }
        if let Phase::Unavailable(error) = &self.phase { Err(error.clone()) } else { Ok(()) }
    }

    /// Takes the name of the client from its properties, and returns the ID of an MQTT client.
    pub(super) fn identify(&mut self, client_properties: &FieldTable) -> Option<String> {
        let protocol = self.record.peer.protocol;
        let property = |key| {
            let value = arguments::string(client_properties, key)?;
            Some(login::truncate_for_log(&value).to_owned())
        };
        let client_name = property("connection_name");
        // A shovel of another broker can be recognised only by its name.
        let is_shovel = client_name.as_ref().is_some_and(|it| it.starts_with(SHOVEL_NAME_PREFIX));
        self.record.handle.set_policy(match protocol {
            ClientProtocol::Mqtt => PublisherPolicy::MQTT,
            ClientProtocol::Amqp | ClientProtocol::Stomp if is_shovel => PublisherPolicy::SHOVEL,
            ClientProtocol::Amqp | ClientProtocol::Stomp => PublisherPolicy::default(),
        });
        let client_id = property("client_id").filter(|_| protocol == ClientProtocol::Mqtt);
        self.client_name = client_name.or_else(|| client_id.clone());
        client_id
    }

    pub(super) async fn authenticate(
        &mut self,
        mechanism: SaslCredentials,
        client_properties: FieldTable,
        vhost: Option<&str>,
    ) -> Result<Reply, Error> {
        let (protocol, client_id) = (self.record.peer.protocol, self.identify(&client_properties));
        let within_limits = limits::check_session_table("client_properties", &client_properties);
        // A throttled login must not keep the parsed table while it waits.
        drop(client_properties);
        self.wait_until_ready().await?;
        let name = mechanism.mechanism();
        let (user, secret) = match &mechanism {
            SaslCredentials::Password { user, password, .. } => {
                (Some(user), Secret::Password(password))
            }
            SaslCredentials::External => {
                (self.record.peer.certificate_user.as_ref(), Secret::Preauthenticated)
            }
            SaslCredentials::Anonymous => {
                (self.cx.config.anonymous_user.as_ref(), Secret::Preauthenticated)
            }
        };
        let attempt = Attempt {
            protocol: Protocol::Client { protocol, mechanism: name },
            client_id: client_id.as_deref(),
            vhost,
            source: ClientAddress {
                ip: self.record.peer.remote.ip(),
                is_proxied: self.record.peer.is_proxied,
            },
            user: user.map_or("", String::as_str),
            secret,
        };
        let user = login::authenticate(&self.cx, attempt).await.map_err(|refusal| {
            if refusal.is_temporary() {
                return Error::unavailable("an authentication backend is unavailable; try again");
            }
            // The client has the right password, so the reason tells it nothing new.
            if refusal == LoginRefusal::DefaultPassword {
                return Error::access_refused(refusal.reason(user.map_or("", String::as_str)));
            }
            let text = format!(
                "Login was refused using authentication mechanism {name}. For details see the \
                  broker logfile."
            );
            Error::new(code::ACCESS_REFUSED, text)
        })?;
        within_limits.map_err(|refusal| Error::not_allowed(refusal.text))?;
        self.set_user(&user);
        Ok(Reply::Authenticated { user: user.name.to_string() })
    }

    pub(super) fn set_user(&mut self, user: &Principal) {
        let (cx, record) = (&self.cx, &self.record);
        record.set_user(user.clone());
        let expiry =
            user.expires_at_ms().map(|_| start_expiry_timer(Arc::clone(record), user.clone()));
        let recheck = user
            .recheck_interval()
            .map(|interval| start_recheck_timer(Arc::clone(cx), Arc::clone(record), interval));
        self.phase.set_user(user.clone(), [expiry, recheck]);
    }

    pub(super) async fn open_vhost(&mut self, vhost: &str) -> Result<(), Error> {
        let principal = self.phase.user()?.clone();
        let user = Arc::clone(&principal.name);
        let state = self.cx.router.state();
        // Decided first, so that no slot is reserved while a backend is slow. Limits are still
        // reported first, as in RabbitMQ.
        let access = principal.access(&state, vhost).await;
        let slots = &self.cx.connection_limits;
        let node_permit =
            slots.reserve(Counter::NodeConnections, self.cx.node_limits().connections).await;
        let node_permit = node_permit.map_err(|limit| {
            let text = format!("connection refused: node connection limit ({limit}) is reached");
            limit_reached(Error::not_allowed(text))
        })?;
        state.check_vhost(vhost).map_err(|error| Error { kind: RefusalKind::NotFound, ..error })?;
        let limit = state.vhost_limit(vhost, VhostLimit::MaxConnections);
        let vhost_permit = slots.reserve(Counter::VhostConnections(vhost.into()), limit).await;
        let vhost_permit = vhost_permit.map_err(|limit| {
            limit_reached(access::vhost_connection_limit_error(vhost, &user, limit))
        })?;
        let user_permit = reserve_user_slot(&self.cx, &principal, UserLimit::MaxConnections).await;
        let user_permit = user_permit
            .map_err(|limit| limit_reached(access::user_connection_limit_error(&user, limit)))?;
        let access = access?;
        if state.routes().vhost(vhost).is_none() {
            return Err(Error::not_allowed(format!("vhost {vhost} not found")));
        }
        let admission = self.take_capacity(&user).map_err(limit_reached)?;
        // `crate::revocation` handles user and vhost deletions from here on; earlier ones are
        // caught below.
        self.cx.connections.set_access(&self.record, access.clone());
        if let Some(reason) = revocation::close_reason(&self.cx, &self.record) {
            return Err(Error::new(code::CONNECTION_FORCED, reason));
        }
        self.admission = Some(admission);
        let permits = [node_permit, vhost_permit].into_iter().chain(user_permit);
        let account = self.cx.memory.account(vhost);
        self.record.handle.in_flight.join(&account);
        self.phase.open(principal, access, state, account, permits.map(Permit::commit).collect());
        self.meters.counters.connections_opened += 1;
        self.meters.traffic.open(&self.cx.totals.traffic, vhost);
        tracing::info!(
            peer = %self.record.peer.remote, connection_name = self.client_name, user = &*user,
            vhost, "connection opened"
        );
        Ok(())
    }

    pub(super) async fn channel_open(&mut self) -> Result<(), Error> {
        /// Estimated memory of an idle channel.
        const CHANNEL_BYTES: u64 = 1024;
        /// The channels of a connection that are never refused for lack of memory.
        const UNRESERVED_CHANNELS: usize = 16;
        let principal = self.phase.user()?;
        let mut memory = None;
        if self.channel_permits.len() >= UNRESERVED_CHANNELS {
            let pool = &self.phase.session()?.account.consumers;
            memory = Some(pool.try_reserve(CHANNEL_BYTES).ok_or_else(|| {
                limit_reached(Error::not_allowed(
                    "this virtual host or node has as many channels and consumers as its memory \
                     allows; close some or raise memory.limit",
                ))
            })?);
        }
        let slots = &self.cx.connection_limits;
        let node_permit =
            slots.reserve(Counter::NodeChannels, self.cx.node_limits().channels).await;
        let node_permit = node_permit.map_err(|limit| {
            limit_reached(Error::not_allowed(format!(
                "number of channels opened on the node has reached its limit ({limit})"
            )))
        })?;
        let user_permit = reserve_user_slot(&self.cx, principal, UserLimit::MaxChannels).await;
        let user_permit = user_permit.map_err(|limit| {
            limit_reached(access::user_channel_limit_error(&principal.name, limit))
        })?;
        self.channel_permits.push((node_permit.commit(), user_permit.map(Permit::commit), memory));
        self.meters.counters.channels_opened += 1;
        Ok(())
    }

    /// Replaces the token of the connection, and cancels the consumers that the new one forbids.
    /// Other logins do not expire, so any secret is accepted for them, as in RabbitMQ. The user
    /// must still have access to the vhost.
    pub(super) async fn update_secret(&mut self, secret: &[u8]) -> Result<(), Error> {
        let VhostSession { principal, access, state, vhost, .. } = self.phase.session()?;
        access.check_not_revoked().map_err(|refusal| Error::not_allowed(refusal.text))?;
        if principal.expires_at_ms().is_none() {
            return Ok(());
        }
        let peer = self.record.peer.remote;
        let renewed = self.cx.authenticator.renew(state, principal, secret, peer.ip()).await;
        let renewed = renewed.map_err(|refusal| {
            let (user, reason) = (&*principal.name, refusal.reason(&principal.name));
            tracing::warn!(%peer, user, reason, "new secret refused");
            Error::not_allowed("New secret was refused. For details see the broker logfile.")
        })?;
        let access = renewed.access(state, vhost).await?;
        self.set_user(&renewed);
        self.cx.connections.set_access(&self.record, access.clone());
        if let Phase::Open(session) = &mut self.phase {
            session.access = access;
        }
        // Publishes on the cached route skip the permission checks.
        self.routing.clear_cache();
        let (cx, record) = (Arc::clone(&self.cx), Arc::clone(&self.record));
        runtime::task::spawn(revocation::cancel_forbidden_consumers(cx, record));
        Ok(())
    }

    /// Precedes the cleanup, so that a client at its limit can reconnect at once.
    pub(super) fn release_permits(&mut self) {
        drop(self.admission.take());
        if let Phase::Open(session) = &mut self.phase {
            session.permits.clear();
        }
    }

    /// Deletes the connection's exclusive queues. Runs before `close-ok` is sent.
    pub(super) async fn on_close(&mut self) {
        self.release_permits();
        let owner = self.id();
        if self.cx.router.state().exclusive_queues(owner).next().is_some() {
            // Without a majority, the command stays queued until there is one.
            drop(self.cx.metadata_store.submit(Command::DeleteExclusiveQueues { owner }).await);
        }
    }

    /// Submits the deletion of the exclusive queues without waiting for the result. It also covers
    /// an abandoned declaration that is yet to be applied.
    pub(super) fn schedule_cleanup(&self) {
        self.cx.metadata_store.submit_detached(Command::DeleteExclusiveQueues { owner: self.id() });
    }
}

/// AMQP has one code for limits and for denied access, but other protocols tell them apart.
fn limit_reached(error: Error) -> Error {
    Error { kind: RefusalKind::LimitReached, ..error }
}

/// Reserves a slot under a user limit. Returns `None` for external users, who have no limits.
///
/// # Errors
/// Returns the limit if it has been reached.
async fn reserve_user_slot(
    cx: &GatewayContext,
    principal: &Principal,
    kind: UserLimit,
) -> Result<Option<Permit>, u64> {
    let Some(account) = principal.account() else { return Ok(None) };
    let name = Arc::clone(&account.name);
    let limit = cx.router.state().user_limit(&name, kind);
    let counter = match kind {
        UserLimit::MaxConnections => Counter::UserConnections(name),
        UserLimit::MaxChannels => Counter::UserChannels(name),
    };
    cx.connection_limits.reserve(counter, limit).await.map(Some)
}
