//! Listener and peer addresses in the form used in configuration, and client addresses.

use std::fmt;
use std::net::IpAddr;

/// An unresolved `ADDRESS:PORT`, where the address is a host name, an IPv4 address or an IPv6
/// address in brackets.
///
/// The host is resolved when binding or connecting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// Host, without brackets.
    pub host: String,
    /// TCP port; 0 lets the system choose.
    pub port: u16,
}

impl Address {
    /// Parses `ADDRESS:PORT`. Returns `None` if `text` is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']')?,
            None if host.contains(':') => return None,
            None => host,
        };
        let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:%".contains(&byte);
        let is_valid_host = !host.is_empty() && host.bytes().all(is_host_byte);
        if !is_valid_host || !port.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        Some(Self { host: host.to_owned(), port: port.parse().ok()? })
    }

    /// Whether the host is `localhost` or a loopback IP address. Does not resolve names.
    pub fn is_loopback(&self) -> bool {
        let ip: Option<IpAddr> = self.host.parse().ok();
        ip.map_or(self.host == "localhost", |ip| ip.is_loopback())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Where a client connects from. Displays as the IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress {
    /// The socket's peer, or the client that a trusted proxy has reported.
    pub ip: IpAddr,
    /// Whether the socket's peer acts for someone else: a proxy, or a browser that runs a page of
    /// another site.
    pub is_proxied: bool,
}

impl ClientAddress {
    /// A client that is connected without a trusted proxy.
    pub fn direct(ip: IpAddr) -> Self {
        Self { ip, is_proxied: false }
    }

    /// Whether `loopback_users` may log in. A loopback address that a proxy has or reports says
    /// nothing about where the client runs.
    pub fn is_local(self) -> bool {
        !self.is_proxied && self.ip.to_canonical().is_loopback()
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.ip, f)
    }
}

/// Another node, `NAME@ADDRESS:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub name: String,
    /// Address of the node's peer listener.
    pub address: Address,
}

impl Peer {
    /// Parses `NAME@ADDRESS:PORT`. Returns `None` if `text` is malformed or the port is 0.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, address) = text.split_once('@')?;
        let address = Address::parse(address).filter(|address| address.port != 0)?;
        is_valid_node_name(name).then(|| Self { name: name.to_owned(), address })
    }
}

/// Whether `name` consists of 1 to 255 ASCII letters, digits, `.`, `-` or `_`.
pub fn is_valid_node_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    !name.is_empty() && name.len() <= 255 && name.bytes().all(is_allowed)
}

/// Returns `leveret@<name>`. RabbitMQ tools expect to split node names at the `@`.
pub fn qualified_node_name(name: &str) -> String {
    format!("leveret@{name}")
}

/// Returns `NAME` for `NAME`, `leveret@NAME` or any other prefix, such as `rabbit@NAME`.
pub fn short_node_name(name: &str) -> &str {
    name.rsplit_once('@').map_or(name, |(_, short)| short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_parsing_round_trips_and_rejects_invalid_input() {
        for (text, address) in [
            ("a@10.0.0.1:25672", "10.0.0.1:25672"),
            ("b-1.c_d@[::1]:1", "[::1]:1"),
            ("c@host.example:65535", "host.example:65535"),
        ] {
            let peer = Peer::parse(text).unwrap();
            assert_eq!(format!("{}@{}", peer.name, peer.address), text);
            assert_eq!(peer.address.to_string(), address);
        }
        for text in [
            "a",
            "a@b",
            "@h:1",
            "a@:1",
            "a@::1:1",
            "a b@h:1",
            "a@h:+1",
            "a@h:0",
            "a@h:65536",
            "a@h:",
            "a@h:x",
            "a@[::1:1",
            "a/b@h:1",
            "",
            "h:1",
        ] {
            assert_eq!(Peer::parse(text), None, "{text}");
        }
    }

    #[test]
    fn loopback_addresses_are_detected() {
        let is_loopback = |text| Address::parse(text).unwrap().is_loopback();
        for text in ["127.0.0.1:1", "127.4.0.1:1", "[::1]:1", "localhost:1"] {
            assert!(is_loopback(text), "{text}");
        }
        for text in ["10.0.0.1:1", "0.0.0.0:1", "[::]:1", "host:1"] {
            assert!(!is_loopback(text), "{text}");
        }
    }
}
