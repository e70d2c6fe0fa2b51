//! Finds and reads the configuration files, and the files that hold the values of keys.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::error::{ConfigError, Origin};
use super::keys;
use super::rabbitmq::{self, EnabledPlugins, Host, Translation};
use super::sources::{self, ConfigEntry};
use super::value::RawValue;

/// The configuration files of a node, in increasing order of precedence.
#[derive(Debug, Default)]
struct Files {
    rabbitmq: Vec<PathBuf>,
    toml: Option<PathBuf>,
    /// Files in Erlang syntax that RabbitMQ would read if they exist.
    erlang: Vec<PathBuf>,
    /// RabbitMQ's list of enabled plugins, which need not exist.
    plugins: Option<PathBuf>,
}

impl Files {
    fn find(config: Option<&Path>, host: &Host) -> Result<Self, ConfigError> {
        let variable = |name: &str| host.variable(name).map(PathBuf::from);
        // RabbitMQ adds the extension if it is missing.
        let mut main = variable("RABBITMQ_CONFIG_FILE")
            .map(|path| if path.is_file() { path } else { path.with_added_extension("conf") });
        let mut extra = variable("RABBITMQ_CONFIG_FILES")
            .map(|path| if path.ends_with("*.conf") { path.with_file_name("") } else { path });
        let mut plugins = variable("RABBITMQ_ENABLED_PLUGINS_FILE");
        let mut files = Self::default();
        match config {
            Some(directory) if directory.is_dir() => {
                let existing = |name| Some(directory.join(name)).filter(|path| path.exists());
                files.toml = existing("leveret.toml");
                files.add_erlang_files(directory);
                main = main.or_else(|| existing("rabbitmq.conf"));
                extra = extra.or_else(|| existing("conf.d"));
                plugins = plugins.or_else(|| existing("enabled_plugins"));
            }
            Some(file) if is_rabbitmq_format(file) => main = Some(file.to_owned()),
            Some(file) => return Ok(Self { toml: Some(file.to_owned()), ..files }),
            None => {}
        }
        if let Some(main) = main {
            files.add_erlang_files(&main.with_file_name(""));
            extra = extra.or(Some(main.with_file_name("conf.d")).filter(|path| path.exists()));
            plugins = plugins.or(Some(main.with_file_name("enabled_plugins")));
            files.rabbitmq.push(main);
        }
        files.plugins = plugins;
        files.erlang.extend(variable("RABBITMQ_ADVANCED_CONFIG_FILE"));
        if let Some(extra) = extra {
            files
                .rabbitmq
                .extend(list(&extra, ".conf").map_err(|error| unreadable(&extra, &error))?);
        }
        Ok(files)
    }

    fn add_erlang_files(&mut self, directory: &Path) {
        self.erlang.extend(["advanced.config", "rabbitmq.config"].map(|name| directory.join(name)));
        self.erlang.sort();
        self.erlang.dedup();
    }
}

/// Returns the entries of a directory whose names end with `suffix`, in name order, or `path` itself
/// if it is not a directory. Hidden entries, such as those of a Kubernetes volume, are skipped.
pub fn list(path: &Path, suffix: &str) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && name.ends_with(suffix) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Whether `path` is in RabbitMQ's format. A `.conf` file other than `rabbitmq.conf` may hold TOML.
fn is_rabbitmq_format(path: &Path) -> bool {
    let is_toml = |text: String| {
        let (entries, errors) = sources::parse_file(PathBuf::new(), &text);
        errors.is_empty() && entries.iter().all(|entry| keys::is_known(&entry.name))
    };
    path.extension().is_some_and(|extension| extension == "conf")
        && (path.ends_with("rabbitmq.conf") || !fs::read_to_string(path).is_ok_and(is_toml))
}

fn unreadable(path: &Path, error: &io::Error) -> ConfigError {
    ConfigError::new(Origin::CommandLine, format!("cannot read {}: {error}", path.display()))
}

