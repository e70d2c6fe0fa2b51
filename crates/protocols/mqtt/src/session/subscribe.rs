//! `SUBSCRIBE` and `UNSUBSCRIBE`, and the queues that subscriptions need.

use std::num::{NonZeroU16, NonZeroU32};

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::mqtt::{SessionExpiry, StoredSubscription};
use client_api::request::{Binding, Consume, Error, Flow, MethodFailure, QueueDeclare, Request};
use connection_driver::protocol::CHANNEL;
use message::table;
use model::mqtt::SHARE_PREFIX;
use model::refusal::code;
use rmqtt_codec::v5::{
    self, Packet, QoS, RetainHandling, SubscribeAckReason, SubscriptionOptions,
    UnsubscribeAckReason,
};

use super::{Action, Session};
use crate::packet::{self, Failure, Version};
use crate::subscription::{Source, Subscription};

/// The part of a prefetch count that is for messages with QoS 0, which the session itself
/// acknowledges. Other messages may take it up, and then wait for the window.
const QOS_0_PREFETCH: u16 = 256;

impl Session {
    pub(super) fn on_subscribe(&mut self, subscribe: v5::Subscribe) -> Result<(), Failure> {
        packet::check_strings(&subscribe.user_properties, [])?;
        for (filter, mut options) in subscribe.topic_filters {
            check_syntax(&filter)?;
            if options.no_local && filter.starts_with(SHARE_PREFIX) {
                return Err(Failure::protocol_error("a shared subscription cannot have No Local"));
            }
            options.no_local |= self.client.is_bridge && !filter.starts_with(SHARE_PREFIX);
            options.retain_as_published |= self.client.is_bridge;
            self.actions.push_back(Action::Subscribe(filter.to_string(), options, subscribe.id));
        }
        self.actions.push_back(Action::SubscribeAck(subscribe.packet_id));
        Ok(())
    }

    /// Plans the subscription to one filter.
    pub(super) fn subscribe(
        &mut self,
        filter: String,
        options: SubscriptionOptions,
        id: Option<NonZeroU32>,
    ) {
        let Some(subscription) = Subscription::new(&filter, options, id, &self.client.id) else {
            return self.reason_codes.push(SubscribeAckReason::TopicFilterInvalid.into());
        };
        let is_served = |source: &Source| self.consumers.iter().any(|it| it.source == *source);
        let source = &subscription.source;
        let is_at_limit = self.core.limits.consumers.is_some_and(|max| self.consumers.len() >= max);
        if !self.subscriptions.has_room_for(&filter) || (is_at_limit && !is_served(source)) {
            return self.reason_codes.push(SubscribeAckReason::QuotaExceeded.into());
        }
        // A membership in a shared subscription lasts as long as the session's own queue.
        let own = &Source::Own(1);
        let mut actions = Vec::new();
        if !is_served(own) {
            actions.push(Action::Declare(own.clone()));
            actions.push(self.consume_action(own.clone(), None));
        }
        let joins_group = own != source && !is_served(source);
        let binding = &subscription.bindings[0];
        if joins_group {
            actions.push(Action::TryBind(Box::new(binding.clone())));
            actions.push(Action::Declare(source.clone()));
        }
        actions.push(Action::call(Request::Bind(self.to_request(binding))));
        // Only the binding shows that the user may read the topics of the group.
        actions.extend(
            joins_group
                .then(|| self.consume_action(source.clone(), Some(subscription.options.qos))),
        );
        let replaced = self.subscriptions.get(&filter).into_iter().flat_map(|old| &old.bindings);
        let replaced = replaced.filter(|old| !is_same_binding(old, binding));
        actions.extend(replaced.map(|old| Action::call(Request::Unbind(self.to_request(old)))));
        actions.push(Action::Subscribed(filter, Box::new(subscription)));
        self.run_first(actions);
    }

