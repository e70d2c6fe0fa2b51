//! Per-vhost authorization.

use std::fmt::Debug;
use std::sync::Arc;

use crate::access::topic::CompiledTopicPermission;
pub use crate::access::topic::has_wildcard;
use crate::objects::Name;
use crate::objects::exchange::ExchangeKind;
use crate::objects::user::User;
use crate::quoted;
use crate::refusal::{Refusal, Result};
use crate::state::{CompiledPermission, State};

mod namesakes;
pub mod password;
mod policy;
mod session;
pub(crate) mod topic;

/// A snapshot of a user's permissions in a vhost.
///
/// Keep an instance per connection or channel and call [`Access::refresh`] when the state changes.
/// The `check_…` methods refuse with 403.
#[derive(Debug, Clone)]
pub struct Access {
    pub user: Arc<User>,
    /// The authentication backend that defines the user; `None` for an internal user.
    pub user_backend: Option<&'static str>,
    pub vhost: Name,
    pub vhost_incarnation: u64,
    /// The permissions of an internal user.
    permission: Option<Arc<CompiledPermission>>,
    /// The permissions of an external user. With neither, access was revoked and every check fails.
    external_permissions: Option<Arc<dyn ExternalPermissions>>,
    topic_permissions: Vec<Arc<CompiledTopicPermission>>,
    /// Present if the user has topics of their own, and another name begins with theirs.
    namesakes: Option<namesakes::TopicPermissions>,
    /// See [`Access::for_client`].
    client_id: Option<Name>,
}

/// A class of operations on an exchange or queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Right {
    /// Declare or delete.
    Configure,
    /// Publish, or bind as the destination.
    Write,
    /// Consume, purge, or bind as the source.
    Read,
}

impl Right {
    /// Returns the name used in error messages.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The object of a permission check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    Queue(&'a str),
    /// The default exchange is named `amq.default`.
    Exchange(&'a str),
    Topic {
        exchange: &'a str,
        routing_key: &'a str,
    },
    /// The [exact key](model::mqtt::exact_key) of an MQTT topic or filter. A dot in the value of a
    /// placeholder corresponds to `/` in it.
    MqttTopic {
        exchange: &'a str,
        routing_key: &'a str,
    },
}

/// The permissions of a user that a backend other than the metadata authorises.
pub trait ExternalPermissions: Debug + Send + Sync {
    fn allows(&self, vhost: &str, right: Right, resource: Resource<'_>) -> bool;
}

/// The reason for a failed login, ranked from the least to the most specific. It is logged, and the
/// client learns only whether it [is temporary](Self::is_temporary).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum LoginRefusal {
    UnknownUser = 0,
    /// A backend failed or did not respond in time. Ranks below the denials, which count as failed
    /// logins even if another backend is down.
    Unavailable = 1,
    /// The password is wrong, or the user has no password.
    WrongPassword = 2,
    /// One backend has refused the password, and another was unavailable.
    Undecided = 3,
    /// The password has the form of a token, but is not known to come from the OAuth 2 issuer.
    UnrecognizedToken(&'static str) = 4,
    /// A token that the OAuth 2 issuer has signed was refused for the given reason.
    InvalidToken(&'static str) = 5,
    /// The user may only connect from a loopback address.
    LoopbackOnly = 6,
    /// The password is the built-in one, which works only from a loopback address.
    DefaultPassword = 7,
}

impl LoginRefusal {
    /// Whether the same credentials may be accepted later.
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::Unavailable | Self::Undecided)
    }

    /// Formats the reason as in RabbitMQ's log.
    pub fn reason(self, user: &str) -> String {
        match self {
            Self::UnknownUser | Self::WrongPassword => {
                format!("user '{user}' - invalid credentials")
            }
            Self::UnrecognizedToken(reason) | Self::InvalidToken(reason) => {
                format!("invalid token: {reason}")
            }
            Self::Unavailable | Self::Undecided => {
                "an authentication backend is unavailable".to_owned()
            }
            Self::LoopbackOnly => format!("user '{user}' can only connect via localhost"),
            Self::DefaultPassword => format!(
                "user '{user}' has the default password, which works only via localhost; run \
                 `leveretctl change_password`, or set default_pass (RABBITMQ_DEFAULT_PASS) to it"
            ),
        }
    }
}

impl State {
    /// The current record of a user who logged in earlier. `None` if the user was deleted, even if
    /// the name is in use again.
    pub fn current_user(&self, user: &User) -> Option<&Arc<User>> {
        self.user(&user.name).filter(|current| current.incarnation == user.incarnation)
    }

