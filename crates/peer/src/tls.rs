//! Inter-node TLS. Certificates are loaded from PEM files and reloaded when the files change.
//!
//! The dialer always verifies the acceptor. With `mutual`, the acceptor also verifies the dialer
//! against the same CAs. The shared-secret handshake is required either way.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::connection::Stream;

#[cfg(test)]
mod tests;

/// Minimum time between checks for changed files. Checks are triggered by new connections.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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

/// The certificate chain of this node, and the authorities that it trusts.
pub type Certificates = [Vec<CertificateDer<'static>>; 2];

/// A TLS acceptor and connector that reload their certificates.
#[derive(Debug)]
pub(crate) struct Tls {
    files: TlsFiles,
    current: Mutex<ReloadState>,
}

struct ReloadState {
    endpoints: TlsEndpoints,
    mtimes: Vec<Option<SystemTime>>,
    last_checked: Instant,
}

#[derive(Clone)]
struct TlsEndpoints {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    certificates: Certificates,
}

impl std::fmt::Debug for ReloadState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReloadState").field("mtimes", &self.mtimes).finish_non_exhaustive()
    }
}

impl Tls {
    /// Loads the files with blocking I/O.
    pub(crate) fn load(files: TlsFiles) -> io::Result<Self> {
        let mtimes = read_mtimes(&files);
        let current = ReloadState {
            endpoints: TlsEndpoints::load(&files)?,
            mtimes,
            last_checked: Instant::now(),
        };
        Ok(Self { files, current: Mutex::new(current) })
    }

    /// Performs the server handshake.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let stream = self.endpoints().acceptor.accept(stream).await?;
        Ok(Box::new(stream))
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
        let stream = self.endpoints().connector.connect(name, stream).await?;
        Ok(Box::new(stream))
    }

    pub(crate) fn certificates(&self) -> Certificates {
        self.endpoints().certificates
    }

    /// Returns the last valid configuration, after checking for changed files if a check is due.
    fn endpoints(&self) -> TlsEndpoints {
        let mut current = self.current.lock();
        if current.last_checked.elapsed() >= RELOAD_CHECK_INTERVAL {
            current.reload_if_changed(&self.files);
        }
        current.endpoints.clone()
    }
}

impl ReloadState {
    fn reload_if_changed(&mut self, files: &TlsFiles) {
        self.last_checked = Instant::now();
        let latest = read_mtimes(files);
        if latest == self.mtimes {
            return;
        }
        self.mtimes = latest;
        match TlsEndpoints::load(files) {
            Ok(endpoints) => {
                self.endpoints = endpoints;
                tracing::info!("reloaded inter-node TLS certificates");
            }
            Err(error) => {
                tracing::error!(%error, "failed to reload inter-node TLS files; keeping the previous ones");
            }
        }
    }
}

impl TlsEndpoints {
    fn load(files: &TlsFiles) -> io::Result<Self> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        let authorities = load_certificates(&files.authorities)?;
        let chain = load_certificates(&files.certificate)?;
        for certificate in authorities.clone() {
            roots.add(certificate).map_err(|error| file_error(&files.authorities, &error))?;
        }
        let roots = Arc::new(roots);
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?;
        let server = if files.mutual {
            let verifier = WebPkiClientVerifier::builder_with_provider(
                Arc::clone(&roots),
                Arc::clone(&provider),
            );
            let verifier =
                verifier.build().map_err(|error| file_error(&files.authorities, &error))?;
            server.with_client_cert_verifier(verifier)
        } else {
            server.with_no_client_auth()
        };
        let server = server
            .with_single_cert(chain.clone(), load_private_key(&files.key)?)
            .map_err(|error| file_error(&files.key, &error))?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            // Only sent if the server requests a client certificate.
            .with_client_auth_cert(chain.clone(), load_private_key(&files.key)?)
            .map_err(|error| file_error(&files.key, &error))?;
        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(server)),
            connector: TlsConnector::from(Arc::new(client)),
            certificates: [chain, authorities],
        })
    }
}

fn read_mtimes(files: &TlsFiles) -> Vec<Option<SystemTime>> {
    [&files.certificate, &files.key, &files.authorities]
        .into_iter()
        .map(|path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok())
        .collect()
}

fn load_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let mut reader = BufReader::new(File::open(path).map_err(|error| file_error(path, &error))?);
    let certificates: Vec<_> = rustls_pemfile::certs(&mut reader)
        .collect::<Result<_, _>>()
        .map_err(|error| file_error(path, &error))?;
    if certificates.is_empty() {
        return Err(file_error(path, &"no certificate found"));
    }
    Ok(certificates)
}

fn load_private_key(path: &Path) -> io::Result<PrivateKeyDer<'static>> {
    let mut reader = BufReader::new(File::open(path).map_err(|error| file_error(path, &error))?);
    rustls_pemfile::private_key(&mut reader)
        .map_err(|error| file_error(path, &error))?
        .ok_or_else(|| file_error(path, &"no private key found"))
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}
