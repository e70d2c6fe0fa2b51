//! Topic permissions: routing key patterns with placeholders.

use std::sync::Arc;

use crate::access::Right;
use crate::objects::permission::TopicPermission;
use crate::pattern::{Matcher, escape};

/// A topic permission with its expressions compiled.
#[derive(Debug)]
pub(crate) struct CompiledTopicPermission {
    pub(crate) permission: Arc<TopicPermission>,
    write: Matcher,
    read: Matcher,
}

impl CompiledTopicPermission {
    pub(crate) fn new(permission: Arc<TopicPermission>) -> Self {
        let matcher = |expression: &str| {
            let expanded = expand_placeholders(expression, &permission.user, &permission.vhost);
            // Expansion can make a valid pattern invalid. Deny all keys in that case.
            Matcher::permission(&expanded).unwrap_or(Matcher::NOTHING)
        };
        let (write, read) = (matcher(&permission.write), matcher(&permission.read));
        Self { permission, write, read }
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

/// Replaces `{username}` and `{vhost}` by the values, escaped: a user named `a.*` must not match
/// the keys of a user named `abc`.
fn expand_placeholders(expression: &str, user: &str, vhost: &str) -> String {
    expression.replace("{username}", &escape(user)).replace("{vhost}", &escape(vhost))
}
