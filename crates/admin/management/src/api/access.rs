//! Authorization of HTTP requests by user tag.
//!
//! | Tag | Access |
//! |---|---|
//! | `management` | operations allowed by the user's AMQP permissions, in the user's virtual hosts |
//! | `policymaker` | also policies, parameters and shovels in those virtual hosts |
//! | `monitoring` | also nodes, all clients, and the names, limits and totals of all virtual hosts |
//! | `administrator` | everything |
//!
//! A user's virtual hosts are those with a permission entry for the user, even an empty entry.
//! For an external user, they are those to which its backend grants access.

use std::collections::BTreeSet;
use std::sync::Arc;

use admin_api::moves::MoveStatus;
use admin_api::view::connection::{ChannelInfo, ConnectionInfo};
use admin_api::view::consumer::ConsumerInfo;
use axum::http::StatusCode;
use futures_util::future::join_all;
use metadata::objects::Name;
use metadata::objects::vhost::Vhost;
use model::refusal::RefusalKind;

use super::context::RequestContext;
use crate::http::error::{ApiError, ApiResult};

/// Maximum virtual hosts about which one request asks a backend at the same time.
const MAX_CONCURRENT_VHOST_CHECKS: usize = 8;

/// The access that a route requires, checked before its handler runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// No credentials. The handler has no [`RequestContext`].
    Public,
    /// Any management tag. The handler restricts the request to the objects that the user may see.
    Management,
    /// A permission entry in the `{vhost}` of the path, even for administrators.
    VhostPermission,
    Policymaker,
    /// A policymaker who may view the `{vhost}` of the path.
    VhostPolicymaker,
    Monitoring,
    /// Either tag. The handler restricts the request to the user's virtual hosts.
    MonitoringOrPolicymaker,
    Administrator,
    /// An administrator, on a node that allows quorum queue replica operations.
    ReplicaOperator,
}

impl Access {
    /// The user tag that is required, or `None` for a public route.
    pub(super) fn tag(self) -> Option<&'static str> {
        match self {
            Self::Public => None,
            Self::Management | Self::VhostPermission => Some("management"),
            Self::Policymaker | Self::VhostPolicymaker => Some("policymaker"),
            Self::Monitoring | Self::MonitoringOrPolicymaker => Some("monitoring"),
            Self::Administrator | Self::ReplicaOperator => Some("administrator"),
        }
    }
}

/// An object that only its user and monitoring users may view.
pub(super) trait UserObject {
    /// The name of the user, and the authentication backend that defines the user.
    fn owner(&self) -> (&str, Option<&str>);
}

impl UserObject for ConnectionInfo {
    fn owner(&self) -> (&str, Option<&str>) {
        (&self.user, self.user_backend.as_deref())
    }
}

impl UserObject for ChannelInfo {
    fn owner(&self) -> (&str, Option<&str>) {
        (&self.user, self.user_backend.as_deref())
    }
}

impl UserObject for ConsumerInfo {
    fn owner(&self) -> (&str, Option<&str>) {
        (&self.user, self.user_backend.as_deref())
    }
}

impl UserObject for MoveStatus {
    fn owner(&self) -> (&str, Option<&str>) {
        (&self.user, self.user_backend.as_deref())
    }
}

impl RequestContext {
    pub(super) fn authorize(&self, access: Access) -> ApiResult<()> {
        let vhost = || self.param("vhost").ok_or_else(ApiError::not_found);
        match access {
            Access::Public | Access::Management => Ok(()),
            Access::VhostPermission => self.require_vhost_access(vhost()?),
            Access::Policymaker => require(self.user.is_policymaker(), "Not policymaker user"),
            Access::VhostPolicymaker => {
                self.authorize(Access::Policymaker)?;
                self.require_vhost_visible(vhost()?)
            }
            Access::Monitoring => require(self.user.is_monitor(), "Not monitor user"),
            Access::MonitoringOrPolicymaker => {
                require(self.user.is_monitor() || self.user.is_policymaker(), "Not monitor user")
            }
            Access::ReplicaOperator if !self.node.allows_replica_operations() => {
                let reason = "Broker settings disallow quorum queue replica operations.";
                Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", reason))
            }
            Access::Administrator | Access::ReplicaOperator => self.require_administrator(),
        }
    }

    /// Checks that the user may send a body, before any of it is read. Outside a virtual host, only
    /// administrators may.
    pub(super) fn authorize_upload(&self, access: Access) -> ApiResult<()> {
        match access {
            Access::VhostPermission | Access::VhostPolicymaker => self.authorize(access),
            _ => self.require_administrator(),
        }
    }

    /// Asks the backend of an external user about the virtual host in the path, or else about all.
    pub(super) async fn find_external_vhosts(&self) -> ApiResult<BTreeSet<Name>> {
        let mut admitted = BTreeSet::new();
        if self.user.has_internal_permissions() {
            return Ok(admitted);
        }
        let candidates: Vec<Name> = match self.param("vhost") {
            Some(vhost) => vec![vhost.into()],
            None if self.user.is_administrator() => Vec::new(),
            None => self.state.vhosts().map(|vhost| Arc::clone(&vhost.name)).collect(),
        };
        for chunk in candidates.chunks(MAX_CONCURRENT_VHOST_CHECKS) {
            let mut checks = Vec::new();
            for vhost in chunk {
                checks.push(self.user.access(&self.state, vhost));
            }
            for result in join_all(checks).await {
                match result {
                    Ok(access) => _ = admitted.insert(access.vhost),
                    Err(refusal) if refusal.kind == RefusalKind::Unavailable => {
                        return Err(refusal.into());
                    }
                    Err(_) => {}
                }
            }
        }
        Ok(admitted)
    }

