//! Connects the client listeners to the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use admin_api::version::{PRODUCT_VERSION, RABBITMQ_VERSION};
use amq_protocol_types::AMQPValue;
use amqp::config::{SessionConfig, server_properties};
use client_api::mailbox::Mailbox;
use client_api::mqtt::SessionExpiry;
use client_api::session::BoxFuture;
use client_api::status::{ClientProtocol, SaslMechanism};
use config::transport::ClientListener;
use config::{Config, Limits};
use connection_driver::driver::{Alternative, CloseSummary, Connection};
use connection_driver::listener::{ConnectionHandler, PeerInfo};
use connection_driver::login::ImplicitLogin;
use connection_driver::protocol;
use connection_driver::session::Session;
use connection_driver::websocket::WebSocketConfig;
use gateway::{ClientEndpoint, Gateway};
use metadata::objects::queue::QueueKind;
use model::version::V2;
use parking_lot::Mutex;
use queue_shard::connection_handle::ConnectionHandle;
use queue_shard::event_sink::EventSink;

use crate::node::Node;

/// Registers each accepted connection and creates its session and its [`Gateway`]. There is one
/// acceptor per listener.
#[derive(Debug)]
pub(crate) struct Acceptor {
    node: Arc<Node>,
    listener: ClientListener,
    websocket: Option<WebSocketConfig>,
    /// The cached AMQP configuration, and the cluster name and limits it was built with.
    amqp: Mutex<Option<(String, Limits, Arc<SessionConfig>)>>,
}

impl Acceptor {
    pub(crate) fn new(node: Arc<Node>, listener: ClientListener) -> Self {
        let Config { web_amqp, web_mqtt, web_stomp, .. } = &node.config;
        let (subprotocol, path, origins) = match listener.protocol {
            ClientProtocol::Mqtt => (mqtt::SUBPROTOCOL, &web_mqtt.path, &web_mqtt.allow_origins),
            ClientProtocol::Amqp => (amqp10::SUBPROTOCOL, &web_amqp.path, &web_amqp.allow_origins),
            ClientProtocol::Stomp => {
                (stomp::SUBPROTOCOL, &web_stomp.path, &web_stomp.allow_origins)
            }
        };
        let websocket = listener.is_websocket.then(|| WebSocketConfig {
            subprotocol,
            path: path.clone(),
            allow_origins: origins.clone(),
        });
        Self { node, listener, websocket, amqp: Mutex::default() }
    }

    /// Returns `None` if the client's protocol is not available yet.
    fn session(&self, client: &ClientEndpoint, is_cross_site: bool) -> Option<Box<dyn Session>> {
        let (config, limits, seed) = (&self.node.config, *self.node.limits.lock(), rand::random());
        let implicit_login = |certificate_login: bool, allow_anonymous: bool| {
            if is_cross_site {
                ImplicitLogin::Disabled
            } else if certificate_login && client.certificate_user.is_some() {
                ImplicitLogin::Certificate
            } else if allow_anonymous && config.auth.anonymous_user.is_some() {
                ImplicitLogin::Anonymous
            } else {
                ImplicitLogin::Disabled
            }
        };
        Some(match self.listener.protocol {
            ClientProtocol::Amqp if self.listener.is_websocket => {
                amqp10_session(&self.node, &self.amqp_config(limits), is_cross_site)?
            }
            ClientProtocol::Amqp => amqp::session::Session::boxed(self.amqp_config(limits), seed),
            ClientProtocol::Stomp => {
                let stomp = &config.stomp;
                let config = stomp::Config {
                    limits: session_limits(config, &limits),
                    implicit_login: implicit_login(stomp.certificate_login, true),
                    vhost: stomp.vhost.clone(),
                    topic_exchange: stomp.topic_exchange.clone(),
                    nack_requeue: stomp.nack_requeue,
                    server: format!("RabbitMQ/{RABBITMQ_VERSION}"),
                };
                stomp::Session::boxed(config, seed)
            }
            ClientProtocol::Mqtt => {
                let mqtt = &config.mqtt;
                let implicit_login = implicit_login(mqtt.certificate_login, mqtt.allow_anonymous);
                let max_expiry =
                    mqtt.max_session_expiry.and_then(|max| max.as_secs().try_into().ok());
                let config = mqtt::Config {
                    limits: session_limits(config, &limits),
                    implicit_login,
                    vhost: self
                        .mapped_vhost(client, implicit_login)
                        .unwrap_or_else(|| mqtt.vhost.clone()),
                    vhost_in_user_name: !mqtt.ignore_colons_in_username,
                    exchange: mqtt.exchange.clone(),
                    uses_quorum_queues: mqtt.durable_queue_type.map(|it| it == QueueKind::Quorum),
                    max_session_expiry: max_expiry.map_or(SessionExpiry::NEVER, SessionExpiry),
                    prefetch: mqtt.prefetch,
                    disconnect_on_unauthorized: mqtt.disconnect_on_unauthorized,
                };
                mqtt::Session::boxed(config, seed)
            }
        })
    }

    /// Lets a listener of AMQP 0.9.1 serve AMQP 1.0 too.
    fn alternative(&self) -> Option<Alternative> {
        if self.listener.protocol != ClientProtocol::Amqp || self.listener.is_websocket {
            return None;
        }
        let (node, config) = (Arc::clone(&self.node), self.amqp_config(*self.node.limits.lock()));
        Some(Box::new(move |header| {
            amqp10::is_protocol_header(header).then(|| amqp10_session(&node, &config, false))?
        }))
    }

