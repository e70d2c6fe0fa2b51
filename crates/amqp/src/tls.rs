//! TLS termination for AMQP listeners. [`sockets::tls`] loads and reloads the certificates.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use client_api::status::TlsPeer;
use sockets::tls::{Certificates, ClientAuth, TlsError, TlsLoader, TlsSettings};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate;

/// Certificate paths and client authentication settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The server's certificate chain, in PEM.
    pub certificate: PathBuf,
    /// The unencrypted private key, in PEM (PKCS#8, PKCS#1 or SEC1).
    pub key: PathBuf,
    /// CA certificates for verifying clients, in PEM. If `None`, no client certificate is
    /// requested.
    pub client_authorities: Option<PathBuf>,
    /// Clients without a certificate are refused. Needs `client_authorities`.
    pub client_certificate_required: bool,
}

/// A TLS acceptor that reloads its certificates.
#[derive(Debug)]
pub struct Tls(TlsLoader);

impl Tls {
    /// Loads the certificates and the key. Performs blocking I/O.
    ///
    /// # Errors
    /// Returns an error naming the file that is unreadable or invalid.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let required = files.client_certificate_required;
        let settings = TlsSettings {
            certificate: files.certificate,
            key: files.key,
            authorities: files.client_authorities,
            client_auth: if required { ClientAuth::Required } else { ClientAuth::Optional },
            versions: rustls::DEFAULT_VERSIONS.to_vec(),
        };
        TlsLoader::load(settings).map(Self)
    }

    /// Performs the handshake.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(TlsStream<S>, TlsPeer)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.0.current().server));
        let stream = acceptor.accept(stream).await?;
        let (_, session) = stream.get_ref();
        let leaf = session.peer_certificates().and_then(<[_]>::first).map(|leaf| &leaf[..]);
        let subject = leaf.and_then(certificate::subject);
        let peer = TlsPeer {
            protocol: match session.protocol_version() {
                Some(rustls::ProtocolVersion::TLSv1_2) => "TLSv1.2".to_owned(),
                Some(rustls::ProtocolVersion::TLSv1_3) => "TLSv1.3".to_owned(),
                other => format!("{other:?}"),
            },
            cipher: session
                .negotiated_cipher_suite()
                .map(|suite| format!("{:?}", suite.suite()))
                .unwrap_or_default(),
            common_name: subject.as_ref().and_then(|subject| subject.common_name.clone()),
            distinguished_name: subject.map(|subject| subject.distinguished_name),
            issuer: leaf.and_then(certificate::issuer),
            validity: leaf
                .and_then(certificate::validity)
                .map(|(from, to)| format!("{from:?} - {to:?}")),
            key_exchange: session
                .negotiated_key_exchange_group()
                .map(|group| format!("{:?}", group.name())),
        };
        Ok((stream, peer))
    }

    /// Reloads the files if they have changed, and returns whether a new certificate is in use.
    /// Performs blocking I/O. New connections trigger the same check, at most once per second.
    pub fn reload_if_changed(&self) -> bool {
        self.0.reload_if_changed()
    }

    /// The certificates that a new connection would use. Performs blocking I/O.
    pub fn certificates(&self) -> Certificates {
        self.0.reload_if_changed();
        self.0.current().certificates.clone()
    }
}
