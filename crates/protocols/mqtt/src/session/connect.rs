//! The start and the end of a connection.

use bytes::Bytes;
use client_api::mqtt::{CloseSession, OpenSession, SessionExpiry, StoredSession, Will};
use client_api::request::{Error, Request};
use connection_driver::protocol::{CHANNEL, Phase};
use model::mqtt::MAX_CLIENT_ID_BYTES;
use model::refusal::{RefusalKind, code};
use rmqtt_codec::types;
use rmqtt_codec::v5::{self, ConnectAckReason as Refusal, DisconnectReasonCode, Packet};

use super::publish::{MAX_TOPIC_ALIAS, RECEIVE_MAXIMUM};
use super::state::Saving;
use super::{Action, Session};
use crate::message;
use crate::packet::{self, Failure, Version};
use crate::subscription::{Source, Subscription};
use crate::window::Stage;

impl Session {
    pub(super) fn on_connect(&mut self, mut connect: v5::Connect) -> Result<(), Failure> {
        self.client.max_packet_size =
            connect.max_packet_size.map_or(usize::MAX, |it| it.get() as usize);
        packet::check_strings(
            &connect.user_properties,
            [&connect.client_id].into_iter().chain(&connect.username).map(|it| &**it),
        )?;
        if connect.auth_method.is_some() {
            return Err(Failure::new(
                Refusal::BadAuthenticationMethod,
                "enhanced authentication is not supported",
            ));
        }
        if connect.auth_data.is_some() {
            return Err(Failure::protocol_error("authentication data is given without a method"));
        }
        let is_assigned = connect.client_id.is_empty();
        if connect.client_id.len() > MAX_CLIENT_ID_BYTES
            || (is_assigned && self.version == Version::V3_1)
        {
            let text = format!("the client ID must have 1 to {MAX_CLIENT_ID_BYTES} bytes");
            return Err(Failure::new(Refusal::ClientIdentifierNotValid, text));
        }
        let client_id =
            if is_assigned { self.core.generate_name("") } else { connect.client_id.to_string() };
        let will = connect
            .last_will
            .take()
            .map(|will| self.to_will(will, connect.keep_alive))
            .transpose()?;
        let name = connect.username.as_deref();
        let qualified =
            name.and_then(|name| name.rsplit_once(':')).filter(|_| self.config.vhost_in_user_name);
        let (vhost, user) =
            qualified.map_or((&*self.config.vhost, name), |(vhost, user)| (vhost, Some(user)));
        let mechanism = self.config.implicit_login.credentials(user, connect.password.as_deref());
        let mechanism =
            mechanism.map_err(|reason| Failure::new(Refusal::BadUserNameOrPassword, reason))?;
        let expiry =
            SessionExpiry(connect.session_expiry_interval_secs).min(self.config.max_session_expiry);
        self.core.vhost = vhost.to_owned();
        self.core.client_id = Some(client_id.clone());
        self.client.id.clone_from(&client_id);
        (self.client.mechanism, self.client.keep_alive, self.client.expiry) =
            (mechanism.mechanism(), connect.keep_alive, expiry);
        self.client.may_hold_old_ids = !connect.clean_start;
        self.client.max_topic_alias = connect.topic_alias_max.min(MAX_TOPIC_ALIAS);
        self.window.limit =
            connect.receive_max.map_or(u16::MAX, u16::from).min(self.config.prefetch);
        let ack = v5::ConnectAck {
            session_expiry_interval_secs: Some(expiry.0),
            max_packet_size: self
                .core
                .limits
                .message_size
                .min(packet::MAX_LENGTH as u64)
                .try_into()
                .ok(),
            assigned_client_id: is_assigned.then(|| client_id.as_str().into()),
            topic_alias_max: MAX_TOPIC_ALIAS,
            receive_max: RECEIVE_MAXIMUM,
            ..v5::ConnectAck::default()
        };
        // From here on, the client waits for the broker.
        self.core.timers.end_handshake();
        let open = OpenSession { client_id, clean_start: connect.clean_start, expiry, will };
        self.actions.extend([
            Action::call(Request::Authenticate {
                mechanism,
                client_properties: self.client_properties(),
                vhost: Some(self.core.vhost.clone()),
            }),
            Action::call(Request::Open { vhost: self.core.vhost.clone() }),
            Action::call(Request::ChannelOpen { channel: CHANNEL }),
            Action::call(Request::OpenSession(Box::new(open))),
            Action::Accept(Box::new(ack)),
        ]);
        Ok(())
    }

    fn to_will(&self, will: v5::LastWill, keep_alive_secs: u16) -> Result<Will, Failure> {
        let properties = v5::PublishProperties {
            correlation_data: will.correlation_data,
            message_expiry_interval: will.message_expiry_interval,
            content_type: will.content_type,
            user_properties: will.user_properties,
            is_utf8_payload: will.is_utf8_payload.unwrap_or(false),
            response_topic: will.response_topic,
            ..v5::PublishProperties::default()
        };
        let v5::LastWill { qos, retain, topic, message: payload, .. } = will;
        let packet = types::Publish {
            dup: false,
            retain,
            qos,
            topic,
            packet_id: None,
            payload,
            properties: Some(properties),
        };
        let publish = message::to_publish(&packet, &self.config.exchange, None, None, &self.core)?;
        Ok(Will { publish, delay_secs: will.will_delay_interval_sec.unwrap_or(0), keep_alive_secs })
    }

