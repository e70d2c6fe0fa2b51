//! The connection to another broker, and the operations that both endpoints need.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use admin_api::shovels::{EndpointUri, QueueTarget, RemoteUri};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use lapin::options::QueueDeclareOptions;
use lapin::protocol::constants::REPLY_SUCCESS;
use lapin::types::{FieldTable, ShortString};
use lapin::uri::{
    AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo, SASLMechanism,
};
use lapin::{Channel, Connection, ConnectionProperties, ErrorKind, Event};
use runtime::net::{Socket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::relay::{self, FRAME_MAX, Incoming, Throttle};
use super::{ClientOptions, reactor};
use crate::shovel::endpoint::EndpointResult;

/// The default limit for the TCP, TLS and AMQP handshakes together.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The default heartbeat timeout in seconds.
const HEARTBEAT_SECS: u16 = 10;
/// How long to wait for each step of disconnecting.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const PIPE_BYTES: usize = 128 << 10;
const NOT_FOUND: u16 = 404;
const CLOSED: &str = "the broker closed the connection";

/// An open connection.
pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) events: BoxStream<'static, Event>,
    pub(super) incoming: mpsc::UnboundedReceiver<Incoming>,
}

/// Connects, and runs `serve` until it returns or the connection fails.
pub(super) async fn run<F: Future<Output = EndpointResult>>(
    options: &ClientOptions,
    uri: &EndpointUri,
    remote: &RemoteUri,
    throttle: Option<Throttle>,
    serve: impl FnOnce(Session) -> F,
) -> EndpointResult {
    let login = login_options(uri, remote);
    // Brokers name the user when they refuse access.
    let user = format!("user '{}'", login.authority.userinfo.username);
    let limit = remote.connection_timeout_ms.filter(|limit| *limit > 0);
    let limit = limit.map_or(CONNECTION_TIMEOUT, Duration::from_millis);
    let connect_error = |reason: String| format!("failed to connect to {uri}: {reason}");
    let timed_out = || connect_error(format!("no response within {limit:?}"));

    let started_at = Instant::now();
    let socket = timeout(limit, open_socket(remote, options.allows_loopback)).await;
    let socket = socket.map_err(|_| timed_out())?.map_err(connect_error)?;
    let (client_end, relay_end) = tokio::io::duplex(PIPE_BYTES);
    let (sender, incoming) = mpsc::unbounded_channel();
    let mut client = pin!(async {
        let properties = ConnectionProperties::default()
            .with_connection_name(options.connection_name.as_str().into());
        let handshake = reactor::handshake(client_end, login, properties);
        let connection = timeout(limit.saturating_sub(started_at.elapsed()), handshake)
            .await
            .map_err(|_| timed_out())?
            .map_err(|error| connect_error(describe(&error)))?;
        let events = connection.events_listener().boxed();
        serve(Session { connection, events, incoming }).await
    });
    let result = tokio::select! {
        biased;
        result = &mut client => result,
        ended = relay::run(socket, relay_end, throttle, &sender) => match ended {
            // The last frames, which lapin has yet to process, may give the reason.
            Ok(()) => timeout(CLOSE_TIMEOUT, client).await.unwrap_or_else(|_| Err(CLOSED.into())),
            Err(reason) => Err(format!("the connection to {uri} failed: {reason}")),
        },
    };
    result.map_err(|error| {
        let error = error.replace(&user, "the user");
        // The text may come from the broker. Replacing a very short password would garble it.
        match &uri.credentials {
            Some(login) if login.password.len() > 5 => error.replace(&login.password, "***"),
            _ => error,
        }
    })
}

fn login_options(uri: &EndpointUri, remote: &RemoteUri) -> AMQPUri {
    let userinfo = uri.credentials.as_ref().map_or_else(AMQPUserInfo::default, |credentials| {
        AMQPUserInfo { username: credentials.user.clone(), password: credentials.password.clone() }
    });
    AMQPUri {
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority { userinfo, host: remote.host.clone(), port: remote.port },
        vhost: uri.vhost.clone(),
        query: AMQPQueryString {
            // Otherwise the broker would choose the size of lapin's buffers.
            frame_max: Some(FRAME_MAX),
            heartbeat: Some(remote.heartbeat.unwrap_or(HEARTBEAT_SECS)),
            auth_mechanism: remote.is_external_auth.then_some(SASLMechanism::External),
            ..AMQPQueryString::default()
        },
    }
}