    pub(super) fn on_subscribed(&mut self, filter: String, subscription: Subscription) {
        let wants_retained = match subscription.options.retain_handling {
            RetainHandling::AtSubscribe => true,
            RetainHandling::AtSubscribeNew => self.subscriptions.get(&filter).is_none(),
            RetainHandling::NoAtSubscribe => false,
        };
        if wants_retained && matches!(subscription.source, Source::Own(_)) {
            self.backlog.request_retained(filter.clone());
        }
        self.reason_codes.push(subscription.options.qos.into());
        self.subscriptions.insert(filter, subscription);
    }

    pub(super) fn write_subscribe_ack(&mut self, packet_id: NonZeroU16) {
        let codes = std::mem::take(&mut self.reason_codes).into_iter();
        let status = codes.filter_map(|code| code.try_into().ok()).collect();
        self.write(Packet::SubscribeAck(v5::SubscribeAck {
            packet_id,
            properties: Vec::new(),
            reason_string: None,
            status,
        }));
    }

    pub(super) fn on_unsubscribe(&mut self, unsubscribe: v5::Unsubscribe) -> Result<(), Failure> {
        packet::check_strings(&unsubscribe.user_properties, [])?;
        for filter in unsubscribe.topic_filters {
            check_syntax(&filter)?;
            self.actions.push_back(Action::Unsubscribe(filter.to_string()));
        }
        self.actions.push_back(Action::UnsubscribeAck(unsubscribe.packet_id));
        Ok(())
    }

    /// Plans the end of the subscription to one filter.
    pub(super) fn unsubscribe(&mut self, filter: String) {
        let Some(subscription) = self.subscriptions.get(&filter) else {
            return self.reason_codes.push(UnsubscribeAckReason::NoSubscriptionExisted.into());
        };
        let is_shared = matches!(subscription.source, Source::Shared(_));
        let consumers =
            self.consumers.iter().filter(|it| is_shared && it.source == subscription.source);
        let mut actions: Vec<Action> = consumers.map(|it| Action::Cancel(it.status.id)).collect();
        actions.extend(
            subscription
                .bindings
                .iter()
                .map(|it| Action::call(Request::Unbind(self.to_request(it)))),
        );
        actions.push(Action::Unsubscribed(filter));
        self.run_first(actions);
    }

    pub(super) fn on_unsubscribed(&mut self, filter: &str) {
        self.subscriptions.remove(filter);
        self.backlog.cancel_retained(filter);
        self.backlog.checked = None;
        self.reason_codes.push(UnsubscribeAckReason::Success.into());
    }

    pub(super) fn write_unsubscribe_ack(&mut self, packet_id: NonZeroU16) {
        let codes = std::mem::take(&mut self.reason_codes).into_iter();
        let status = codes.filter_map(|code| code.try_into().ok()).collect();
        self.write(Packet::UnsubscribeAck(v5::UnsubscribeAck {
            packet_id,
            properties: Vec::new(),
            reason_string: None,
            status,
        }));
    }

    /// Drops the remaining actions of the current filter.
    pub(super) fn on_filter_refused(&mut self, failed: &Action, error: &Error) {
        let is_end =
            |action: &Action| matches!(action, Action::Subscribed(..) | Action::Unsubscribed(_));
        let end = self
            .actions
            .iter()
            .position(is_end)
            .and_then(|index| self.actions.drain(..=index).next_back());
        // Only a refusal of a new subscription is sure to have changed nothing. After any other, the
        // client reconnects and learns what is stored.
        let is_definite = matches!(error.code, code::ACCESS_REFUSED..=code::PRECONDITION_FAILED);
        let Some(Action::Subscribed(filter, subscription)) = end.filter(|_| is_definite) else {
            return self.fail(&error.into());
        };
        if self.subscriptions.get(&filter).is_none()
            && matches!(failed, Action::Consume { source: Source::Shared(_), .. })
        {
            self.actions.push_front(Action::call(Request::Unbind(
                self.to_request(&subscription.bindings[0]),
            )));
        }
        let is_unauthorized = error.code == code::ACCESS_REFUSED;
        self.reason_codes.push(match error.code {
            code::ACCESS_REFUSED => SubscribeAckReason::NotAuthorized.into(),
            code::PRECONDITION_FAILED => SubscribeAckReason::QuotaExceeded.into(),
            _ => SubscribeAckReason::UnspecifiedError.into(),
        });
        let failure = MethodFailure { channel: CHANNEL, ids: (0, 0), error: error.clone() };
        // MQTT 3.1 cannot refuse a subscription.
        if (is_unauthorized && self.config.disconnect_on_unauthorized)
            || self.version == Version::V3_1
        {
            self.actions.push_back(Action::Close(error.into()));
        } else {
            self.core.channel_failures.push(failure);
        }
    }

