//! Completes RabbitMQ's environment variables from `rabbitmq-env.conf` and the cookie file.
//!
//! RabbitMQ runs that file in a shell. This module only evaluates its assignments.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::{Assignment, ConfigError, FLAG_VARIABLES, Host, Origin, Outcome, Translation};
use crate::{MIN_SECRET_LEN, SHORT_COOKIE_PREFIX};

pub(super) const COOKIE: &str = "RABBITMQ_ERLANG_COOKIE";

/// The beginnings of the names, without `RABBITMQ_`, of the variables that can have an effect.
const USED: &str = "NODE DEFAULT_ CONFIG_FILE ADVANCED_ ENABLED_ SERVER_ QUORUM_ STREAM_ \
    ERLANG_COOKIE DIST_PORT USE_LONGNAME";

/// Variables of Bitnami's image, each with RabbitMQ's name for it, both without `RABBITMQ_`.
const BITNAMI_VARIABLES: &str = "USERNAME=DEFAULT_USER PASSWORD=DEFAULT_PASS NODE_NAME=NODENAME \
    PASSWORD_FILE=DEFAULT_PASS_FILE ERL_COOKIE=ERLANG_COOKIE PLUGINS=ENABLED_PLUGINS";

/// Variables that only Bitnami's image reads. Its chart always sets the first.
const BITNAMI_MARKERS: &str = "BITNAMI_DEBUG RABBITMQ_ERL_COOKIE RABBITMQ_NODE_TYPE \
    RABBITMQ_SECURE_PASSWORD RABBITMQ_MANAGEMENT_ALLOW_WEB_ACCESS RABBITMQ_PLUGINS";

/// Stands for the output of a command, and so marks every value that depends on one.
const UNKNOWN: &str = "\0";

const NEEDS_SHELL: &str = "needs a shell, and is not safe to ignore; use NAME=VALUE without \
    commands, or set RABBITMQ_NAME in the environment";

impl Host {
    /// Sets a variable, given without `RABBITMQ_`, unless it has a value. Returns its full name.
    fn set_default(&mut self, name: &str, value: &str) -> Option<String> {
        let variable = format!("RABBITMQ_{name}");
        self.variable(&variable).is_none().then(|| {
            self.variables.insert(variable.clone(), value.to_owned());
            variable
        })
    }

    fn is_bitnami(&self) -> bool {
        BITNAMI_MARKERS.split(' ').any(|name| self.variable(name).is_some())
    }

    /// Bitnami's image takes the password only from its own variables. Applications use the same
    /// names, so they count only beside one that no application uses.
    pub(crate) fn add_bitnami_variables(&mut self) {
        for (alias, name) in BITNAMI_VARIABLES.split(' ').filter_map(|pair| pair.split_once('=')) {
            let value = self.variable(&format!("RABBITMQ_{alias}")).filter(|_| self.is_bitnami());
            if let Some(value) = value.map(str::to_owned) {
                self.set_default(name, &value);
            }
        }
    }

    /// Translates the TLS variables of Bitnami's image, and of the official one before 3.9.
    pub(super) fn tls_assignments(&self) -> Vec<Assignment> {
        // The two images have opposite defaults. In doubt, the stricter one applies.
        let mode = |verifies| if verifies { "verify_peer" } else { "verify_none" };
        let amqp = [
            ("NODE_SSL_PORT_NUMBER", "listeners.ssl.default", "5671"),
            ("SSL_VERIFY", "ssl_options.verify", mode(self.variable("BITNAMI_DEBUG").is_none())),
        ];
        let management = [
            ("MANAGEMENT_SSL_PORT_NUMBER", "management.ssl.port", "15671"),
            ("MANAGEMENT_SSL_VERIFY", "management.ssl.verify", mode(self.is_bitnami())),
        ];
        let mut assignments = Vec::new();
        let mut add = |variable: &str, name: String, default: Option<&str>| {
            let variable = format!("RABBITMQ_{}", variable.to_ascii_uppercase());
            let value = match self.variable(&variable).or(default) {
                Some("yes") => "true".to_owned(),
                Some("no") => "false".to_owned(),
                Some(value) => value.to_owned(),
                None => return,
            };
            assignments.push(Assignment { name, value, origin: Origin::Environment(variable) });
        };
        for (prefix, group, defaults) in
            [("SSL", "ssl_options", amqp), ("MANAGEMENT_SSL", "management.ssl", management)]
        {
            if self.variable(&format!("RABBITMQ_{prefix}_CERTFILE")).is_some() {
                for (variable, name, default) in defaults {
                    add(variable, name.to_owned(), Some(default));
                }
                for option in ["certfile", "keyfile", "cacertfile", "fail_if_no_peer_cert"] {
                    add(&format!("{prefix}_{option}"), format!("{group}.{option}"), None);
                }
            }
        }
        assignments
    }

