//! Users, their permissions and limits.

use std::sync::Arc;

use crate::access::password::is_argon2;
use crate::access::topic::CompiledTopicPermission;
use crate::objects::Name;
use crate::objects::limit::UserLimit;
use crate::objects::permission::{Permission, TopicPermission};
use crate::objects::user::{HashingAlgorithm, User};
use crate::outcome::Outcome;
use crate::pattern::Matcher;
use crate::refusal::{Refusal, Result};
use crate::state::{CompiledPermission, State};
use crate::state_machine::primitives::not_found;
use crate::store::record::Record;

impl State {
    pub(super) fn put_user(&mut self, mut user: User, out: &mut Outcome) -> Result {
        if user.name.is_empty() {
            return Err(Refusal::invalid("user name must not be empty"));
        }
        // Definitions and backups can give such a hash with the default algorithm.
        if is_argon2(&user.password_hash) {
            user.hashing_algorithm = HashingAlgorithm::Argon2id;
        }
        user.password_changes = self.user(&user.name).map_or(0, |old| {
            old.password_changes + u64::from(old.password_hash != user.password_hash)
        });
        let existing = self.user(&user.name).map(|user| user.incarnation);
        user.incarnation = existing.unwrap_or_else(|| self.next_incarnation(out));
        let user = Arc::new(user);
        out.put_record(Record::User(&user));
        out.created = self.users.insert(Arc::clone(&user.name), user).is_none();
        Ok(())
    }

    pub(super) fn next_incarnation(&mut self, out: &mut Outcome) -> u64 {
        self.last_incarnation += 1;
        out.put_record(Record::LastIncarnation(self.last_incarnation));
        self.last_incarnation
    }

    pub(super) fn delete_user(&mut self, name: &Name, out: &mut Outcome) -> Result {
        let Some(user) = self.users.remove(name) else { return Err(not_found("user", name)) };
        out.delete_record(Record::User(&user));
        let vhosts: Vec<Name> = self.vhosts.keys().cloned().collect();
        for vhost in vhosts {
            self.remove_permission(&vhost, name, out);
            self.remove_topic_permissions(&vhost, name, None, out);
        }
        self.remove_user_limits(name, None, out);
        out.deleted = true;
        out.access_changed = true;
        Ok(())
    }

    pub(super) fn put_permission(&mut self, permission: Permission, out: &mut Outcome) -> Result {
        self.check_vhost_and_user(&permission.vhost, &permission.user)?;
        let compiled = compile_permission(permission)?;
        out.put_record(Record::Permission(&compiled.permission));
        out.created = self.insert_permission(compiled);
        out.access_changed = true;
        Ok(())
    }

    /// Returns `true` if the permission is new.
    pub(crate) fn insert_permission(&mut self, compiled: CompiledPermission) -> bool {
        let user = Arc::clone(&compiled.permission.user);
        let vhost = Arc::clone(&compiled.permission.vhost);
        let vhost = self.vhost_mut(&vhost).expect("the vhost was checked");
        vhost.permissions.insert(user, Arc::new(compiled)).is_none()
    }

    pub(super) fn delete_permission(
        &mut self,
        vhost: &Name,
        user: &Name,
        out: &mut Outcome,
    ) -> Result {
        self.check_vhost_and_user(vhost, user)?;
        self.remove_permission(vhost, user, out);
        if out.deleted { Ok(()) } else { Err(not_found("permission of user", user)) }
    }

    fn remove_permission(&mut self, vhost: &str, user: &str, out: &mut Outcome) {
        let Some(vhost) = self.vhost_mut(vhost) else { return };
        if let Some(compiled) = vhost.permissions.remove(user) {
            out.access_changed = true;
            out.deleted = true;
            out.delete_record(Record::Permission(&compiled.permission));
        }
    }

    pub(super) fn put_topic_permission(
        &mut self,
        permission: TopicPermission,
        out: &mut Outcome,
    ) -> Result {
        self.check_vhost_and_user(&permission.vhost, &permission.user)?;
        check_topic_permission(&permission)?;
        let permission = Arc::new(permission);
        out.put_record(Record::TopicPermission(&permission));
        out.created = self.insert_topic_permission(permission);
        out.access_changed = true;
        Ok(())
    }

