//! Creation of the default objects at first boot.

use crate::boot::{Bootstrap, DefaultUser, INTERNAL_CLUSTER_ID, default_vhost};
use crate::objects::parameter::GlobalParameter;
use crate::objects::permission::Permission;
use crate::objects::user::User;
use crate::outcome::Outcome;
use crate::refusal::Result;
use crate::state::State;

impl State {
    pub(super) fn bootstrap(&mut self, bootstrap: Bootstrap, out: &mut Outcome) -> Result {
        if self.is_bootstrapped() {
            return Ok(());
        }
        let Bootstrap { vhost, user, internal_cluster_id } = bootstrap;
        // Work on a copy, so that a refused step leaves nothing behind.
        let mut next = self.clone();
        next.put_vhost(default_vhost(vhost.clone()), out)?;
        if let Some(DefaultUser { name, password_hash, hashing_algorithm, tags }) = user {
            let user = User {
                name: name.clone(),
                password_hash,
                hashing_algorithm,
                tags,
                incarnation: 0,
                password_changes: 0,
            };
            next.put_user(user, out)?;
            let [configure, write, read] = [".*"; 3].map(str::to_owned);
            next.put_permission(Permission { vhost, user: name, configure, write, read }, out)?;
        }
        if let Some(id) = internal_cluster_id {
            let parameter = GlobalParameter { name: INTERNAL_CLUSTER_ID.into(), value: id.into() };
            next.put_global_parameter(parameter, out);
        }
        *self = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::objects::user::HashingAlgorithm;
    use crate::store::dump;

    fn bootstrap(user: &str) -> Command {
        let user = DefaultUser {
            name: user.into(),
            password_hash: String::new(),
            hashing_algorithm: HashingAlgorithm::Sha256,
            tags: vec![],
        };
        let internal_cluster_id = Some("id".into());
        Command::Bootstrap(Bootstrap { vhost: "/".into(), user: Some(user), internal_cluster_id })
    }

    #[test]
    fn bootstrap_is_all_or_nothing() {
        let mut state = State::new();
        state.apply(bootstrap("")).unwrap_err();
        assert!(!state.is_bootstrapped() && state.vhost("/").is_none());
        state.apply(Command::decode(&bootstrap("guest").encode()).unwrap()).unwrap();
        assert!(state.is_bootstrapped() && state.access("guest", "/").is_ok());
        assert!(state.global_parameter(INTERNAL_CLUSTER_ID).is_some());
    }

    #[test]
    fn bootstrap_is_not_repeated_on_an_emptied_state_or_its_snapshot() {
        let mut state = State::new();
        state.apply(bootstrap("guest")).unwrap();
        state.apply(Command::DeleteVhost { name: "/".into() }).unwrap();
        state.apply(Command::DeleteUser { name: "guest".into() }).unwrap();
        let mut snapshot = bytes::BytesMut::new();
        dump::write(&state, &mut snapshot);
        for mut state in [state, dump::read(&snapshot).unwrap()] {
            assert_eq!(state.apply(bootstrap("guest")), Ok(Outcome::default()));
            assert_eq!((state.users().count(), state.vhosts().count()), (0, 0));
        }
    }
}