async fn open_socket(remote: &RemoteUri, allows_loopback: bool) -> Result<Box<dyn Socket>, String> {
    let RemoteUri { host, port, .. } = remote;
    let address =
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let stream = TcpStream::connect(&address).await.map_err(|error| error.to_string())?;
    if !allows_loopback && stream.local_addr().ip().to_canonical().is_loopback() {
        return Err("only an administrator's shovel may connect to a loopback address".to_owned());
    }
    let Some(tls) = remote.tls.clone() else { return Ok(Box::new(stream)) };
    let name = tls.server_name.clone().unwrap_or_else(|| host.clone());
    let name = ServerName::try_from(name).map_err(|_| "invalid TLS server name")?;
    let config = runtime::task::spawn_blocking(move || {
        sockets::tls::client_config(tls.ca.as_deref(), tls.identity.as_ref(), tls.verifies_peer)
    });
    let config = config.await.map_err(|error| error.to_string())?;
    let config = config.map_err(|error| format!("failed to load {error}"))?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    Ok(Box::new(stream.map_err(|error| format!("the TLS handshake failed: {error}"))?))
}

pub(super) async fn open_channel(connection: &Connection) -> Result<Channel, String> {
    connection.create_channel().await.map_err(|error| failed("open a channel", &error))
}

/// Declares the queue if it is missing. Returns a channel and the number of ready messages.
pub(super) async fn open_queue(
    connection: &Connection,
    queue: &QueueTarget,
) -> Result<(Channel, u32), String> {
    let name = short_string(&queue.name)?;
    let channel = open_channel(connection).await?;
    let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    let error = match channel.queue_declare(name.clone(), passive, FieldTable::default()).await {
        Ok(found) => return Ok((channel, found.message_count())),
        Err(error) => error,
    };
    let is_missing =
        matches!(error.kind(), ErrorKind::ProtocolError(error) if error.get_id() == NOT_FOUND);
    let Some(arguments) = queue.arguments.clone().filter(|_| is_missing) else {
        return Err(failed(&format!("look up queue '{}'", queue.name), &error));
    };
    // The error has closed the first channel.
    let channel = open_channel(connection).await?;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    match channel.queue_declare(name, durable, arguments).await {
        Ok(declared) => Ok((channel, declared.message_count())),
        Err(error) => Err(failed(&format!("declare queue '{}'", queue.name), &error)),
    }
}

/// Waits until `channel` or its connection fails, and returns the reason. Cancel safe.
pub(super) async fn wait_for_failure(
    events: &mut BoxStream<'static, Event>,
    channel: &Channel,
) -> String {
    while let Some(event) = events.next().await {
        // Skip the error of the channel on which `open_queue` did not find its queue.
        if let Event::Error(error) = event
            && !(error.is_amqp_soft_error() && channel.status().connected())
        {
            return describe(&error);
        }
    }
    CLOSED.to_owned()
}

/// Disconnects. Errors are ignored, because the broker requeues whatever is unacknowledged.
pub(super) async fn close(connection: &Connection, channel: &Channel) {
    let handshake = async {
        // The reply shows that the broker has processed everything that was sent on the channel.
        channel.close(REPLY_SUCCESS, "OK".into()).await?;
        connection.close(REPLY_SUCCESS, "OK".into()).await
    };
    drop(timeout(CLOSE_TIMEOUT, handshake).await);
}

/// Converts a name. `ShortString::from` would panic if it is too long.
pub(super) fn short_string(name: &str) -> Result<ShortString, String> {
    ShortString::try_new(name).map_err(|_| format!("the name '{name}' is longer than 255 bytes"))
}

pub(super) fn failed(action: &str, error: &lapin::Error) -> String {
    format!("failed to {action}: {}", describe(error))
}

fn describe(error: &lapin::Error) -> String {
    match error.kind() {
        ErrorKind::ProtocolError(error) => format!("{} {}", error.get_id(), error.get_message()),
        // lapin only sees the pipe. The relay reports the errors of the socket.
        ErrorKind::IOError(_) => CLOSED.to_owned(),
        _ => error.to_string(),
    }
}
