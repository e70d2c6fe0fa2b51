//! The protocol headers, SASL and `open`.

use amq_protocol_types::{AMQPValue, FieldTable};
use amqp10_codec::convert::field;
use amqp10_codec::frame::{AMQP_HEADER, Layer, SASL_HEADER};
use amqp10_codec::value::{Value, code};
use client_api::request::{Reply, Request, SaslCredentials};
use client_api::status::SaslMechanism;
use connection_driver::protocol::Protocol as _;
use fe2o3_amqp_types::definitions::{AmqpError, MIN_MAX_FRAME_SIZE};
use fe2o3_amqp_types::performatives::Open;
use fe2o3_amqp_types::primitives::Symbol;
use fe2o3_amqp_types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use model::refusal::code::ACCESS_REFUSED;
use serde::Serialize;

use super::{Connection, Stage};
use crate::context::{Pending, encode};
use crate::failure::Failure;
use crate::management::entries_of;
use crate::{PROTOCOL, terminus};

const CAPABILITIES: [&str; 3] = ["LINK_PAIR_V1_0", "ANONYMOUS-RELAY", "DELAYED_DELIVERY"];
const MIN_HEARTBEAT_MS: u64 = 100;

impl Connection {
    fn send_sasl(&mut self, frame: &impl Serialize) {
        self.cx.send_with(Layer::Sasl, 0, |out| out.extend(encode(frame)));
    }

    pub(super) fn on_header(&mut self, header: [u8; 8]) {
        let is_first = self.stage == Stage::SaslHeader;
        let expected = if is_first { SASL_HEADER } else { AMQP_HEADER };
        self.cx.core.outbox.write_frame(&expected);
        if header != expected {
            self.close_now(
                "the client does not log in with SASL; give it a user name and a password",
            );
        } else if is_first {
            let names = self.config.mechanisms.iter().map(|it| Symbol::from(it.name()));
            self.send_sasl(&SaslMechanisms { sasl_server_mechanisms: names.collect() });
            self.stage = Stage::SaslInit;
        } else {
            self.stage = Stage::Open;
        }
    }

    pub(super) fn on_sasl_init(&mut self, init: &SaslInit) -> Result<(), Failure> {
        let offered = self.config.mechanisms.iter().find(|it| it.name() == init.mechanism.as_str());
        let mechanism = offered.and_then(|mechanism| match mechanism {
            SaslMechanism::Plain => parse_plain(init.initial_response.as_ref()?),
            SaslMechanism::External => Some(SaslCredentials::External),
            SaslMechanism::Anonymous => Some(SaslCredentials::Anonymous),
            SaslMechanism::Amqplain => None,
        });
        let Some(mechanism) = mechanism else {
            self.send_sasl(&SaslOutcome { code: SaslCode::Auth, additional_data: None });
            let text = format!(
                "login refused: the mechanism {:.32} is not offered, or its response is invalid; see \
                 auth.mechanisms and auth.anonymous_user",
                init.mechanism.as_str()
            );
            return Err(Failure::connection(AmqpError::UnauthorizedAccess, text));
        };
        self.mechanism = mechanism.mechanism();
        let login = Request::Authenticate {
            mechanism,
            client_properties: FieldTable::default(),
            vhost: None,
        };
        self.cx.call(login, Pending::Login);
        Ok(())
    }

    pub(super) fn on_login(&mut self, reply: Reply) {
        let code = match reply {
            _ if self.stage == Stage::Closed => return,
            Reply::Authenticated { user } => {
                (self.cx.core.user, self.stage) = (user, Stage::AmqpHeader);
                SaslCode::Ok
            }
            Reply::Refused(error) => {
                self.close_now(&error.text);
                if error.code == ACCESS_REFUSED { SaslCode::Auth } else { SaslCode::SysTemp }
            }
            _ => return,
        };
        self.send_sasl(&SaslOutcome { code, additional_data: None });
    }

    /// `encoded` is the same `open`.
    pub(super) fn on_open(&mut self, open: &Open, encoded: Value<'_>) -> Result<(), Failure> {
        let [.., properties] = encoded.described_fields::<10>();
        self.cx.peer_frame_size = open.max_frame_size.0 as usize;
        if self.cx.peer_frame_size < MIN_MAX_FRAME_SIZE {
            let text = format!("max-frame-size must be at least {MIN_MAX_FRAME_SIZE}");
            return Err(Failure::connection(AmqpError::InvalidField, text));
        }
        // The connection keeps the properties, so they get the limit that they have in AMQP 0.9.1.
        let limit = self.config.limits.initial_frame_size as usize;
        if properties.raw().len() + open.container_id.len() > limit {
            let text = format!("the container ID and the properties of open exceed {limit} bytes");
            return Err(Failure::connection(AmqpError::ResourceLimitExceeded, text));
        }
        self.client_properties = terminus::to_table(properties);
        self.client_properties.insert(
            "container_id".into(),
            AMQPValue::LongString(open.container_id.as_str().into()),
        );
        let vhost = open
            .hostname
            .as_deref()
            .and_then(|name| name.strip_prefix("vhost:"))
            .unwrap_or(&self.config.vhost);
        vhost
            .get(..vhost.floor_char_boundary(1024))
            .unwrap_or_default()
            .clone_into(&mut self.cx.core.vhost);
        let send_interval = open
            .idle_time_out
            .filter(|it| *it > 0)
            .map_or(0, |it| MIN_HEARTBEAT_MS.max(u64::from(it) / 2));
        self.cx.core.timers.set_heartbeats(send_interval, u64::from(self.config.heartbeat) * 2000);
        self.send_open();
        let client_properties = self.client_properties.clone();
        self.cx.core.requests.push(Request::Identify { protocol: PROTOCOL, client_properties });
        self.cx.call(Request::Open { vhost: self.cx.core.vhost.clone() }, Pending::Open);
        Ok(())
    }

    pub(super) fn send_open(&mut self) {
        let mut properties = Vec::new();
        field::write_map(&mut properties, &entries_of(&self.config.properties), code::SYMBOL);
        let node = self.config.properties.inner().get("node").and_then(AMQPValue::as_long_string);
        let open = Open {
            container_id: node.map_or_default(ToString::to_string),
            hostname: None,
            max_frame_size: self.config.limits.frame_size.into(),
            channel_max: self.max_channel().into(),
            // A quarter of the time that is enforced, because some clients use all of it.
            idle_time_out: Some(u32::from(self.config.heartbeat) * 500).filter(|it| *it > 0),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: Some(CAPABILITIES.into_iter().map(Symbol::from).collect()),
            desired_capabilities: None,
            properties: serde_amqp::from_slice(&properties).ok(),
        };
        self.cx.send(0, &open);
        self.stage = Stage::Admission;
    }

    pub(super) fn on_admitted(&mut self) {
        if self.stage == Stage::Admission {
            self.cx.core.timers.end_handshake();
            self.stage = Stage::Running;
        }
    }

    /// The broker's number of a session is one higher, and must fit in 16 bits too.
    pub(super) fn max_channel(&self) -> u16 {
        self.config.max_sessions.checked_sub(1).unwrap_or(u16::MAX - 1)
    }
}

/// The response is an identity to act for, a user and a password, separated by NUL.
fn parse_plain(response: &[u8]) -> Option<SaslCredentials> {
    let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
    let user = String::from_utf8(parts.next()?.to_vec()).ok()?;
    Some(SaslCredentials::Password { name: "PLAIN", user, password: parts.next()?.to_vec() })
}
