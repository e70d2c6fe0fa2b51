//! Parses the command lines of both versions of `rabbitmqadmin`, whose keys depend on the command.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::cli::ConnectionOptions;
use crate::exit::{CommandError, Exit, Result};
use crate::output::parse_json;

/// The global options that take a value, by their short and long names.
const OPTIONS: &[(&str, &str)] = &[
    ("-H", "host"),
    ("-P", "port"),
    ("-u", "username"),
    ("-p", "password"),
    ("-V", "vhost"),
    ("-f", "format"),
    ("-U", "base_uri"),
];
const FLAGS: &[(&str, &str)] =
    &[("-q", "quiet"), ("-h", "help"), ("", "non_interactive"), ("", "idempotently")];
/// The options that version 2 also reads from variables that begin with `RABBITMQADMIN_`.
const VARIABLES: &[(&str, &str)] = &[
    ("host", "TARGET_HOST"),
    ("port", "TARGET_PORT"),
    ("vhost", "TARGET_VHOST"),
    ("base_uri", "BASE_URI"),
    ("username", "USERNAME"),
    ("password", "PASSWORD"),
];
const BOOLEAN_KEYS: &[&str] = &["durable", "auto_delete", "internal", "tracing"];
const JSON_KEYS: &[&str] = &["arguments", "definition", "value", "properties", "priority", "count"];

#[derive(Debug, Default)]
pub(super) struct CommandLine {
    /// The command, followed by columns or a file name.
    pub(super) words: Vec<String>,
    options: BTreeMap<String, String>,
    /// From `key=value` and `--key value`.
    fields: BTreeMap<String, String>,
}

pub(super) fn usage(reason: String) -> CommandError {
    CommandError::new(Exit::Usage, reason)
}

impl CommandLine {
    pub(super) fn parse(words: impl Iterator<Item = String>) -> Result<Self> {
        let words: Vec<String> = words.collect();
        let is_version_2 =
            words.iter().any(|word| word.starts_with("--name") || word.starts_with("--configure"));
        let (mut line, mut words) = (Self::default(), words.into_iter());
        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                _ if word.starts_with('-') && !word.starts_with("--") && word.len() > 2 => word
                    .split_at_checked(2)
                    .map_or((&*word, None), |(name, value)| (name, Some(value))),
                Some((name, value)) => (name, Some(value)),
                None => (&*word, None),
            };
            let key = name.trim_start_matches("--").replace('-', "_");
            let is_option = name.starts_with('-');
            let find = |table: &[(&str, &'static str)]| {
                let is_match =
                    |(short, long): &&(&str, &str)| is_option && (*short == name || *long == key);
                table.iter().find(is_match).map(|(_, long)| (*long).to_owned())
            };
            if let Some(flag) = find(FLAGS) {
                line.options.insert(flag, String::new());
            } else if is_option || value.is_some() {
                let value = value.map(str::to_owned).or_else(|| words.next());
                let value = value.ok_or_else(|| usage(format!("{name} needs a value")))?;
                // In version 2, these follow the command and describe the user that it declares.
                let has_word = |prefix| line.words.iter().any(|word| word.starts_with(prefix));
                match (&*key, find(OPTIONS)) {
                    ("password", _) if is_version_2 && has_word("user") => {
                        line.fields.insert(key, value)
                    }
                    ("username", _) if is_version_2 && has_word("permission") => {
                        line.fields.insert("user".to_owned(), value)
                    }
                    ("user", _) if is_option && !is_version_2 => {
                        line.options.insert("username".to_owned(), value)
                    }
                    (_, Some(option)) => line.options.insert(option, value),
                    _ if line.words.is_empty() => {
                        return Err(usage(format!("{name} is not supported")));
                    }
                    _ => line.fields.insert(key, value),
                };
            } else {
                line.words.push(word);
            }
        }
        for (option, variable) in VARIABLES {
            if let Ok(value) = std::env::var(format!("RABBITMQADMIN_{variable}")) {
                line.options.entry((*option).to_owned()).or_insert(value);
            }
        }
        if line.option("help").is_some() {
            line.words.clear();
        }
        Ok(line)
    }

    pub(super) fn connection(&self) -> ConnectionOptions {
        let setting = |option, default| self.option(option).unwrap_or(default).to_owned();
        let url = format!("http://{}:{}", setting("host", "localhost"), setting("port", "15672"));
        ConnectionOptions {
            url: Some(setting("base_uri", &url)),
            user: Some(setting("username", "guest")),
            password: Some(setting("password", "guest")),
            ..ConnectionOptions::default()
        }
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    pub(super) fn field(&self, key: &str) -> Option<&str> {
        self.fields.get(key).map(String::as_str)
    }

    pub(super) fn require(&self, key: &str) -> Result<&str> {
        self.field(key).ok_or_else(|| usage(format!("the argument {key} is required")))
    }

    pub(super) fn vhost(&self) -> &str {
        self.field("vhost").or_else(|| self.option("vhost")).unwrap_or("/")
    }

    /// Builds a request body from space-separated `keys`, each with an optional `=` and default.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if a field is in neither `keys` nor `identity`. Ignoring an
    /// argument such as `if_empty` or `--config` could delete the wrong messages.
    pub(super) fn body(&self, identity: &str, keys: &str) -> Result<Map<String, Value>> {
        let keys: BTreeMap<&str, Option<&str>> = keys
            .split(' ')
            .map(|key| {
                key.split_once('=').map_or((key, None), |(key, default)| (key, Some(default)))
            })
            .collect();
        let is_known = |key: &str| {
            key == "vhost" || keys.contains_key(key) || identity.split(' ').any(|it| it == key)
        };
        if let Some(key) = self.fields.keys().find(|key| !is_known(key)) {
            return Err(usage(format!("the argument {key} is not supported by this command")));
        }
        let mut body = Map::new();
        for (key, default) in &keys {
            let Some(text) = self.field(key).or(*default) else { continue };
            let value = match *key {
                key if BOOLEAN_KEYS.contains(&key) => parse_json(&text.to_lowercase())?,
                key if JSON_KEYS.contains(&key) => parse_json(text)?,
                _ => Value::from(text),
            };
            body.insert((*key).to_owned(), value);
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(line: &str) -> CommandLine {
        CommandLine::parse(line.split(' ').map(str::to_owned)).unwrap()
    }

    #[test]
    fn login_is_distinct_from_the_declared_user() {
        for text in [
            "declare user name=app password=a=b --user=admin --password secret",
            "-uadmin --password secret users declare --name app --password a=b",
        ] {
            let line = parse(text);
            assert_eq!(
                (line.option("username"), line.option("password")),
                (Some("admin"), Some("secret"))
            );
            let body = line.body("name", "password tags=").unwrap();
            assert_eq!(json!(body), json!({"password": "a=b", "tags": ""}), "{text}");
        }
    }

    #[test]
    fn unknown_argument_is_an_error() {
        assert!(parse("delete queue name=q if_empty=true").body("vhost name", "").is_err());
    }
}
