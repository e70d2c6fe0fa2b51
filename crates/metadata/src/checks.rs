//! Validation of client requests, in the same order as in RabbitMQ.
//!
//! Drivers run these checks before proposing a command, because refusals and redeclarations, the
//! common case, need no command. [`State::apply`] repeats them, without authorization, because the
//! state may change before the command commits.

pub(crate) mod arguments;
mod binding;
mod equivalence;
mod exchange;
mod journal;
pub(crate) mod policy;
mod queue;

use crate::refusal::Refusal;
use crate::state::State;

/// The prefix `amq.` is reserved for names assigned by the broker.
fn check_not_reserved(object_type: &str, name: &str) -> Result<(), Refusal> {
    if name.starts_with("amq.") {
        return Err(Refusal::access_refused(format!(
            "{object_type} name '{name}' contains reserved prefix 'amq.*'"
        )));
    }
    Ok(())
}

fn check_not_default_exchange(name: &str) -> Result<(), Refusal> {
    if name.is_empty() {
        return Err(Refusal::access_refused("operation not permitted on the default exchange"));
    }
    Ok(())
}

impl State {
    /// The vhost may have been deleted since the client opened it.
    fn check_vhost_not_deleted(&self, vhost: &str) -> Result<(), Refusal> {
        if self.vhosts.contains_key(vhost) {
            return Ok(());
        }
        Err(Refusal::not_found(format!("vhost '{vhost}' not found")))
    }
}

#[cfg(test)]
mod tests;
