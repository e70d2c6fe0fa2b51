//! Turns RabbitMQ's codes, which the API keeps for tools, into sentences for people.

/// Each code with its sentence.
const CODES: &[(&str, &str)] = &[
    ("Not_Authorized", "The user name or password is wrong, or the session has ended"),
    ("Not management user", "This user needs a tag such as management to use the HTTP API"),
    ("both_password_and_password_hash_are_provided", "Give a password or a hash, not both"),
    ("message_not_found", "The message is no longer there"),
    ("null_not_allowed", "A value is null, which AMQP cannot carry; remove it"),
    ("tags_not_present", "The field tags is missing; it may be an empty list"),
    ("vhost_not_found", "The virtual host does not exist"),
    ("vhost_or_user_not_found", "The virtual host or the user does not exist"),
];

/// The parts of Erlang terms and their replacements, in order.
const FRAGMENTS: &[(&str, &str)] = &[
    ("Validation failed\n\n", ""),
    ("not_boolean:", "true or false is expected for"),
    ("not_integer:", "a whole number is expected for"),
    ("[{key_missing,", "a required field is missing: "),
    ("{leftover_string,", "it must be a whole number of milliseconds, but ends with "),
    ("[{<<\"", "'"),
    ("},{<<\"", ", '"),
    ("\">>,", "' = "),
    ("<<\"", "'"),
    ("\">>", "'"),
];

/// Returns the sentence for `reason`, unless it is one already.
pub(super) fn explain(reason: &str) -> Option<String> {
    // An import puts the object before the code.
    let (object, code) = reason.split_at(reason.rfind(": ").map_or(0, |at| at + 2));
    if let Some((_, sentence)) = CODES.iter().find(|(known, _)| *known == code) {
        return Some(format!("{object}{sentence}"));
    }
    let text = FRAGMENTS.iter().fold(reason.to_owned(), |text, (old, new)| text.replace(old, new));
    let sentence = text.replace("}]", "").replace("\"}", "\"");
    (text != reason).then(|| sentence.trim_end().replace('\n', "; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_become_sentences_and_sentences_stay() {
        for (reason, expected) in [
            (
                "user 'a': tags_not_present",
                "user 'a': The field tags is missing; it may be an empty list",
            ),
            ("[{key_missing,vhost}]", "a required field is missing: vhost"),
            (
                "Validation failed\n\n[{<<\"a\">>,3},{<<\"b\">>,<<\"c\">>}] are not settings\n",
                "'a' = 3, 'b' = 'c' are not settings",
            ),
            (
                "invalid expiration '1h': {leftover_string,\"h\"}",
                "invalid expiration '1h': it must be a whole number of milliseconds, but ends with \"h\"",
            ),
        ] {
            assert_eq!(explain(reason).unwrap(), expected);
        }
        assert_eq!(explain("queue '{a}]' is in use"), None);
    }
}