    /// Sets `RABBITMQ_ERLANG_COOKIE` to the cluster secret that results from that variable, the flag
    /// `-setcookie`, or else the contents of the cookie file.
    pub(crate) fn add_cookie(&mut self, file: Option<&str>) {
        let flags = FLAG_VARIABLES.iter().filter_map(|name| self.variable(name));
        let words = flags.flat_map(str::split_whitespace);
        let value_of = |flag: &str| words.clone().skip_while(|it| *it != flag).nth(1);
        let flag = value_of("-setcookie");
        // Certificates have protected such a cluster, so a short cookie alone would weaken it.
        let had_tls = value_of("-proto_dist").is_some_and(|protocol| protocol.contains("tls"));
        let cookie = self.variable(COOKIE).or(flag).or(file.map(str::trim)).unwrap_or_default();
        let is_short = (1..MIN_SECRET_LEN).contains(&cookie.len());
        let prefix = if is_short && !had_tls { SHORT_COOKIE_PREFIX } else { "" };
        let secret = format!("{prefix}{cookie}");
        self.variables.insert(COOKIE.to_owned(), secret);
    }

    /// Adds the variables that a `rabbitmq-env.conf` assigns, unless they are already set.
    pub(crate) fn add_environment_file(&mut self, path: &Path, text: &str) -> Translation {
        let (path, mut result) = (Arc::new(path.to_owned()), Translation::default());
        let mut shell = Shell { rest: text, host: self.clone() };
        shell.host.variables.entry("HOSTNAME".to_owned()).or_insert_with(|| self.name.clone());
        // Names with the prefix sort first, because they take precedence.
        let mut assigned = BTreeMap::new();
        while !shell.rest.is_empty() {
            let line = 1 + text.matches('\n').count() - shell.rest.matches('\n').count();
            let origin = Origin::File { path: Arc::clone(&path), line };
            let words = shell.next_command();
            let command = words.first().map_or("", String::as_str);
            for word in &words {
                if let Some((name, value)) = word.split_once('=').filter(|(name, _)| is_name(name))
                {
                    shell.host.variables.insert(name.to_owned(), value.to_owned());
                    let key = (!name.starts_with("RABBITMQ_"), name.to_owned());
                    assigned.insert(key, (value.to_owned(), origin.clone()));
                } else if ["ulimit", "umask"].contains(&command) {
                    let outcome = Outcome::Unsupported("set it in the service or the container");
                    result.add_notice(command, &origin, outcome);
                    break;
                } else if command != "export" || !is_name(word) {
                    result
                        .errors
                        .push(ConfigError::new(origin, format!("this line {NEEDS_SHELL}")));
                    break;
                }
            }
        }
        for ((_, name), (value, origin)) in assigned {
            let short = name.trim_start_matches("RABBITMQ_");
            if short.starts_with("MNESIA_") {
                // Following it would move the data of a node that has been started without it.
                result.add_notice(&name, &origin, Outcome::Unsupported("set data_dir"));
            } else if !USED.split(' ').any(|prefix| short.starts_with(prefix)) {
                result.add_notice(&name, &origin, Outcome::Unnecessary("Leveret does not use it"));
            } else if let Some(variable) = self.set_default(short, &value.replace(UNKNOWN, "")) {
                result.add_notice(&name, &origin, Outcome::Mapped(variable));
                if value.contains(UNKNOWN) {
                    result.errors.push(ConfigError::new(origin, format!("{name} {NEEDS_SHELL}")));
                }
            }
        }
        result
    }
}

fn is_name_letter(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_name_letter)
}

struct Shell<'a> {
    /// The text that has not been read.
    rest: &'a str,
    /// Has the variables that were assigned so far.
    host: Host,
}

