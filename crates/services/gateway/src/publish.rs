//! `basic.publish`: validation in RabbitMQ's order, routing, and staging for the target queues.

mod dispatch;
mod transaction;

use std::sync::Arc;

use client_api::request::{ChannelId, Error, Event, Publish};
use message::mqtt::TOPIC_HEADER;
use message::properties::{MessageExt as _, Properties};
use metadata::access::{Access, Right};
use metadata::objects::exchange::ExchangeKind;
use metadata::refusal::Refusal;
use metadata::routes::RouteResult;
use metadata::routes::exchange::ExchangeRoutes;
use metadata::routes::targets::Target;
use model::discards::Publisher;
use model::flow::{FlowCause, FlowReason};
use model::message::Message;
use model::refusal::code;
use model::time::Millis;
use queue_shard::cc_bcc;
use queue_shard::command::ConfirmTarget;
use queue_shard::connection_handle::{FanoutConfirm, OnComplete};
use queue_shard::discards::{DiscardReason, Origin};
use queue_shard::router::{DeliveryOptions, MessageContent, parse_expiration};
use queue_shard::spec::QueueRole;
use runtime::clock;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::meters::Flood;
use crate::{Gateway, Kind, VhostSession, mqtt, reply_to};

/// How the outcome of a publish is reported.
pub(crate) enum ConfirmMode {
    /// The channel is not in confirm mode.
    Disabled,
    /// By a publisher confirm.
    Confirm { channel: ChannelId, number: u64 },
    /// Through one receiver per routed message, which yields the refusal of a target queue, if any.
    Transaction(Vec<oneshot::Receiver<Option<FlowCause>>>),
    /// The message is only validated and routed, which has no effect. Receives its targets.
    DryRun(Vec<Target>),
}

impl ConfirmMode {
    pub(crate) fn of(publish: &Publish) -> Self {
        match publish.confirm {
            Some(number) => Self::Confirm { channel: publish.channel, number },
            None => Self::Disabled,
        }
    }

    /// Whether the publisher learns that the broker has taken responsibility for `publish`.
    pub(crate) fn is_confirmed(&self, publish: &Publish) -> bool {
        publish.confirm.is_some() || matches!(self, Self::Transaction(_))
    }

    /// Removes the outcomes that a transaction has so far, and returns the first refusal among them.
    fn take_refusal(&mut self) -> Option<FlowCause> {
        let Self::Transaction(receivers) = self else { return None };
        let mut refusal = None;
        receivers.retain_mut(|receiver| {
            let outcome = receiver.try_recv();
            let is_pending = outcome == Err(TryRecvError::Empty);
            if !is_pending && refusal.is_none() {
                refusal = refusal_of(outcome);
            }
            is_pending
        });
        refusal
    }
}

impl VhostSession {
    /// Looks up an exchange to which clients may publish.
    pub(crate) fn publishable_exchange(&self, name: &str) -> Result<&Arc<ExchangeRoutes>, Error> {
        let vhost = &self.vhost;
        let Some(exchange) = self.routes.exchange(name) else {
            return Err(Error::not_found(format!("no exchange '{name}' in vhost '{vhost}'")));
        };
        if exchange.internal {
            let text = format!("cannot publish to internal exchange '{name}' in vhost '{vhost}'");
            return Err(Error::new(code::ACCESS_REFUSED, text));
        }
        Ok(exchange)
    }
}

