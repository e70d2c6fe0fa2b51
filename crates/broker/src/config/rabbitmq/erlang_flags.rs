//! Finds the broker settings among the flags of an Erlang runtime, such as
//! `+S 2:2 -rabbit consumer_timeout 36000000`.

/// Returns the `rabbitmq.conf` key and the value of each setting.
///
/// # Errors
/// Fails for a setting that has no such form, because it may affect security or durability. The
/// message does not quote values, which may be passwords.
pub(super) fn parse(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut settings = Vec::new();
    let mut words = split(text).into_iter().peekable();
    while let Some(flag) = words.next() {
        let prefix = match flag {
            "-rabbit" => "",
            "-rabbitmq_management" => "management.",
            "-config" | "-conf" | "-args_file" | "-mnesia" | "-ra" => return Err(refusal(flag)),
            _ if flag.starts_with("-rabbit") => return Err(refusal(flag)),
            _ => continue,
        };
        while let Some(key) = words.next_if(|word| !word.starts_with(['-', '+'])) {
            let setting = match (key, words.next().unwrap_or_default()) {
                ("log" | "log_levels", _) => Some(("log.erlang", "")),
                ("loopback_users", "[]") => Some((key, "none")),
                ("disk_free_limit", value) => {
                    scalar(value).map(|v| ("disk_free_limit.absolute", v))
                }
                (_, value) => scalar(value).map(|value| (key, value)),
            };
            let (key, value) = setting.ok_or_else(|| refusal(&format!("{flag} {key}")))?;
            settings.push((format!("{prefix}{key}"), value.to_owned()));
        }
    }
    Ok(settings)
}

fn refusal(setting: &str) -> String {
    format!("{setting} is not supported, and not safe to ignore; use rabbitmq.conf instead")
}

/// Splits at whitespace outside quotes and brackets.
fn split(text: &str) -> Vec<&str> {
    let (mut depth, mut is_quoted) = (0, false);
    let is_separator = |letter: char| {
        match letter {
            '"' => is_quoted = !is_quoted,
            '[' | '{' if !is_quoted => depth += 1,
            ']' | '}' if !is_quoted => depth -= 1,
            _ => {}
        }
        letter.is_whitespace() && depth <= 0 && !is_quoted
    };
    text.split(is_separator).filter(|word| !word.is_empty()).collect()
}

/// Returns the text of a number, an atom, a string or a binary, without its quotes.
fn scalar(term: &str) -> Option<&str> {
    let is_scalar = !term.is_empty() && !term.trim_start_matches('\'').starts_with(['[', '{']);
    is_scalar.then(|| term.trim_matches(['\'', '"', '\\', '<', '>']))
}
