//! Who may do what over HTTP.
//!
//! | tag | may |
//! |---|---|
//! | `management` | what its AMQP permissions allow, in its own virtual hosts |
//! | `policymaker` | also change policies and parameters there |
//! | `monitoring` | also see nodes and all clients, and of other virtual hosts names, limits and totals |
//! | `administrator` | everything |
//!
//! One's own virtual hosts are those in which one has a permission, be it an empty one.

use axum::http::StatusCode;
use metadata::objects::vhost::Vhost;

use super::call::Call;
use super::resource::{PolicyList, Resource};
use crate::http::failure::{Failure, Outcome};
use crate::node::Node;

impl<N: Node> Call<'_, N> {
    /// Checks that the user may send a body to a resource, before any of it is read. Handlers check
    /// again, and more precisely.
    pub(super) fn may_upload(&self, resource: &Resource) -> Outcome<()> {
        match resource {
            Resource::Exchange(vhost, _)
            | Resource::Publish(vhost, _)
            | Resource::Queue(vhost, _)
            | Resource::QueueGet(vhost, _)
            | Resource::QueueActions(vhost, _) => self.inside(vhost),
            Resource::BindingsBetween(ends) => self.inside(&ends.vhost),
            Resource::Parameter(_, vhost, _) | Resource::Policy(PolicyList::Users, vhost, _) => {
                self.policymaker_in(vhost)
            }
            _ => self.administrator(),
        }
    }

    /// Lets administrators pass.
    pub(super) fn administrator(&self) -> Outcome<()> {
        if self.user.is_administrator() {
            Ok(())
        } else {
            Err(Failure::not_authorised("Not administrator user"))
        }
    }

    /// Lets those pass who see the whole node.
    pub(super) fn monitor(&self) -> Outcome<()> {
        if self.user.is_monitor() {
            Ok(())
        } else {
            Err(Failure::not_authorised("Not monitor user"))
        }
    }

    /// Lets those pass who may see parameters.
    pub(super) fn policymaker(&self) -> Outcome<()> {
        if self.user.is_policymaker() {
            Ok(())
        } else {
            Err(Failure::not_authorised("Not policymaker user"))
        }
    }

    /// Lets those pass who may change policies and parameters of a virtual host, which exists.
    pub(super) fn policymaker_in(&self, vhost: &str) -> Outcome<()> {
        self.policymaker()?;
        self.visible(vhost)
    }

    /// A virtual host that exists and whose objects may be seen.
    pub(super) fn visible(&self, vhost: &str) -> Outcome<()> {
        if self.state.vhost(vhost).is_none() {
            return Err(Failure::not_found());
        }
        if self.sees(vhost) { Ok(()) } else { Err(not_visible()) }
    }

    /// A virtual host that exists and of which limits and clients may be seen.
    pub(super) fn watchable(&self, vhost: &str) -> Outcome<()> {
        if self.state.vhost(vhost).is_none() {
            return Err(Failure::not_found());
        }
        if self.watches(vhost) { Ok(()) } else { Err(not_visible()) }
    }

    /// A virtual host that exists and whose objects may be used, as far as permissions go.
    pub(super) fn inside(&self, vhost: &str) -> Outcome<()> {
        self.exists(vhost)?;
        if self.state.permission(vhost, self.by()).is_some() { Ok(()) } else { Err(not_visible()) }
    }

    /// A virtual host that exists.
    pub(super) fn exists(&self, vhost: &str) -> Outcome<()> {
        if self.state.vhost(vhost).is_some() { Ok(()) } else { Err(Failure::vhost_not_found()) }
    }

    /// Whether the objects of a virtual host may be seen.
    pub(super) fn sees(&self, vhost: &str) -> bool {
        self.user.is_administrator() || self.state.permission(vhost, self.by()).is_some()
    }

    /// Whether it may be seen that there is a virtual host, and how much it does.
    pub(super) fn watches(&self, vhost: &str) -> bool {
        self.user.is_monitor() || self.sees(vhost)
    }

    /// Whether connections and limits of a user may be seen.
    pub(super) fn sees_client(&self, user: &str) -> bool {
        self.user.is_monitor() || self.by() == user
    }

    /// Lets those pass who may see connections and limits of a user.
    pub(super) fn client_visible(&self, user: &str) -> Outcome<()> {
        if self.sees_client(user) {
            Ok(())
        } else {
            Err(Failure::not_authorised("User not authorised to access object"))
        }
    }

    /// The virtual hosts whose objects are listed: the named one, or all where they may be seen.
    pub(super) fn vhosts(&self, vhost: Option<&str>) -> Outcome<Vec<&Vhost>> {
        if let Some(name) = vhost {
            self.visible(name)?;
        }
        let wanted = |candidate: &&Vhost| match vhost {
            Some(name) => &*candidate.name == name,
            None => self.sees(&candidate.name),
        };
        Ok(self.state.vhosts().map(AsRef::as_ref).filter(wanted).collect())
    }

    /// The virtual hosts that may be watched.
    pub(super) fn watched(&self) -> Vec<&Vhost> {
        let vhosts = self.state.vhosts().map(AsRef::as_ref);
        vhosts.filter(|vhost| self.watches(&vhost.name)).collect()
    }
}

/// What a virtual host is to those who may not see it: as if it were not there.
fn not_visible() -> Failure {
    Failure::new(StatusCode::NOT_FOUND, "not_found", "Not Found")
}
