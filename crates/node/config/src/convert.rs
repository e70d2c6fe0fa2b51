//! Formats translated settings as a TOML file.

use std::fmt::Write as _;

use super::error::ConfigError;
use super::keys;
use super::rabbitmq::{Outcome, Translation};
use super::value::Kind;

/// Returns the valid entries as TOML, followed by a comment for each other setting, and the errors.
/// Constraints between keys are not checked, because other sources may complete the configuration.
pub fn to_toml(translation: Translation) -> (String, Vec<ConfigError>) {
    let Translation { entries, notices, mut errors } = translation;
    let mut lines = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let Some(key) = keys::find(&entry.name).or_else(|| keys::find_by_file_key(&entry.name))
        else {
            errors.push(ConfigError::unknown_key(entry.origin.clone(), &entry.name));
            continue;
        };
        let kind =
            if key.name == entry.name { key.kind } else { Kind::Text { allow_empty: false } };
        let is_overridden = entries[index + 1..].iter().any(|later| later.name == entry.name);
        match kind.parse(&entry.raw) {
            Some(_) if is_overridden => {}
            Some(value) => lines.push(format!("{} = {value}", entry.name)),
            None => errors.push(ConfigError::invalid_value(entry.origin.clone(), key, &entry.raw)),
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
                    channel_max = 5\nmax_channels_per_connection = 6";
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
