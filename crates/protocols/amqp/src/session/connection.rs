//! Channel 0: handshake, authentication and resource alarms.

use amq_protocol::protocol::{AMQPClass, connection};
use amq_protocol::types::AMQPValue;
use amqp_codec::frame::FrameKind;
use amqp_codec::method;
use client_api::request::{Error, MethodFailure, Request, SaslCredentials};
use client_api::status::SaslMechanism;
use message::table;
use model::refusal::code;

use super::malformed::malformed_method;
use super::reply::PendingRequest;
use super::{Phase, Session, unexpected_frame, unknown_frame};
use crate::config::{MIN_CHANNEL_MAX, MIN_FRAME_MAX};
use crate::frames::Frames as _;

/// The client's identity and capabilities, from the handshake.
#[derive(Debug, Default)]
pub(super) struct ClientInfo {
    /// `client_properties` of `start-ok`. Kept encoded, because the parsed table can be a hundred
    /// times larger.
    pub(super) properties: Vec<u8>,
    /// The client accepts `basic.cancel` from the server.
    pub(super) supports_cancel_notify: bool,
    /// The client accepts `connection.blocked`.
    pub(super) supports_blocked: bool,
    /// The client expects `connection.close` when its login is refused.
    pub(super) supports_auth_failure_close: bool,
    pub(super) mechanism: Option<SaslMechanism>,
}

impl Session {
    /// Sends `connection.start` after a valid protocol header.
    pub(super) fn send_start(&mut self) {
        let mechanisms: Vec<&str> = self.config.mechanisms.iter().map(|sasl| sasl.name()).collect();
        let start = connection::Start {
            version_major: 0,
            version_minor: 9,
            server_properties: self.config.server_properties.clone(),
            mechanisms: mechanisms.join(" ").into(),
            locales: "en_US".into(),
        };
        self.send_connection_method(connection::AMQPMethod::Start(start));
        self.phase = Phase::Starting;
    }

    pub(super) fn send_connection_method(&mut self, method: connection::AMQPMethod) {
        self.core.outbox.write_method(0, &AMQPClass::Connection(method));
    }

    pub(super) fn on_connection_frame(
        &mut self,
        kind: FrameKind,
        payload: &[u8],
    ) -> Result<(), MethodFailure> {
        match kind {
            FrameKind::Heartbeat => Ok(()),
            FrameKind::Method => {
                if matches!(self.phase, Phase::Closing) {
                    // Ignore everything except `close` and `close-ok`, including malformed methods.
                    match method::ids(payload) {
                        // A client that closes at the same time does not answer our `close`.
                        Some((10, 50)) => self.send_close_ok(),
                        Some((10, 51)) => self.phase = Phase::Closed,
                        _ => {}
                    }
                    return Ok(());
                }
                let Some(ids) = method::ids(payload) else {
                    return Err(unknown_frame(kind, 0, payload));
                };
                let parsed =
                    method::parse(payload).map_err(|error| malformed_method(0, payload, &error))?;
                let result = match parsed {
                    AMQPClass::Connection(method) => self.on_connection_method(method),
                    _ => Err(self.unexpected_method()),
                };
                result.map_err(|error| MethodFailure { channel: 0, ids, error })
            }
            FrameKind::Header | FrameKind::Body if self.phase == Phase::Closing => Ok(()),
            FrameKind::Header | FrameKind::Body => Err(unexpected_frame(kind, 0, payload)),
        }
    }

    fn unexpected_method(&self) -> Error {
        let text = format!("unexpected method in connection state {}", self.phase.name());
        Error::new(code::CHANNEL_ERROR, text)
    }

    fn on_connection_method(&mut self, method: connection::AMQPMethod) -> Result<(), Error> {
        use connection::AMQPMethod as M;
        match (method, self.phase) {
            (M::StartOk(start_ok), Phase::Starting) => self.on_start_ok(start_ok)?,
            (M::TuneOk(tune_ok), Phase::Tuning) => self.on_tune_ok(&tune_ok)?,
            (M::Open(open), Phase::Opening) => {
                if let Some(error) = self.login_failure.take() {
                    self.refuse_for_now(&error, (10, 40));
                    return Ok(());
                }
                let vhost = String::from(open.virtual_host);
                self.core.vhost.clone_from(&vhost);
                self.core.requests.push(Request::Open { vhost });
                self.pending = Some(PendingRequest::Open);
            }
            (M::UpdateSecret(update), Phase::Running) => {
                let secret = update.new_secret.as_bytes().to_vec();
                self.core.requests.push(Request::UpdateSecret { secret });
                self.pending = Some(PendingRequest::UpdateSecret);
            }
            (M::Close(_), _) => self.on_connection_close(),
            _ => return Err(self.unexpected_method()),
        }
        Ok(())
    }

