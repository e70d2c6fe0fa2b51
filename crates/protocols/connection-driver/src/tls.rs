//! Describes the TLS session of a client for logins and connection listings.

use client_api::status::TlsPeer;
use runtime::sockets::transport::TlsSession;

use crate::certificate;

pub(crate) fn describe(session: &TlsSession) -> TlsPeer {
    let leaf = session.certificate.as_deref();
    let subject = leaf.and_then(certificate::subject);
    TlsPeer {
        protocol: match session.version {
            Some(rustls::ProtocolVersion::TLSv1_2) => "TLSv1.2".to_owned(),
            Some(rustls::ProtocolVersion::TLSv1_3) => "TLSv1.3".to_owned(),
            other => format!("{other:?}"),
        },
        cipher: session.cipher.map_or_default(|suite| format!("{suite:?}")),
        common_name: subject.as_ref().and_then(|subject| subject.common_name.clone()),
        distinguished_name: subject.map(|subject| subject.distinguished_name),
        alternative_names: leaf.and_then(certificate::alternative_names).unwrap_or_default(),
        issuer: leaf.and_then(certificate::issuer),
        validity: leaf
            .and_then(certificate::validity)
            .map(|(from, to)| format!("{from:?} - {to:?}")),
        key_exchange: session.key_exchange.map(|group| format!("{group:?}")),
    }
}