    /// Checks that a vhost exists.
    ///
    /// # Errors
    /// 530 `vhost … not found`.
    pub fn check_vhost(&self, vhost: &str) -> Result {
        if self.vhosts.contains_key(vhost) {
            Ok(())
        } else {
            Err(Refusal::not_allowed(format!("vhost {vhost} not found")))
        }
    }

    /// Authorizes an internal user to open a vhost. The caller checks connection limits after
    /// [`State::check_vhost`] and before this call.
    ///
    /// # Errors
    /// 530 if the vhost does not exist or the user has no permission in it.
    pub fn access(&self, user: &str, vhost: &str) -> Result<Access> {
        self.check_vhost(vhost)?;
        let refusal = || vhost_access_error(vhost, user);
        let record = self.users.get(user).ok_or_else(refusal)?;
        let vhost_state = self.vhosts.get(vhost).ok_or_else(refusal)?;
        let permission = vhost_state.permissions.get(user).ok_or_else(refusal)?;
        let all = &vhost_state.topic_permissions;
        let mut later = all.range((Arc::clone(&record.name), Name::from(""))..).peekable();
        let own = std::iter::from_fn(|| later.next_if(|((owner, _), _)| *owner == record.name));
        let topic_permissions: Vec<_> = own.map(|(_, compiled)| Arc::clone(compiled)).collect();
        let has_namesake = later.next().is_some_and(|((next, _), _)| next.starts_with(user))
            && topic_permissions.iter().any(|topic| topic.depends_on_user());
        Ok(Access {
            user: Arc::clone(record),
            user_backend: None,
            vhost: Arc::clone(&vhost_state.vhost.name),
            vhost_incarnation: vhost_state.vhost.incarnation,
            permission: Some(Arc::clone(permission)),
            external_permissions: None,
            topic_permissions,
            namesakes: has_namesake.then(|| all.clone()),
            client_id: None,
        })
    }

    /// The access of a user whom another backend has admitted to a vhost.
    ///
    /// # Errors
    /// 530 if the vhost does not exist.
    pub fn external_access(
        &self,
        user: Arc<User>,
        vhost: &str,
        permissions: Arc<dyn ExternalPermissions>,
    ) -> Result<Access> {
        let vhost = self.vhost(vhost).ok_or_else(|| vhost_access_error(vhost, &user.name))?;
        Ok(Access {
            user,
            user_backend: None,
            vhost: Arc::clone(&vhost.name),
            vhost_incarnation: vhost.incarnation,
            permission: None,
            external_permissions: Some(permissions),
            topic_permissions: Vec::new(),
            namesakes: None,
            client_id: None,
        })
    }
}

/// Returns the 530 refusal for a user without access to a vhost.
pub fn vhost_access_error(vhost: &str, user: &str) -> Refusal {
    Refusal::not_allowed(format!("access to vhost '{vhost}' refused for user '{user}'"))
}

/// Returns the 530 refusal for a vhost that has reached `max-connections`.
pub fn vhost_connection_limit_error(vhost: &str, user: &str, limit: u64) -> Refusal {
    Refusal::not_allowed(format!(
        "access to vhost '{vhost}' refused for user '{user}': connection limit ({limit}) is reached"
    ))
}

/// Returns the 530 refusal for a user who has reached `max-connections`.
pub fn user_connection_limit_error(user: &str, limit: u64) -> Refusal {
    Refusal::not_allowed(format!(
        "connection refused for user '{user}': user connection limit ({limit}) is reached"
    ))
}

/// Returns the 530 refusal for a user who has reached `max-channels`.
pub fn user_channel_limit_error(user: &str, limit: u64) -> Refusal {
    Refusal::not_allowed(format!(
        "number of channels opened for user '{user}' has reached the maximum allowed user limit of \
         {limit}"
    ))
}

impl Access {
    /// Reloads the permissions. All rights are revoked while the user has no permission in the
    /// vhost, and permanently once the user or the vhost has been deleted.
    pub fn refresh(&mut self, state: &State) {
        if self.user.incarnation == User::EXTERNAL_INCARNATION {
            if self.is_vhost_deleted(state) {
                self.external_permissions = None;
            }
            return;
        }
        let identity = |access: &Self| (access.user.incarnation, access.vhost_incarnation);
        match state.access(&self.user.name, &self.vhost) {
            Ok(current) if identity(&current) == identity(self) => {
                *self = current.expand(self.client_id.clone(), &self.topic_permissions);
            }
            _ => self.permission = None,
        }
    }

