//! Authorization of HTTP requests by user tag.
//!
//! | Tag | Access |
//! |---|---|
//! | `management` | operations allowed by the user's AMQP permissions, in the user's virtual hosts |
//! | `policymaker` | also policies and parameters in those virtual hosts |
//! | `monitoring` | also nodes, all clients, and the names, limits and totals of all virtual hosts |
//! | `administrator` | everything |
//!
//! A user's virtual hosts are those with a permission entry for the user, even an empty entry.

use admin_api::node::Node;
use axum::http::StatusCode;
use metadata::objects::vhost::Vhost;

use super::context::RequestContext;
use super::resource::{PolicyKind, Resource};
use crate::http::error::{ApiError, ApiResult};

impl<N: Node> RequestContext<'_, N> {
    /// Checks that the user may send a body to a resource, before any of it is read. Handlers check
    /// again, and more precisely.
    pub(super) fn authorize_upload(&self, resource: &Resource) -> ApiResult<()> {
        match resource {
            Resource::Exchange(vhost, _)
            | Resource::Publish(vhost, _)
            | Resource::Queue(vhost, _)
            | Resource::QueueGet(vhost, _)
            | Resource::QueueActions(vhost, _) => self.require_vhost_access(vhost),
            Resource::BindingsBetween(endpoints) => self.require_vhost_access(&endpoints.vhost),
            Resource::Parameter(_, vhost, _) | Resource::Policy(PolicyKind::Regular, vhost, _) => {
                self.require_policymaker_in(vhost)
            }
            _ => self.require_administrator(),
        }
    }

    pub(super) fn require_administrator(&self) -> ApiResult<()> {
        if self.user.is_administrator() {
            Ok(())
        } else {
            Err(ApiError::not_authorised("Not administrator user"))
        }
    }

    pub(super) fn require_monitor(&self) -> ApiResult<()> {
        if self.user.is_monitor() {
            Ok(())
        } else {
            Err(ApiError::not_authorised("Not monitor user"))
        }
    }

    pub(super) fn require_policymaker(&self) -> ApiResult<()> {
        if self.user.is_policymaker() {
            Ok(())
        } else {
            Err(ApiError::not_authorised("Not policymaker user"))
        }
    }

    /// Checks that the virtual host exists and that the user may change its policies and
    /// parameters.
    pub(super) fn require_policymaker_in(&self, vhost: &str) -> ApiResult<()> {
        self.require_policymaker()?;
        self.require_vhost_visible(vhost)
    }

    /// Checks that the virtual host exists and that the user may view its objects.
    pub(super) fn require_vhost_visible(&self, vhost: &str) -> ApiResult<()> {
        if self.state.vhost(vhost).is_none() {
            return Err(ApiError::not_found());
        }
        if self.can_view_vhost(vhost) { Ok(()) } else { Err(hidden_vhost_error()) }
    }

    /// Checks that the virtual host exists and that the user may view its limits and clients.
    pub(super) fn require_vhost_monitoring(&self, vhost: &str) -> ApiResult<()> {
        if self.state.vhost(vhost).is_none() {
            return Err(ApiError::not_found());
        }
        if self.can_monitor_vhost(vhost) { Ok(()) } else { Err(hidden_vhost_error()) }
    }

    /// Checks that the virtual host exists and has a permission entry for the user. Administrators
    /// are not exempt.
    pub(super) fn require_vhost_access(&self, vhost: &str) -> ApiResult<()> {
        self.require_vhost_exists(vhost)?;
        if self.state.permission(vhost, self.username()).is_some() {
            Ok(())
        } else {
            Err(hidden_vhost_error())
        }
    }

    pub(super) fn require_vhost_exists(&self, vhost: &str) -> ApiResult<()> {
        if self.state.vhost(vhost).is_some() { Ok(()) } else { Err(ApiError::vhost_not_found()) }
    }

    /// Whether the user may view the objects in the virtual host.
    pub(super) fn can_view_vhost(&self, vhost: &str) -> bool {
        self.user.is_administrator() || self.state.permission(vhost, self.username()).is_some()
    }

    /// Whether the user may view the name, limits and totals of the virtual host.
    pub(super) fn can_monitor_vhost(&self, vhost: &str) -> bool {
        self.user.is_monitor() || self.can_view_vhost(vhost)
    }

    /// Whether the authenticated user may view the connections and limits of `user`.
    pub(super) fn can_view_user(&self, user: &str) -> bool {
        self.user.is_monitor() || self.username() == user
    }

    pub(super) fn require_user_visible(&self, user: &str) -> ApiResult<()> {
        if self.can_view_user(user) {
            Ok(())
        } else {
            Err(ApiError::not_authorised("User not authorised to access object"))
        }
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

/// Users without access to a virtual host get 404, as if it did not exist.
fn hidden_vhost_error() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "not_found", "Not Found")
}
