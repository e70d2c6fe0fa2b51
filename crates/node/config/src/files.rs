//! Finds and reads the configuration files, and the files that hold the values of keys.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use runtime::text;

use super::error::{ConfigError, Origin};
use super::keys;
use super::rabbitmq::{self, EnabledPlugins, Host, Outcome, Translation};
use super::sources::{self, ConfigEntry};
use super::value::RawValue;

/// The configuration files of a node, in increasing order of precedence.
#[derive(Debug, Default)]
struct Files {
    rabbitmq: Vec<PathBuf>,
    toml: Option<PathBuf>,
    /// `rabbitmq.config` or `advanced.config`. RabbitMQ reads only one of them.
    erlang: Option<PathBuf>,
    /// The directories in which these files were looked for.
    directories: Vec<PathBuf>,
    /// RabbitMQ's list of enabled plugins, which need not exist.
    plugins: Option<PathBuf>,
}

impl Files {
    fn find(config: Option<&Path>, host: &Host) -> Result<Self, ConfigError> {
        let variable = |name: &str| host.variable(name).map(PathBuf::from);
        // RabbitMQ adds the extension if it is missing, and prefers the older format.
        let mut main = variable("RABBITMQ_CONFIG_FILE").map(|path| {
            let mut names = [path.clone(), path.with_added_extension("config")].into_iter();
            names.find(|path| path.is_file()).unwrap_or_else(|| path.with_added_extension("conf"))
        });
        let mut extra = variable("RABBITMQ_CONFIG_FILES")
            .map(|path| if path.ends_with("*.conf") { path.with_file_name("") } else { path });
        let mut plugins = variable("RABBITMQ_ENABLED_PLUGINS_FILE");
        let mut files = Self::default();
        match config {
            Some(directory) if directory.is_dir() => {
                let existing = |name| Some(directory.join(name)).filter(|path| path.exists());
                files.toml = existing("leveret.toml");
                files.directories.push(directory.to_owned());
                main = main.or_else(|| existing("rabbitmq.config"));
                main = main.or_else(|| existing("rabbitmq.conf"));
                extra = extra.or_else(|| existing("conf.d"));
                plugins = plugins.or_else(|| existing("enabled_plugins"));
            }
            Some(file) if is_rabbitmq_format(file) => main = Some(file.to_owned()),
            Some(file) => return Ok(Self { toml: Some(file.to_owned()), ..files }),
            None => {}
        }
        if let Some(main) = main {
            files.directories.push(main.with_file_name(""));
            files.directories.dedup();
            extra = extra.or(Some(main.with_file_name("conf.d")).filter(|path| path.exists()));
            plugins = plugins.or(Some(main.with_file_name("enabled_plugins")));
            if main.extension().is_some_and(|extension| extension == "config") {
                files.erlang = Some(main);
            } else {
                files.rabbitmq.push(main);
            }
        }
        files.plugins = plugins;
        let beside = files.directories.iter().map(|directory| directory.join("advanced.config"));
        let mut advanced = variable("RABBITMQ_ADVANCED_CONFIG_FILE").into_iter().chain(beside);
        files.erlang = files.erlang.take().or_else(|| advanced.find(|path| path.exists()));
        if let Some(extra) = extra {
            files
                .rabbitmq
                .extend(list(&extra, ".conf").map_err(|error| unreadable(&extra, &error))?);
        }
        Ok(files)
    }

