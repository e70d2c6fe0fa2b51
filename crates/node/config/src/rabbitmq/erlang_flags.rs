//! Finds the broker settings among the flags of an Erlang runtime, such as
//! `+S 2:2 -rabbit consumer_timeout 36000000`, and in files such as `rabbitmq.config`.

/// Returns the `rabbitmq.conf` key and the value of each setting.
///
/// # Errors
/// Fails for a setting that has no such form, because it may affect security or durability. The
/// message does not quote values, which may be passwords.
pub(super) fn parse(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut settings = Vec::new();
    let mut words = split(text, char::is_whitespace).into_iter().peekable();
    while let Some(flag) = words.next() {
        let prefix = match flag {
            "-rabbit" => "",
            "-rabbitmq_management" => "management.",
            "-config" | "-conf" | "-args_file" | "-mnesia" | "-ra" => return Err(refusal(flag)),
            _ if flag.starts_with("-rabbit") => return Err(refusal(flag)),
            _ => continue,
        };
        while let Some(key) = words.next_if(|word| !word.starts_with(['-', '+'])) {
            let setting = translate(prefix, key, words.next().unwrap_or_default());
            settings.push(setting.ok_or_else(|| refusal(&format!("{flag} {key}")))?);
        }
    }
    Ok(settings)
}

/// Like [`parse`], for a file of the form `[{rabbit, [{heartbeat, 30}]}].`
pub(super) fn parse_file(text: &str) -> Result<Vec<(String, String)>, String> {
    let lines = text.lines().map(|line| without_comment(line).trim());
    let has_open_string = lines.clone().any(|line| line.matches('"').count() % 2 == 1);
    let code: String = lines.collect();
    let invalid = || refusal("this Erlang syntax");
    // Only plain strings are decoded, and a changed password must not go unnoticed.
    if has_open_string || code.contains('\\') {
        return Err(invalid());
    }
    let applications =
        if code.is_empty() { Some(Vec::new()) } else { pairs(code.trim_end_matches('.')) };
    let mut settings = Vec::new();
    for (application, list) in applications.ok_or_else(invalid)? {
        for (key, value) in pairs(list).ok_or_else(invalid)? {
            let text = value.trim_start_matches("<<").trim_end_matches(">>").trim_matches('"');
            let setting = match application {
                _ if scalar(value).is_some_and(|scalar| scalar != text || text.contains('"')) => {
                    None
                }
                "rabbit" => translate("", key, value),
                "rabbitmq_management" => translate("management.", key, value),
                _ => None,
            };
            settings.push(setting.ok_or_else(|| refusal(&format!("{application} {key}")))?);
        }
    }
    Ok(settings)
}

/// Returns the form that a setting has in `rabbitmq.conf`, if it is a simple one.
fn translate(prefix: &str, key: &str, value: &str) -> Option<(String, String)> {
    let (key, value) = match (key, value) {
        ("log" | "log_levels", _) => ("log.erlang", ""),
        ("loopback_users", _) if items(value, "[]")?.is_empty() => (key, "none"),
        ("disk_free_limit", _) => ("disk_free_limit.absolute", scalar(value)?),
        ("vm_memory_high_watermark", _) => ("vm_memory_high_watermark.relative", scalar(value)?),
        ("tcp_listeners", _) => match items(value, "[]")?[..] {
            [port] => ("listeners.tcp.default", scalar(port)?),
            _ => return None,
        },
        ("listener", _) => match pairs(value)?[..] {
            [("port", port)] | [("port", port), ("ssl", "false")] => ("listener.port", port),
            _ => return None,
        },
        _ => (key, scalar(value)?),
    };
    Some((format!("{prefix}{key}"), value.to_owned()))
}

fn without_comment(line: &str) -> &str {
    let mut is_quoted = false;
    let is_comment = |letter| {
        is_quoted ^= letter == '"';
        letter == '%' && !is_quoted
    };
    line.split(is_comment).next().unwrap_or_default()
}

/// Returns the elements of a list or a tuple, whose two `brackets` are given.
fn items<'a>(term: &'a str, brackets: &str) -> Option<Vec<&'a str>> {
    let (open, close) = brackets.split_at(1);
    Some(split(term.trim().strip_prefix(open)?.strip_suffix(close)?, |letter| letter == ','))
}

/// Parses `[{key, value}, ...]`.
fn pairs(term: &str) -> Option<Vec<(&str, &str)>> {
    let pair = |tuple| <[&str; 2]>::try_from(items(tuple, "{}")?).ok().map(Into::into);
    items(term, "[]")?.into_iter().map(pair).collect()
}

fn refusal(setting: &str) -> String {
    format!("{setting} is not supported, and not safe to ignore; use rabbitmq.conf instead")
}

/// Splits at separators outside quotes and brackets.
fn split(text: &str, separates: fn(char) -> bool) -> Vec<&str> {
    let (mut depth, mut is_quoted) = (0, false);
    let is_separator = |letter: char| {
        match letter {
            '"' => is_quoted = !is_quoted,
            '[' | '{' if !is_quoted => depth += 1,
            ']' | '}' if !is_quoted => depth -= 1,
            _ => {}
        }
        separates(letter) && depth <= 0 && !is_quoted
    };
    text.split(is_separator).map(str::trim).filter(|word| !word.is_empty()).collect()
}

/// Returns the text of a number, an atom, a string or a binary, without its quotes.
fn scalar(term: &str) -> Option<&str> {
    let is_scalar = !term.is_empty() && !term.trim_start_matches('\'').starts_with(['[', '{']);
    is_scalar.then(|| term.trim_matches(['\'', '"', '\\', '<', '>']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_with_simple_settings_is_translated() {
        let text = r#"% Comment
            [ { rabbit, [ {loopback_users, [ ]}, {default_pass, <<"a,%b">>} ] }, % "
              {rabbitmq_management, [{listener, [{port, 8080}]}]}, {kernel, []} ]."#;
        let expected = [
            ("loopback_users", "none"),
            ("default_pass", "a,%b"),
            ("management.listener.port", "8080"),
        ];
        assert_eq!(
            parse_file(text).unwrap(),
            expected.map(|(key, value)| (key.into(), value.into()))
        );
    }

    #[test]
    fn other_settings_in_a_file_are_refused() {
        for setting in [
            r#"{loopback_users, [<<"admin">>]}"#,
            "{ssl_options, [{verify, verify_peer}]}",
            r#"{default_pass, <<"secret>">>}"#,
            r#"{default_pass, <<"secret"/utf8>>}"#,
            "{default_pass, \"secret\n word\"}",
            "{heartbeat, 5",
        ] {
            let error = parse_file(&format!("[{{rabbit, [{setting}]}}].")).unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
