//! The steps between accepting a client's socket and the first byte of its protocol.
//!
//! ```text
//!  accept ─► PROXY header (from a trusted proxy) ─► TLS handshake ─► protocol
//! ```

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use rustls::{CipherSuite, NamedGroup, ProtocolVersion};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::net::{TcpListener, TcpStream};
use crate::sockets::Permit;
use crate::sockets::proxy::{self, TrustedProxies};
use crate::sockets::tls::TlsLoader;

/// Time allowed for the PROXY header and the client's first byte.
const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const SUPPORTED_CERTIFICATES: &str = "a client needs a certificate of X.509 version 3, not version \
    1, with an RSA, P-256, P-384 or Ed25519 key, not P-521";
/// Buffer for the PROXY header. Larger reads bypass it.
const PROXY_BUFFER_BYTES: usize = 256;

/// A listening socket and the transport of its connections.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    pub transport: Transport,
}

/// How a listener sets up its connections. The default is plain TCP without proxies.
#[derive(Debug, Clone, Default)]
pub struct Transport {
    pub tls: Option<Arc<TlsLoader>>,
    pub trusted_proxies: TrustedProxies,
    /// Whether connections from `trusted_proxies` must start with a PROXY header.
    pub proxy_protocol: bool,
}

/// A connection that is ready for the application protocol. IPv4-mapped addresses are converted to
/// IPv4.
#[derive(Debug)]
pub struct Established {
    pub stream: TcpStream,
    /// The client's address, from the PROXY header if that has one.
    pub remote: SocketAddr,
    /// The address that the client connected to, from the PROXY header if that has one.
    pub local: SocketAddr,
    /// Whether the socket's peer is a trusted proxy, with or without a PROXY header.
    pub is_proxied: bool,
    pub tls: Option<TlsSession>,
}

/// The result of a TLS handshake.
#[derive(Debug)]
pub struct TlsSession {
    pub version: Option<ProtocolVersion>,
    pub cipher: Option<CipherSuite>,
    pub key_exchange: Option<NamedGroup>,
    /// The client's verified certificate.
    pub certificate: Option<CertificateDer<'static>>,
}

impl Transport {
    /// Reads the PROXY header and performs the TLS handshake, within 15 seconds. Call this in the
    /// connection's own task. Logs a failure and returns `None`.
    pub async fn establish(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        permit: &Permit,
    ) -> Option<Established> {
        let (remote, local) = (to_canonical(remote), to_canonical(stream.local_addr()));
        let is_proxied = self.trusted_proxies.contains(remote.ip());
        let mut connection = Established { stream, remote, local, is_proxied, tls: None };
        if is_proxied && self.proxy_protocol {
            let result = timeout(PROXY_HEADER_TIMEOUT, read_proxy_header(connection)).await;
            let failure = "refused a connection from a trusted proxy; enable the PROXY protocol in \
                           the proxy or remove this listener from proxy.protocol";
            // A timeout is not logged: browsers and connection pools open unused connections.
            connection = log_failure(result.ok()?, remote, failure)?;
            permit.set_source(connection.remote.ip());
        }
        let Some(tls) = &self.tls else { return Some(connection) };
        let address = connection.remote;
        let Ok(result) = timeout(TLS_HANDSHAKE_TIMEOUT, accept_tls(tls, connection)).await else {
            tracing::warn!(%address, "TLS handshake timeout");
            return None;
        };
        log_failure(result, address, "TLS handshake failed")
    }
}

async fn read_proxy_header(connection: Established) -> io::Result<Established> {
    let Established { stream, mut remote, mut local, is_proxied, tls } = connection;
    let mut stream = BufReader::with_capacity(PROXY_BUFFER_BYTES, stream);
    if let Some(announced) = proxy::read_header(&mut stream).await? {
        (remote, local) = (to_canonical(announced.source), to_canonical(announced.destination));
    }
    // A health check ends here. Clients speak first in every supported protocol.
    if stream.fill_buf().await?.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Established { stream: TcpStream::new(stream, local), remote, local, is_proxied, tls })
}

async fn accept_tls(tls: &TlsLoader, connection: Established) -> io::Result<Established> {
    let Established { stream, remote, local, is_proxied, .. } = connection;
    let acceptor = TlsAcceptor::from(Arc::clone(&tls.current().server));
    let stream = acceptor.accept(stream).await.map_err(|error| {
        use rustls::Error::{InvalidCertificate, NoCertificatesPresented};
        // A client sends no certificate if the server cannot verify its type of key.
        match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(InvalidCertificate(CertificateError::Other(_)) | NoCertificatesPresented) => {
                io::Error::other(format!("{error}; {SUPPORTED_CERTIFICATES}"))
            }
            _ => error,
        }
    })?;
    let (_, session) = stream.get_ref();
    let tls = Some(TlsSession {
        version: session.protocol_version(),
        cipher: session.negotiated_cipher_suite().map(|suite| suite.suite()),
        key_exchange: session
            .negotiated_key_exchange_group()
            .map(rustls::crypto::SupportedKxGroup::name),
        certificate: session.peer_certificates().and_then(<[_]>::first).cloned(),
    });
    Ok(Established { stream: TcpStream::new(stream, local), remote, local, is_proxied, tls })
}

/// A peer that only disconnects gets no warning, because TCP health checks do that.
fn log_failure<T>(result: io::Result<T>, address: SocketAddr, message: &str) -> Option<T> {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match result {
        Ok(value) => return Some(value),
        Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
            tracing::debug!(%address, %error, "connection closed during setup");
        }
        Err(error) => tracing::warn!(%address, %error, "{message}"),
    }
    None
}

fn to_canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
