//! TLS 1.3 without certificates, for clusters that have only a shared secret.
//!
//! The acceptor presents a raw public key (RFC 7250) that it generates at startup, and the dialer
//! accepts any key. The [handshake](crate::handshake) then authenticates the TLS session. Ed25519
//! keys and signatures have fixed sizes, which keeps the simulation deterministic.

use std::sync::Arc;

use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use runtime::sockets::tls::crypto_provider;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme};

/// Returns a server configuration with a new key.
pub(super) fn server_config() -> Arc<ServerConfig> {
    let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
        .expect("system random number generator failed");
    let key = any_eddsa_type(&PrivatePkcs8KeyDer::from(document.as_ref()))
        .expect("the generated key is valid");
    let public_key = key.public_key().expect("Ed25519 keys have a public key").as_ref().to_vec();
    let key = Arc::new(CertifiedKey::new(vec![CertificateDer::from(public_key)], key));
    let mut config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key)));
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

pub(super) fn client_config() -> Arc<ClientConfig> {
    let provider = crypto_provider();
    let verifier = AnyPublicKey(provider.signature_verification_algorithms);
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Arc::new(config)
}

/// Accepts any raw public key whose private key the server holds.
#[derive(Debug)]
struct AnyPublicKey(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyPublicKey {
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
        Err(Error::General("peer links do not use TLS 1.2".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(&key[..]);
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
