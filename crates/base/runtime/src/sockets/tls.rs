//! Loads TLS credentials from PEM files and reloads them when the files change.
//!
//! If changed files are invalid, the previous configuration stays in use.

mod client;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite as suite;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
pub use rustls::{CipherSuite, SupportedCipherSuite};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};

pub use self::client::{client_config, connect};
use crate::text::read_commented;

/// Interval between the file checks of [`TlsLoader::watch`].
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The algorithms of every TLS connection.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but AWS-LC is a large C build"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The files and protocol settings of a TLS endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate chain, leaf first.
    pub certificate: PathBuf,
    /// The unencrypted private key (PKCS#8, PKCS#1 or SEC1).
    pub key: PathBuf,
    /// The trusted CA certificates. If `None`, no client certificate is requested.
    pub authorities: Option<PathBuf>,
    /// A CA file that only completes the chain, as `authorities` would. It may be invalid.
    pub intermediates: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub client_auth: ClientAuth,
    /// The enabled protocol versions. Must not be empty.
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// The enabled cipher suites, one of which must belong to an enabled version. Empty enables all.
    pub ciphers: Vec<CipherSuite>,
}

/// The names of the supported cipher suites in OpenSSL.
pub const CIPHER_NAMES: &[&str] = &[
    "TLS_AES_256_GCM_SHA384",
    "TLS_AES_128_GCM_SHA256",
    "TLS_CHACHA20_POLY1305_SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-RSA-CHACHA20-POLY1305",
];

/// Looks up one of [`CIPHER_NAMES`].
pub fn cipher_suite(name: &str) -> Option<SupportedCipherSuite> {
    let suites = [
        suite::TLS13_AES_256_GCM_SHA384,
        suite::TLS13_AES_128_GCM_SHA256,
        suite::TLS13_CHACHA20_POLY1305_SHA256,
        suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ];
    Some(suites[CIPHER_NAMES.iter().position(|known| *known == name)?])
}

/// Looks up the protocol version `1.2` or `1.3`.
pub fn protocol_version(name: &str) -> Option<&'static SupportedProtocolVersion> {
    match name {
        "1.2" => Some(&rustls::version::TLS12),
        "1.3" => Some(&rustls::version::TLS13),
        _ => None,
    }
}

/// How a server treats client certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate is requested.
    Disabled,
    /// A certificate is verified if the client presents one.
    Optional,
    /// Clients without a valid certificate are rejected.
    Required,
}

/// A TLS file is unreadable or invalid.
#[derive(Debug, thiserror::Error)]
#[error("{}: {kind}", path.display())]
pub struct TlsError {
    pub path: PathBuf,
    pub kind: TlsErrorKind,
}

