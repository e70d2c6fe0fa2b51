//! Inter-node TLS. Certificates are loaded from PEM files and reloaded when the files change.
//!
//! The dialer always verifies the acceptor. With `mutual`, the acceptor also verifies the dialer
//! against the same CAs. The shared-secret handshake is required either way.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use runtime::net::TcpStream;
use rustls::pki_types::ServerName;
use sockets::tls::{Certificates, ClientAuth, TlsError, TlsLoader, TlsSettings};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::connection::Stream;

#[cfg(test)]
mod tests;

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

/// A TLS acceptor and connector that reload their certificates.
#[derive(Debug)]
pub(crate) struct Tls(TlsLoader);

impl Tls {
    /// Loads the files with blocking I/O.
    pub(crate) fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let settings = TlsSettings {
            certificate: files.certificate,
            key: files.key,
            authorities: Some(files.authorities),
            client_auth: if files.mutual { ClientAuth::Required } else { ClientAuth::Disabled },
            versions: vec![&rustls::version::TLS13],
        };
        TlsLoader::load(settings).map(Self)
    }

    /// Performs the server handshake.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.0.current().server));
        Ok(Box::new(acceptor.accept(stream).await?))
    }

    /// Performs the client handshake, verifying the host part of `address`.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        address: &str,
    ) -> io::Result<Box<dyn Stream>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.0.current().client));
        Ok(Box::new(connector.connect(name, stream).await?))
    }

    pub(crate) fn certificates(&self) -> Certificates {
        self.0.current().certificates.clone()
    }
}