    fn has_vhost_access(&self, vhost: &str) -> bool {
        if self.user.has_internal_permissions() {
            self.state.permission(vhost, self.username()).is_some()
        } else {
            self.external_vhosts.contains(vhost)
        }
    }

    /// Whether the object belongs to the authenticated user, and not merely to one of that name.
    pub(super) fn owns(&self, object: &impl UserObject) -> bool {
        object.owner() == (self.username(), self.user.user_backend())
    }

    pub(super) fn require_administrator(&self) -> ApiResult<()> {
        require(self.user.is_administrator(), "Not administrator user")
    }

    /// Checks that the virtual host exists and that the user may view its objects.
    pub(super) fn require_vhost_visible(&self, vhost: &str) -> ApiResult<()> {
        if self.state.vhost(vhost).is_none() {
            return Err(no_such_vhost(ApiError::not_found(), vhost));
        }
        if self.can_view_vhost(vhost) { Ok(()) } else { Err(hidden_vhost_error(vhost)) }
    }

    /// Checks that the virtual host exists and that the user may view its limits and clients.
    pub(super) fn require_vhost_monitoring(&self, vhost: &str) -> ApiResult<()> {
        if self.state.vhost(vhost).is_none() {
            return Err(no_such_vhost(ApiError::not_found(), vhost));
        }
        if self.can_monitor_vhost(vhost) { Ok(()) } else { Err(hidden_vhost_error(vhost)) }
    }

    /// Checks that the virtual host exists and has a permission entry for the user. Administrators
    /// are not exempt.
    fn require_vhost_access(&self, vhost: &str) -> ApiResult<()> {
        self.require_vhost_exists(vhost)?;
        if self.has_vhost_access(vhost) { Ok(()) } else { Err(hidden_vhost_error(vhost)) }
    }

    pub(super) fn require_vhost_exists(&self, vhost: &str) -> ApiResult<()> {
        if self.state.vhost(vhost).is_some() {
            Ok(())
        } else {
            Err(no_such_vhost(ApiError::vhost_not_found(), vhost))
        }
    }

    /// Whether the user may view the objects in the virtual host.
    pub(super) fn can_view_vhost(&self, vhost: &str) -> bool {
        self.user.is_administrator() || self.has_vhost_access(vhost)
    }

    /// Whether the user may view the name, limits and totals of the virtual host.
    pub(super) fn can_monitor_vhost(&self, vhost: &str) -> bool {
        self.user.is_monitor() || self.can_view_vhost(vhost)
    }

    pub(super) fn can_view_object(&self, object: &impl UserObject) -> bool {
        self.user.is_monitor() || self.owns(object)
    }

    pub(super) fn require_object_visible(&self, object: &impl UserObject) -> ApiResult<()> {
        self.require_owner_or_monitor(self.owns(object))
    }

    /// Checks that the authenticated user may view the limits of the internal user `user`.
    pub(super) fn require_user_visible(&self, user: &str) -> ApiResult<()> {
        self.require_owner_or_monitor(self.user.is_own_name(&self.state, user))
    }

    pub(super) fn require_owner_or_monitor(&self, is_owner: bool) -> ApiResult<()> {
        require(is_owner || self.user.is_monitor(), "User not authorised to access object")
    }

    /// The virtual hosts that a listing covers: `vhost` if given, otherwise all that the user may
    /// view.
    pub(super) fn visible_vhosts(&self, vhost: Option<&str>) -> ApiResult<Vec<&Vhost>> {
        if let Some(name) = vhost {
            self.require_vhost_visible(name)?;
        }
        let is_selected = |candidate: &&Vhost| match vhost {
            Some(name) => &*candidate.name == name,
            None => self.can_view_vhost(&candidate.name),
        };
        Ok(self.state.vhosts().map(AsRef::as_ref).filter(is_selected).collect())
    }

    pub(super) fn monitored_vhosts(&self) -> Vec<&Vhost> {
        let vhosts = self.state.vhosts().map(AsRef::as_ref);
        vhosts.filter(|vhost| self.can_monitor_vhost(&vhost.name)).collect()
    }
}

fn require(is_allowed: bool, reason: &str) -> ApiResult<()> {
    if is_allowed { Ok(()) } else { Err(ApiError::not_authorised(reason)) }
}

/// Users without access to a virtual host get 404, as if it did not exist.
fn hidden_vhost_error(vhost: &str) -> ApiError {
    no_such_vhost(ApiError::new(StatusCode::NOT_FOUND, "not_found", "Not Found"), vhost)
}

fn no_such_vhost(error: ApiError, vhost: &str) -> ApiError {
    error
        .with_detail(format!("Virtual host '{vhost}' does not exist, or the user cannot access it"))
}
