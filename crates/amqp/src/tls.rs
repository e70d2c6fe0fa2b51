//! TLS termination with rustls. Certificates are loaded from PEM files and reloaded on change.
//!
//! New connections use the last valid configuration. If changed files are invalid, the previous
//! certificate stays in use.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use client_api::status::TlsPeer;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate;

/// The minimum interval between the file checks triggered by new connections.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
pub struct Tls {
    files: TlsFiles,
    current: Mutex<LoadedConfig>,
}

/// The certificate chain of a listener, and the authorities that it trusts.
pub type Certificates = [Vec<CertificateDer<'static>>; 2];

struct LoadedConfig {
    acceptor: TlsAcceptor,
    certificates: Certificates,
    mtimes: Vec<Option<SystemTime>>,
    checked_at: Instant,
}

impl std::fmt::Debug for LoadedConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoadedConfig").field("mtimes", &self.mtimes).finish_non_exhaustive()
    }
}

impl Tls {
    /// Loads the certificates and the key. Performs blocking I/O.
    ///
    /// # Errors
    /// Returns an error naming the file that is unreadable or invalid.
    pub fn load(files: TlsFiles) -> io::Result<Self> {
        let mtimes = read_mtimes(&files);
        let (acceptor, certificates) = build_acceptor(&files)?;
        let current =
            Mutex::new(LoadedConfig { acceptor, certificates, mtimes, checked_at: Instant::now() });
        Ok(Self { files, current })
    }

    /// Performs the handshake.
    ///
    /// # Errors
    /// Returns an error if socket I/O or the handshake fails.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(TlsStream<S>, TlsPeer)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.acceptor().accept(stream).await?;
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
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        self.reload_locked(&mut current)
    }

    /// The certificates that a new connection would use. Performs blocking I/O.
    pub fn certificates(&self) -> Certificates {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        self.reload_locked(&mut current);
        current.certificates.clone()
    }

    fn acceptor(&self) -> TlsAcceptor {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.checked_at.elapsed() >= RELOAD_CHECK_INTERVAL {
            self.reload_locked(&mut current);
        }
        current.acceptor.clone()
    }

    fn reload_locked(&self, current: &mut LoadedConfig) -> bool {
        current.checked_at = Instant::now();
        let latest = read_mtimes(&self.files);
        if latest == current.mtimes {
            return false;
        }
        current.mtimes = latest;
        match build_acceptor(&self.files) {
            Ok(loaded) => {
                (current.acceptor, current.certificates) = loaded;
                tracing::info!("reloaded TLS certificate {}", self.files.certificate.display());
                true
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "failed to reload TLS files; the previous certificate stays in use until \
                     they are fixed"
                );
                false
            }
        }
    }
}

fn read_mtimes(files: &TlsFiles) -> Vec<Option<SystemTime>> {
    [Some(&files.certificate), Some(&files.key), files.client_authorities.as_ref()]
        .into_iter()
        .flatten()
        .map(|path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok())
        .collect()
}

fn build_acceptor(files: &TlsFiles) -> io::Result<(TlsAcceptor, Certificates)> {
    let chain = load_certificates(&files.certificate)?;
    let mut authorities = Vec::new();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| file_error(&files.certificate, &error))?;
    let builder = match &files.client_authorities {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            authorities = load_certificates(path)?;
            for certificate in authorities.clone() {
                roots.add(certificate).map_err(|error| file_error(path, &error))?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            let verifier = if files.client_certificate_required {
                verifier
            } else {
                verifier.allow_unauthenticated()
            };
            builder.with_client_cert_verifier(
                verifier.build().map_err(|error| file_error(path, &error))?,
            )
        }
    };
    let config = builder
        .with_single_cert(chain.clone(), load_private_key(&files.key)?)
        .map_err(|error| file_error(&files.key, &error))?;
    Ok((TlsAcceptor::from(Arc::new(config)), [chain, authorities]))
}

fn load_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let mut reader = BufReader::new(File::open(path).map_err(|error| file_error(path, &error))?);
    let certificates: Vec<_> = rustls_pemfile::certs(&mut reader)
        .collect::<Result<_, _>>()
        .map_err(|error| file_error(path, &error))?;
    if certificates.is_empty() {
        return Err(file_error(path, &"no PEM certificate found"));
    }
    Ok(certificates)
}

fn load_private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let mut reader = BufReader::new(File::open(path).map_err(|error| file_error(path, &error))?);
    rustls_pemfile::private_key(&mut reader)
        .map_err(|error| file_error(path, &error))?
        .ok_or_else(|| file_error(path, &"no PEM private key found"))
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}
