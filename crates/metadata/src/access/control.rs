//! The built-in administrator as whom requests on a node's control socket act.
//!
//! It is not stored, so it exists before a node has any metadata and cannot be locked out. Its name
//! is reserved: [`State::access`] grants it everything, so no login may ever yield it.

use std::sync::Arc;

use super::Access;
use crate::objects::permission::Permission;
use crate::objects::user::{HashingAlgorithm, User};
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::state_machine::users::compile_permission;

/// The name of the built-in administrator in audit logs.
pub const USER_NAME: &str = "(control socket)";

/// Returns the built-in administrator.
pub fn user() -> Arc<User> {
    Arc::new(User {
        name: USER_NAME.into(),
        password_hash: String::new(),
        hashing_algorithm: HashingAlgorithm::default(),
        tags: vec!["administrator".to_owned(), "impersonator".to_owned()],
        incarnation: 0,
    })
}

/// Full access to a virtual host.
pub(super) fn access(state: &State, vhost: &str) -> Result<Access> {
    let not_found = || Refusal::not_allowed(format!("vhost {vhost} not found"));
    let vhost = state.vhost(vhost).ok_or_else(not_found)?;
    let permission = compile_permission(Permission {
        vhost: Arc::clone(&vhost.name),
        user: USER_NAME.into(),
        configure: ".*".to_owned(),
        write: ".*".to_owned(),
        read: ".*".to_owned(),
    })?;
    Ok(Access {
        user: user(),
        vhost: Arc::clone(&vhost.name),
        vhost_incarnation: vhost.incarnation,
        permission: Some(Arc::new(permission)),
        topic_permissions: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::{LoginRefusal, Right};
    use crate::command::Command;
    use crate::fixture::state;

    #[test]
    fn has_full_access_to_existing_virtual_hosts() {
        let state = state();
        assert!(state.access(USER_NAME, "/").unwrap().check_queue(Right::Configure, "q").is_ok());
        assert!(state.access(USER_NAME, "absent").is_err());
    }

    #[test]
    fn no_stored_user_can_take_the_name() {
        let command = || Command::PutUser(User::clone(&user()));
        assert!(command().encode_checked().is_err());
        // Version 0.2.0 did not reserve the name.
        let mut state = state();
        state.apply(command()).unwrap();
        assert_eq!(state.identify(USER_NAME, true, &[]), Err(LoginRefusal::UnknownUser));
    }
}