impl Gateway {
    /// Publishes a message to `queue` alone, whatever its exchange, routing key and `CC` header,
    /// which it keeps. A durable queue stores it durably, whatever its delivery mode. If the queue
    /// does not exist, the message is unroutable. Buffered until the end of the batch.
    ///
    /// # Errors
    /// 403 without write permission on the default exchange or for an internal queue, and 406 for
    /// an invalid `user_id` or `expiration`. Nothing is staged in that case.
    pub async fn publish_to_queue(&mut self, queue: &str, publish: Publish) -> Result<(), Error> {
        self.consumers.stage_detached(&mut self.outbox);
        if !self.wait_for_lease().await {
            return self.refuse_outdated(&publish);
        }
        self.refresh_metadata();
        let session = self.phase.session()?;
        let check = |access: &Access| access.check_exchange(Right::Write, "");
        session.principal.authorize(&session.access, check).await?;
        let properties = parse_properties(&publish.message)?;
        self.check_user_id(&properties)?;
        let options = DeliveryOptions {
            persistent: true,
            needs_room: publish.options.as_ref().is_some_and(|it| it.needs_room),
            ..delivery_options(&properties, expiration(&properties)?, true)
        };
        let mut target = None;
        if let Some(queue) = session.state.queue(&session.vhost, queue) {
            queue.check_client_access()?;
            session.access.check_session(&session.state, &queue.name)?;
            target = Some(Target::new(queue.id, queue.durable));
        }
        self.check_taps();
        self.select_exchange("");
        self.meters.count_received(&publish);
        let mut mode = ConfirmMode::of(&publish);
        // `BCC` has not been validated, and would affect dead-lettering.
        let publish = Publish { message: cc_bcc::strip_bcc(publish.message), ..publish };
        self.dispatch_routed(publish, &options, target.as_slice(), &mut mode)
    }

    /// Selects the exchange for which messages are counted. The fast path does not, so the cached
    /// route must belong to the selected one.
    fn select_exchange(&mut self, name: &str) {
        if let Some(session) = self.phase.as_open()
            && self.meters.exchange.switch_to(&self.cx.exchange_counts, &session.vhost, name)
        {
            self.routing.clear_cache();
        }
    }

    /// Obtains the decisions of the HTTP backend for a publish; `None` for users of other backends.
    /// Every message is checked, because the route cache outlives the cached decisions.
    pub(super) async fn authorize_remotely(
        &mut self,
        message: &Message,
    ) -> Result<Option<Access>, Error> {
        self.refresh_metadata();
        let session = self.phase.session()?;
        if !session.principal.has_remote_permissions() {
            return Ok(None);
        }
        let extra_keys = Self::extra_routing_keys(&parse_properties(message)?)?;
        let check = |access: &Access| -> Result<Option<Access>, Refusal> {
            access.check_exchange(Right::Write, message.exchange())?;
            if let Some(exchange) = session.routes.exchange(message.exchange()) {
                check_topic_permissions(access, exchange, message, &extra_keys)?;
            }
            Ok(Some(access.clone()))
        };
        session.principal.authorize(&session.access, check).await
    }

    /// Like [`Self::handle_publish`], after the steps that may have to wait.
    pub(super) async fn prepare_and_publish(
        &mut self,
        publish: Publish,
        mode: &mut ConfirmMode,
    ) -> Result<(), Error> {
        let result = self.authorize_remotely(&publish.message).await;
        let remote_access = result.inspect_err(|it| self.on_refused(&publish.message, it, mode))?;
        let result = self.prepare_retained(&publish).await;
        result.inspect_err(|error| self.on_refused(&publish.message, error, mode))?;
        self.prepare_store(&publish, mode).await;
        self.handle_publish(publish, remote_access.as_ref(), mode)
    }

    /// Takes the snapshot by which the next publish is routed, and returns whether the node has a
    /// lease. If the queue were deleted before a second snapshot, the message would have to be set
    /// aside although the checks have declared no store.
    #[inline]
    pub(super) fn refresh_for_publish(&mut self) -> bool {
        let has_lease = self.check_lease();
        self.refresh_metadata();
        has_lease
    }

