//! The owners of MQTT sessions (`docs/design/mqtt.md`).

use model::mqtt::{OWNER_ARGUMENT, parse_session_queue, session_queues};

use crate::access::Access;
use crate::objects::queue::Queue;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::{arguments, quoted};

fn identity(backend: Option<&str>, user: &str) -> String {
    format!("{}:{user}", backend.unwrap_or("internal"))
}

impl State {
    /// The [identity](Access::identity) of the user who owns a queue of a session. `None` if it has
    /// no [`OWNER_ARGUMENT`], and may have been declared or imported for another user.
    pub fn queue_owner(&self, queue: &Queue) -> Option<String> {
        arguments::string(&queue.arguments, OWNER_ARGUMENT).map(String::from).or_else(|| {
            let user = self.user(&queue.user_who_performed_action)?;
            (!user.is_administrator()).then(|| identity(None, &user.name))
        })
    }

    /// The owner of the queues of a session, or else the user who holds its client ID.
    pub fn session_owner(&self, vhost: &str, client_id: &str) -> Option<String> {
        let names = session_queues(client_id);
        let owner = names.iter().rev().find_map(|name| self.queue_owner(self.queue(vhost, name)?));
        let claim = self.client_claim(vhost, client_id);
        owner.or_else(|| claim.map(|claim| identity(claim.user_backend.as_deref(), &claim.user)))
    }
}

impl Access {
    /// `BACKEND:NAME`, which tells users of the same name apart.
    pub fn identity(&self) -> String {
        identity(self.user_backend, &self.user.name)
    }

    /// Checks that `queue` is not reserved for the MQTT session of another user, unless this is an
    /// administrator. A session without an owner is reserved for the next client with its ID.
    pub fn check_session(&self, state: &State, queue: &str) -> Result {
        let Some((client_id, _)) = parse_session_queue(queue) else { return Ok(()) };
        let is_client = self.client_id.as_deref() == Some(client_id);
        let owner = state.session_owner(&self.vhost, client_id);
        if self.user.is_administrator() || owner.map_or(is_client, |it| it == self.identity()) {
            return Ok(());
        }
        Err(Refusal::access_refused(format!(
            "{} is reserved for an MQTT session that user '{}' does not own",
            quoted::queue(&self.vhost, queue),
            self.user.name
        )))
    }
}
