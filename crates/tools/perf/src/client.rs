//! Connects to the broker. Each client has its own thread and single-threaded runtime.

use std::time::Duration;

use amq_protocol::uri::{AMQPScheme, AMQPUri};
use amqp_client::{Client, Error};
use amqp10_client::LinkOptions;
use anyhow::{Context as _, Result, anyhow, ensure};
use runtime::net::Socket;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::options::Options;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to `uri` and logs in. `name` identifies the connection on the broker.
pub async fn connect(uri: &str, name: &str, options: &Options) -> Result<Client> {
    let (uri, socket) = dial(uri, options).await?;
    let user = &uri.authority.userinfo;
    let options = amqp_client::Options {
        name,
        vhost: &uri.vhost,
        credentials: Some((&user.username, &user.password)),
        heartbeat: options.heartbeat,
        // Holds a full socket buffer, unless clearing that much would slow a short connection.
        read_buffer_bytes: if options.repeat.is_some() { 0 } else { 1 << 20 },
        // With hundreds of clients, a shorter one takes significant CPU time away from the broker.
        tick: Duration::from_millis(100),
    };
    Ok(Client::open(socket, options).await?)
}

/// Like [`connect`], over AMQP 1.0, and attaches a `link`.
pub async fn connect_amqp10(
    name: &str,
    options: &Options,
    link: LinkOptions<'_>,
) -> Result<amqp10_client::Client> {
    let (uri, socket) = dial(&options.uri, options).await?;
    let (user, password) = (&uri.authority.userinfo.username, &uri.authority.userinfo.password);
    let options = amqp10_client::Options { name, vhost: &uri.vhost, user, password };
    amqp10_client::Client::open(socket, options, link).await
}

async fn dial(uri: &str, options: &Options) -> Result<(AMQPUri, Box<dyn Socket>)> {
    let uri: AMQPUri = uri.parse().map_err(|error| anyhow!("bad URI {uri:?}: {error}"))?;
    let socket = timeout(CONNECT_TIMEOUT, open_socket(&uri, options.insecure))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .with_context(|| {
            format!("cannot connect to {}:{}", uri.authority.host, uri.authority.port)
        })?;
    Ok((uri, socket))
}

/// The server is not authenticated, so `amqps` needs `insecure`.
async fn open_socket(uri: &AMQPUri, insecure: bool) -> Result<Box<dyn Socket>> {
    let stream = TcpStream::connect((uri.authority.host.as_str(), uri.authority.port)).await?;
    // Do not set socket buffer sizes: on Linux that disables autotuning and has a lower limit.
    stream.set_nodelay(true)?;
    if uri.scheme == AMQPScheme::AMQP {
        return Ok(Box::new(stream));
    }
    ensure!(insecure, "certificates cannot be verified; pass --insecure to use amqps anyway");
    let config = runtime::sockets::tls::client_config(None, None, false)?;
    Ok(runtime::sockets::tls::connect(config, uri.authority.host.clone(), stream).await?)
}

/// Disconnects. Fails only if the broker refuses a method that was sent earlier.
pub async fn close(client: Client) -> Result<()> {
    match timeout(CLOSE_TIMEOUT, client.close()).await {
        Ok(Err(error @ Error::Closed { .. })) => Err(error.into()),
        _ => Ok(()),
    }
}