/// Reads the file or directory `config`, and the files that RabbitMQ's variables name.
pub fn read(config: Option<&Path>, host: &Host) -> Translation {
    let mut errors = Vec::new();
    let files = Files::find(config, host).map_err(|error| errors.push(error)).unwrap_or_default();
    let mut read = |path: PathBuf| match fs::read_to_string(&path) {
        Ok(text) => Some((path, text)),
        Err(error) => {
            errors.push(unreadable(&path, &error));
            None
        }
    };
    let texts: Vec<_> = files.rabbitmq.into_iter().filter_map(&mut read).collect();
    let existing = files.erlang.into_iter().filter(|path| path.exists());
    let erlang_texts: Vec<_> = existing.filter_map(&mut read).collect();
    let variable = "RABBITMQ_ENABLED_PLUGINS";
    let plugins = match host.variable(variable) {
        Some(names) => Some(EnabledPlugins::parse(names, Origin::Environment(variable.to_owned()))),
        None => {
            files.plugins.filter(|path| path.exists()).and_then(&mut read).map(|(path, text)| {
                EnabledPlugins::parse(&text, Origin::File { path: path.into(), line: 1 })
            })
        }
    };
    let host = Host { plugins, ..host.clone() };
    let mut result = rabbitmq::translate_files(&texts, &erlang_texts, &host);
    if let Some((path, text)) = files.toml.and_then(read) {
        let (entries, errors) = sources::parse_file(path, &text);
        result.entries.extend(entries);
        result.errors.extend(errors);
    }
    result.errors.extend(errors);
    result
}

