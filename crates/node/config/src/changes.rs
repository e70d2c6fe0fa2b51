//! Computes how the configuration of a running node changes. Performs no I/O.

use admin_api::view::config::{ConfigSetting, ReloadReport};

use super::error::{ConfigError, Origin};
use super::keys::{self, Key};
use super::value::Value;
use super::{Config, EffectiveConfig, Setting};

/// A validated successor of a running configuration. Only reloadable keys differ between the two.
#[derive(Debug)]
pub struct Update {
    pub config: Config,
    pub effective: EffectiveConfig,
    pub report: ReloadReport,
}

impl Default for EffectiveConfig {
    /// Returns the built-in defaults.
    fn default() -> Self {
        Config::from_entries(Vec::new(), Vec::new()).expect("the defaults are consistent").1
    }
}

impl EffectiveConfig {
    /// Takes the reloadable keys from `loaded`. The other keys keep their values, so that every
    /// reload reports them until the node restarts.
    pub fn with_reloadable_from(&self, loaded: &Self) -> Result<Update, Vec<ConfigError>> {
        let (mut effective, mut report) = (self.clone(), ReloadReport::default());
        let added = loaded.keys().filter(|(name, _)| !self.settings.contains_key(*name));
        for (name, key) in self.keys().chain(added) {
            let [old, new] = [self, loaded].map(|it| it.settings.get(name).map(|it| &it.value));
            let is_changed = old != new;
            if is_changed && !key.reloadable {
                report.restart_required.push(name.to_owned());
                continue;
            }
            if is_changed {
                report.applied.push(name.to_owned());
            }
            // The origin can change even if the value does not.
            effective.settings.insert(name.to_owned(), loaded.setting(name).clone());
        }
        let mut errors = Vec::new();
        let config = effective.build(&mut errors);
        if errors.is_empty() { Ok(Update { config, effective, report }) } else { Err(errors) }
    }

    /// Overrides one reloadable key.
    ///
    /// # Errors
    /// Fails if the key is unknown or not reloadable, or if the value is invalid.
    pub fn with_override(&self, name: &str, text: &str) -> Result<Update, Vec<ConfigError>> {
        let key =
            keys::find(name).ok_or_else(|| vec![ConfigError::unknown_key(Origin::Api, name)])?;
        if !key.reloadable {
            let message = format!(
                "{name} cannot change at runtime; set it in the configuration and restart the node"
            );
            return Err(vec![ConfigError::new(Origin::Api, message)]);
        }
        let value = key.parse(name, &text.into(), &Origin::Api).map_err(|error| vec![error])?;
        let mut changed = self.clone();
        changed.settings.insert(name.to_owned(), Setting { value, origin: Origin::Api });
        self.with_reloadable_from(&changed)
    }

