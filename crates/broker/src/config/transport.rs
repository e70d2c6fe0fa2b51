//! The settings of listeners, TLS and proxies.

use std::path::PathBuf;

use model::address::Address;
use runtime::sockets::proxy::TrustedProxies;
use runtime::sockets::tls::{ClientAuth, TlsSettings, protocol_version};

use super::value::Value;
use super::{EffectiveConfig, LoginFrom};

/// Listen addresses. A listener without addresses is disabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listeners {
    pub amqp: Vec<Address>,
    pub amqps: Vec<Address>,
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

/// TLS of the client listeners. Each is set if its listener is enabled or names a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// `tls.*`
    pub amqps: Option<ListenerTls>,
    /// `management.tls.*`
    pub https: Option<ListenerTls>,
    /// `metrics.tls.*`
    pub metrics: Option<ListenerTls>,
    pub login_from: LoginFrom,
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

impl EffectiveConfig {
    pub(super) fn listeners(&self, reject: &mut dyn FnMut(&str, &str)) -> Listeners {
        let mut used: Vec<(&'static str, Address)> = Vec::new();
        let mut claim = |name: &'static str| {
            let addresses = self.addresses(name);
            for address in addresses.iter().filter(|address| address.port != 0) {
                if let Some((earlier, _)) = used.iter().find(|(_, other)| other == address) {
                    reject(name, &format!("{address} is already used by {earlier}"));
                }
                used.push((name, address.clone()));
            }
            addresses
        };
        Listeners {
            amqp: claim("listeners.amqp"),
            amqps: claim("listeners.amqps"),
            http: claim("listeners.http"),
            https: claim("listeners.https"),
            metrics: claim("listeners.metrics"),
            metrics_tls: claim("listeners.metrics_tls"),
            peer: claim("listeners.peer").pop(),
            control_socket: self.optional_text("control_socket").map(PathBuf::from),
        }
    }

    pub(super) fn tls(&self, reject: &mut dyn FnMut(&str, &str)) -> Tls {
        Tls {
            amqps: self.listener_tls("listeners.amqps", "tls", reject),
            https: self.listener_tls("listeners.https", "management.tls", reject),
            metrics: self.listener_tls("listeners.metrics_tls", "metrics.tls", reject),
            login_from: match self.text("tls.login_from").as_str() {
                "common_name" => LoginFrom::CommonName,
                _ => LoginFrom::DistinguishedName,
            },
        }
    }

    fn listener_tls(
        &self,
        listener: &str,
        table: &'static str,
        reject: &mut dyn FnMut(&str, &str),
    ) -> Option<ListenerTls> {
        let path = |table: &str, key: &str| {
            self.optional_text(&format!("{table}.{key}")).map(PathBuf::from)
        };
        let is_enabled = !self.addresses(listener).is_empty();
        let names_files = path(table, "certificate").is_some() || path(table, "key").is_some();
        let certificate_table = if is_enabled && !names_files { "tls" } else { table };
        let files = path(certificate_table, "certificate").zip(path(certificate_table, "key"));
        if is_enabled && files.is_none() {
            let fallback =
                if certificate_table == table { "" } else { ", or tls.certificate and tls.key" };
            reject(listener, &format!("requires {table}.certificate and {table}.key{fallback}"));
        }
        let (verify_key, versions_key) = (format!("{table}.verify"), format!("{table}.versions"));
        let client_auth = match self.text(&verify_key).as_str() {
            "required" => ClientAuth::Required,
            "optional" => ClientAuth::Optional,
            _ => ClientAuth::Disabled,
        };
        let authorities = path(table, "ca");
        if client_auth != ClientAuth::Disabled && authorities.is_none() {
            reject(&verify_key, &format!("requires {table}.ca"));
        }
        let versions: Vec<_> =
            self.list(&versions_key).iter().filter_map(|name| protocol_version(name)).collect();
        if versions.is_empty() {
            reject(&versions_key, "must list at least one version");
        }
        let (certificate, key) = files?;
        let settings = TlsSettings { certificate, key, authorities, client_auth, versions };
        Some(ListenerTls { settings, table, certificate_table })
    }

    pub(super) fn proxy(&self, reject: &mut dyn FnMut(&str, &str)) -> Proxy {
        let (entries, protocol) = (self.list("proxy.trusted"), self.list("proxy.protocol"));
        if entries.is_empty() && !protocol.is_empty() {
            reject("proxy.protocol", "requires proxy.trusted, the addresses of the proxies");
        }
        let trusted = TrustedProxies::parse(&entries).unwrap_or_else(|entry| {
            reject("proxy.trusted", &format!("{entry:?} is not an IP address or a CIDR range"));
            TrustedProxies::default()
        });
        Proxy { trusted, protocol }
    }

    fn addresses(&self, name: &str) -> Vec<Address> {
        match self.value(name) {
            Value::Addresses(addresses) => addresses.clone(),
            Value::Address(address) => address.iter().cloned().collect(),
            other => unreachable!("{name} holds {other}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, sources};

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
            assert_eq!(load(&[setting]).unwrap().listeners.amqp, expected);
        }
        assert!(load(&["listeners.amqp=[]"]).unwrap().listeners.amqp.is_empty());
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