    /// Reports the files that exist, but that another one takes the place of.
    fn report_skipped(&self, translation: &mut Translation) {
        for directory in &self.directories {
            for name in ["rabbitmq.conf", "rabbitmq.config", "advanced.config"] {
                let path = directory.join(name);
                if path.exists() && !self.rabbitmq.iter().chain(&self.erlang).any(|it| *it == path)
                {
                    let problem = "is not read, because another file takes its place, as in \
                                   RabbitMQ; merge the files";
                    let origin = Origin::File { path: path.into(), line: 1 };
                    // Version 0.3.0 read both, so the skipped one may name the data directory.
                    if self.erlang == Some(directory.join("rabbitmq.config")) {
                        translation
                            .errors
                            .push(ConfigError::new(origin, format!("{name} {problem}")));
                    } else {
                        translation.add_notice(name, &origin, Outcome::Warning(problem));
                    }
                }
            }
        }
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

/// Returns the paths and contents of the files that `pattern` names, relative to the directory of
/// `origin`. A pattern with `*` may match nothing.
pub(crate) fn read_included(origin: &Path, pattern: &str) -> io::Result<Vec<(PathBuf, String)>> {
    let paths = if pattern.contains('*') {
        let base = glob::Pattern::escape(&origin.with_file_name("").to_string_lossy());
        let found = glob::glob(&Path::new(&base).join(pattern).to_string_lossy());
        let found = found.map_err(io::Error::other)?;
        found.collect::<Result<_, _>>().map_err(io::Error::from)?
    } else {
        vec![origin.with_file_name("").join(pattern)]
    };
    paths.into_iter().map(|path| text::read_commented(&path).map(|text| (path, text))).collect()
}

/// Whether `path` is in RabbitMQ's format. Any file but `rabbitmq.conf` may hold TOML instead.
fn is_rabbitmq_format(path: &Path) -> bool {
    let is_toml = |text: String| {
        let (entries, errors) = sources::parse_file(PathBuf::new(), &text);
        // Only quotes make a difference.
        errors.is_empty()
            && entries.iter().all(|entry| keys::is_known(&entry.name))
            && entries
                .iter()
                .any(|entry| matches!(entry.raw, RawValue::Text(_) | RawValue::List(_)))
    };
    path.extension().is_some_and(|extension| extension == "conf" || extension == "config")
        && (path.ends_with("rabbitmq.conf") || !text::read_commented(path).is_ok_and(is_toml))
}

fn unreadable(path: &Path, error: &io::Error) -> ConfigError {
    ConfigError::new(Origin::CommandLine, format!("cannot read {}: {error}", path.display()))
}

/// Completes the variables of `host` from the `rabbitmq-env.conf` that belongs to `config`, and from
/// the cookie file. Call it before [`read`], because the variables can name other files.
pub fn read_environment(config: Option<&Path>, host: &mut Host) -> Translation {
    const NAME: &str = "rabbitmq-env.conf";
    let beside = config.filter(|path| path.is_dir() || is_rabbitmq_format(path));
    let beside = beside.map(|it| if it.is_dir() { it.join(NAME) } else { it.with_file_name(NAME) });
    let file = host.variable("RABBITMQ_CONF_ENV_FILE").map(PathBuf::from).or(beside);
    let mut result = Translation::default();
    host.add_bitnami_variables();
    if let Some(path) = file.filter(|path| path.is_file()) {
        match text::read_commented(&path) {
            Ok(text) => result = host.add_environment_file(&path, &text),
            Err(error) => result.errors.push(unreadable(&path, &error)),
        }
    }
    let homes = host.variable("HOME").into_iter().chain(["/var/lib/rabbitmq"]);
    let cookies = homes.map(|home| Path::new(home).join(".erlang.cookie"));
    let named = host.variable("RABBITMQ_ERL_COOKIE_FILE").map(PathBuf::from);
    let cookie = named.into_iter().chain(cookies).find_map(|path| text::read(path).ok());
    host.add_cookie(cookie.as_deref());
    result
}

/// Reads the file or directory `config`, and the files that RabbitMQ's variables name.
pub fn read(config: Option<&Path>, host: &Host) -> Translation {
    let mut errors = Vec::new();
    let files = Files::find(config, host).map_err(|error| errors.push(error)).unwrap_or_default();
    let mut result = Translation::default();
    files.report_skipped(&mut result);
    let mut read = |path: PathBuf| match text::read_commented(&path) {
        Ok(text) => Some((path, text)),
        Err(error) => {
            errors.push(unreadable(&path, &error));
            None
        }
    };
    let texts: Vec<_> = files.rabbitmq.into_iter().filter_map(&mut read).collect();
    let erlang_text = files.erlang.and_then(&mut read);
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
    result.append(rabbitmq::translate_files(&texts, erlang_text.as_slice(), &host));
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
        let problem = match text::read(path) {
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
        let numbers = load(&[("node.conf", "consumer_timeout = 1800")], "node.conf");
        assert_eq!(numbers.0, ["consumer_timeout Text(\"1800ms\")"]);
        let rabbitmq = load(&[("node.conf", "frame_max = 8192")], "node.conf");
        assert_eq!(rabbitmq.0, ["limits.frame_size Text(\"8192\")"]);
    }

    #[test]
    fn files_in_erlang_syntax_have_the_precedence_of_rabbitmq() {
        let files = [
            ("rabbitmq.conf", "heartbeat = 1\nframe_max = 1"),
            ("conf.d/a.conf", "heartbeat = 2\ndefault_vhost = a"),
            ("advanced.config", "[{rabbit, [{heartbeat, 3}]}]."),
            ("rabbitmq.config", "[{rabbit, [{heartbeat, 4}]}]."),
        ];
        let (frame, vhost) = ("limits.frame_size Text(\"1\")", "default_vhost Text(\"a\")");
        assert_eq!(load(&files[..3], "").0, [frame, vhost, "heartbeat Text(\"3\")"]);
        assert_eq!(load(&files, "rabbitmq.conf"), load(&files[..3], ""));
        for config in ["", "rabbitmq.config"] {
            assert_eq!(load(&files, config).0, [vhost, "heartbeat Text(\"4\")"]);
        }
    }

    #[test]
    fn environment_file_names_the_configuration_and_home_has_the_cookie() {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().to_str().unwrap();
        for (name, text) in [
            ("rabbitmq-env.conf", "CONFIG_FILE=$HOME/other\nNODENAME=rabbit@b"),
            ("other.config", "[{rabbit, [{cluster_nodes, {[rabbit@a, rabbit@b], disc}}]}]."),
            ("rabbitmq.conf", "no_such_key = 1"),
            (".erlang.cookie", "short\n"),
        ] {
            fs::write(directory.path().join(name), text).unwrap();
        }
        let mut host = Host { variables: [("HOME".into(), home.into())].into(), ..Host::default() };
        let mut result = read_environment(Some(directory.path()), &mut host);
        result.append(read(Some(directory.path()), &host));
        assert!(result.notices.iter().any(|it| it.to_string().contains("conf is not read")));
        let (config, effective) =
            crate::Config::from_entries(result.entries, result.errors).unwrap();
        assert_eq!((config.node.name.as_str(), config.cluster.peers.len()), ("b", 1));
        assert!(config.cluster.secret.ends_with(":short"));
        assert_eq!((config.cluster.session_secrets()[0], effective.notices.len()), ("", 1));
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
    fn includes_apply_in_place_and_name_files_beside_their_own() {
        let files = [
            ("node.conf", "heartbeat = 1\nframe_max = 1\ninclude conf.d/*.inc\nframe_max = 3"),
            ("conf.d/a.inc", "heartbeat = 2\nframe_max = 2\ndefault_vhost = $(<name)"),
            ("conf.d/name", " $(shop)\n"),
        ];
        let expected = [
            "heartbeat Text(\"2\")",
            "default_vhost Text(\"$(shop)\")",
            "limits.frame_size Text(\"3\")",
        ];
        assert_eq!(load(&files, "node.conf").0, expected);
        assert!(load(&[("rabbitmq.conf", "include rabbitmq.conf")], "").1[0].ends_with("itself"));
        assert!(
            load(&[("rabbitmq.conf", "include gone")], "").1[0].starts_with("cannot read gone")
        );
    }

    #[test]
    fn each_file_is_read_as_editors_save_it() {
        let files = [
            ("leveret.toml", "# M\u{fc}ller\ndefault_pass_file = \"DIR/password\"\n"),
            ("password", "secret\n"),
            ("rabbitmq.conf", "# M\u{fc}ller\ndefault_user = app\n"),
            ("advanced.config", "% M\u{fc}ller\n[{rabbit, [{heartbeat, 3}]}].\n"),
            ("rabbitmq-env.conf", "# M\u{fc}ller\nNODE_PORT=5999\n"),
            ("enabled_plugins", "% M\u{fc}ller\n[rabbitmq_stomp,rabbitmq_mqt].\n"),
        ];
        let savers: [fn(String) -> Vec<u8>; 5] = [
            |text| format!("\u{feff}{text}").into_bytes(),
            |text| text.replace('\n', "\r\n").into_bytes(),
            |text| text.replace('\n', "\r").into_bytes(),
            |text| text.chars().map(|letter| u8::try_from(letter).unwrap()).collect(),
            |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ];
        for (index, save) in savers.into_iter().enumerate() {
            let directory = tempfile::tempdir().unwrap();
            let (path, mut host) = (directory.path(), Host::default());
            for (name, text) in files {
                fs::write(path.join(name), save(text.replace("DIR", path.to_str().unwrap())))
                    .unwrap();
            }
            let mut result = read_environment(Some(path), &mut host);
            result.append(read(Some(path), &host));
            read_values(&mut result.entries, &mut result.errors);
            assert!(result.notices.iter().any(|it| it.name == "rabbitmq_mqt"), "{index}");
            let (_, effective) =
                crate::Config::from_entries(result.entries, result.errors).unwrap();
            let keys =
                ["default_pass", "default_user", "heartbeat", "listeners.amqp", "listeners.stomp"];
            let values =
                keys.map(|key| effective.value(key).to_string()).join(" ").replace('"', "");
            assert_eq!(values, "secret app 3s 0.0.0.0:5999 0.0.0.0:61613", "{index}");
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
