//! Opens TCP and TLS connections.

use std::fmt::Debug;
use std::sync::Arc;

use amq_protocol::uri::{AMQPScheme, AMQPUri};
use anyhow::{Result, ensure};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// A TCP or TLS stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Debug {}

impl<T: AsyncRead + AsyncWrite + Unpin + Debug> Stream for T {}

/// Connects to the host of `uri`. The server is not authenticated, so `amqps` needs `insecure`.
pub async fn connect(uri: &AMQPUri, insecure: bool) -> Result<Box<dyn Stream>> {
    let stream = TcpStream::connect((uri.authority.host.as_str(), uri.authority.port)).await?;
    // Do not set socket buffer sizes: on Linux that disables autotuning and has a lower limit.
    stream.set_nodelay(true)?;
    if uri.scheme == AMQPScheme::AMQP {
        return Ok(Box::new(stream));
    }
    ensure!(insecure, "certificates cannot be verified; pass --insecure to use amqps anyway");
    let config = sockets::tls::client_config(None, None, false)?;
    let name = ServerName::try_from(uri.authority.host.clone())?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}
