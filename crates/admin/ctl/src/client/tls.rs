//! TLS settings for `https` URLs.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use runtime::text::read_commented;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use crate::cli::ConnectionOptions;
use crate::exit::{CommandError, Exit, Result};

/// Loads the files that the options name. Without `--ca-cert`, the system's CAs are trusted.
pub(super) fn config(options: &ConnectionOptions) -> Result<TlsConfig> {
    let provider = Arc::new(runtime::sockets::tls::crypto_provider());
    let roots = match &options.ca_cert {
        Some(path) => read_certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    if roots.is_empty() {
        return Err(CommandError::data("the system has no CA certificates; give --ca-cert"));
    }
    let client_cert = match (&options.client_cert, &options.client_key) {
        (Some(chain), Some(key)) => Some(read_client_cert(chain, key, &provider)?),
        (None, None) => None,
        _ => {
            let reason = "--client-cert and --client-key must be given together";
            return Err(CommandError::new(Exit::Usage, reason));
        }
    };
    Ok(TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider)
        .root_certs(RootCerts::new_with_certs(&convert(&roots)))
        .client_cert(client_cert)
        .build())
}

fn read_client_cert(chain: &Path, key: &Path, provider: &CryptoProvider) -> Result<ClientCert> {
    let chain = read_certificates(chain)?;
    let certificates = convert(&chain);
    let pem = read_commented(key).map_err(|error| invalid(key, &error))?.into_bytes();
    // A parse error could quote the key.
    let no_key = || invalid(key, &"no private key in PEM format");
    // ureq panics on a key that is unsupported or does not match the certificate.
    let der = PrivateKeyDer::from_pem_slice(&pem).ok().ok_or_else(no_key)?;
    CertifiedKey::from_der(chain, der, provider).map_err(|error| invalid(key, &error))?;
    let private_key = PrivateKey::from_pem(&pem).ok().ok_or_else(no_key)?;
    Ok(ClientCert::new_with_certs(&certificates, private_key))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let pem = read_commented(path).map_err(|error| invalid(path, &error))?.into_bytes();
    match CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(invalid(path, &"no certificates in PEM format")),
    }
}

fn convert(certificates: &[CertificateDer<'_>]) -> Vec<Certificate<'static>> {
    certificates.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}

fn invalid(path: &Path, error: &dyn Display) -> CommandError {
    CommandError::data(format!("cannot use {}: {error}", path.display()))
}
