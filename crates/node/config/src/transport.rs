//! The settings of listeners, TLS and proxies.

use std::path::PathBuf;

use client_api::status::{AlternativeNameType, ClientProtocol, TlsPeer};
use model::address::Address;
use runtime::sockets::proxy::TrustedProxies;
use runtime::sockets::tls::{
    ClientAuth, SupportedCipherSuite, TlsSettings, cipher_suite, protocol_version,
};

use super::keys::Settings;
use super::{LoginFrom, Reject};

/// One kind of listener for messaging clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientListener {
    /// The last part of its key, as in `proxy.protocol`.
    pub name: &'static str,
    /// RabbitMQ's name, which the HTTP API reports.
    pub label: &'static str,
    pub protocol: ClientProtocol,
    pub is_websocket: bool,
    pub is_tls: bool,
}

/// Listen addresses. A listener without addresses is disabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listeners {
    /// Every kind of client listener.
    pub clients: Vec<(ClientListener, Vec<Address>)>,
    /// HTTP API and web console.
    pub http: Vec<Address>,
    pub https: Vec<Address>,
    /// Prometheus.
    pub metrics: Vec<Address>,
    pub metrics_tls: Vec<Address>,
    /// Connections from other nodes. Always set if there are peers.
    pub peer: Option<Address>,
    /// `control_socket`, relative to the data directory.
    pub control_socket: Option<PathBuf>,
}

impl Listeners {
    /// Whether any listener for the protocol is enabled.
    pub fn has(&self, protocol: ClientProtocol) -> bool {
        self.clients.iter().any(|(it, addresses)| it.protocol == protocol && !addresses.is_empty())
    }

    /// The addresses of the client listener with this name.
    pub fn client(&self, name: &str) -> &[Address] {
        self.clients.iter().find(|(it, _)| it.name == name).map_or(&[], |(_, addresses)| addresses)
    }
}

/// TLS of the client listeners. Each is set if its listener is enabled or names a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// `tls.*`
    pub clients: Option<ListenerTls>,
    /// `management.tls.*`
    pub https: Option<ListenerTls>,
    /// `metrics.tls.*`
    pub metrics: Option<ListenerTls>,
    pub login_from: LoginFrom,
    /// The type of a subject alternative name, and its index among those of that type.
    pub login_san: (AlternativeNameType, usize),
}

impl Tls {
    /// The user name for the EXTERNAL mechanism, if the client's certificate has that field.
    pub fn certificate_user(&self, peer: &TlsPeer) -> Option<String> {
        match self.login_from {
            LoginFrom::CommonName => peer.common_name.clone(),
            LoginFrom::DistinguishedName => peer.distinguished_name.clone(),
            LoginFrom::AlternativeName => {
                let (wanted, index) = self.login_san;
                let mut names = peer.alternative_names.iter().filter(|(kind, _)| *kind == wanted);
                names.nth(index)?.1.clone()
            }
        }
    }
}

/// The TLS settings of a listener, and where they were configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerTls {
    pub settings: TlsSettings,
    /// The prefix of the listener's keys, such as `management.tls`.
    pub table: &'static str,
    /// The prefix of the keys that name the certificate and the private key: `table` or `tls`.
    pub certificate_table: &'static str,
}

/// The `proxy.*` settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    pub trusted: TrustedProxies,
    /// The listeners on which trusted proxies send a PROXY header, such as `amqp`.
    pub protocol: Vec<String>,
}

/// The keys that the TLS tables of all listeners have.
struct TlsKeys<'a> {
    table: &'static str,
    files: [&'a Option<PathBuf>; 2],
    ca: &'a Option<PathBuf>,
    verify: ClientAuth,
    versions: &'a [String],
    ciphers: &'a [String],
}

macro_rules! tls_keys {
    ($table:literal, $keys:expr) => {
        TlsKeys {
            table: $table,
            files: [&$keys.certificate, &$keys.key],
            ca: &$keys.ca,
            verify: $keys.verify,
            versions: &$keys.versions,
            ciphers: &$keys.ciphers,
        }
    };
}

