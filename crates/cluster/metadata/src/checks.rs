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

use amq_protocol_types::{AMQPValue, FieldTable};

use crate::arguments::{format_value, type_name};
use crate::refusal::{Refusal, Result};
use crate::state::State;

/// The prefix `amq.` is reserved for names assigned by the broker.
fn check_not_reserved(object_type: &str, name: &str) -> Result {
    if name.starts_with("amq.") {
        return Err(Refusal::access_refused(format!(
            "{object_type} name '{name}' contains reserved prefix 'amq.*'"
        )));
    }
    Ok(())
}

fn check_not_default_exchange(name: &str) -> Result {
    if name.is_empty() {
        return Err(Refusal::access_refused("operation not permitted on the default exchange"));
    }
    Ok(())
}

fn invalid_property(name: &str, object: &str) -> Refusal {
    Refusal::precondition(format!("invalid property '{name}' for {object}"))
}

/// Looks up an optional argument of `object` that must be a string.
fn string_argument(table: &FieldTable, key: &str, object: &str) -> Result<Option<String>> {
    match table.inner().get(key) {
        None => Ok(None),
        Some(value @ (AMQPValue::LongString(_) | AMQPValue::ShortString(_))) => {
            Ok(Some(format_value(value)))
        }
        Some(other) => Err(Refusal::precondition(format!(
            "invalid type '{}' for arg '{key}' in {object}",
            type_name(other)
        ))),
    }
}

impl State {
    /// The vhost may have been deleted since the client opened it.
    pub(crate) fn check_vhost_not_deleted(&self, vhost: &str) -> Result {
        if self.vhosts.contains_key(vhost) {
            return Ok(());
        }
        Err(Refusal::not_found(format!("vhost '{vhost}' not found")))
    }
}

#[cfg(test)]
mod tests;
