//! Inter-node TLS, with certificates or without.
//!
//! Certificates are loaded from PEM files and reloaded when the files change. The dialer verifies
//! the acceptor's certificate. With `mutual`, the acceptor also verifies the dialer against the
//! same CAs. The shared-secret handshake is required either way.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use runtime::net::TcpStream;
use runtime::sockets::tls::{Certificates, ClientAuth, TlsError, TlsLoader, TlsSettings};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConnectionCommon, ServerConfig};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::connection::Stream;
use crate::handshake::ChannelBinding;

mod anonymous;
#[cfg(test)]
mod tests;

/// Without a buffer, rustls would read 4 KiB per system call.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Lets rustls encrypt a typical write batch at once and send it with one system call. A connection
/// flushes each batch before it starts the next.
const WRITE_BUFFER_BYTES: usize = 512 * 1024;

/// A connection that is ready for the peer handshake.
pub(crate) type Established = (Box<dyn Stream>, ChannelBinding);

/// Whether an error on an established connection comes from TLS rather than from the socket. After
/// the handshake, this means that one of the nodes has received an invalid record.
pub(crate) fn is_integrity_failure(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|source| source.downcast_ref::<rustls::Error>().is_some())
}

/// Inter-node TLS settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's PEM certificate chain. It must be valid for the host that peers dial and, with
    /// `mutual`, for both server and client authentication.
    pub certificate: PathBuf,
    /// The unencrypted PEM private key (PKCS#8, PKCS#1 or SEC1).
    pub key: PathBuf,
    /// The trusted CA certificates in PEM.
    pub authorities: PathBuf,
    /// Whether dialers must present a client certificate.
    pub mutual: bool,
}

/// A TLS acceptor and connector.
#[derive(Debug)]
pub(crate) enum Tls {
    Verified(Arc<TlsLoader>),
    Anonymous { server: Arc<ServerConfig>, client: Arc<ClientConfig> },
}

impl Tls {
    /// Generates a key for TLS without certificates.
    pub(crate) fn anonymous() -> Self {
        Self::Anonymous { server: anonymous::server_config(), client: anonymous::client_config() }
    }

    /// Loads the files with blocking I/O.
    pub(crate) fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let settings = TlsSettings {
            intermediates: None,
            certificate: files.certificate,
            key: files.key,
            authorities: Some(files.authorities),
            client_auth: if files.mutual { ClientAuth::Required } else { ClientAuth::Disabled },
            versions: vec![&rustls::version::TLS13],
            ciphers: Vec::new(),
        };
        TlsLoader::load(settings).map(Arc::new).map(Self::Verified)
    }

    /// Performs the server handshake. Returns `None` if the client closes the connection without
    /// sending anything, as a TCP health check does.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Option<Established>> {
        let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        if stream.fill_buf().await?.is_empty() {
            return Ok(None);
        }
        let config = match self {
            Self::Verified(loader) => Arc::clone(&loader.current().server),
            Self::Anonymous { server, .. } => Arc::clone(server),
        };
        let mut stream = TlsAcceptor::from(config).accept(stream).await?;
        let binding = prepare_session(stream.get_mut().1)?;
        let stream: Box<dyn Stream> = Box::new(stream);
        Ok(Some((stream, binding)))
    }

    /// Performs the client handshake. A certificate must be valid for the host part of `address`.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        address: &str,
    ) -> io::Result<Established> {
        let (config, name) = match self {
            Self::Verified(loader) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let host = host.trim_start_matches('[').trim_end_matches(']');
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                (Arc::clone(&loader.current().client), name)
            }
            // The name is neither sent nor verified.
            Self::Anonymous { client, .. } => {
                (Arc::clone(client), ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED)))
            }
        };
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        let binding = prepare_session(stream.get_mut().1)?;
        let stream: Box<dyn Stream> = Box::new(stream);
        Ok((stream, binding))
    }

    pub(crate) fn certificates(&self) -> Option<Certificates> {
        match self {
            Self::Verified(loader) => Some(loader.current().certificates.clone()),
            Self::Anonymous { .. } => None,
        }
    }
}

/// Sizes the write buffer of an established session and exports its channel binding.
fn prepare_session<D>(session: &mut ConnectionCommon<D>) -> io::Result<ChannelBinding> {
    session.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
    session
        .export_keying_material([0_u8; 32], b"EXPORTER-Channel-Binding", None)
        .map_err(io::Error::other)
}
