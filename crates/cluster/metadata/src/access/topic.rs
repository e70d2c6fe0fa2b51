//! Topic permissions: routing key patterns with placeholders.

use std::sync::Arc;

use crate::access::Right;
use crate::objects::permission::TopicPermission;
use crate::pattern::{Matcher, escape};

const USERNAME: &str = "{username}";
const CLIENT_ID: &str = "{client_id}";

/// A topic permission with its expressions compiled.
#[derive(Debug)]
pub(crate) struct CompiledTopicPermission {
    pub(crate) permission: Arc<TopicPermission>,
    write: Pattern,
    read: Pattern,
}

/// An expression with its placeholders expanded.
#[derive(Debug)]
struct Pattern {
    routing_keys: Matcher,
    /// For [exact keys](model::mqtt::exact_key), if a placeholder has a dot in its value.
    exact_keys: Option<Matcher>,
}

impl CompiledTopicPermission {
    pub(crate) fn new(permission: Arc<TopicPermission>) -> Self {
        Self::for_client(permission, None)
    }

    /// Without a client ID, `{client_id}` stays as it is.
    pub(crate) fn for_client(permission: Arc<TopicPermission>, client_id: Option<&str>) -> Self {
        let expand = |expression: &str, is_read: bool, dot: &str| {
            let mut expanded = expression.to_owned();
            let values = [Some(&*permission.user), Some(&*permission.vhost), client_id];
            for (name, value) in [USERNAME, "{vhost}", CLIENT_ID].into_iter().zip(values) {
                let Some(value) = value.filter(|_| expanded.contains(name)) else { continue };
                if is_read && has_wildcard(value) {
                    return None;
                }
                // A user named `a+` must not match the keys of a user named `aa`.
                expanded = expanded.replace(name, &escape(&value.replace('.', dot)));
            }
            Some(expanded)
        };
        // Expansion can make a valid pattern invalid. Deny all keys in that case.
        let compile = |expanded: Option<String>| {
            expanded.and_then(|it| Matcher::permission(&it).ok()).unwrap_or(Matcher::NOTHING)
        };
        let pattern = |expression: &str, is_read: bool| {
            let [plain, exact] = [".", "/"].map(|dot| expand(expression, is_read, dot));
            let exact_keys = (exact != plain).then(|| compile(exact));
            Pattern { routing_keys: compile(plain), exact_keys }
        };
        let (write, read) = (pattern(&permission.write, false), pattern(&permission.read, true));
        Self { permission, write, read }
    }

    pub(crate) fn depends_on_client(&self) -> bool {
        self.permission.write.contains(CLIENT_ID) || self.permission.read.contains(CLIENT_ID)
    }

    pub(crate) fn depends_on_user(&self) -> bool {
        self.permission.write.contains(USERNAME) || self.permission.read.contains(USERNAME)
    }

    pub(crate) fn allows_all_writes(&self) -> bool {
        self.write.routing_keys.matches_everything()
    }

    pub(crate) fn allows(&self, right: Right, routing_key: &str) -> bool {
        self.pattern(right).is_none_or(|it| it.routing_keys.matches(routing_key))
    }

    pub(crate) fn allows_exact_key(&self, right: Right, key: &str) -> bool {
        let pattern = self.pattern(right);
        pattern.is_none_or(|it| it.exact_keys.as_ref().unwrap_or(&it.routing_keys).matches(key))
    }

    fn pattern(&self, right: Right) -> Option<&Pattern> {
        match right {
            Right::Write => Some(&self.write),
            Right::Read => Some(&self.read),
            Right::Configure => None,
        }
    }
}

/// Whether the value of a placeholder would match the values of other clients in a binding key.
pub fn has_wildcard(value: &str) -> bool {
    value.split('.').any(|word| matches!(word, "*" | "#"))
}
