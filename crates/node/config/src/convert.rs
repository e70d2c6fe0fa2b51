//! Formats translated settings as a TOML file.

use std::fmt::Write as _;

use super::error::ConfigError;
use super::keys::{self, Key};
use super::rabbitmq::{Outcome, Translation};
use super::sources::ConfigEntry;
use super::value::Kind;

/// Returns the valid entries as TOML, followed by a comment for each other setting, and the errors.
/// Constraints between keys are not checked, because other sources may complete the configuration.
pub fn to_toml(translation: Translation) -> (String, Vec<ConfigError>) {
    let Translation { entries, notices, mut errors } = translation;
    let mut lines = Vec::new();
    for (index, ConfigEntry { name, raw, origin }) in entries.iter().enumerate() {
        let Some(key) = keys::find(name).or_else(|| keys::find_by_file_key(name)) else {
            errors.push(ConfigError::unknown_key(origin.clone(), name));
            continue;
        };
        let kind = keys::find(name).map_or(Kind::Text { allow_empty: false }, |it| it.kind);
        let is_overridden = entries[index + 1..].iter().any(|later| later.name == *name);
        match (Key { kind, ..*key }).parse(name, raw, origin) {
            Ok(_) if is_overridden => {}
            Ok(value) => lines.push(format!("{name} = {value}")),
            Err(error) => errors.push(error),
        }
    }
    let mut toml = lines.join("\n") + "\n";
    for notice in notices.iter().filter(|notice| !matches!(notice.outcome, Outcome::Mapped(_))) {
        write!(toml, "\n# {notice}").expect("writing to a string cannot fail");
    }
    (toml, errors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rabbitmq::{Host, translate_files};
    use crate::{Config, sources};

    #[test]
    fn converted_file_gives_the_same_configuration() {
        let text = "listeners.tcp.1 = 1\nlisteners.tcp.2 = ::1:2\ndefault_pass = 'a\"#\\'\n\
                    vm_memory_high_watermark.relative = 0.4\nhipe_compile = true\n\
                    channel_max = 5\nmax_channels_per_connection = 6\n\
                    default_limits.vhosts.1.max_queues = -1\n\
                    default_policies.operator.a.expires = 1h";
        let translate =
            || translate_files(&[("a.conf".into(), text.into())], &[], &Host::default());
        let (toml, errors) = to_toml(translate());
        assert_eq!(errors, []);
        assert!(toml.contains("# a.conf:5: hipe_compile is unnecessary"), "{toml}");
        let (entries, errors) = sources::parse_file("a.toml".into(), &toml);
        let expected = Config::from_entries(translate().entries, Vec::new()).unwrap().0;
        assert_eq!(Config::from_entries(entries, errors).unwrap().0, expected);
    }
}