impl Shell<'_> {
    fn next_letter(&mut self) -> Option<char> {
        let mut letters = self.rest.chars();
        let letter = letters.next();
        self.rest = letters.as_str();
        letter
    }

    /// Returns the words of the next command, without quotes and with variables expanded.
    fn next_command(&mut self) -> Vec<String> {
        let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
        while let Some(letter) = self.next_letter() {
            match (letter, quote) {
                ('\'' | '"', None) => quote = Some(letter),
                _ if quote == Some(letter) => quote = None,
                (_, Some('\'')) => word.push(letter),
                ('\\', Some(_)) if !self.rest.starts_with(['$', '`', '"', '\\', '\n']) => {
                    word.push(letter);
                }
                ('\\', _) => word.extend(self.next_letter().filter(|next| *next != '\n')),
                ('$' | '`', _) => word.push_str(&self.expand(letter)),
                ('#', None) if word.is_empty() => {
                    self.rest = self.rest.trim_start_matches(|next: char| next != '\n');
                }
                ('\n' | ';', None) => break,
                (' ' | '\t' | '\r', None) => words.push(std::mem::take(&mut word)),
                _ => word.push(letter),
            }
        }
        // A quote that is still open has swallowed the rest of the file, so it must cause an error.
        words.extend([word, quote.map_or_default(String::from)]);
        words.retain(|word| !word.is_empty());
        words
    }

    /// Evaluates what follows `sign`, which is `$` or a backquote.
    fn expand(&mut self, sign: char) -> String {
        let text = self.rest;
        let (inner, rest) = match (sign, text.chars().next()) {
            ('`', _) => text.split_once('`'),
            (_, Some('(')) => text.split_once(')'),
            (_, Some('{')) => text.split_once('}'),
            _ => text.split_at_checked(text.find(|it| !is_name_letter(it)).unwrap_or(text.len())),
        }
        .unwrap_or(("", text));
        self.rest = rest;
        let (name, default) = inner.split_once(":-").unwrap_or((inner, ""));
        let name = name.trim_start_matches('{');
        match inner.trim_start_matches('(') {
            _ if sign == '$' && is_name(name) && !default.contains(['$', '`', '"', '\'']) => {
                self.host.variable(name).unwrap_or(default)
            }
            "hostname" | "hostname -f" => self.host.name.as_str(),
            "hostname -s" => self.host.name.split('.').next().unwrap_or_default(),
            _ => UNKNOWN,
        }
        .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(variables: &[(&str, &str)]) -> Host {
        let variables = variables.iter().map(|&(name, value)| (name.into(), value.into()));
        Host { name: "mq1.example.com".into(), variables: variables.collect(), ..Host::default() }
    }

    /// Returns `RABBITMQ_NODENAME` and the errors.
    fn node_name(text: &str, variables: &[(&str, &str)]) -> (String, Vec<String>) {
        let mut host = host(variables);
        let errors = host.add_environment_file(Path::new("env"), text).errors;
        let name = host.variable("RABBITMQ_NODENAME").unwrap_or_default();
        (name.to_owned(), errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn assignments_are_evaluated_like_a_shell() {
        for (text, expected) in [
            ("# it's a comment\r\nNODENAME=a#b # note\r\n", "a#b"),
            ("export NODENAME='a $B'; export NODENAME", "a $B"),
            ("A=1\nNODENAME=\"$A${A} \\\n\\\"\\d${B:-2}\"", "11 \"\\d2"),
            ("NODENAME=rabbit@$(hostname -s)", "rabbit@mq1"),
            ("NODENAME=`hostname`/$HOSTNAME", "mq1.example.com/mq1.example.com"),
            ("RABBITMQ_NODENAME=a\nNODENAME=b", "a"),
            ("ulimit -n 65536\nLOG_BASE=$(pwd)\nNODENAME=a\nNODENAME=b", "b"),
        ] {
            assert_eq!(node_name(text, &[]), (expected.to_owned(), vec![]), "{text}");
        }
    }

    #[test]
    fn file_does_not_move_the_data_directory() {
        let mut host = host(&[]);
        let result = host.add_environment_file(Path::new("env"), "MNESIA_BASE=/data");
        assert!(matches!(result.notices[0].outcome, Outcome::Unsupported(_)));
        assert_eq!(host.variable("RABBITMQ_MNESIA_BASE"), None);
    }

    #[test]
    fn environment_wins() {
        let variables = [("RABBITMQ_NODENAME", "a")];
        assert_eq!(node_name("RABBITMQ_NODENAME=$(cat b)", &variables), ("a".to_owned(), vec![]));
    }

    #[test]
    fn commands_are_refused_without_quoting_them() {
        for text in [
            "\n. /etc/secret",
            "\nif [ -f secret ]",
            "\nA=secret command",
            "\nA=\"secret\nMNESIA_BASE=/data",
            "A=`cat secret`\nDEFAULT_PASS=x$A",
        ] {
            let (_, errors) = node_name(text, &[]);
            assert_eq!(errors.len(), 1, "{text}");
            assert!(errors[0].starts_with("env:2: ") && !errors[0].contains("secret"), "{text}");
        }
    }

    #[test]
    fn cookie_comes_from_the_variable_the_flag_or_the_file() {
        let flags = ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "+S 2 -setcookie from-the-long-flag");
        let cookie = |variables: &[(&str, &str)]| {
            let mut host = host(variables);
            host.add_cookie(Some("from-the-long-file\n"));
            host.variables[COOKIE].clone()
        };
        assert_eq!(cookie(&[]), "from-the-long-file");
        assert_eq!(cookie(&[flags]), "from-the-long-flag");
        assert_eq!(cookie(&[flags, (COOKIE, "short")]), format!("{SHORT_COOKIE_PREFIX}short"));
        assert_eq!(cookie(&[(flags.0, "-proto_dist inet_tls"), (COOKIE, "short")]), "short");
    }

    #[test]
    fn bitnami_variables_count_only_beside_one_that_is_its_own() {
        for (marker, expected) in [("BITNAMI_DEBUG", Some("a")), ("OTHER", None)] {
            let mut host = host(&[(marker, "false"), ("RABBITMQ_PASSWORD", "a")]);
            host.add_bitnami_variables();
            assert_eq!(host.variable("RABBITMQ_DEFAULT_PASS"), expected);
        }
    }
}