    /// Whether the user is connected by MQTT.
    pub fn is_mqtt_client(&self) -> bool {
        self.client_id.is_some()
    }

    /// Marks the access of an MQTT client, whose ID replaces `{client_id}` in the topic permissions.
    #[must_use]
    pub fn for_client(self, client_id: Option<Name>) -> Self {
        self.expand(client_id, &[])
    }

    /// Reuses the permissions of `expanded` that are unchanged, because compiling is expensive.
    fn expand(
        mut self,
        client_id: Option<Name>,
        expanded: &[Arc<CompiledTopicPermission>],
    ) -> Self {
        let Some(id) = &client_id else { return self };
        for topic in self.topic_permissions.iter_mut().filter(|topic| topic.depends_on_client()) {
            let permission = Arc::clone(&topic.permission);
            let known =
                expanded.iter().find(|it| Arc::ptr_eq(&it.permission, &permission)).cloned();
            *topic = known.unwrap_or_else(|| {
                Arc::new(CompiledTopicPermission::for_client(permission, Some(id)))
            });
        }
        Self { client_id, ..self }
    }

    /// Returns a copy in which `permissions` replace those of an external user, unless access was
    /// revoked.
    #[must_use]
    pub fn with_external_permissions(&self, permissions: Arc<dyn ExternalPermissions>) -> Self {
        Self {
            external_permissions: self.external_permissions.is_some().then_some(permissions),
            ..self.clone()
        }
    }

    /// Whether both snapshots share a permission that was neither revoked nor set again between
    /// them.
    pub fn has_same_permission(&self, other: &Self) -> bool {
        let topics = [self, other].map(|it| it.topic_permissions.iter().map(Arc::as_ptr));
        let [own_topics, other_topics] = topics;
        (matches!((&self.permission, &other.permission), (Some(a), Some(b)) if Arc::ptr_eq(a, b))
            && own_topics.eq(other_topics))
            || matches!(
                (&self.external_permissions, &other.external_permissions),
                (Some(a), Some(b)) if Arc::ptr_eq(a, b)
            )
    }

    /// Whether the vhost was deleted, even if its name is in use again.
    pub fn is_vhost_deleted(&self, state: &State) -> bool {
        state.vhost(&self.vhost).is_none_or(|vhost| vhost.incarnation != self.vhost_incarnation)
    }

    /// Checks that the user may still use the vhost, for operations that need no specific right.
    ///
    /// # Errors
    /// 403 if access was revoked.
    pub fn check_not_revoked(&self) -> Result {
        if self.permission.is_some() || self.external_permissions.is_some() {
            return Ok(());
        }
        let (vhost, user) = (&self.vhost, &self.user.name);
        Err(Refusal::access_refused(format!("access to vhost '{vhost}' refused for user '{user}'")))
    }

    /// Checks a right on an exchange. The default exchange is matched as `amq.default`.
    ///
    /// Costs one regex match, except for the common pattern `.*`.
    pub fn check_exchange(&self, right: Right, exchange: &str) -> Result {
        let name = if exchange.is_empty() { "amq.default" } else { exchange };
        self.check(right, Resource::Exchange(name))
    }

    /// Checks a right on a queue, and [who owns it](Self::check_session).
    pub fn check_queue(&self, state: &State, right: Right, queue: &str) -> Result {
        self.check_session(state, queue)?;
        self.check(right, Resource::Queue(queue))
    }

    /// Checks that the user has at least one right on a queue, as a passive declare requires.
    pub fn check_queue_any(&self, state: &State, queue: &str) -> Result {
        self.check_session(state, queue)?;
        self.check_any(Resource::Queue(queue))
    }

    /// Checks that the user has at least one right on an exchange, as a passive declare requires.
    pub fn check_exchange_any(&self, exchange: &str) -> Result {
        let name = if exchange.is_empty() { "amq.default" } else { exchange };
        self.check_any(Resource::Exchange(name))
    }

    /// Checks a routing key against the topic permissions: `Write` for publishing, `Read` for
    /// binding. All keys are allowed if the exchange has no topic permission. Call this only for
    /// topic exchanges.
    pub fn check_topic(&self, right: Right, exchange: &str, routing_key: &str) -> Result {
        self.check(right, Resource::Topic { exchange, routing_key })
    }