    /// The virtual host that a global parameter assigns to an MQTT client's certificate or port.
    fn mapped_vhost(&self, client: &ClientEndpoint, login: ImplicitLogin) -> Option<String> {
        let state = self.node.router.state();
        let look_up = |parameter, key: &str| {
            Some(state.global_parameter(parameter)?.value.get(key)?.as_str()?.to_owned())
        };
        let user = client.certificate_user.as_ref().filter(|_| login == ImplicitLogin::Certificate);
        user.and_then(|user| look_up("mqtt_default_vhosts", user))
            .or_else(|| look_up("mqtt_port_to_vhost_mapping", &client.local.port().to_string()))
    }

    /// Returns the configuration for a new AMQP session, rebuilding it if its inputs have changed.
    fn amqp_config(&self, limits: Limits) -> Arc<SessionConfig> {
        let (config, name) = (&self.node.config, self.node.cluster_name());
        let mut cached = self.amqp.lock();
        cached.take_if(|cached| cached.0 != name || cached.1 != limits);
        let (.., session) = cached.get_or_insert_with(|| {
            let mut mechanisms = config.auth.mechanisms.clone();
            mechanisms.retain(|mechanism| match mechanism {
                SaslMechanism::Plain | SaslMechanism::Amqplain => true,
                SaslMechanism::External => self.listener.is_tls,
                SaslMechanism::Anonymous => config.auth.anonymous_user.is_some(),
            });
            let heartbeat = config.heartbeat.unwrap_or_default();
            let session = SessionConfig {
                limits: session_limits(config, &limits),
                channel_max: limits.channels_per_connection,
                heartbeat: u16::try_from(heartbeat.as_secs()).unwrap_or(u16::MAX),
                mechanisms,
                server_properties: server_properties(PRODUCT_VERSION, RABBITMQ_VERSION, &name),
            };
            (name, limits, Arc::new(session))
        });
        Arc::clone(session)
    }
}

/// Returns `None` until the upgrade is finalised, because older nodes know no link credit.
fn amqp10_session(
    node: &Node,
    amqp: &SessionConfig,
    is_cross_site: bool,
) -> Option<Box<dyn Session>> {
    if let Err(refusal) = node.router.state().require_version(V2, "connections of AMQP 1.0") {
        tracing::warn!(reason = refusal.text, "connection refused");
        return None;
    }
    let is_offered = |mechanism: &SaslMechanism| match mechanism {
        SaslMechanism::Plain => true,
        SaslMechanism::Amqplain => false,
        SaslMechanism::External | SaslMechanism::Anonymous => !is_cross_site,
    };
    let mut properties = amqp.server_properties.inner().clone();
    properties.remove("capabilities");
    properties.insert(
        "node".into(),
        AMQPValue::LongString(node.gateway.config.node_name.as_str().into()),
    );
    let config = amqp10::Config {
        limits: amqp.limits,
        max_sessions: amqp.channel_max,
        heartbeat: amqp.heartbeat,
        mechanisms: amqp.mechanisms.iter().copied().filter(is_offered).collect(),
        vhost: node.config.first_boot.vhost.clone(),
        properties: properties.into(),
    };
    Some(amqp10::Connection::boxed(config, rand::random()))
}

fn session_limits(config: &Config, limits: &Limits) -> protocol::Limits {
    protocol::Limits {
        initial_frame_size: limits.initial_frame_size,
        frame_size: limits.frame_size,
        message_size: limits.message_size,
        consumers: limits.consumers_per_channel.and_then(|limit| limit.try_into().ok()),
        default_prefetch: config.default_consumer_prefetch,
        handshake_timeout_ms: config.handshake_timeout.as_millis().try_into().unwrap_or(u64::MAX),
    }
}

impl ConnectionHandler for Acceptor {
    fn websocket(&self) -> Option<&WebSocketConfig> {
        self.websocket.as_ref()
    }

    fn on_connected(&self, peer: &PeerInfo) -> Option<Connection> {
        if self.node.gateway.stopping.load(Ordering::Acquire) || *self.node.maintenance.borrow() {
            return None;
        }
        let certificate = peer.tls.as_ref();
        let endpoint = ClientEndpoint {
            protocol: self.listener.protocol,
            local: peer.local,
            remote: peer.address,
            is_proxied: peer.is_proxied || peer.is_cross_site,
            tls: peer.tls.clone(),
            certificate_user: certificate
                .and_then(|tls| self.node.config.tls.certificate_user(tls)),
        };
        let session = self.session(&endpoint, peer.is_cross_site)?;
        let mailbox = Mailbox::new();
        let sink = EventSink::new(mailbox.clone());
        let record = self
            .node
            .gateway
            .connections
            .add(endpoint, |id| ConnectionHandle::new(id, sink, Arc::clone(&self.node.totals)));
        Some(Connection {
            broker: Box::new(Gateway::new(Arc::clone(&self.node.gateway), record)),
            mailbox,
            session,
            alternative: self.alternative(),
            memory: self.node.memory.clone(),
        })
    }

    fn aborted(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut abort = self.node.abort_connections.subscribe();
            drop(abort.wait_for(|is_set| *is_set).await);
        })
    }

    fn on_closed(&self, peer: &PeerInfo, summary: &CloseSummary) {
        let (address, client_id) = (peer.address, summary.client_id.as_deref());
        match (&summary.reason, summary.was_open) {
            (Some(reason), _) => {
                tracing::warn!(peer = %address, user = %summary.user, vhost = %summary.vhost, client_id, reason, "connection lost");
            }
            (None, true) => {
                tracing::info!(peer = %address, user = %summary.user, vhost = %summary.vhost, client_id, "connection closed");
            }
            (None, false) => {
                tracing::debug!(peer = %address, "connection closed before it was opened");
            }
        }
    }
}