    fn on_start_ok(&mut self, start_ok: connection::StartOk) -> Result<(), Error> {
        let name = start_ok.mechanism.as_str();
        let sasl = self.config.mechanisms.iter().find(|sasl| sasl.name() == name);
        let Some(&sasl) = sasl else {
            let text = format!("unknown authentication mechanism '{name}'");
            return Err(Error::new(code::COMMAND_INVALID, text));
        };
        let has_capability =
            |name: &str| match start_ok.client_properties.inner().get("capabilities") {
                Some(AMQPValue::FieldTable(capabilities)) => {
                    matches!(capabilities.inner().get(name), Some(AMQPValue::Boolean(true)))
                }
                _ => false,
            };
        self.client.supports_cancel_notify = has_capability("consumer_cancel_notify");
        self.client.supports_blocked = has_capability("connection.blocked");
        self.client.supports_auth_failure_close = has_capability("authentication_failure_close");
        self.client.mechanism = Some(sasl);
        self.client.properties = table::encode(&start_ok.client_properties).split_off(4);
        let response = start_ok.response.as_bytes();
        let mechanism = match sasl {
            SaslMechanism::Plain => parse_plain(response),
            SaslMechanism::Amqplain => parse_amqplain(response),
            SaslMechanism::External => Some(SaslCredentials::External),
            SaslMechanism::Anonymous => Some(SaslCredentials::Anonymous),
        };
        let Some(mechanism) = mechanism else {
            self.refuse_login(&Error::access_refused(format!(
                "Login was refused using authentication mechanism {}. The response is malformed.",
                sasl.name()
            )));
            return Ok(());
        };
        let client_properties = start_ok.client_properties;
        self.core.requests.push(Request::Authenticate {
            mechanism,
            client_properties,
            vhost: None,
        });
        self.pending = Some(PendingRequest::Authenticate);
        Ok(())
    }

    pub(super) fn on_authenticated(&mut self, user: String) {
        self.core.user = user;
        self.frame_max_in = self.config.limits.frame_size;
        self.send_tune();
    }

    pub(super) fn send_tune(&mut self) {
        self.send_connection_method(connection::AMQPMethod::Tune(connection::Tune {
            channel_max: self.config.channel_max,
            frame_max: self.config.limits.frame_size,
            heartbeat: self.config.heartbeat,
        }));
        self.phase = Phase::Tuning;
    }

    /// Closes with 403 if the client supports `authentication_failure_close`, and silently
    /// otherwise.
    pub(super) fn refuse_login(&mut self, error: &Error) {
        let reason = format!("login refused: {}", error.text);
        if self.client.supports_auth_failure_close {
            self.core.close_reason = Some(reason);
            self.close_connection(error, (0, 0));
        } else {
            self.linger(reason);
        }
    }

    fn on_tune_ok(&mut self, tune_ok: &connection::TuneOk) -> Result<(), Error> {
        let config = &self.config;
        check_negotiated("frame_max", tune_ok.frame_max, MIN_FRAME_MAX, config.limits.frame_size)?;
        let (client, server) = (tune_ok.channel_max.into(), config.channel_max.into());
        check_negotiated("channel_max", client, MIN_CHANNEL_MAX.into(), server)?;
        self.frame_max_in = tune_ok.frame_max;
        self.frame_max_out = tune_ok.frame_max;
        self.channel_max = tune_ok.channel_max;
        self.heartbeat = tune_ok.heartbeat;
        let interval_ms = u64::from(tune_ok.heartbeat) * 1000;
        self.core.timers.set_heartbeats(interval_ms, 2 * interval_ms);
        self.phase = Phase::Opening;
        Ok(())
    }

    pub(super) fn on_opened(&mut self) {
        self.send_connection_method(connection::AMQPMethod::OpenOk(connection::OpenOk {}));
        self.phase = Phase::Running;
        self.core.timers.end_handshake();
    }

    /// Sends `connection.blocked`, or `connection.unblocked` if there is no reason.
    pub(super) fn notify_blocked(&mut self, reason: Option<&str>) {
        if !self.client.supports_blocked {
            return;
        }
        self.send_connection_method(match reason {
            Some(reason) => {
                let reason = reason.split_at(reason.floor_char_boundary(255)).0.into();
                connection::AMQPMethod::Blocked(connection::Blocked { reason })
            }
            None => connection::AMQPMethod::Unblocked(connection::Unblocked {}),
        });
    }
}

/// Checks that the client has not raised a limit. 0 (unlimited) is higher than any other value.
fn check_negotiated(field: &str, client: u32, min: u32, server: u32) -> Result<(), Error> {
    let (relation, bound, allowed) = if client != 0 && client < min {
        ("lower", "minimum", min)
    } else if server != 0 && (client == 0 || client > server) {
        ("higher", "maximum", server)
    } else {
        return Ok(());
    };
    let detail = if field == "channel_max" && client == 0 { " (no limit)" } else { "" };
    Err(Error::not_allowed(format!(
        "negotiated {field} = {client}{detail} is {relation} than the {bound} allowed value ({allowed})"
    )))
}

/// Parses `[authorization ID] NUL user NUL password`.
fn parse_plain(response: &[u8]) -> Option<SaslCredentials> {
    let mut parts = response.splitn(3, |&byte| byte == 0);
    let (_, user, password) = (parts.next()?, parts.next()?, parts.next()?);
    let user = String::from_utf8(user.to_vec()).ok()?;
    Some(SaslCredentials::Password { name: "PLAIN", user, password: password.to_vec() })
}

/// Parses a field table that has no length prefix.
fn parse_amqplain(response: &[u8]) -> Option<SaslCredentials> {
    let table = table::parse(response).ok()?;
    let text = |name: &str| match table.inner().get(name)? {
        AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice().to_vec()),
        _ => None,
    };
    let user = String::from_utf8(text("LOGIN")?).ok()?;
    Some(SaslCredentials::Password { name: "AMQPLAIN", user, password: text("PASSWORD")? })
}
