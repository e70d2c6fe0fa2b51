//! Topic permissions: routing key patterns with placeholders.

use std::sync::Arc;

use crate::access::Right;
use crate::objects::permission::TopicPermission;
use crate::pattern::{Matcher, escape};

const CLIENT_ID: &str = "{client_id}";

/// A topic permission with its expressions compiled.
#[derive(Debug)]
pub(crate) struct CompiledTopicPermission {
    pub(crate) permission: Arc<TopicPermission>,
    write: Matcher,
    read: Matcher,
}

impl CompiledTopicPermission {
    pub(crate) fn new(permission: Arc<TopicPermission>) -> Self {
        Self::for_client(permission, None)
    }

    /// Without a client ID, `{client_id}` stays as it is.
    pub(crate) fn for_client(permission: Arc<TopicPermission>, client_id: Option<&str>) -> Self {
        let matcher = |expression: &str, is_read: bool| {
            let mut expanded = expression.to_owned();
            let values = [Some(&*permission.user), Some(&*permission.vhost), client_id];
            for (name, value) in ["{username}", "{vhost}", CLIENT_ID].into_iter().zip(values) {
                let Some(value) = value.filter(|_| expanded.contains(name)) else { continue };
                if is_read && has_wildcard(value) {
                    return Matcher::NOTHING;
                }
                // A user named `a+` must not match the keys of a user named `aa`.
                expanded = expanded.replace(name, &escape(value));
            }
            // Expansion can make a valid pattern invalid. Deny all keys in that case.
            Matcher::permission(&expanded).unwrap_or(Matcher::NOTHING)
        };
        let (write, read) = (matcher(&permission.write, false), matcher(&permission.read, true));
        Self { permission, write, read }
    }

    pub(crate) fn depends_on_client(&self) -> bool {
        self.permission.write.contains(CLIENT_ID) || self.permission.read.contains(CLIENT_ID)
    }

    pub(crate) fn allows_all_writes(&self) -> bool {
        self.write.matches_everything()
    }

    pub(crate) fn allows(&self, right: Right, routing_key: &str) -> bool {
        match right {
            Right::Write => self.write.matches(routing_key),
            Right::Read => self.read.matches(routing_key),
            Right::Configure => true,
        }
    }
}

/// Whether the value of a placeholder would match the values of other clients in a binding key.
pub fn has_wildcard(value: &str) -> bool {
    value.split('.').any(|word| matches!(word, "*" | "#"))
}
