//! Records who owns a session, and keeps other users of its client ID apart from it
//! (`docs/design/mqtt.md`).

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::Error;
use metadata::access::{Access, Right};
use model::mqtt::{OWNER_ARGUMENT, parse_session_queue, session_queues};
use model::refusal::code;

use crate::{Gateway, VhostSession};

impl VhostSession {
    /// The name under which the user claims `client_id`. A user who may not have its session gets
    /// a private one, and thus neither replaces another user's client nor is locked out by it.
    /// Fails with 403 if the client `asks_to_store` a session that belongs to another user.
    pub(super) async fn claim_name(
        &self,
        client_id: String,
        asks_to_store: bool,
    ) -> Result<String, Error> {
        let Self { state, vhost, principal, access, .. } = self;
        let ([_, queue], identity) = (session_queues(&client_id), access.identity());
        let owner = state.session_owner(vhost, &client_id);
        if owner.as_ref() == Some(&identity) {
            return Ok(client_id);
        }
        let check = |access: &Access| access.check_queue(state, Right::Configure, &queue);
        let may_be_private = owner.is_none() || !asks_to_store;
        match principal.authorize(access, check).await {
            Err(error) if may_be_private && error.code == code::ACCESS_REFUSED => {
                Ok(format!("{client_id}\0{identity}"))
            }
            result => result.map(|()| client_id),
        }
    }
}

impl Gateway {
    /// Adds the owner to the `arguments` for declaring `queue`, if that belongs to a session. Only an
    /// administrator can name another user, or none.
    pub(crate) fn add_owner(&self, queue: &str, arguments: &mut FieldTable) -> Result<(), Error> {
        let VhostSession { state, access, .. } = self.phase.session()?;
        let Some((client_id, _)) = parse_session_queue(queue) else { return Ok(()) };
        access.check_session(state, queue)?;
        if self.claim().is_some_and(|claim| &*claim.client_id != client_id) {
            let text = format!("queue '{queue}' was not available to this client at its CONNECT");
            return Err(Error::access_refused(text));
        }
        if access.is_mqtt_client() || !access.user.is_administrator() {
            let owner = AMQPValue::LongString(access.identity().into());
            arguments.insert(OWNER_ARGUMENT.into(), owner);
        }
        Ok(())
    }
}
