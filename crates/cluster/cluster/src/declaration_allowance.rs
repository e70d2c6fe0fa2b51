//! Limits new definitions while a journal is full. They are stored in its reserve, which consuming,
//! purging and deleting also need.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::command::Command;
use metadata::objects::Name;
use metadata::objects::parameter::INTERNAL_PREFIX;
use metadata::refusal::Refusal;
use metadata::state::State;
use parking_lot::Mutex;
use serde::Serialize;

use crate::resource_alarms::ResourceAlarms;

/// Each node may declare this fraction of a segment.
const SEGMENT_DIVISOR: u64 = 16;
/// Policies can lower a limit, so each virtual host may add this many bytes of them, whatever the
/// others do.
const POLICY_BYTES: u64 = 12 << 10;
/// An estimate of the further records that an object causes, such as the log of a quorum queue.
const OVERHEAD_BYTES: u64 = 1024;

/// The bytes of definitions that this node may still add until the journals have space again.
#[derive(Debug)]
pub struct DeclarationAllowance {
    alarms: Arc<ResourceAlarms>,
    limit: u64,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    /// See [`ResourceAlarms::full_disk_episode`].
    episode: u64,
    shared: u64,
    policies: BTreeMap<Name, u64>,
}

impl DeclarationAllowance {
    pub fn new(alarms: Arc<ResourceAlarms>, segment_bytes: u64) -> Self {
        Self { alarms, limit: segment_bytes / SEGMENT_DIVISOR, usage: Mutex::default() }
    }

    /// Counts the bytes that `command` adds to `state`. Objects that only administrators can
    /// create, such as users and operator policies, are exempt.
    ///
    /// # Errors
    /// 406 if they exceed what is left of the allowance.
    pub(crate) fn charge(&self, state: &State, command: &Command) -> Result<(), Refusal> {
        let Some(episode) = self.alarms.full_disk_episode() else { return Ok(()) };
        let bytes = match command {
            Command::DeclareQueue(new) if state.queue(&new.vhost, &new.name).is_none() => {
                growth(command, None)
            }
            Command::DeclareExchange(new) if state.exchange(&new.vhost, &new.name).is_none() => {
                growth(command, None)
            }
            // The gateway submits no binding that exists.
            Command::Bind(_) => growth(command, None),
            Command::PutPolicy(new) => growth(new, state.policy(&new.vhost, &new.name)),
            Command::Atomic(parts) => {
                return parts.iter().try_for_each(|it| self.charge(state, it));
            }
            Command::PutParameter(new) => {
                growth(new, state.parameter(&new.component, &new.vhost, &new.name).map(Arc::as_ref))
            }
            Command::PutGlobalParameter(new) if !new.name.starts_with(INTERNAL_PREFIX) => {
                growth(new, state.global_parameter(&new.name).map(Arc::as_ref))
            }
            _ => return Ok(()),
        };
        let mut usage = self.usage.lock();
        if usage.episode != episode {
            *usage = Usage { episode, ..Usage::default() };
        }
        let (used, limit) = match command {
            Command::PutPolicy(new) => {
                (usage.policies.entry(new.vhost.clone()).or_default(), POLICY_BYTES)
            }
            _ => (&mut usage.shared, self.limit),
        };
        if *used + bytes > limit {
            return Err(Refusal::precondition(
                "cannot add further definitions because a node's disk is full; consume, purge or \
                 delete queues, or free disk space",
            ));
        }
        *used += bytes;
        Ok(())
    }
}

/// Returns how many bytes more `new` takes than the object that it replaces.
fn growth<T: Serialize>(new: &T, old: Option<&T>) -> u64 {
    let size =
        |object| OVERHEAD_BYTES + serde_json::to_vec(object).map_or(0, |json| json.len() as u64);
    size(new).saturating_sub(old.map_or(0, size))
}

#[cfg(test)]
mod tests {
    use metadata::objects::binding::{Binding, Destination};
    use metadata::objects::policy::{ApplyTo, Policy};
    use serde_json::json;

    use super::*;
    use crate::alarms::Alarms;

    fn accepted(allowance: &DeclarationAllowance, state: &State, command: &Command) -> usize {
        (0..20).filter(|_| allowance.charge(state, command).is_ok()).count()
    }

    #[test]
    fn allowance_is_renewed_when_all_disk_alarms_have_cleared() {
        let alarms = Arc::new(ResourceAlarms::new());
        let (allowance, state) =
            (DeclarationAllowance::new(Arc::clone(&alarms), 48 << 10), State::new());
        let binding = Binding {
            vhost: "/".into(),
            source: "e".into(),
            destination: Destination::Queue("q".into()),
            routing_key: "".into(),
            arguments: amq_protocol_types::FieldTable::default(),
        };
        let (bind, unbind) = (Command::Bind(binding.clone()), Command::Unbind(binding));
        assert_eq!(accepted(&allowance, &state, &bind), 20);
        for (was_low_on_disk, expected) in [(false, 2), (true, 0), (false, 2)] {
            alarms.set_sampled(Alarms { disk: was_low_on_disk, ..Alarms::default() });
            alarms.set_journal_full(false);
            alarms.set_journal_full(true);
            assert_eq!(accepted(&allowance, &state, &bind), expected);
            assert_eq!(accepted(&allowance, &state, &unbind), 20);
        }
    }

    #[test]
    fn each_vhost_can_add_a_few_policies_and_lower_any_limit() {
        let alarms = Arc::new(ResourceAlarms::new());
        let allowance = DeclarationAllowance::new(Arc::clone(&alarms), 0);
        let policy = |vhost: &str, name: &str, limit: u64| {
            Command::PutPolicy(Policy {
                owner: None,
                vhost: vhost.into(),
                name: name.into(),
                pattern: ".*".into(),
                apply_to: ApplyTo::All,
                definition: [("max-length".into(), json!(limit))].into_iter().collect(),
                priority: 0,
            })
        };
        let mut state = State::new();
        state.apply(Command::PutVhost(metadata::objects::vhost::Vhost::named("a"))).unwrap();
        state.apply(policy("a", "old", 1000)).unwrap();
        alarms.set_journal_full(true);
        assert_eq!(accepted(&allowance, &state, &policy("a", "new", 10)), 10);
        assert_eq!(accepted(&allowance, &state, &policy("b", "new", 10)), 10);
        assert_eq!(accepted(&allowance, &state, &policy("a", "old", 10)), 20);
    }
}