    /// The upgrade steps of the changelog that apply to a valid configuration.
    pub fn upgrade_steps(&self, config: &Config) -> impl Iterator<Item = &'static str> {
        let is_remote = |key| matches!(self.value(key), Value::Addresses(all) if all.iter().any(|it| !it.is_loopback()));
        let steps = [
            (
                is_remote("listeners.metrics") || is_remote("listeners.metrics_tls"),
                "from another host, metrics with names need a user with the tag monitoring",
            ),
            (
                config.definitions.path.is_some()
                    && self.origin("definitions.skip_if_unchanged") == Origin::Default,
                "a start imports only the definitions that have changed in their file",
            ),
            (
                self.origin("node.name") == Origin::Environment("RABBITMQ_DIST_PORT".into()),
                "with a cookie, the node is named after its host and opens its peer port",
            ),
            (
                self.origin("auth.http.user_path") != Origin::Default
                    && self.origin("auth.http.method") == Origin::Default,
                "the HTTP backend gets POST requests, unless auth.http.method is \"get\"",
            ),
        ];
        steps.into_iter().filter_map(|(applies, step)| applies.then_some(step))
    }

    /// Lists all keys in the order of the reference file, with secrets hidden.
    pub fn describe(&self) -> Vec<ConfigSetting> {
        let describe = |(name, key): (&str, &Key)| ConfigSetting {
            key: name.to_owned(),
            value: match self.value(name) {
                _ if key.secret => "********".to_owned(),
                Value::Text(text) => text.clone(),
                other => other.to_string().trim_matches('"').to_owned(),
            },
            origin: self.origin(name).to_string(),
            reloadable: key.reloadable,
        };
        self.keys().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sources;

    fn load(text: &str) -> EffectiveConfig {
        let (entries, errors) = sources::parse_file("node.toml".into(), text);
        Config::from_entries(entries, errors).unwrap().1
    }

    #[test]
    fn ambiguous_numbers_and_undecodable_values_are_refused() {
        for (text, problem) in [
            ("consumer_timeout = 1800", "needs a unit; write \"1800ms\" or \"1800s\""),
            ("disk.free_limit = 50", "needs a unit"),
            ("heartbeat = 60000", "needs a unit"),
            ("default_pass = \"M\u{fffd}ller\"", "the value is not UTF-8"),
        ] {
            let (entries, errors) = sources::parse_file("node.toml".into(), text);
            let errors = Config::from_entries(entries, errors).unwrap_err();
            assert!(errors[0].message.contains(problem), "{errors:?}");
        }
        load("heartbeat = 30\njournal.sync_delay = 20\nlimits.frame_size = 8192\nmemory.limit = 0");
    }

    #[test]
    fn upgrade_steps_are_named_only_if_they_apply() {
        let count = |text: &str| {
            let (entries, errors) = sources::parse_file("node.toml".into(), text);
            let (config, effective) = Config::from_entries(entries, errors).unwrap();
            effective.upgrade_steps(&config).count()
        };
        assert_eq!(count("listeners.metrics = \"127.0.0.1:1\""), 0);
        assert_eq!(count("definitions.path = \"a\""), 2);
        assert_eq!(count("auth.http.user_path = \"http://a\""), 2);
    }

    #[test]
    fn reload_applies_reloadable_keys_and_names_the_others() {
        let running = load("limits.queues = 5\nheartbeat = 30");
        let loaded = load("log.level = \"debug\"\nheartbeat = 10");
        let update = running.with_reloadable_from(&loaded).unwrap();
        assert_eq!(update.report.applied, ["limits.queues", "log.level"]);
        assert_eq!(update.report.restart_required, ["heartbeat"]);
        assert_eq!(update.config.limits.queues, None);
        assert_eq!(update.effective.value("heartbeat"), running.value("heartbeat"));

        let again = update.effective.with_reloadable_from(&loaded).unwrap();
        assert!(again.report.applied.is_empty());
        assert_eq!(again.report.restart_required, ["heartbeat"]);
    }

    #[test]
    fn changed_defaults_of_virtual_hosts_need_a_restart() {
        let running = load("[default_limits.vhosts]\na.max_queues = 1\nb.max_queues = 1");
        let loaded = load("[default_limits.vhosts]\nb.max_queues = 1\nc.max_queues = 1");
        let update = running.with_reloadable_from(&loaded).unwrap();
        let names = ["a", "c"].map(|id| format!("default_limits.vhosts.{id}.max_queues"));
        assert_eq!(update.report.restart_required, names);
        assert!(update.config.vhost_defaults.limits.contains_key("a"));
    }

    #[test]
    fn equal_values_in_another_notation_or_place_are_not_changes() {
        let running = load("disk.free_limit = \"1024B\"\nheartbeat = 30");
        let loaded = load("heartbeat = \"30s\"\ndisk.free_limit = \"1KiB\"");
        let update = running.with_reloadable_from(&loaded).unwrap();
        assert_eq!(update.report, ReloadReport::default());
        assert_eq!(update.effective.origin("heartbeat").to_string(), "node.toml:1");
    }

    #[test]
    fn override_lasts_until_the_next_reload() {
        let loaded = load("limits.connections = 5");
        let update = loaded.with_override("limits.connections", "7").unwrap();
        assert_eq!(update.config.limits.connections, Some(7));
        assert_eq!(update.effective.origin("limits.connections"), Origin::Api);

        let reloaded = update.effective.with_reloadable_from(&loaded).unwrap();
        assert_eq!(reloaded.report.applied, ["limits.connections"]);
        assert_eq!(reloaded.config.limits.connections, Some(5));
    }

    #[test]
    fn invalid_overrides_are_refused() {
        let trigger = "quorum_queue.continuous_membership_reconciliation.trigger_interval";
        for (key, value, expected) in [
            ("log.levle", "info", "did you mean log.level?"),
            ("heartbeat", "10", "cannot change at runtime"),
            ("memory.limit", "much", "is not a size"),
            ("log.level", "loud", "invalid filter"),
            (trigger, "2h", "exceeds"),
        ] {
            let errors = EffectiveConfig::default().with_override(key, value).unwrap_err();
            assert!(errors[0].message.contains(expected), "{errors:?}");
        }
    }

    #[test]
    fn description_hides_secrets_and_shows_values_that_can_be_set() {
        let running = load("default_pass = \"hunter2\"");
        let settings = running.describe();
        assert!(!format!("{settings:?}").contains("hunter2"));
        for setting in settings.iter().filter(|setting| setting.reloadable) {
            let update = running.with_override(&setting.key, &setting.value).unwrap();
            assert_eq!(update.report, ReloadReport::default(), "{setting:?}");
        }
    }
}