    /// Returns `true` if the permission is new.
    pub(crate) fn insert_topic_permission(&mut self, permission: Arc<TopicPermission>) -> bool {
        let key = (Arc::clone(&permission.user), Arc::clone(&permission.exchange));
        let vhost = self.vhost_mut(&permission.vhost).expect("the vhost was checked");
        let compiled = Arc::new(CompiledTopicPermission::new(permission));
        vhost.topic_permissions.insert(key, compiled).is_none()
    }

    pub(super) fn delete_topic_permission(
        &mut self,
        vhost: &Name,
        user: &Name,
        exchange: Option<&str>,
        out: &mut Outcome,
    ) -> Result {
        self.check_vhost_and_user(vhost, user)?;
        self.remove_topic_permissions(vhost, user, exchange, out);
        if out.deleted { Ok(()) } else { Err(not_found("topic permission of user", user)) }
    }

    fn remove_topic_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        exchange: Option<&str>,
        out: &mut Outcome,
    ) {
        let Some(vhost) = self.vhost_mut(vhost) else { return };
        let to_delete: Vec<_> = vhost
            .topic_permissions
            .keys()
            .filter(|(owner, name)| {
                &**owner == user && exchange.is_none_or(|wanted| wanted == &**name)
            })
            .cloned()
            .collect();
        for key in to_delete {
            if let Some(compiled) = vhost.topic_permissions.remove(&key) {
                out.deleted = true;
                out.delete_record(Record::TopicPermission(&compiled.permission));
            }
        }
    }

    pub(super) fn put_user_limit(
        &mut self,
        user: &Name,
        limit: UserLimit,
        value: i64,
        out: &mut Outcome,
    ) -> Result {
        self.check_user(user)?;
        out.created = self.user_limits.insert((Arc::clone(user), limit), value).is_none();
        out.put_record(Record::UserLimit(user, limit, value));
        Ok(())
    }

    pub(super) fn delete_user_limit(
        &mut self,
        user: &Name,
        limit: Option<UserLimit>,
        out: &mut Outcome,
    ) -> Result {
        self.check_user(user)?;
        self.remove_user_limits(user, limit, out);
        if limit.is_some() && !out.deleted {
            return Err(not_found("limit of user", user));
        }
        Ok(())
    }

    fn remove_user_limits(&mut self, user: &Name, limit: Option<UserLimit>, out: &mut Outcome) {
        for candidate in [UserLimit::MaxConnections, UserLimit::MaxChannels] {
            if limit.is_some_and(|limit| limit != candidate) {
                continue;
            }
            if let Some(value) = self.user_limits.remove(&(Arc::clone(user), candidate)) {
                out.deleted = true;
                out.delete_record(Record::UserLimit(user, candidate, value));
            }
        }
    }

    fn check_vhost_and_user(&self, vhost: &Name, user: &Name) -> Result {
        self.check_vhost_not_deleted(vhost)?;
        self.check_user(user)
    }

    fn check_user(&self, user: &str) -> Result {
        if self.users.contains_key(user) { Ok(()) } else { Err(not_found("user", user)) }
    }
}

pub(crate) fn compile_permission(permission: Permission) -> Result<CompiledPermission> {
    Ok(CompiledPermission {
        configure: compile_pattern(&permission.configure)?,
        write: compile_pattern(&permission.write)?,
        read: compile_pattern(&permission.read)?,
        permission,
    })
}

/// Checks that both expressions compile.
pub(crate) fn check_topic_permission(permission: &TopicPermission) -> Result {
    for expression in [&permission.write, &permission.read] {
        // Placeholders are not valid regex syntax, so substitute arbitrary text.
        let expression = expression.replace("{username}", "u").replace("{vhost}", "v");
        compile_pattern(&expression.replace("{client_id}", "c"))?;
    }
    Ok(())
}

fn compile_pattern(expression: &str) -> Result<Matcher> {
    Matcher::permission(expression)
        .map_err(|error| Refusal::invalid(format!("invalid regexp '{expression}': {error}")))
}