/// The cause of a [`TlsError`].
#[derive(Debug, thiserror::Error)]
pub enum TlsErrorKind {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Pem(#[from] pem::Error),
    #[error("no PEM certificate found")]
    NoCertificate,
    /// The file has no unencrypted private key section.
    #[error("no PEM private key found")]
    NoPrivateKey,
    #[error("no enabled cipher suite works with this type of key")]
    NoCipherSuite,
    /// A certificate or key is malformed or unsupported, or the key does not match the certificate.
    #[error(transparent)]
    Invalid(#[from] rustls::Error),
    /// The CA certificates cannot be used to verify clients.
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
}

impl TlsError {
    fn new(path: &Path, kind: impl Into<TlsErrorKind>) -> Self {
        Self { path: path.to_owned(), kind: kind.into() }
    }
}

/// The certificate chain of an endpoint, and the authorities that it trusts.
pub type Certificates = [Vec<CertificateDer<'static>>; 2];

/// The rustls configurations built from one version of the files.
#[derive(Debug)]
pub struct TlsConfig {
    /// For accepted connections.
    pub server: Arc<ServerConfig>,
    /// For outgoing connections. Presents the same certificate if the server requests one.
    pub client: Arc<ClientConfig>,
    pub certificates: Certificates,
}

/// Holds the last valid [`TlsConfig`].
#[derive(Debug)]
pub struct TlsLoader {
    settings: TlsSettings,
    config: Mutex<Arc<TlsConfig>>,
    /// Locked during a reload.
    mtimes: Mutex<[Option<SystemTime>; 3]>,
}

impl TlsLoader {
    /// Loads the certificates and the key. Blocks.
    pub fn load(settings: TlsSettings) -> Result<Self, TlsError> {
        // Read the times first, so that a change during loading triggers a reload.
        let mtimes = Mutex::new(settings.read_mtimes());
        let config = Mutex::new(Arc::new(settings.load()?));
        Ok(Self { settings, config, mtimes })
    }

    pub fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// The configuration for a new connection.
    pub fn current(&self) -> Arc<TlsConfig> {
        Arc::clone(&self.config.lock())
    }

    /// Spawns a task that reloads changed files until the loader is dropped.
    pub fn watch(self: &Arc<Self>) {
        let loader = Arc::downgrade(self);
        crate::task::spawn(async move {
            while let Some(loader) = loader.upgrade() {
                drop(crate::task::spawn_blocking(move || loader.reload_if_changed()).await);
                tokio::time::sleep(RELOAD_CHECK_INTERVAL).await;
            }
        });
    }

    /// Checks for changed files, and returns whether a new configuration is in use. Blocks.
    pub fn reload_if_changed(&self) -> bool {
        let mut loaded = self.mtimes.lock();
        let mtimes = self.settings.read_mtimes();
        if std::mem::replace(&mut *loaded, mtimes) == mtimes {
            return false;
        }
        match self.settings.load() {
            Ok(config) => {
                *self.config.lock() = Arc::new(config);
                tracing::info!("reloaded TLS certificate {}", self.settings.certificate.display());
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

impl TlsSettings {
    fn read_mtimes(&self) -> [Option<SystemTime>; 3] {
        [
            Some(&self.certificate),
            Some(&self.key),
            self.authorities.as_ref().or(self.intermediates.as_ref()),
        ]
        .map(|path| fs::metadata(path?).ok()?.modified().ok())
    }

    fn load(&self) -> Result<TlsConfig, TlsError> {
        let mut provider = crypto_provider();
        if !self.ciphers.is_empty() {
            provider.cipher_suites.retain(|suite| self.ciphers.contains(&suite.suite()));
        }
        let provider = Arc::new(provider);
        let chain = read_certificates(&self.certificate)?;
        let mut authorities = Vec::new();
        let mut roots = RootCertStore::empty();
        let mut verifier = WebPkiClientVerifier::no_client_auth();
        if let Some(path) = &self.authorities {
            authorities = read_certificates(path)?;
            for certificate in &authorities {
                roots.add(certificate.clone()).map_err(|error| TlsError::new(path, error))?;
            }
            let roots = Arc::new(roots.clone());
            let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
            verifier = match self.client_auth {
                ClientAuth::Disabled => Ok(verifier),
                ClientAuth::Optional => builder.allow_unauthenticated().build(),
                ClientAuth::Required => builder.build(),
            }
            .map_err(|error| TlsError::new(path, error))?;
        }
        let intermediates = self.intermediates.as_deref().and_then(|it| read_certificates(it).ok());
        let sent = complete_chain(chain.clone(), intermediates.as_ref().unwrap_or(&authorities));
        let key = CertifiedKey::from_der(sent, read_private_key(&self.key)?, &provider)
            .map_err(|error| TlsError::new(&self.key, error))?;
        let is_usable = |suite: &SupportedCipherSuite| {
            self.versions.contains(&suite.version())
                && suite.usable_for_signature_algorithm(key.key.algorithm())
        };
        if !provider.cipher_suites.iter().any(is_usable) {
            return Err(TlsError::new(&self.key, TlsErrorKind::NoCipherSuite));
        }
        let resolver = Arc::new(SingleCertAndKey::from(key));
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&self.versions)
            .expect("a cipher suite belongs to an enabled version")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(resolver.clone());
        if self.authorities.is_some() && self.client_auth != ClientAuth::Disabled {
            // A resumed session keeps its client certificate, even if that has expired.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
        }
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.versions)
            .expect("a cipher suite belongs to an enabled version")
            .with_root_certificates(roots)
            .with_client_cert_resolver(resolver);
        let certificates = [chain, authorities];
        Ok(TlsConfig { server: Arc::new(server), client: Arc::new(client), certificates })
    }
}

/// Appends the intermediate certificates among `authorities` that `chain` lacks, as Erlang does.
fn complete_chain(
    mut chain: Vec<CertificateDer<'static>>,
    authorities: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let names = |der: &CertificateDer<'_>| {
        let certificate = webpki::EndEntityCert::try_from(der).ok()?;
        Some((certificate.subject().to_vec(), certificate.issuer().to_vec()))
    };
    while let Some((_, wanted)) = chain.last().and_then(names)
        && let Some(next) = authorities.iter().filter(|it| !chain.contains(it)).find(|it| {
            names(it).is_some_and(|(subject, issuer)| subject == wanted && subject != issuer)
        })
    {
        chain.push(next.clone());
    }
    chain
}

/// Reads the certificates of a PEM file, of which there must be one. Blocks.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_commented(path).map_err(|error| TlsError::new(path, error))?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| TlsError::new(path, error))?;
    if certificates.is_empty() {
        return Err(TlsError::new(path, TlsErrorKind::NoCertificate));
    }
    Ok(certificates)
}

fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_commented(path).map_err(|error| TlsError::new(path, error))?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => TlsError::new(path, TlsErrorKind::NoPrivateKey),
        error => TlsError::new(path, error),
    })
}