    /// Checks that the user may read a message of an exchange, as a binding could.
    pub fn check_exchange_message(&self, state: &State, exchange: &str, key: &str) -> Result {
        self.check_exchange(Right::Read, exchange)?;
        // A deleted exchange may have been a topic exchange.
        let kind = state.exchange(&self.vhost, exchange).map(|it| it.routing_kind());
        if kind.is_none_or(|kind| kind == ExchangeKind::Topic) {
            self.check_topic(Right::Read, exchange, key)?;
        }
        Ok(())
    }

    /// Checks an MQTT topic or filter, in addition to its routing key: `a.b/c` and `a/b/c` share
    /// that key, but may belong to different users. Call this only for topic exchanges.
    pub fn check_mqtt_topic(&self, right: Right, exchange: &str, topic: &str) -> Result {
        let routing_key = &model::mqtt::exact_key(topic);
        self.check(right, Resource::MqttTopic { exchange, routing_key })
    }

    /// Checks that the user may have the broker publish to `exchange` later, as for dead letters.
    /// `routing_key` is `None` if the messages keep their keys, which must then all be allowed.
    pub fn check_forwarding(
        &self,
        state: &State,
        exchange: &str,
        routing_key: Option<&str>,
    ) -> Result {
        let kind = state.exchange(&self.vhost, exchange).map(|exchange| exchange.routing_kind());
        // A topic permission can precede its exchange.
        if kind.is_some_and(|kind| kind != ExchangeKind::Topic) {
            return Ok(());
        }
        if let Some(key) = routing_key {
            return self.check_topic(Right::Write, exchange, key);
        }
        let allows_all = match self.permission {
            Some(_) => {
                self.topic_permission(exchange).is_none_or(|topic| topic.allows_all_writes())
            }
            // A backend answers only for single keys, so it is asked about the wildcard.
            None => self.allows(Right::Write, Resource::Topic { exchange, routing_key: "#" }),
        };
        if allows_all {
            return Ok(());
        }
        Err(Refusal::access_refused(format!(
            "user '{}' may publish only some routing keys to {}, and so cannot forward arbitrary \
             keys to it{}",
            self.user.name,
            quoted::exchange(&self.vhost, exchange),
            if kind.is_none() { "; if it is not a topic exchange, declare it first" } else { "" }
        )))
    }

    fn topic_permission(&self, exchange: &str) -> Option<&Arc<CompiledTopicPermission>> {
        self.topic_permissions.iter().find(|topic| &*topic.permission.exchange == exchange)
    }

    /// Whether the user may have topic permissions. If not, routing keys need not be checked.
    pub fn has_topic_permissions(&self) -> bool {
        !self.topic_permissions.is_empty() || self.external_permissions.is_some()
    }

    fn check(&self, right: Right, resource: Resource<'_>) -> Result {
        if self.allows(right, resource) {
            return Ok(());
        }
        Err(self.refusal(right, resource))
    }

    fn check_any(&self, resource: Resource<'_>) -> Result {
        let rights = [Right::Configure, Right::Write, Right::Read];
        if rights.into_iter().any(|right| self.allows(right, resource)) {
            return Ok(());
        }
        Err(self.refusal(Right::Configure, resource))
    }

    fn allows(&self, right: Right, resource: Resource<'_>) -> bool {
        let Some(permission) = &self.permission else {
            let permissions = self.external_permissions.as_ref();
            return permissions
                .is_some_and(|permissions| permissions.allows(&self.vhost, right, resource));
        };
        match resource {
            Resource::Queue(name) | Resource::Exchange(name) => match right {
                Right::Configure => permission.configure.matches(name),
                Right::Write => permission.write.matches(name),
                Right::Read => permission.read.matches(name),
            },
            Resource::Topic { exchange, routing_key } => {
                self.topic_permission(exchange).is_none_or(|topic| {
                    topic.allows(right, routing_key)
                        && !self.reaches_namesake(topic, right, routing_key)
                })
            }
            Resource::MqttTopic { exchange, routing_key } => self
                .topic_permission(exchange)
                .is_none_or(|topic| topic.allows_exact_key(right, routing_key)),
        }
    }

    fn refusal(&self, right: Right, resource: Resource<'_>) -> Refusal {
        let object = match resource {
            Resource::Queue(name) => format!("queue '{name}'"),
            Resource::Exchange(name) => format!("exchange '{name}'"),
            Resource::Topic { exchange, routing_key }
            | Resource::MqttTopic { exchange, routing_key } => {
                format!("topic '{routing_key}' in exchange '{exchange}'")
            }
        };
        Refusal::access_refused(format!(
            "{} access to {object} in vhost '{}' refused for user '{}'",
            right.as_str(),
            self.vhost,
            self.user.name
        ))
    }
}

#[cfg(test)]
mod tests;
