//! Identifies the client of a request and records it in the request's extensions.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use model::address::ClientAddress;
use runtime::sockets::Permit;
use runtime::sockets::proxy::TrustedProxies;

/// Marks a request that the client sent over TLS, to this node or to a trusted proxy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Https;

/// Marks a request whose client has presented a trusted certificate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientCertificate;

/// Marks a request on the control socket, which needs no credentials.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ControlSocket;

/// The other end of a connection.
#[derive(Debug)]
pub(crate) enum Client {
    Network {
        address: ClientAddress,
        is_tls: bool,
        has_certificate: bool,
        proxies: TrustedProxies,
        permit: Permit,
    },
    Control {
        path_prefix: Arc<str>,
    },
}

impl Client {
    /// Adds a [`ClientAddress`], a [`Permit`] and possibly [`Https`], or else [`ControlSocket`].
    pub(crate) fn annotate(&self, request: &mut Request) {
        match self {
            Self::Network { address, is_tls, has_certificate, proxies, permit } => {
                let (ip, is_https) = resolve(address.ip, *is_tls, request.headers(), proxies);
                let headers = request.headers();
                let is_proxied =
                    address.is_proxied || is_forwarded(headers) || names_public_site(headers);
                let extensions = request.extensions_mut();
                extensions.insert(ClientAddress { ip, is_proxied });
                extensions.insert(permit.clone());
                if *has_certificate {
                    extensions.insert(ClientCertificate);
                }
                if is_https {
                    extensions.insert(Https);
                }
            }
            Self::Control { path_prefix } => {
                // Clients of the socket do not know the prefix.
                if let Some(target) = request.uri().path_and_query()
                    && let Ok(uri) = format!("{path_prefix}{target}").parse::<axum::http::Uri>()
                {
                    *request.uri_mut() = uri;
                }
                request.extensions_mut().insert(ControlSocket);
            }
        }
    }
}

/// Whether a proxy says that it has passed the request on. One on the node's own host would
/// otherwise lend its clients the rights of local ones. The claim needs no trust, as it grants nothing.
fn is_forwarded(headers: &HeaderMap) -> bool {
    ["forwarded", "x-forwarded-for", "x-real-ip"].into_iter().any(|name| headers.contains_key(name))
}

/// Whether `Host` is a name that anyone could have registered. Its owner can point it at the
/// loopback address, and so make a local browser send requests (DNS rebinding).
fn names_public_site(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else { return false };
    Authority::try_from(host.as_bytes()).map_or(true, |authority| {
        let host = authority.host().to_ascii_lowercase();
        let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        let is_reserved = [".localhost", ".localdomain"].iter().any(|end| host.ends_with(end));
        host.contains('.') && !is_address && !is_reserved
    })
}

/// Returns the client's address and whether it uses HTTPS.
///
/// `peer` is the address from the PROXY header, if there was one: a proxy that forwards TCP passes
/// on whatever HTTP headers its client sends.
fn resolve(
    peer: IpAddr,
    is_tls: bool,
    headers: &HeaderMap,
    proxies: &TrustedProxies,
) -> (IpAddr, bool) {
    if !proxies.contains(peer) {
        return (peer, is_tls);
    }
    // Each proxy appends its own peer, so entries before an untrusted one may be forged.
    let mut client = peer;
    for entry in entries_from_last(headers, "x-forwarded-for") {
        let with_port = || entry.parse::<SocketAddr>().map(|address| address.ip());
        let Ok(address) = entry.parse::<IpAddr>().or_else(|_| with_port()) else { break };
        client = address.to_canonical();
        if !proxies.contains(client) {
            break;
        }
    }
    let scheme = entries_from_last(headers, "x-forwarded-proto").next();
    (client, scheme.map_or(is_tls, |scheme| scheme.eq_ignore_ascii_case("https")))
}

/// The comma-separated entries of a header, last first. One that is not UTF-8 becomes empty.
fn entries_from_last<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'a str> {
    let lines = headers.get_all(name).into_iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    entries.map(|entry| str::from_utf8(entry).unwrap_or_default().trim())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn resolve_from(peer: &str, forwarded_for: &[&str]) -> (String, bool) {
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
        for line in forwarded_for {
            headers.append("x-forwarded-for", HeaderValue::from_bytes(line.as_bytes()).unwrap());
        }
        let proxies = TrustedProxies::parse(&["10.0.0.0/8"]).unwrap();
        let (client, is_https) = resolve(peer.parse().unwrap(), false, &headers, &proxies);
        (client.to_string(), is_https)
    }

    #[test]
    fn the_last_untrusted_entry_is_the_client() {
        for (lines, client) in [
            (vec![], "10.0.0.1"),
            (vec!["127.0.0.1, 192.0.2.7, 10.0.0.2"], "192.0.2.7"),
            (vec!["127.0.0.1", "192.0.2.7:4711"], "192.0.2.7"),
            (vec!["ü, fd00::7"], "fd00::7"),
            (vec!["127.0.0.1, unknown, 10.0.0.2"], "10.0.0.2"),
        ] {
            assert_eq!(resolve_from("10.0.0.1", &lines), (client.to_owned(), true), "{lines:?}");
        }
    }

    #[test]
    fn only_registrable_names_are_public_sites() {
        for (host, is_public) in [
            ("localhost:15672", false),
            ("rabbit.localhost", false),
            ("laptop", false),
            ("127.0.0.1:1", false),
            ("[::ffff:127.0.0.1]:1", false),
            ("example.com:15672", true),
            ("127.0.0.1.example.com", true),
        ] {
            let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static(host))]);
            assert_eq!(names_public_site(&headers), is_public, "{host}");
        }
    }

    #[test]
    fn headers_from_an_untrusted_peer_are_ignored() {
        assert_eq!(resolve_from("192.0.2.7", &["127.0.0.1"]), ("192.0.2.7".to_owned(), false));
    }
}