    /// Validates, routes and stages a message, directly after [`Self::refresh_for_publish`]. Nacks and
    /// returns reach the client later as events.
    ///
    /// `remote_access` holds the decisions of the HTTP backend, from [`Self::authorize_remotely`].
    /// With `None`, the permissions of the session apply.
    ///
    /// # Errors
    /// Returns a channel or connection error, in which case nothing was staged.
    pub(super) fn handle_publish(
        &mut self,
        mut publish: Publish,
        remote_access: Option<&Access>,
        mode: &mut ConfirmMode,
    ) -> Result<(), Error> {
        tracing::trace!(target: "message_path", "route");
        if !self.batch_has_lease {
            return Err(self.outdated_error());
        }
        if self.kind != Kind::Admin {
            self.meters.count_publisher(&self.cx, publish.channel);
        }
        if !matches!(mode, ConfirmMode::DryRun(_)) {
            self.meters.count_received(&publish);
        }
        let is_in_process = matches!(self.kind, Kind::InProcess { .. });
        if self.cx.config.interceptors.are_enabled() && !is_in_process {
            publish.message = self.intercept(&publish.message)?;
        }
        self.check_taps();
        // Fast path: the route is cached and no property affects routing or authorization.
        if self.routing.is_cached(&publish.message) {
            let properties = parse_properties(&publish.message)?;
            let plain = properties.headers.is_none()
                && properties.user_id.is_none()
                && properties.reply_to.is_none()
                && publish
                    .options
                    .as_ref()
                    .is_none_or(|it| !it.retain && it.alternative_keys.is_empty());
            if plain {
                let options = delivery_options(
                    &properties,
                    expiration(&properties)?,
                    mode.is_confirmed(&publish),
                );
                self.routing.use_cached_exchanges();
                let targets = self.routing.swap_cached(Vec::new());
                let result = self.dispatch_routed(publish, &options, &targets, mode);
                self.routing.swap_cached(targets);
                return result;
            }
        }
        let message = publish.message.clone();
        let result = self.publish_checked(publish, &message, remote_access, mode);
        result.inspect_err(|error| self.on_refused(&message, error, mode))
    }

    /// Records a publish without permission. Its exchange must exist, or any user could displace the
    /// recent discards with invented names.
    fn on_refused(&mut self, message: &Message, error: &Error, mode: &ConfirmMode) {
        if error.code == code::ACCESS_REFUSED
            && !matches!(mode, ConfirmMode::DryRun(_))
            && self
                .phase
                .as_open()
                .is_some_and(|it| it.routes.exchange(message.exchange()).is_some())
        {
            self.discard(message, DiscardReason::AccessRefused, 1);
        }
    }

    /// # Errors
    /// Refuses properties that would outgrow a frame, which consumers could not receive.
    fn intercept(&self, message: &Message) -> Result<Message, Error> {
        let (config, now_ms) = (&self.cx.config, clock::to_wall_time(clock::now().0));
        let properties =
            config.interceptors.apply(parse_properties(message)?, &config.node_name, now_ms);
        if !Properties::fit_in_frame(&properties, config.frame_size) {
            return Err(Error::precondition(format!(
                "with the headers of the interceptors, the properties of the message exceed the \
                 frame size of {} bytes; use smaller headers",
                config.frame_size
            )));
        }
        Ok(message.with_encoded_properties(&properties))
    }

