//! Gateways for long-running clients inside the node, such as shovels.
//!
//! These are not registered as connections: they are not listed, count against no limit, and get no
//! events for alarms or revoked access.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use auth::Principal;
use client_api::error::code;
use client_api::mailbox::Mailbox;
use client_api::request::Error;
use metadata::access::{Resource, Right};
use metadata::command::Command;
use metadata::objects::exchange::ExchangeKind;
use metadata::refusal::Refusal;
use queue_shard::connection_handle::{ConnectionHandle, InFlightBytes};
use queue_shard::event_sink::EventSink;
use runtime::clock;

use crate::context::GatewayContext;
use crate::{Gateway, VhostSession, to_amqp_error};

impl Gateway {
    /// Creates a gateway that acts as `user`, and the mailbox for its events. `name` identifies the
    /// client in logs and traces.
    ///
    /// The client must call [`Self::check_access`] regularly, respect resource alarms, and end its
    /// consumers. Dropping the gateway deletes its exclusive queues.
    ///
    /// # Errors
    /// Returns 530 if the user has no access to the virtual host.
    pub async fn in_process(
        cx: Arc<GatewayContext>,
        name: &str,
        user: &Principal,
        vhost: &str,
    ) -> Result<(Self, Mailbox), Refusal> {
        let mailbox = Mailbox::new();
        let mut record = cx.connections.internal();
        name.clone_into(&mut record.name);
        record.handle = Arc::new(ConnectionHandle {
            id: record.id,
            sink: EventSink::new(mailbox.clone()),
            totals: Arc::clone(&cx.totals),
            in_flight: InFlightBytes::default(),
            nacks_if_deleted: true,
        });
        Ok((Self::open_internal(cx, Arc::new(record), user, vhost).await?, mailbox))
    }

    /// Accepts any `user_id` in published messages. Only for messages whose `user_id` this cluster
    /// has already checked.
    pub fn trust_user_id(&mut self) {
        self.trusts_user_id = true;
    }

    /// Checks that the login is still valid and has `right` on all `resources`. A topic stands for
    /// its exchange too, which may be of any type.
    ///
    /// The HTTP backend is not asked: as for connections, it decides on each request instead.
    ///
    /// # Errors
    /// 320 if the user or the virtual host was deleted or the token has expired, and 403 if a
    /// permission is missing.
    pub fn check_access(&mut self, right: Right, resources: &[Resource<'_>]) -> Result<(), Error> {
        self.refresh_metadata();
        let VhostSession { principal, access, state, routes, vhost, .. } = self.session()?;
        let closed = |reason: String| Err(Error::new(code::CONNECTION_FORCED, reason));
        if principal.account().is_some_and(|user| state.current_user(user).is_none()) {
            return closed(format!("user '{}' is deleted", principal.name));
        }
        if access.is_vhost_deleted(state) {
            return closed(format!("vhost '{vhost}' is deleted"));
        }
        if principal.expires_at_ms().is_some_and(|at_ms| at_ms <= clock::system_time_ms()) {
            return closed("credential expired".to_owned());
        }
        access.check_not_revoked().map_err(to_amqp_error)?;
        if principal.has_remote_permissions() {
            return Ok(());
        }
        let check = |resource: &Resource<'_>| match *resource {
            Resource::Queue(name) => access.check_queue(right, name),
            Resource::Exchange(name) => access.check_exchange(right, name),
            Resource::Topic { exchange, routing_key } => {
                access.check_exchange(right, exchange)?;
                match routes.exchange(exchange) {
                    Some(found) if found.kind == ExchangeKind::Topic => {
                        access.check_topic(right, exchange, routing_key)
                    }
                    _ => Ok(()),
                }
            }
        };
        resources.iter().try_for_each(check).map_err(to_amqp_error)
    }

    /// Submits the deletion of exclusive queues that remain, or whose declaration was abandoned and
    /// may yet be applied. During shutdown they are left for the next boot to delete.
    pub(super) fn release_exclusive_queues(&self) {
        if self.may_own_queues
            && !self.cx.stopping.load(Ordering::Acquire)
            && (!self.disconnected || self.cleanup_command().is_some())
        {
            let command = Command::DeleteExclusiveQueues { owner: self.id() };
            self.cx.metadata_store.submit_detached(command);
        }
    }
}
