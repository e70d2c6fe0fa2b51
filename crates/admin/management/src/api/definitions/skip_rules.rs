//! The refusals after which an import continues, and reports the object as skipped.

use std::collections::{BTreeMap, BTreeSet};

use metadata::command::{Command, DeclareExchange};
use metadata::objects::Name;
use metadata::objects::binding::Binding;
use metadata::objects::policy::Policy;
use metadata::refusal::RefusalKind;
use metadata::state::State;

use super::{find_atomic_range, is_declaration};

pub(super) struct SkipRules {
    /// The caller has asked to skip whatever is invalid.
    skips_invalid: bool,
    /// The caller sees what was skipped.
    has_reader: bool,
    dead_lettering: BTreeSet<Name>,
}

impl SkipRules {
    /// The rules for importing `commands` into `state`.
    pub(super) fn new(
        state: &State,
        commands: &[Command],
        skips_invalid: bool,
        has_reader: bool,
    ) -> Self {
        let atomic = &commands[find_atomic_range(state, commands)];
        Self { skips_invalid, has_reader, dead_lettering: dead_lettering_vhosts(state, atomic) }
    }

    /// Whether the import continues after `command` has been refused with `kind`.
    pub(super) fn allow(&self, state: &State, command: &Command, kind: RefusalKind) -> bool {
        let may_skip = match command {
            Command::Atomic(_) => false,
            // Without its topic permission, a user has all routing keys. One for an unknown user may
            // be misspelt, so it is skipped only if the caller is told.
            Command::PutTopicPermission(_) => self.has_reader && kind == RefusalKind::NotFound,
            _ => true,
        };
        (self.skips_invalid && may_skip)
            || skipped_refusals(state, command, &self.dead_lettering).contains(&kind)
    }
}

/// The virtual hosts in which the policies among `commands` may make queues dead-letter messages.
fn dead_lettering_vhosts(state: &State, commands: &[Command]) -> BTreeSet<Name> {
    let has_exchange = |policy: &Policy| policy.definition.contains_key("dead-letter-exchange");
    let mut vhosts = BTreeMap::<&Name, bool>::new();
    for command in commands {
        if let Command::PutPolicy(it) | Command::PutOperatorPolicy(it) = command {
            *vhosts.entry(&it.vhost).or_default() |= has_exchange(it);
        }
    }
    vhosts.retain(|vhost, adds_exchange| {
        *adds_exchange
            || state.policies(vhost).any(has_exchange)
            || state.queues(vhost).any(|it| it.arguments.contains_key("x-dead-letter-exchange"))
    });
    vhosts.into_keys().cloned().collect()
}

/// The refusals of `command` after which every import continues. In `dead_lettering` virtual hosts, any
/// declaration may be part of a dead letter route, so only a queue that already exists is skipped.
fn skipped_refusals(
    state: &State,
    command: &Command,
    dead_lettering: &BTreeSet<Name>,
) -> &'static [RefusalKind] {
    match command {
        Command::DeclareQueue(it)
            if dead_lettering.contains(&it.vhost) && state.queue(&it.vhost, &it.name).is_none() =>
        {
            &[]
        }
        Command::DeclareExchange(DeclareExchange { vhost, .. })
        | Command::Bind(Binding { vhost, .. })
            if dead_lettering.contains(vhost) =>
        {
            &[]
        }
        _ if is_declaration(command) => &[RefusalKind::Precondition, RefusalKind::NotFound],
        Command::PutParameter(_) => {
            &[RefusalKind::Precondition, RefusalKind::NotFound, RefusalKind::LimitReached]
        }
        _ => &[],
    }
}