    fn publish_checked(
        &mut self,
        mut publish: Publish,
        message: &Message,
        remote_access: Option<&Access>,
        mode: &mut ConfirmMode,
    ) -> Result<(), Error> {
        let properties = parse_properties(message)?;
        let session = self.phase.session()?;
        let name = message.exchange();
        remote_access.unwrap_or(&session.access).check_exchange(Right::Write, name)?;
        let exchange = Arc::clone(session.publishable_exchange(name)?);
        self.select_exchange(name);
        self.check_user_id(&properties)?;
        let ttl = expiration(&properties)?;
        let extra_keys = Self::extra_routing_keys(&properties)?;
        let session @ VhostSession { vhost, state, .. } = self.phase.session()?;
        let access = remote_access.unwrap_or(&session.access);
        check_topic_permissions(access, &exchange, message, &extra_keys)?;
        publish.message = self.rewrite_reply_to(publish.channel, message.clone(), &properties)?;

        let options = delivery_options(&properties, ttl, mode.is_confirmed(&publish));
        if name.is_empty() && message.routing_key().starts_with(reply_to::ADDRESS_PREFIX) {
            if !matches!(mode, ConfirmMode::DryRun(_)) {
                self.send_direct_reply(&publish, mode);
            }
            return Ok(());
        }
        let content =
            MessageContent::new(&properties).published_on(self.cx.cluster.local.node, state);
        let (routed, found) = if extra_keys.is_empty() {
            self.routing.route(session, &exchange, &[message.routing_key()], &content)
        } else {
            let keys: Vec<&str> = routing_keys(message, &extra_keys).collect();
            self.routing.route(session, &exchange, &keys, &content)
        };
        check_complete(routed, name)?;
        let mut targets = found.to_vec();
        if routed.depends_only_on_keys
            && extra_keys.is_empty()
            && properties.headers.is_none()
            && !targets.is_empty()
        {
            self.routing.cache(message, &targets);
        }
        let key = message.routing_key();
        if publish.options.as_ref().is_some_and(|it| it.requires_queue)
            && (targets.is_empty() || !extra_keys.is_empty())
            && state.queue(vhost, key).is_none_or(|queue| queue.is_internal())
        {
            return Err(Error::not_found(format!("no queue '{key}' in vhost '{vhost}'")));
        }
        targets.extend(mqtt::addressed_session(state, access, message)?);
        if let Some(extra) = &publish.options {
            if !extra.alternative_keys.is_empty() {
                let keys: Vec<&str> = extra.alternative_keys.iter().map(String::as_str).collect();
                let (routed, found) = self.routing.route(session, &exchange, &keys, &content);
                check_complete(routed, name)?;
                let role = |id| state.queue_by_id(id).map(|queue| QueueRole::of(&queue.name));
                let subscribes =
                    |it: &&Target| role(it.id).is_some_and(|it| it != QueueRole::Ordinary);
                targets.extend(found.iter().filter(subscribes));
                Target::dedup(&mut targets);
            }
            let store = self.retained_store().filter(|_| extra.retain);
            targets.extend(store.map(|id| Target::new(id, true)));
            if extra.is_scheduled {
                targets = vec![session.schedule(name)?];
            }
            if extra.requires_route && targets.is_empty() {
                return Err(Error::precondition(format!(
                    "exchange '{name}' in vhost '{vhost}' routes '{key}' to no queue; add a binding"
                )));
            }
        }
        self.dispatch_routed(publish, &options, &targets, mode)
    }

    fn check_user_id(&self, properties: &Properties<'_>) -> Result<(), Error> {
        let Some(claimed) = properties.user_id else { return Ok(()) };
        let session = self.phase.session()?;
        let user = &*session.principal.name;
        let is_own = |name| session.principal.is_own_name(&session.state, name);
        if matches!(self.kind, Kind::InProcess { trusts_user_id: true })
            || str::from_utf8(claimed).is_ok_and(is_own)
            || session.access.user.tags.iter().any(|tag| tag == "impersonator")
        {
            return Ok(());
        }
        let detail =
            if claimed == user.as_bytes() { " of another authentication backend" } else { "" };
        Err(Error::precondition(format!(
            "user_id property set to '{}' but authenticated user was '{user}'{detail}",
            String::from_utf8_lossy(claimed)
        )))
    }

    /// The routing keys that `CC` and `BCC` add.
    pub(super) fn extra_routing_keys(properties: &Properties<'_>) -> Result<Vec<String>, Error> {
        if properties.headers.is_none() {
            return Ok(Vec::new());
        }
        let mut keys = Vec::new();
        for header in ["CC", "BCC"] {
            let recipients = properties.recipients(header).map_err(|kind| {
                Error::precondition(format!(
                    "invalid message: {{unacceptable_type_in_header,\"{header}\",{kind}}}"
                ))
            })?;
            keys.extend(recipients.iter().filter_map(|key| String::from_utf8(key.to_vec()).ok()));
        }
        Ok(keys)
    }

    /// Replaces `amq.rabbitmq.reply-to` in the `reply_to` property with the channel's reply
    /// address.
    fn rewrite_reply_to(
        &self,
        channel: ChannelId,
        message: Message,
        properties: &Properties<'_>,
    ) -> Result<Message, Error> {
        if properties.reply_to != Some(reply_to::PSEUDO_QUEUE_NAME.as_bytes()) {
            return Ok(message);
        }
        let Some(address) = self.consumers.reply_address(channel) else {
            return Err(Error::precondition("fast reply consumer does not exist"));
        };
        let reply_to = Some(address.as_bytes());
        Ok(message.with_properties(&Properties { reply_to, ..*properties }))
    }