    pub(super) fn on_connect_refused(&mut self, error: &Error) {
        let reason = match (error.code, error.kind) {
            (code::ACCESS_REFUSED, _) if self.core.user.is_empty() => {
                Refusal::BadUserNameOrPassword
            }
            (_, RefusalKind::LimitReached) => Refusal::QuotaExceeded,
            (code::NOT_ALLOWED, RefusalKind::NotFound) => Refusal::BadUserNameOrPassword,
            (code::ACCESS_REFUSED | code::NOT_ALLOWED, _) => Refusal::NotAuthorized,
            // In particular, a session whose queue is unreachable is not replaced by an empty one.
            _ => Refusal::ServerUnavailable,
        };
        self.fail(&Failure::new(reason, &error.text));
    }

    /// Resumes the stored session, or starts one.
    pub(super) fn on_session_opened(&mut self, stored: StoredSession) {
        let StoredSession { has_queues, subscriptions, state, can_save, has_old_will } = stored;
        let is_present = has_queues.contains(&true);
        if let Some(Action::Accept(ack)) = self.actions.front_mut() {
            ack.session_present = is_present;
        }
        self.window.derives_ids = is_present || self.client.expiry != SessionExpiry::AT_CLOSE;
        if self.window.derives_ids {
            // The client may still know IDs of a connection that has handed over nothing.
            self.window.last_id =
                self.core.next_random().to_le_bytes().map(u16::from)[0] << 6 | 0xc000;
        }
        self.publishes.has_tags = can_save;
        let mut actions = Vec::new();
        if !has_queues[1] && self.client.expiry != SessionExpiry::AT_CLOSE {
            // The queue is the record of the session, even without subscriptions.
            actions.push(Action::Declare(Source::Own(1)));
            actions.push(self.consume_action(Source::Own(1), None));
        }
        actions.extend(
            (0..2)
                .filter(|index| has_queues[*index])
                .map(|index| self.consume_action(Source::Own(index), None)),
        );
        for (filter, mut subscription) in subscriptions
            .into_iter()
            .filter_map(|it| Subscription::load(it, &self.client.id))
            .collect::<Vec<_>>()
        {
            if let Some(mut other) = self.subscriptions.remove(&filter) {
                if other.options.qos > subscription.options.qos {
                    std::mem::swap(&mut other, &mut subscription);
                }
                subscription.bindings.append(&mut other.bindings);
            } else if matches!(subscription.source, Source::Shared(_)) {
                actions.push(
                    self.consume_action(
                        subscription.source.clone(),
                        Some(subscription.options.qos),
                    ),
                );
            }
            self.subscriptions.insert(filter, subscription);
        }
        actions.extend(has_old_will.then(|| Action::call(Request::AcceptSession)));
        self.run_first(actions);
        // The `CONNACK` of MQTT 3.1 cannot tell the client that its session is new.
        let has_ids = is_present || (self.client.may_hold_old_ids && self.version == Version::V3_1);
        self.client.may_hold_old_ids &= !has_ids;
        self.load_state(state, has_ids && self.window.derives_ids);
    }

    pub(super) fn accept(&mut self, ack: Box<v5::ConnectAck>) {
        if !self.try_write(Packet::ConnectAck(ack)) {
            return self.fail(&Failure::new(
                Refusal::PacketTooLarge,
                "the client's Maximum Packet Size is too small for CONNACK",
            ));
        }
        (self.phase, self.client.has_session) = (Phase::Running, true);
        if self.publishes.has_tags && self.window.derives_ids {
            // The previous connection may have handed over tokens that it has not stored.
            let has_tokens = !self.publishes.tokens.is_empty();
            self.saving = if has_tokens { Saving::DueWithTokens } else { Saving::Done };
        }
        self.core.timers.set_heartbeats(0, u64::from(self.client.keep_alive) * 1500);
        let released = self.window.inherited.iter().filter(|(_, it)| it.stage == Stage::Released);
        for id in released.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.write(Packet::PublishRelease(packet::release(id, true)));
        }
    }

    pub(super) fn on_disconnect(&mut self, disconnect: &v5::Disconnect) -> Result<(), Failure> {
        if let Some(seconds) = disconnect.session_expiry_interval_secs {
            if seconds > 0 && self.client.expiry == SessionExpiry::AT_CLOSE {
                return Err(Failure::protocol_error(
                    "a session that ends with its connection cannot be extended",
                ));
            }
            self.client.expiry = SessionExpiry(seconds).min(self.config.max_session_expiry);
        }
        self.client.publishes_will =
            disconnect.reason_code != DisconnectReasonCode::NormalDisconnection;
        self.release_channel();
        Ok(())
    }

    pub(super) fn close_session(&mut self) {
        if !std::mem::take(&mut self.client.has_session) {
            return;
        }
        let (publish_will, expiry) = (self.client.publishes_will, self.client.expiry);
        let state =
            if expiry == SessionExpiry::AT_CLOSE { Bytes::new() } else { self.encode_state() };
        self.core.requests.push(Request::CloseSession(CloseSession {
            publish_will,
            expiry,
            state,
        }));
    }
}
