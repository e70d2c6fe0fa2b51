//! Endpoints on another broker, which is not trusted.

mod destination;
mod source;

use std::net::ToSocketAddrs as _;
use std::time::Duration;

use admin_api::links::{EndpointUri, QueueTarget, RemoteUri};
use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::queue::{AMQPMethod as Queue, Declare, DeclareOk, Delete, Unbind};
use amq_protocol_types::FieldTable;
use amqp_client::{Client, Error, Options};
use model::refusal::code;
use runtime::net::{Socket, TcpStream};
use tokio::time::timeout;

pub(crate) use self::destination::serve as serve_destination;
use crate::budget::SocketShare;
use crate::context::LinkContext;
use crate::endpoint::{EndpointResult, SourceChannels, TOUCH_INTERVAL};
use crate::exchange_queue::{self, Disposal};
use crate::local;

/// The default limit for the TCP, TLS and AMQP handshakes together.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The default heartbeat timeout in seconds.
const HEARTBEAT_SECS: u16 = 10;
const READ_BUFFER_BYTES: usize = 32 << 10;

/// Runs a source on another broker; see [`crate::endpoint`].
pub(crate) async fn run_source(
    cx: &LinkContext,
    (uri, remote): (&EndpointUri, &RemoteUri),
    mut queue: Option<QueueTarget>,
    channels: SourceChannels,
) -> EndpointResult {
    let serve = async |mut client| {
        if let Some(queue) = &mut queue {
            match ensure_permitted_queue(&mut client, queue).await {
                Ok(declared) => {
                    exchange_queue::replace(cx, queue, declared.queue.to_string()).await?;
                }
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(source::serve(client, &cx.spec, queue, &cx.budget, channels).await)
    };
    run(cx, "source", uri, remote, serve).await
}

/// Connects one `end`, and runs `serve` until it returns or the node closes the connection.
pub(crate) async fn run<F: Future<Output = Result<Result<(), Error>, String>>>(
    cx: &LinkContext,
    end: &str,
    uri: &EndpointUri,
    remote: &RemoteUri,
    serve: impl FnOnce(Client) -> F,
) -> EndpointResult {
    let serve = async |client| {
        // Like an incoming connection, it counts against the limits after its handshake.
        let mut connection = local::connect(cx, end, uri).await?;
        let result = tokio::select! {
            biased;
            error = connection.closed() => Err(local::failure("use", &uri.to_string(), &error)),
            result = serve(client) => result,
        };
        connection.close().await;
        result
    };
    with_client(cx, uri, remote, serve).await
}

/// Connects and runs `serve`, whose inner error is that of the connection.
pub(crate) async fn with_client<F: Future<Output = Result<Result<(), Error>, String>>>(
    cx: &LinkContext,
    uri: &EndpointUri,
    remote: &RemoteUri,
    serve: impl FnOnce(Client) -> F,
) -> EndpointResult {
    let (client, _socket) = connect(cx, uri, remote).await?;
    serve(client).await?.map_err(|error| describe_failure(uri, &error))
}

/// Logs in. The second result reserves the socket.
pub(crate) async fn connect(
    cx: &LinkContext,
    uri: &EndpointUri,
    remote: &RemoteUri,
) -> Result<(Client, SocketShare), String> {
    let socket = cx.budget.reserve_socket().await?;
    let (user, password) = credentials(uri);
    let login = Options {
        name: &cx.definition.connection_name(),
        vhost: &uri.vhost,
        credentials: (!remote.is_external_auth).then_some((user, password)),
        heartbeat: Some(remote.heartbeat.unwrap_or(HEARTBEAT_SECS)),
        read_buffer_bytes: READ_BUFFER_BYTES,
        tick: TOUCH_INTERVAL / 2,
    };
    let limit = remote.connection_timeout_ms.filter(|limit| *limit > 0);
    let limit = limit.map_or(CONNECTION_TIMEOUT, Duration::from_millis);
    let connect = async {
        let socket = open_socket(cx, remote).await?;
        Client::open(socket, login).await.map_err(|error| error.to_string())
    };
    let connected = timeout(limit, Box::pin(connect)).await;
    match connected.unwrap_or_else(|_| Err(format!("no response within {limit:?}"))) {
        Ok(client) => Ok((client, socket)),
        Err(error) => Err(redact(uri, &format!("failed to connect to {uri}: {error}"))),
    }
}

fn credentials(uri: &EndpointUri) -> (&str, &str) {
    uri.credentials.as_ref().map_or(("guest", "guest"), |it| (&it.user, &it.password))
}

pub(crate) fn describe_failure(uri: &EndpointUri, error: &Error) -> String {
    redact(uri, &format!("the connection to {uri} failed: {error}"))
}

/// Removes the credentials from a text of the broker, which names the user when it refuses access.
pub(crate) fn redact(uri: &EndpointUri, text: &str) -> String {
    let (user, password) = credentials(uri);
    let text = text.replace(&format!("user '{user}'"), "the user");
    // Replacing a very short password would garble the text.
    if password.len() > 5 { text.replace(password, "***") } else { text }
}

async fn open_socket(cx: &LinkContext, remote: &RemoteUri) -> Result<Box<dyn Socket>, String> {
    let target = (remote.host.clone(), remote.port);
    let resolve = move || target.to_socket_addrs().map_err(|error| error.to_string());
    let mut stream = Err("only an administrator's link may connect to a loopback address".into());
    for address in cx.budget.run_blocking(resolve).await? {
        // A loopback connection can log in as `guest`. Even trying would reveal the open ports.
        let ip = address.ip().to_canonical();
        if stream.is_err() && (cx.owner.is_none() || !(ip.is_loopback() || ip.is_unspecified())) {
            let connected = TcpStream::connect(&address.to_string()).await;
            stream = connected.map_err(|error| error.to_string());
        }
    }
    let stream = stream?;
    let Some(tls) = remote.tls.clone() else { return Ok(Box::new(stream)) };
    let name = tls.server_name.clone().unwrap_or_else(|| remote.host.clone());
    let load = move || {
        runtime::sockets::tls::client_config(
            tls.ca.as_deref(),
            tls.identity.as_ref(),
            tls.verifies_peer,
        )
        .map_err(|error| format!("failed to load {error}"))
    };
    let config = cx.budget.run_blocking(load).await?;
    let socket = runtime::sockets::tls::connect(config, name, stream).await;
    socket.map_err(|error| format!("the TLS handshake failed: {error}"))
}

fn look_up(queue: &str) -> Declare {
    Declare { queue: queue.into(), passive: true, ..Declare::default() }
}

fn durable_queue(queue: &str, arguments: FieldTable) -> Declare {
    Declare { queue: queue.into(), durable: true, arguments, ..Declare::default() }
}

async fn declare(client: &mut Client, declare: Declare) -> Result<DeclareOk, Error> {
    match client.call(AMQPClass::Queue(Queue::Declare(declare))).await? {
        AMQPClass::Queue(Queue::DeclareOk(declared)) => Ok(declared),
        _ => Err(Error::UNSOLICITED),
    }
}

/// Declares the queue if it is missing and not predeclared.
async fn ensure_queue(client: &mut Client, queue: &QueueTarget) -> Result<DeclareOk, Error> {
    match (declare(client, look_up(&queue.name)).await, queue.arguments.clone()) {
        (Err(Error::Closed { code: code::NOT_FOUND, .. }), Some(arguments)) => {
            client.reopen_channel().await?;
            declare(client, durable_queue(&queue.name, arguments)).await
        }
        (found, _) => found,
    }
}

/// Like [`ensure_queue`], but lets the broker name the queue if the user may not declare it.
async fn ensure_permitted_queue(
    client: &mut Client,
    queue: &QueueTarget,
) -> Result<DeclareOk, Error> {
    match ensure_queue(client, queue).await {
        Err(Error::Closed { code: code::ACCESS_REFUSED, .. }) => {
            client.reopen_channel().await?;
            declare(client, durable_queue("", exchange_queue::generated_queue_arguments())).await
        }
        declared => declared,
    }
}

/// Unbinds the queue of an exchange source. The inner error is that of the connection.
pub(crate) async fn unbind(
    mut client: Client,
    (exchange, key): (&str, &str),
    queue: &str,
    disposal: Disposal,
) -> Result<Result<(), Error>, String> {
    let mut has_messages = false;
    let requests = async {
        let (exchange, routing_key) = (exchange.into(), key.into());
        let unbind = Unbind { queue: queue.into(), exchange, routing_key, ..Unbind::default() };
        if disposal != Disposal::Delete {
            client.call(AMQPClass::Queue(Queue::Unbind(unbind))).await?;
        }
        // RabbitMQ's quorum queues do not support `if-empty`. A consumer may hold messages.
        if disposal == Disposal::DeleteIfEmpty {
            let found = declare(&mut client, look_up(queue)).await?;
            has_messages = found.message_count > 0 || found.consumer_count > 0;
        }
        if disposal != Disposal::Keep && !has_messages {
            let delete = Delete { queue: queue.into(), ..Delete::default() };
            client.call(AMQPClass::Queue(Queue::Delete(delete))).await?;
        }
        client.close().await
    };
    match requests.await {
        _ if has_messages => Err("it is not empty".to_owned()),
        // The source was not permitted to declare the queue either.
        Err(Error::Closed { code: code::ACCESS_REFUSED | code::NOT_FOUND, .. }) => Ok(Ok(())),
        result => Ok(result),
    }
}

/// Whether an existing queue is known not to be auto-delete.
///
/// AMQP reveals the flags of a queue only by refusing a declaration that differs from them.
/// RabbitMQ and Leveret name the first difference, and compare the arguments after the flags.
/// `if_forbidden` is the result for a user who may not declare the queue.
async fn is_permanent(
    client: &mut Client,
    queue: &QueueTarget,
    if_forbidden: bool,
) -> Result<bool, Error> {
    let arguments = queue.arguments.clone().filter(|_| !queue.name.starts_with("amq.gen-"));
    let Some(arguments) = arguments else { return Ok(false) };
    match declare(client, durable_queue(&queue.name, arguments)).await {
        Err(Error::Closed {
            code: code @ (code::PRECONDITION_FAILED | code::ACCESS_REFUSED),
            text,
            ..
        }) => {
            client.reopen_channel().await?;
            Ok(text.contains("inequivalent arg 'x-")
                || (if_forbidden && code == code::ACCESS_REFUSED))
        }
        result => result.map(|_| true),
    }
}
