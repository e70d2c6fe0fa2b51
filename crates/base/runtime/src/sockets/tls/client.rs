//! The client side of TLS connections to other brokers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;

use super::{TlsError, read_certificates, read_private_key};
use crate::net::Socket;

/// Builds a client configuration, with blocking file I/O.
///
/// It trusts the certificates in `authorities`, or else those of the system. Without
/// `verifies_server` it accepts any server. `identity` is a certificate chain and its private key.
pub fn client_config(
    authorities: Option<&Path>,
    identity: Option<&(PathBuf, PathBuf)>,
    verifies_server: bool,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(super::crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports every protocol version");
    let builder = if verifies_server {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match authorities {
            Some(path) => read_certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        builder.with_root_certificates(roots)
    } else {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
    };
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    builder
        .with_client_auth_cert(read_certificates(certificate)?, read_private_key(key)?)
        .map_err(|error| TlsError::new(key, error))
}

/// Performs the client handshake on a connected `stream`. `server_name` is the DNS name or IP address
/// to request and verify.
///
/// # Errors
/// Fails if `server_name` is neither, or if the handshake fails.
pub async fn connect(
    config: ClientConfig,
    server_name: String,
    stream: impl Socket + 'static,
) -> io::Result<Box<dyn Socket>> {
    let name = ServerName::try_from(server_name).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}

#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        super::crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