impl Settings {
    fn client_listeners(&self) -> Vec<(ClientListener, Vec<Address>)> {
        use ClientProtocol::{Amqp, Mqtt, Stomp};
        let keys = &self.listeners;
        let all = [
            ("amqp", "amqp", Amqp, &keys.amqp),
            ("amqps", "amqp/ssl", Amqp, &keys.amqps),
            ("web_amqp", "http/web-amqp", Amqp, &keys.web_amqp),
            ("web_amqps", "https/web-amqp", Amqp, &keys.web_amqps),
            ("mqtt", "mqtt", Mqtt, &keys.mqtt),
            ("mqtts", "mqtt/ssl", Mqtt, &keys.mqtts),
            ("web_mqtt", "http/web-mqtt", Mqtt, &keys.web_mqtt),
            ("web_mqtts", "https/web-mqtt", Mqtt, &keys.web_mqtts),
            ("stomp", "stomp", Stomp, &keys.stomp),
            ("stomps", "stomp/ssl", Stomp, &keys.stomps),
            ("web_stomp", "http/web-stomp", Stomp, &keys.web_stomp),
            ("web_stomps", "https/web-stomp", Stomp, &keys.web_stomps),
        ];
        Vec::from(all.map(|(name, label, protocol, addresses)| {
            let (is_websocket, is_tls) = (name.starts_with("web_"), name.ends_with('s'));
            (ClientListener { name, label, protocol, is_websocket, is_tls }, addresses.clone())
        }))
    }

    pub(super) fn listeners(&self, reject: Reject<'_>) -> Listeners {
        let mut used: Vec<(String, Address)> = Vec::new();
        let mut claim = |name: &str, addresses: &[Address]| {
            for address in addresses.iter().filter(|address| address.port != 0) {
                if let Some((earlier, _)) = used.iter().find(|(_, other)| other == address) {
                    reject(name, &format!("{address} is already used by {earlier}"));
                }
                used.push((name.to_owned(), address.clone()));
            }
            addresses.to_vec()
        };
        let (keys, clients) = (&self.listeners, self.client_listeners());
        for (listener, addresses) in &clients {
            claim(&format!("listeners.{}", listener.name), addresses);
        }
        Listeners {
            clients,
            http: claim("listeners.http", &keys.http),
            https: claim("listeners.https", &keys.https),
            metrics: claim("listeners.metrics", &keys.metrics),
            metrics_tls: claim("listeners.metrics_tls", &keys.metrics_tls),
            peer: claim("listeners.peer", keys.peer.as_slice()).pop(),
            control_socket: self.paths.control_socket.clone(),
        }
    }

    pub(super) fn tls(&self, reject: Reject<'_>) -> Tls {
        let listeners = &self.listeners;
        let mut enabled = self.client_listeners();
        enabled.retain(|(listener, addresses)| listener.is_tls && !addresses.is_empty());
        let (name, addresses) =
            enabled.first().map_or(("amqps", &listeners.amqps), |(it, all)| (it.name, all));
        let [clients, https, metrics] = [
            (&*format!("listeners.{name}"), addresses, tls_keys!("tls", self.tls)),
            ("listeners.https", &listeners.https, tls_keys!("management.tls", self.https_tls)),
            (
                "listeners.metrics_tls",
                &listeners.metrics_tls,
                tls_keys!("metrics.tls", self.metrics_tls),
            ),
        ]
        .map(|(name, addresses, keys)| {
            self.listener_tls(name, !addresses.is_empty(), &keys, reject)
        });
        let login_san = (self.tls.login_san_type, self.tls.login_san_index);
        Tls { clients, https, metrics, login_from: self.tls.login_from, login_san }
    }

