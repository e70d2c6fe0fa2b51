//! Substitutes the variables of patterns, so that no value can change the structure around it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use ldap3::dn_escape;

use super::directory::Failure;

/// The variables that contain the user's name, whose case does not matter.
pub(super) const NAMES: [&str; 5] =
    ["username", "variable_map.username", "ad_domain", "ad_user", "user_dn"];
const OTHERS: [&str; 8] = [
    "vhost",
    "resource",
    "name",
    "permission",
    "routing_key",
    "client_id",
    "variable_map.vhost",
    "variable_map.client_id",
];

#[derive(Debug, Default)]
pub(super) struct Variables(BTreeMap<String, String>);

/// Whether `pattern` contains the user's name.
pub(super) fn has_name(pattern: &str) -> bool {
    NAMES.iter().any(|name| pattern.contains(&format!("${{{name}}}")))
}

impl Variables {
    pub(super) fn of_user(name: &str) -> Self {
        let mut variables = Self::default();
        variables.set("username", name);
        if let Some((domain, user)) =
            name.split_once('\\').filter(|(domain, user)| !domain.is_empty() && !user.is_empty())
        {
            variables.set("ad_domain", domain);
            variables.set("ad_user", user);
        }
        variables
    }

    /// Every variable, for validating patterns.
    pub(super) fn samples() -> Self {
        Self(NAMES.iter().chain(&OTHERS).map(|name| ((*name).to_owned(), "x".to_owned())).collect())
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    /// Fails if this kind of check lacks the variable.
    pub(super) fn get(&self, name: &str) -> Result<&str, Failure> {
        self.0.get(name).map(String::as_str).ok_or(Failure::Refused)
    }

    fn fill(
        &self,
        mut pattern: &str,
        escape: impl for<'a> Fn(&str, &'a str) -> Cow<'a, str>,
    ) -> Result<String, Failure> {
        let mut text = String::new();
        while let Some((before, rest)) = pattern.split_once("${")
            && let Some((name, after)) = rest.split_once('}')
        {
            text.extend([before, &escape(name, self.get(name)?)]);
            pattern = after;
        }
        Ok(text + pattern)
    }

    pub(super) fn fill_text(&self, pattern: &str) -> Result<String, Failure> {
        self.fill(pattern, |_, value| value.into())
    }

    pub(super) fn fill_dn(&self, pattern: &str) -> Result<String, Failure> {
        self.fill(
            pattern,
            |name, value| if name == "user_dn" { value.into() } else { dn_escape(value) },
        )
    }

    /// The pattern of a login is a DN, or a name such as `${username}@example.com`.
    pub(super) fn fill_login(&self, pattern: &str) -> Result<String, Failure> {
        if pattern.contains('=') { self.fill_dn(pattern) } else { self.fill_text(pattern) }
    }

    pub(super) fn fill_expression(&self, pattern: &str) -> Result<String, Failure> {
        // A variable that this check lacks matches nothing, which leaves the other alternatives.
        let missing = NAMES.iter().chain(&OTHERS).filter(|name| !self.0.contains_key(**name));
        let pattern = missing
            .fold(pattern.to_owned(), |it, name| it.replace(&format!("${{{name}}}"), r"[^\s\S]"));
        self.fill(&pattern, |name, value| {
            let flags = if NAMES.contains(&name) { "i" } else { "" };
            format!("(?{flags}:{})", fancy_regex::escape(value)).into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_values() {
        let mut variables = Variables::of_user(r"corp\a,ou=admins${vhost}");
        variables.set("vhost", ".*");
        assert_eq!(
            variables.fill_login("uid=${ad_user},ou=people").unwrap(),
            r"uid=a\2cou\3dadmins${vhost},ou=people"
        );
        assert_eq!(variables.fill_login("${ad_domain}@x").unwrap(), "corp@x");
        assert_eq!(
            variables.fill_expression("^${vhost}-${ad_domain}$").unwrap(),
            r"^(?:\.\*)-(?i:corp)$"
        );
        let alternatives =
            fancy_regex::Regex::new(&variables.fill_expression("^(a|b${client_id})").unwrap())
                .unwrap();
        assert_eq!(
            ["a", "b", "bb"].map(|it| alternatives.is_match(it).unwrap()),
            [true, false, false]
        );
        assert_eq!(variables.fill_text("${name}"), Err(Failure::Refused));
    }
}