    pub(super) fn to_request(&self, binding: &StoredSubscription) -> Binding {
        let StoredSubscription { queue: destination, binding_key: routing_key, arguments } =
            binding.clone();
        let source = self.config.exchange.clone();
        Binding { channel: CHANNEL, source, destination, to_queue: true, routing_key, arguments }
    }

    pub(super) fn declaration(&self, source: &Source) -> Request {
        // A group must not depend on the node of its first member. It is deleted with its last one,
        // and expires only if it never gets any.
        let (expiry, is_quorum) = match source {
            Source::Shared(_) => (self.config.max_session_expiry, Some(true)),
            Source::Own(_) => (self.client.expiry, self.config.uses_quorum_queues),
        };
        let durable = expiry != SessionExpiry::AT_CLOSE;
        let mut arguments = FieldTable::default();
        if let Some(is_quorum) = is_quorum.filter(|_| durable) {
            client_api::mqtt::set_queue_type(&mut arguments, is_quorum);
        }
        if let Some(ms) = expiry.queue_expiry().filter(|_| durable) {
            arguments.insert("x-expires".into(), AMQPValue::LongLongInt(ms.cast_signed()));
        }
        let queue = source.queue_name(&self.client.id);
        Request::QueueDeclare(QueueDeclare {
            channel: CHANNEL,
            queue,
            durable,
            exclusive: !durable,
            arguments,
            ..QueueDeclare::default()
        })
    }

    /// `qos` is that of a shared subscription.
    pub(super) fn consume_action(&self, source: Source, qos: Option<QoS>) -> Action {
        let prefetch = match (&source, qos) {
            (Source::Own(0), _) => 0,
            (Source::Own(_), _) => self.window.limit.saturating_add(QOS_0_PREFETCH),
            (_, Some(QoS::AtMostOnce)) => QOS_0_PREFETCH,
            _ => self.window.limit,
        };
        Action::Consume { source, prefetch }
    }

    pub(super) fn consume_request(&self, source: &Source, prefetch: u16) -> Request {
        Request::Consume(Consume {
            channel: CHANNEL,
            queue: source.queue_name(&self.client.id),
            tag: self.consumer_tag(),
            no_ack: *source == Source::Own(0),
            exclusive: false,
            arguments: FieldTable::default(),
            flow: Flow::Prefetch(prefetch),
        })
    }

    pub(super) fn consumer_tag(&self) -> String {
        format!("mqtt-{}", self.client.id)
    }
}

/// A filter that is only too long, or has an invalid group, is refused by its reason code instead.
fn check_syntax(filter: &str) -> Result<(), Failure> {
    if model::mqtt::is_valid_filter(filter) {
        Ok(())
    } else {
        Err(Failure::malformed("a topic filter is invalid"))
    }
}

/// Compares as the broker does, for which the width of an integer does not matter.
fn is_same_binding(a: &StoredSubscription, b: &StoredSubscription) -> bool {
    fn is_same_table(a: &[u8], b: &[u8]) -> bool {
        table::entries(a).count() == table::entries(b).count()
            && table::entries(a).zip(table::entries(b)).all(|((name, a), (other, b))| {
                name == other
                    && if (a.tag, b.tag) == (b'F', b'F') {
                        is_same_table(a.bytes, b.bytes)
                    } else {
                        a == b || (a.as_integer().is_some() && a.as_integer() == b.as_integer())
                    }
            })
    }
    (&a.queue, &a.binding_key) == (&b.queue, &b.binding_key)
        && is_same_table(&table::encode(&a.arguments)[4..], &table::encode(&b.arguments)[4..])
}