/// Replaces each `KEY_file` entry with an entry for `KEY` that holds the contents of the file,
/// without a final line break.
pub fn read_values(entries: &mut Vec<ConfigEntry>, errors: &mut Vec<ConfigError>) {
    entries.retain_mut(|entry| {
        let (Some(_), RawValue::Text(path)) = (keys::find_by_file_key(&entry.name), &entry.raw)
        else {
            return true;
        };
        let problem = match fs::read_to_string(path) {
            Ok(text) if text.trim().is_empty() => format!("{path} is empty"),
            Ok(text) => {
                entry.raw = text.trim_end_matches(['\r', '\n']).into();
                entry.name.truncate(entry.name.len() - "_file".len());
                return true;
            }
            Err(error) => format!("cannot read {path}: {error}"),
        };
        errors.push(ConfigError::new(entry.origin.clone(), format!("{}: {problem}", entry.name)));
        false
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `files` into a directory and returns the entries and errors for `config` within it.
    fn load(files: &[(&str, &str)], config: &str) -> (Vec<String>, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("conf.d")).unwrap();
        for (name, text) in files {
            let text = text.replace("DIR", directory.path().to_str().unwrap());
            fs::write(directory.path().join(name), text).unwrap();
        }
        let Translation { mut entries, mut errors, .. } =
            read(Some(&directory.path().join(config)), &Host::default());
        read_values(&mut entries, &mut errors);
        let entries = entries.iter().map(|entry| format!("{} {:?}", entry.name, entry.raw));
        (entries.collect(), errors.into_iter().map(|error| error.message).collect())
    }

    #[test]
    fn conf_d_overrides_the_main_file_in_name_order() {
        let files = [
            ("rabbitmq.conf", "frame_max = 1"),
            ("conf.d/20-b.conf", "frame_max = 3"),
            ("conf.d/10-a.conf", "frame_max = 2"),
            ("conf.d/30-c.conf.orig", "frame_max = 4"),
        ];
        for config in ["rabbitmq.conf", ""] {
            assert_eq!(
                load(&files, config),
                (vec!["limits.frame_size Text(\"3\")".into()], vec![])
            );
        }
    }

    #[test]
    fn empty_directory_is_accepted_but_a_missing_file_is_not() {
        assert_eq!(load(&[], ""), (vec![], vec![]));
        assert!(load(&[], "rabbitmq.conf").1[0].starts_with("cannot read"));
    }

    /// Docker creates a directory in place of a mounted file that does not exist.
    #[test]
    fn directory_in_place_of_a_file_in_conf_d_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("conf.d/20-users.conf")).unwrap();
        assert_eq!(read(Some(directory.path()), &Host::default()).errors.len(), 1);
    }

    #[test]
    fn conf_file_that_holds_toml_is_read_as_toml() {
        let toml = load(&[("node.conf", "default_pass = \"a\"")], "node.conf");
        assert_eq!(toml.0, ["default_pass Text(\"a\")"]);
        let rabbitmq = load(&[("node.conf", "frame_max = 8192")], "node.conf");
        assert_eq!(rabbitmq.0, ["limits.frame_size Text(\"8192\")"]);
    }

    #[test]
    fn advanced_config_is_refused_unless_its_settings_are_simple() {
        assert!(load(&[("advanced.config", "% nothing\n[].")], "").1.is_empty());
        let (entries, _) = load(&[("advanced.config", "[{rabbit, [{heartbeat, 5}]}].")], "");
        assert_eq!(entries, ["heartbeat Text(\"5\")"]);
        let (_, errors) = load(&[("advanced.config", "[{rabbit, [{auth_backends, [x]}]}].")], "");
        assert!(errors[0].contains("rabbit auth_backends is not supported"), "{errors:?}");
    }

    #[test]
    fn advanced_config_keeps_the_restrictions_of_rabbitmq_conf() {
        let conf = "management.ssl.port = 15671\nloopback_users.guest = true";
        let advanced = "[{rabbit, [{loopback_users, []}]}, {rabbitmq_management, [{listener, [{port, 80}]}]}].";
        let (entries, _) = load(&[("rabbitmq.conf", conf), ("advanced.config", advanced)], "");
        let last = |key| entries.iter().rfind(|entry| entry.starts_with(key)).unwrap();
        assert!(last("listeners.https ").contains("15671"), "{entries:?}");
        assert!(last("loopback_users ").contains("guest"), "{entries:?}");
    }

    #[test]
    fn enabled_plugins_is_read_unless_the_configuration_is_a_toml_file() {
        let plugins = ("enabled_plugins", "[rabbitmq_stomp].");
        let expected = ["listeners.stomp Text(\"0.0.0.0:61613\")"];
        assert_eq!(load(&[plugins], "").0, expected);
        assert_eq!(load(&[plugins, ("rabbitmq.conf", "")], "rabbitmq.conf").0, expected);
        assert_eq!(load(&[plugins, ("leveret.toml", "")], "leveret.toml"), (vec![], vec![]));
    }

    #[test]
    fn variables_replace_enabled_plugins() {
        let directory = tempfile::tempdir().unwrap();
        let other = directory.path().join("other");
        fs::write(directory.path().join("enabled_plugins"), "[rabbitmq_stomp].").unwrap();
        fs::write(&other, "[rabbitmq_mqtt].").unwrap();
        for (name, value) in [
            ("RABBITMQ_ENABLED_PLUGINS_FILE", other.to_str().unwrap()),
            ("RABBITMQ_ENABLED_PLUGINS", "rabbitmq_management,rabbitmq_mqtt"),
        ] {
            let host = Host { variables: [(name.into(), value.into())].into(), ..Host::default() };
            let entries = read(Some(directory.path()), &host).entries;
            let keys: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
            assert_eq!(keys, ["listeners.mqtt"], "{name}");
        }
    }

    #[test]
    fn values_are_read_from_files() {
        let config = ("leveret.toml", "default_pass_file = \"DIR/password\"");
        let (entries, _) = load(&[config, ("password", "a b#\n")], "");
        assert_eq!(entries, ["default_pass Text(\"a b#\")"]);
        assert!(load(&[config, ("password", "\n")], "").1[0].ends_with("password is empty"));
        assert!(load(&[config], "").1[0].starts_with("default_pass_file: cannot read"));
    }
}
