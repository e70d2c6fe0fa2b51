//! RabbitMQ's list of enabled plugins, which decides whether MQTT, STOMP and static shovels run.

use super::convert::join_address;
use super::{Origin, Outcome, RawValue, Translation};

/// The protocol plugins, without the prefix `rabbitmq_`, and their default ports. Each name is also
/// the prefix of the plugin's keys and the name of Leveret's listener.
const PROTOCOLS: &[(&str, &str)] =
    &[("mqtt", "1883"), ("web_mqtt", "15675"), ("stomp", "61613"), ("web_stomp", "15674")];

/// The other plugins whose features are built in.
const BUILT_IN: &str = "amqp1_0 auth_backend_cache auth_backend_http auth_backend_ldap auth_backend_oauth2 \
    exchange_federation federation federation_common federation_management federation_prometheus queue_federation \
    auth_mechanism_ssl consistent_hash_exchange delayed_message_exchange management \
    management_agent peer_discovery_common peer_discovery_k8s prometheus random_exchange shovel \
    shovel_management shovel_prometheus web_dispatch";

/// The contents of `enabled_plugins` or `RABBITMQ_ENABLED_PLUGINS`.
#[derive(Debug, Clone)]
pub struct EnabledPlugins {
    names: Vec<String>,
    origin: Origin,
}

impl EnabledPlugins {
    /// Parses an Erlang list with `%` comments, or names that are separated by commas.
    pub(crate) fn parse(text: &str, origin: Origin) -> Self {
        let code = text.lines().filter_map(|line| line.split('%').next());
        let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
        let names = code.flat_map(|line| line.split(is_separator)).map(str::to_owned).collect();
        Self { names, origin }
    }

    /// A plugin is also enabled by those that depend on it: its WebSocket plugin and the examples.
    fn enables(&self, protocol: &str) -> bool {
        self.names.iter().any(|name| {
            let plugin = name.trim_start_matches("rabbitmq_").trim_end_matches("_examples");
            name == "ALL" || plugin == protocol || plugin.strip_prefix("web_") == Some(protocol)
        })
    }

    /// Whether `key` belongs to the shovel plugin or a protocol plugin, and that is not enabled.
    pub(super) fn disables(&self, key: &str) -> bool {
        let prefix = key.split('.').next();
        let has_shovels = || {
            ["shovel", "shovel_management", "shovel_prometheus"].iter().any(|it| self.enables(it))
        };
        PROTOCOLS.iter().any(|(name, _)| prefix == Some(name) && !self.enables(name))
            || (prefix == Some("shovel") && !has_shovels())
    }

    /// Warns of each name that is misspelt, or whose features are missing.
    pub(super) fn report_unknown(&self, translation: &mut Translation) {
        let known = BUILT_IN.split(' ').chain(PROTOCOLS.iter().map(|(name, _)| *name));
        for name in self.names.iter().filter(|name| !["", "ALL"].contains(&name.as_str())) {
            if !known.clone().any(|known| name.trim_start_matches("rabbitmq_") == known) {
                let advice = "Leveret does not provide this plugin; check its spelling";
                translation.add_notice(name, &self.origin, Outcome::Unsupported(advice));
            }
        }
    }

    /// Opens the default port of each enabled plugin. Entries that are added later override it.
    pub(super) fn add_default_listeners(&self, translation: &mut Translation) {
        for (name, port) in PROTOCOLS.iter().filter(|(name, _)| self.enables(name)) {
            let entry = (format!("listeners.{name}"), RawValue::Text(join_address(None, port)));
            translation.add_entries(&format!("rabbitmq_{name}"), &self.origin, vec![entry]);
        }
    }
}