    /// Whether a reply address belongs to the vhost of this connection.
    pub(super) fn may_reply_to(&self, address: &str) -> bool {
        let vhost = reply_to::parse_vhost_incarnation(address);
        self.phase.as_open().is_some_and(|session| vhost == Some(session.access.vhost_incarnation))
    }

    fn send_direct_reply(&mut self, publish: &Publish, mode: &mut ConfirmMode) {
        let message = cc_bcc::strip_bcc(publish.message.clone());
        let accepted = self.may_reply_to(message.routing_key())
            && self.cx.reply_to.send(&self.record.handle, &message);
        if !accepted && publish.mandatory {
            self.return_unroutable(publish);
        } else if !accepted {
            self.discard(&message, DiscardReason::DirectReply, 1);
        }
        self.confirm_unrouted(mode);
    }

    /// Refuses a publish that has waited in vain for the lease. Without confirms, only an error can
    /// tell the publisher.
    pub(super) fn refuse_outdated(&mut self, publish: &Publish) -> Result<(), Error> {
        publish.confirm.ok_or_else(|| self.outdated_error())?;
        parse_properties(&publish.message)?;
        self.discard(&publish.message, DiscardReason::NoMajority, 1);
        self.nack(publish, FlowReason::NoMajority.into());
        Ok(())
    }

    /// Records that the exchange of `message` has not passed on `count` copies.
    fn discard(&mut self, message: &Message, reason: DiscardReason, count: usize) {
        let (exchange, count) = (message.exchange(), count as u64);
        match &mut self.meters.flood {
            _ if count == 0 => return,
            Some(flood) if flood.reason == reason && *flood.exchange == *exchange => {
                return flood.count += count;
            }
            _ => self.meters.end_flood(&self.cx),
        }
        let Some(session) = self.phase.as_open() else { return };
        let (discards, origin) =
            (&self.cx.totals.discards, Origin::exchange(&session.vhost, exchange));
        let sample = discards.record_some(origin, reason, count, 1);
        if sample.is_empty() {
            let (vhost, exchange) = (Arc::clone(&session.vhost), exchange.into());
            self.meters.flood = Some(Flood { vhost, exchange, reason, count: 0 });
        } else {
            discards.list(sample, message, Some(self.publisher(session)));
        }
    }

    fn publisher(&self, session: &VhostSession) -> Publisher {
        Publisher {
            user: session.access.user.name.to_string(),
            user_backend: self.record.user_backend(),
            connection: self.record.name.clone(),
        }
    }

    /// Makes routing record the exchanges of the next message if its virtual host has a tap.
    #[inline]
    fn check_taps(&mut self) {
        let (taps, session) = (&self.cx.totals.taps, self.phase.as_open());
        self.routing.set_watched(session.is_some_and(|it| taps.is_watched(&it.vhost)));
    }

    #[inline]
    pub(super) fn offer_to_taps(&self, message: &Message, targets: &[Target]) {
        if let Some(exchanges) = self.routing.watched_exchanges()
            && let Some(session) = self.phase.as_open()
        {
            let queues: Vec<_> = targets.iter().map(|target| target.id).collect();
            let publisher = || Some(self.publisher(session));
            self.cx.totals.taps.observe(&session.vhost, exchanges, &queues, message, publisher);
        }
    }

    pub(crate) fn nack(&mut self, publish: &Publish, cause: FlowCause) {
        let (channel, Some(number)) = (publish.channel, publish.confirm) else { return };
        self.outbox.stage_event(Event::Nacked { channel, number, cause });
    }

    pub(super) fn outdated_error(&self) -> Error {
        Error::unavailable(format!(
            "node '{}' cannot confirm its bindings and policies with a majority of the cluster; use \
             another node or try again",
            self.cx.config.node_name
        ))
    }