    fn listener_tls(
        &self,
        listener: &str,
        is_enabled: bool,
        keys: &TlsKeys<'_>,
        reject: Reject<'_>,
    ) -> Option<ListenerTls> {
        let table = keys.table;
        let (certificate_table, [certificate, key]) = match keys.files {
            [None, None] if is_enabled => ("tls", [&self.tls.certificate, &self.tls.key]),
            files => (table, files),
        };
        let files = certificate.clone().zip(key.clone());
        if is_enabled && files.is_none() {
            let fallback =
                if certificate_table == table { "" } else { ", or tls.certificate and tls.key" };
            reject(listener, &format!("requires {table}.certificate and {table}.key{fallback}"));
        }
        let (client_auth, authorities) = (keys.verify, keys.ca.clone());
        if client_auth != ClientAuth::Disabled && authorities.is_none() {
            reject(&format!("{table}.verify"), &format!("requires {table}.ca"));
        }
        let versions: Vec<_> =
            keys.versions.iter().filter_map(|name| protocol_version(name)).collect();
        if versions.is_empty() {
            reject(&format!("{table}.versions"), "must list at least one version");
        }
        let ciphers: Vec<_> = keys.ciphers.iter().filter_map(|name| cipher_suite(name)).collect();
        if !ciphers.is_empty() && !ciphers.iter().any(|suite| versions.contains(&suite.version())) {
            reject(&format!("{table}.ciphers"), &format!("has no suite for {table}.versions"));
        }
        let ciphers = ciphers.iter().map(SupportedCipherSuite::suite).collect();
        let (certificate, key) = files?;
        let settings = TlsSettings {
            certificate,
            key,
            authorities,
            intermediates: None,
            client_auth,
            versions,
            ciphers,
        };
        Some(ListenerTls { settings, table, certificate_table })
    }

    pub(super) fn proxy(&self, reject: Reject<'_>) -> Proxy {
        let (entries, protocol) = (&self.proxy.trusted, self.proxy.protocol.clone());
        if entries.is_empty() && !protocol.is_empty() {
            reject("proxy.protocol", "requires proxy.trusted, the addresses of the proxies");
        }
        let trusted = TrustedProxies::parse(entries).unwrap_or_else(|entry| {
            reject("proxy.trusted", &format!("{entry:?} is not an IP address or a CIDR range"));
            TrustedProxies::default()
        });
        Proxy { trusted, protocol }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, sources};

    /// Returns the configuration or its first error.
    fn load(settings: &[&str]) -> Result<Config, String> {
        let settings: Vec<String> = settings.iter().map(ToString::to_string).collect();
        let (entries, errors) = sources::parse_command_line(&settings);
        let loaded = Config::from_entries(entries, errors);
        loaded.map(|(config, _)| config).map_err(|errors| errors[0].to_string())
    }

    #[test]
    fn a_listener_takes_several_addresses() {
        let expected = ["[::]:1", "0.0.0.0:1"].map(|text| Address::parse(text).unwrap());
        for setting in
            ["listeners.amqp=[::]:1, 0.0.0.0:1", "listeners.amqp=[\"[::]:1\", \"0.0.0.0:1\"]"]
        {
            assert_eq!(load(&[setting]).unwrap().listeners.client("amqp"), expected);
        }
        assert!(load(&["listeners.amqp=[]"]).unwrap().listeners.client("amqp").is_empty());
    }

    #[test]
    fn https_falls_back_to_the_certificate_of_amqps_but_not_to_its_verification() {
        let mut settings = vec!["listeners.https=[::]:1", "tls.certificate=c", "tls.key=k"];
        settings.extend(["tls.ca=a", "tls.verify=required"]);
        let https = load(&settings).unwrap().tls.https.unwrap().settings;
        assert_eq!((https.key.to_str(), https.client_auth), (Some("k"), ClientAuth::Disabled));
        settings.push("management.tls.certificate=own");
        assert!(load(&settings).unwrap_err().ends_with("and management.tls.key"));
        settings.push("management.tls.key=own");
        assert_eq!(load(&settings).unwrap().tls.https.unwrap().settings.key.to_str(), Some("own"));
    }

    #[test]
    fn inconsistent_settings_are_refused() {
        for (setting, expected) in [
            ("listeners.amqp=a:1,a:1", "a:1 is already used by listeners.amqp"),
            ("listeners.peer=a:1,a:2", "listeners.peer"),
            ("listeners.metrics_tls=a:1", "metrics.tls.key, or tls.certificate and tls.key"),
            ("management.tls.verify=optional", "requires management.tls.ca"),
            ("tls.versions=[]", "must list at least one version"),
            ("tls.versions=1.1", "tls.versions"),
            ("proxy.protocol=amqp", "requires proxy.trusted"),
            ("proxy.trusted=10.0.0.0/33", "is not an IP address or a CIDR range"),
        ] {
            let error = load(&[setting]).unwrap_err();
            assert!(error.contains(expected), "{setting}: {error}");
        }
    }
}
