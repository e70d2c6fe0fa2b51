//! RabbitMQ's scopes: `tag:TAG` and `RIGHT:VHOST/NAME[/ROUTING_KEY]`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use metadata::access::{ExternalPermissions, Resource, Right, has_wildcard};
use percent_encoding::percent_decode_str;

/// The tags and permissions of a token.
#[derive(Debug)]
pub(crate) struct Scopes {
    pub(crate) tags: Vec<String>,
    permissions: Vec<Permission>,
    /// The values of `{CLAIM}` in patterns.
    variables: BTreeMap<String, String>,
}

#[derive(Debug)]
struct Permission {
    right: Right,
    vhost: Pattern,
    name: Pattern,
    routing_key: Pattern,
}

/// The percent-decoded text between `*` wildcards.
#[derive(Debug)]
struct Pattern(Vec<String>);

impl Pattern {
    fn parse(text: &str) -> Option<Self> {
        let decode = |part: &str| percent_decode_str(part).decode_utf8().ok().map(Cow::into_owned);
        text.split('*').map(decode).collect::<Option<_>>().map(Self)
    }
}

impl Permission {
    fn parse(scope: &str) -> Option<Self> {
        let (right, patterns) = scope.split_once(':')?;
        let rights = [Right::Configure, Right::Write, Right::Read];
        let right = rights.into_iter().find(|candidate| candidate.as_str() == right)?;
        let mut patterns = patterns.split('/');
        let vhost = Pattern::parse(patterns.next()?)?;
        let name = Pattern::parse(patterns.next()?)?;
        let routing_key = Pattern::parse(patterns.next().unwrap_or("*"))?;
        patterns.next().is_none().then_some(Self { right, vhost, name, routing_key })
    }
}

impl Scopes {
    /// Parses scopes without their prefix. Unknown and malformed scopes are ignored.
    pub(super) fn parse<'a>(
        scopes: impl Iterator<Item = &'a str>,
        variables: BTreeMap<String, String>,
    ) -> Self {
        let (mut tags, mut permissions) = (Vec::new(), Vec::new());
        for scope in scopes {
            match scope.strip_prefix("tag:") {
                Some(tag) => tags.push(tag.to_owned()),
                None => permissions.extend(Permission::parse(scope)),
            }
        }
        Self { tags, permissions, variables }
    }

    /// Whether any permission applies to the virtual host.
    pub(crate) fn allows_vhost(&self, vhost: &str) -> bool {
        self.permissions.iter().any(|permission| self.matches(&permission.vhost, vhost, vhost, "."))
    }

    fn matches(&self, pattern: &Pattern, text: &str, vhost: &str, dot: &str) -> bool {
        let mut parts = pattern.0.iter().map(|part| self.expand(part, vhost, dot));
        let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(&*first)) else {
            return false;
        };
        let Some(last) = parts.next_back() else { return rest.is_empty() };
        for part in parts {
            let Some((_, after)) = rest.split_once(&*part) else { return false };
            rest = after;
        }
        rest.ends_with(&*last)
    }

    fn expands_to_wildcard(&self, pattern: &Pattern) -> bool {
        let mut names = self.variables.iter().filter(|(_, value)| has_wildcard(value));
        names.any(|(name, _)| pattern.0.iter().any(|part| part.contains(&format!("{{{name}}}"))))
    }

    /// Replaces `{vhost}` and `{CLAIM}`. The values are literal: a `*` in them is not a wildcard.
    /// Their dots become `dot`.
    fn expand<'a>(&self, part: &'a str, vhost: &str, dot: &str) -> Cow<'a, str> {
        let Some((before, rest)) = part.split_once('{') else { return Cow::Borrowed(part) };
        let mut expanded = before.to_owned();
        for piece in rest.split('{') {
            let variable = piece.split_once('}').and_then(|(name, after)| match name {
                "vhost" => Some([vhost, after]),
                _ => Some([self.variables.get(name)?.as_str(), after]),
            });
            let [value, after] = variable.unwrap_or(["{", piece]);
            expanded.extend([&value.replace('.', dot), after]);
        }
        Cow::Owned(expanded)
    }
}

impl ExternalPermissions for Scopes {
    fn allows(&self, vhost: &str, right: Right, resource: Resource<'_>) -> bool {
        let (name, routing_key, dot) = match resource {
            Resource::Queue(name) | Resource::Exchange(name) => (name, None, "."),
            Resource::Topic { exchange, routing_key } => (exchange, Some(routing_key), "."),
            Resource::MqttTopic { exchange, routing_key } => (exchange, Some(routing_key), "/"),
        };
        self.permissions.iter().any(|permission| {
            permission.right == right
                && !(right == Right::Read
                    && routing_key.is_some()
                    && self.expands_to_wildcard(&permission.routing_key))
                && self.matches(&permission.vhost, vhost, vhost, ".")
                && self.matches(&permission.name, name, vhost, ".")
                && routing_key
                    .is_none_or(|key| self.matches(&permission.routing_key, key, vhost, dot))
        })
    }
}