    pub(crate) fn confirm_target(
        &self,
        mode: &mut ConfirmMode,
        targets: usize,
        requires_queue: bool,
    ) -> ConfirmTarget {
        let on_complete = match *mode {
            ConfirmMode::Disabled | ConfirmMode::DryRun(_) => return ConfirmTarget::None,
            ConfirmMode::Confirm { channel, number } => {
                if targets == 1 {
                    return ConfirmTarget::Confirm { channel, number, requires_queue };
                }
                OnComplete::Confirm { connection: Arc::clone(&self.record.handle), channel, number }
            }
            ConfirmMode::Transaction(ref mut receivers) => {
                let (sender, receiver) = oneshot::channel();
                receivers.push(receiver);
                OnComplete::Wake(sender)
            }
        };
        let count = u32::try_from(targets).unwrap_or(u32::MAX);
        ConfirmTarget::Fanout(FanoutConfirm::new(count, requires_queue, on_complete))
    }

    fn return_unroutable(&mut self, publish: &Publish) {
        self.meters.traffic.publishes().return_unroutable += 1;
        self.discard(&publish.message, DiscardReason::Returned, 1);
        self.outbox.stage_event(Event::Returned {
            channel: publish.channel,
            reply_code: 312,
            reply_text: "NO_ROUTE",
            message: cc_bcc::strip_bcc(publish.message.clone()),
        });
    }

    /// Immediately confirms a message that goes to no queue.
    fn confirm_unrouted(&mut self, mode: &mut ConfirmMode) {
        if let ConfirmMode::Confirm { channel, number } = *mode {
            self.outbox.stage_event(Event::ConfirmedUnrouted { channel, number });
        }
    }
}

/// Fails if routing has stopped early, so that some queues may be missing.
fn check_complete(routed: RouteResult, exchange: &str) -> Result<(), Error> {
    if routed.is_too_expensive() {
        return Err(Error::precondition(format!(
            "routing the message takes too many steps in exchange '{exchange}'; use fewer CC and \
             BCC keys or fewer wildcard bindings"
        )));
    }
    Ok(())
}

fn routing_keys<'a>(message: &'a Message, extra: &'a [String]) -> impl Iterator<Item = &'a str> {
    std::iter::once(message.routing_key()).chain(extra.iter().map(String::as_str))
}

fn check_topic_permissions(
    access: &Access,
    exchange: &ExchangeRoutes,
    message: &Message,
    extra_keys: &[String],
) -> Result<(), Refusal> {
    if exchange.kind != ExchangeKind::Topic || !access.has_topic_permissions() {
        return Ok(());
    }
    let mut keys = routing_keys(message, extra_keys);
    keys.try_for_each(|key| access.check_topic(Right::Write, &exchange.name, key))?;
    // With the header, a publisher of any protocol chooses among the topics that share a key.
    if access.is_mqtt_client() || message.header(TOPIC_HEADER).is_some() {
        access.check_mqtt_topic(Right::Write, &exchange.name, &message::mqtt::topic(message))?;
    }
    Ok(())
}

/// A shard that has stopped drops its confirms.
fn refusal_of<E>(outcome: Result<Option<FlowCause>, E>) -> Option<FlowCause> {
    outcome.unwrap_or_else(|_| Some(FlowReason::QueueUnavailable.into()))
}

fn parse_properties(message: &Message) -> Result<Properties<'_>, Error> {
    message.check_properties().map_err(|error| Error::new(code::SYNTAX_ERROR, error.to_string()))
}

fn expiration(properties: &Properties<'_>) -> Result<Option<Millis>, Error> {
    let Some(text) = properties.expiration else { return Ok(None) };
    parse_expiration(text).map(Some).map_err(|reason| {
        Error::precondition(format!(
            "invalid expiration '{}': {reason}",
            String::from_utf8_lossy(text)
        ))
    })
}

/// A confirm promises that a durable queue keeps the message, unless the publisher has waived that.
fn delivery_options(
    properties: &Properties<'_>,
    ttl: Option<Millis>,
    is_confirmed: bool,
) -> DeliveryOptions {
    let persistent =
        if is_confirmed { !properties.is_transient() } else { properties.is_persistent() };
    DeliveryOptions { persistent, priority: properties.priority, ttl, needs_room: false }
}
