//! Keeps `{username}` from giving `john` the topics of `john.doe`.
//!
//! A permission that would create such an overlap is refused. If one exists nonetheless, as after
//! an import, the keys in question belong to the longer name.

use std::sync::Arc;

use imbl::OrdMap;

use super::topic::CompiledTopicPermission;
use super::{Access, Right};
use crate::objects::Name;
use crate::objects::permission::TopicPermission;
use crate::refusal::{Refusal, Result};
use crate::state::State;

/// The topic permissions of a virtual host, by user and exchange.
pub(super) type TopicPermissions = OrdMap<(Name, Name), Arc<CompiledTopicPermission>>;

/// The users whose names begin with `prefix`, and who have topics of their own on `exchange`.
fn owners<'a>(
    all: &'a TopicPermissions,
    exchange: &'a str,
    prefix: &'a str,
) -> impl Iterator<Item = &'a str> {
    let later = all.range((Name::from(prefix), Name::from(""))..);
    let named = later.take_while(move |((user, _), _)| user.starts_with(prefix));
    let owners = named.filter(move |((_, it), topic)| &**it == exchange && topic.depends_on_user());
    owners.map(|((user, _), _)| &**user)
}

impl State {
    /// Checks that a new topic permission does not overlap with that of another user.
    ///
    /// # Errors
    /// Names the other user.
    pub fn check_namesakes(&self, new: &TopicPermission) -> Result {
        let Some(all) = self.vhosts.get(&new.vhost).map(|it| &it.topic_permissions) else {
            return Ok(());
        };
        let is_owner = |user: &&str| owners(all, &new.exchange, user).next() == Some(user);
        let tails = [&new.write, &new.read].map(|it| it.split("{username}").skip(1));
        let separators = tails.into_iter().flatten().flat_map(|tail| {
            let tail = tail.strip_suffix(".*").filter(|it| !it.is_empty()).unwrap_or(tail);
            tail.chars().take_while(|it| !it.is_alphanumeric()).filter(|it| ".-_/:@".contains(*it))
        });
        for separator in separators.filter(|_| !is_owner(&&*new.user)) {
            let longer = format!("{}{separator}", new.user);
            let shorter = new.user.match_indices(separator).map(|(at, _)| new.user.split_at(at).0);
            let mut others = shorter.filter(is_owner).chain(owners(all, &new.exchange, &longer));
            if let Some(other) = others.next() {
                return Err(Refusal::invalid(format!(
                    "with {{username}}, the topics of '{}' and '{other}' in exchange '{}' would \
                     overlap, because one name begins with the other; rename one of the users",
                    new.user, new.exchange
                )));
            }
        }
        Ok(())
    }
}

impl Access {
    /// Whether `topic` allows `key` only for the user's name, and the key can match the topics of a
    /// user whose name continues that one.
    pub(super) fn reaches_namesake(
        &self,
        topic: &CompiledTopicPermission,
        right: Right,
        key: &str,
    ) -> bool {
        let Some(all) = &self.namesakes else { return false };
        let (user, exchange) = (&*self.user.name, &topic.permission.exchange);
        key.match_indices(user).any(|(at, _)| {
            let tail = key.split_at(at).1;
            let (prefix, rest) = tail.split_at(tail.ceil_char_boundary(user.len() + 1));
            let literal = rest.split_once(['*', '#']).filter(|_| right == Right::Read);
            let is_reached = |other: &str| {
                let other = other.split_at(prefix.len()).1;
                let is_whole = |after: &str| !after.starts_with(char::is_alphanumeric);
                rest.strip_prefix(other).is_some_and(is_whole)
                    || literal.is_some_and(|(literal, _)| other.starts_with(literal))
            };
            prefix != user && owners(all, exchange, prefix).any(is_reached)
        }) && !topic.allows(right, &key.replace(user, "\u{2026}"))
    }
}
