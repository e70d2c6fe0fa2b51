//! Limits on what clients can put into the replicated state.
//!
//! [`Command::encode_checked`] validates one command before it is proposed.
//! [`State::check_limits`] bounds the memory that all of them occupy together, that of a limited
//! virtual host, and the time for matching policies. Sizes are estimates of parsed values, because a
//! one-byte field on the wire takes dozens of bytes in memory.

mod holdings;

use amq_protocol_types::{AMQPValue, FieldTable};
use bytes::Bytes;
use model::holders::{self, Holder, Usage};
use serde_json::Value;

pub(crate) use self::holdings::Holdings;
use self::holdings::{LABELS, OBJECTS, QUEUES};
use crate::arguments;
use crate::checks::policy;
use crate::command::{Command, JournalChange};
use crate::objects::Name;
use crate::objects::binding::{Binding, Destination};
use crate::objects::client_claim::ClientClaim;
use crate::objects::exchange::Exchange;
use crate::objects::limit::VhostLimit;
use crate::objects::parameter::Parameter;
use crate::objects::queue::{Queue, QueueKind};
use crate::pattern::Matcher;
use crate::refusal::{Refusal, Result};
use crate::state::{CompiledPolicy, State, VhostState};
use crate::state_machine::users;

/// Maximum nesting of a value. The JSON parser stops at 128 levels, counting the enclosing command.
const MAX_DEPTH: usize = 64;
/// Maximum parsed size of an argument table, a policy definition or a parameter, in bytes.
const MAX_VALUE_BYTES: usize = 256 << 10;
/// Maximum parsed size of a per-connection table, which does not count towards the metadata
/// capacity.
const MAX_SESSION_TABLE_BYTES: usize = 16 << 10;
/// Maximum length of a name that AMQP does not limit to a short string, in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 1024;
/// Maximum size of an encoded command from a client, in bytes.
const MAX_COMMAND_BYTES: usize = 512 << 10;

/// Estimated bytes of a parsed value or key, without its text.
pub const VALUE_BYTES: usize = 64;
/// Estimated bytes of a non-empty map, without its entries: one B-tree node.
pub const MAP_BYTES: usize = 640;
/// Estimated bytes of an object with its index entries.
const OBJECT_BYTES: usize = 512;
/// Estimated bytes of an empty quorum queue or stream with ordinary arguments.
const REPLICATED_QUEUE_BYTES: usize = 12 << 10;
/// The same for a classic queue.
const CLASSIC_QUEUE_BYTES: usize = 6 << 10;
const ORDINARY_ARGUMENTS_BYTES: usize = 4096;
/// A limited virtual host gets this fraction of its `max-storage-bytes` for objects. They are kept
/// on every node, and a snapshot briefly takes several times their size in memory and on disk.
const STORAGE_SHARE_DIVISOR: usize = 32;
/// It gets at most this fraction of the capacity, so that the rest remains for others.
const CAPACITY_SHARE_DIVISOR: usize = 8;
const MIN_SHARE_BYTES: usize = 4 << 20;
/// Policies can lower a limit, so they may exceed the share by this much.
const POLICY_RESERVE_BYTES: usize = 1 << 20;
/// Maximum steps for matching all policies of a virtual host against all its objects, which a start
/// or the deletion of a policy can take. A step is one byte read by an automaton.
const MAX_MATCHING_STEPS: usize = 100_000_000;
/// The steps for starting a match.
const STEPS_PER_NAME: usize = 8;

impl Command {
    /// Encodes a command after checking everything that does not depend on the state: size, depth,
    /// patterns, policy keys, and that the bytes decode to the same command.
    ///
    /// # Errors
    /// 406 (HTTP 400) with the reason. The command must not be proposed or stored.
    pub fn encode_checked(&self) -> Result<Bytes> {
        self.check_limits()?;
        let bytes = self.encode();
        // Bulk commands list objects that were already accepted individually.
        let is_bulk = matches!(
            self,
            Self::MembersStarted(_)
                | Self::SetHomes(_)
                | Self::Atomic(_)
                | Self::ChangeJournal(JournalChange::Adopt { .. })
        );
        if bytes.len() > MAX_COMMAND_BYTES && !is_bulk {
            return Err(Refusal::invalid(format!(
                "the change is larger than {MAX_COMMAND_BYTES} bytes"
            )));
        }
        match self {
            Self::PutPolicy(put) => drop(policy::compile(put.clone(), false)?),
            Self::PutOperatorPolicy(put) => drop(policy::compile(put.clone(), true)?),
            Self::PutPermission(put) => drop(users::compile_permission(put.clone())?),
            Self::PutTopicPermission(put) => users::check_topic_permission(put)?,
            _ => {}
        }
        match Self::decode(&bytes) {
            Ok(decoded) if decoded.encode() == bytes => Ok(bytes),
            Ok(_) => Err(Refusal::invalid("the change cannot be stored without altering it")),
            Err(error) => Err(Refusal::invalid(format!("the change cannot be stored: {error}"))),
        }
    }

    /// Returns the virtual host in which the command can add an object with a [`Footprint`].
    fn declaring_vhost(&self) -> Option<&Name> {
        match self {
            Self::DeclareExchange(declare) => Some(&declare.vhost),
            Self::DeclareQueue(declare) => Some(&declare.vhost),
            Self::Bind(binding) => Some(&binding.vhost),
            Self::ClaimClientId(claim) if claim.will.is_some() => Some(&claim.vhost),
            Self::PutPolicy(put) => Some(&put.vhost),
            Self::PutParameter(put) => Some(&put.vhost),
            _ => None,
        }
    }

    /// Checks the size and depth of names and values.
    pub(crate) fn check_limits(&self) -> Result {
        match self {
            Self::DeclareExchange(declare) => check_arguments(&declare.arguments, 0),
            Self::DeclareQueue(declare) => {
                // The type is added to accepted arguments, which an import or restore declares again.
                let key = "x-queue-type";
                let kind = arguments::string(&declare.arguments, key)
                    .filter(|name| QueueKind::parse(name).is_some());
                let added = kind.map_or(0, |name| 2 * VALUE_BYTES + key.len() + name.len());
                check_arguments(&declare.arguments, added)
            }
            Self::Bind(binding) | Self::Unbind(binding) => check_arguments(&binding.arguments, 0),
            Self::PutVhost(vhost) => check_name(&vhost.name),
            Self::PutUser(user) => check_name(&user.name),
            Self::PutTopicPermission(put) => check_name(&put.exchange),
            Self::PutPolicy(put) | Self::PutOperatorPolicy(put) => {
                check_name(&put.name).and(check_json(put.definition.values()))
            }
            Self::PutParameter(put) => {
                check_name(&put.component).and(check_name(&put.name)).and(check_json([&put.value]))
            }
            Self::PutGlobalParameter(put) => check_name(&put.name).and(check_json([&put.value])),
            _ => Ok(()),
        }
    }
}

/// Selects the limits that a command must stay within.
#[derive(Debug, Clone, Copy)]
pub enum Limits {
    Client,
    /// For an import or restore, whose objects were accepted before.
    Import,
}

impl State {
    /// Checks that a command stays within `limits`. Queues may occupy `capacity` bytes. Exchanges,
    /// bindings, policies and parameters share another `capacity` bytes. [`Usage::admits`] divides
    /// both between their holders.
    ///
    /// The proposing node runs this check instead of [`State::apply`], because capacities differ
    /// between nodes. It also validates the arguments that earlier versions have ignored.
    ///
    /// # Errors
    /// 406 (HTTP 400) if a limit is reached and the command would use more, or for such an argument.
    pub fn check_limits(&self, command: &Command, limits: Limits, capacity: usize) -> Result {
        if let Command::DeclareQueue(declare) = command {
            self.check_scheduling_arguments(declare, limits)?;
        }
        if matches!(limits, Limits::Client) {
            self.check_matching_work(command)?;
            self.check_share(command, capacity)?;
        }
        self.check_capacity(command, limits, capacity as u64)
    }

    fn check_capacity(&self, command: &Command, limits: Limits, capacity: u64) -> Result {
        let Some(name) = command.declaring_vhost() else { return Ok(()) };
        let Some(vhost) = self.vhosts.get(name) else { return Ok(()) };
        let holder = match command {
            Command::DeclareExchange(declare) => holders::user(&declare.user),
            Command::DeclareQueue(declare) => holders::user(&declare.user),
            Command::Bind(binding) => binding.holder(vhost),
            Command::ClaimClientId(claim) => claim.holder(vhost),
            _ => vhost_holder(vhost),
        };
        for resource in [QUEUES, OBJECTS] {
            let usage = Usage { used: self.used(resource), capacity };
            let held = self.held(resource, &holder);
            let is_admitted = match limits {
                Limits::Client => usage.admits(held),
                // Accepted objects can exceed the capacity, and must fit again in any order, even
                // if one user imports them all.
                Limits::Import => usage.used / 2 < capacity,
            };
            if !is_admitted && self.can_grow(resource, command)? {
                let reason = usage.refusal(LABELS[resource], &holder, held);
                return Err(Refusal::precondition(reason + "; delete some or raise memory.limit"));
            }
        }
        Ok(())
    }

    /// Checks that a virtual host with `max-storage-bytes` stays within its share of `capacity`. An
    /// import or restore is exempt, because the limit may have been set after the objects.
    fn check_share(&self, command: &Command, capacity: usize) -> Result {
        let Some(name) = command.declaring_vhost() else { return Ok(()) };
        let Some(limit) = self.vhost_limit(name, VhostLimit::MaxStorageBytes) else {
            return Ok(());
        };
        let share = (usize::try_from(limit).unwrap_or(usize::MAX) / STORAGE_SHARE_DIVISOR)
            .min(capacity / CAPACITY_SHARE_DIVISOR)
            .max(MIN_SHARE_BYTES);
        let reserve =
            if matches!(command, Command::PutPolicy(_)) { POLICY_RESERVE_BYTES } else { 0 };
        let used = self.vhosts.get(name).map_or(0, |vhost| vhost.holdings[OBJECTS].total);
        if used < (share + reserve) as u64 || !self.can_grow(OBJECTS, command)? {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "the exchanges, bindings, arguments and policies of vhost '{name}' have reached its \
             share of {share} bytes; delete some, or raise max-storage-bytes and memory.limit"
        )))
    }

    /// Checks that the policies of a virtual host stay cheap to match after a command. An import
    /// or restore is exempt, so [`State::apply`] does not repeat this check.
    fn check_matching_work(&self, command: &Command) -> Result {
        let (vhost_name, new_name, new_policy) = match command {
            Command::DeclareQueue(new) if self.queue(&new.vhost, &new.name).is_none() => {
                (&new.vhost, Some(&new.name), None)
            }
            Command::DeclareExchange(new) if self.exchange(&new.vhost, &new.name).is_none() => {
                (&new.vhost, Some(&new.name), None)
            }
            Command::PutPolicy(put) => (&put.vhost, None, Some(put)),
            _ => return Ok(()),
        };
        let Some(vhost) = self.vhosts.get(vhost_name) else { return Ok(()) };
        let names = vhost.queues.len() + vhost.exchanges.len();
        let bytes = vhost.name_bytes + names * STEPS_PER_NAME + new_name.map_or(0, |new| new.len());
        let policies = vhost.policies.values().chain(vhost.operator_policies.values());
        // A declaration compiles nothing, so large imported patterns alone must not prevent it.
        let compiled = |pattern: &Matcher| if new_name.is_some() { pattern.steps(0) } else { 0 };
        let mut steps: usize =
            policies.map(|policy| policy.pattern.steps(bytes) - compiled(&policy.pattern)).sum();
        if let Some(put) = new_policy {
            let old = vhost.policies.get(&put.name);
            if old.is_some_and(|old| old.policy.pattern == put.pattern) {
                return Ok(());
            }
            let new = Matcher::filter(&put.pattern).map_err(|error| {
                Refusal::invalid(format!("invalid pattern of policy '{}': {error}", put.name))
            })?;
            steps = steps - old.map_or(0, |old| old.pattern.steps(bytes)) + new.steps(bytes);
        }
        if steps <= MAX_MATCHING_STEPS {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "matching the policies of vhost '{vhost_name}' against its {names} queues and exchanges \
             would take too long; use fewer policies or objects, or another virtual host"
        )))
    }

    /// Whether `command` can use more of `resource`. A declaration that has no effect now can have
    /// one when it is committed, because another command may delete or add an object before it.
    fn can_grow(&self, resource: usize, command: &Command) -> Result<bool> {
        let mut after = self.clone();
        after.apply(command.clone())?;
        let exceeds =
            |new: &FieldTable, old: &FieldTable| table_size(new).bytes > table_size(old).bytes;
        let is_larger = match command {
            Command::DeclareExchange(new) => self
                .exchange(&new.vhost, &new.name)
                .is_some_and(|old| exceeds(&new.arguments, &old.arguments)),
            Command::DeclareQueue(new) => self
                .queue(&new.vhost, &new.name)
                .is_some_and(|old| exceeds(&new.arguments, &old.arguments)),
            Command::Bind(binding) => !self.has_binding(binding),
            _ => false,
        };
        Ok((is_larger && resource == OBJECTS) || after.used(resource) > self.used(resource))
    }
}

/// An object that counts towards the metadata capacity.
pub(crate) trait Footprint {
    /// Estimated memory in bytes. Must not change while the object exists.
    fn footprint(&self) -> usize;

    /// Estimated memory in bytes that counts towards the separate capacity for queues.
    fn queue_bytes(&self) -> usize {
        0
    }

    /// Must not change while the object exists.
    fn holder(&self, vhost: &VhostState) -> Holder {
        vhost_holder(vhost)
    }
}

fn vhost_holder(vhost: &VhostState) -> Holder {
    format!("vhost '{}'", vhost.vhost.name).into()
}

impl Footprint for Exchange {
    fn footprint(&self) -> usize {
        // A direct exchange allocates a hash map node with its first bindings.
        8 * OBJECT_BYTES + table_size(&self.arguments).bytes
    }

    fn holder(&self, _: &VhostState) -> Holder {
        holders::user(&self.user_who_performed_action)
    }
}

impl Footprint for Queue {
    /// Counts only unusually large arguments, because queues have a capacity of their own.
    fn footprint(&self) -> usize {
        let paused: usize = self.paused_groups.iter().map(|key| 64 + key.len()).sum();
        2 * table_size(&self.arguments).bytes.saturating_sub(ORDINARY_ARGUMENTS_BYTES) + paused
    }

    fn queue_bytes(&self) -> usize {
        if self.has_raft_group() { REPLICATED_QUEUE_BYTES } else { CLASSIC_QUEUE_BYTES }
    }

    fn holder(&self, _: &VhostState) -> Holder {
        holders::user(&self.user_who_performed_action)
    }
}

impl Footprint for Binding {
    fn footprint(&self) -> usize {
        let names = self.source.len() + self.destination.name().len() + self.routing_key.len();
        // A topic exchange keeps a node per word, a headers exchange two copies of the arguments.
        let words = self.routing_key.split('.').count();
        OBJECT_BYTES + 2 * names + 192 * words + 3 * table_size(&self.arguments).bytes
    }

    /// A binding records no user, but most are made by the user of their queue, which outlives them.
    fn holder(&self, vhost: &VhostState) -> Holder {
        match (&self.destination, vhost.queues.get(self.destination.name())) {
            (Destination::Queue(_), Some(queue)) => queue.holder(vhost),
            _ => vhost_holder(vhost),
        }
    }
}

impl Footprint for ClientClaim {
    /// The limits on connections bound the claims without a will.
    fn footprint(&self) -> usize {
        self.will.as_ref().map_or(0, |will| OBJECT_BYTES + will.message.len())
    }

    fn holder(&self, _: &VhostState) -> Holder {
        holders::user(&self.user)
    }
}

impl Footprint for CompiledPolicy {
    fn footprint(&self) -> usize {
        let definition =
            ValueSize::from_items(self.policy.definition.values().map(json_size)).bytes;
        OBJECT_BYTES + MAX_NAME_BYTES + 2 * definition + self.pattern.footprint()
    }
}

impl Footprint for Parameter {
    fn footprint(&self) -> usize {
        OBJECT_BYTES + MAX_NAME_BYTES + 2 * json_size(&self.value).bytes
    }
}

/// Checks a per-connection table: client properties or consumer arguments. Returns its estimated
/// memory in bytes.
///
/// # Errors
/// 406 if the table is too large or nested too deeply. The error text begins with `label`.
pub fn check_session_table(label: &str, table: &FieldTable) -> Result<usize> {
    let size = table_size(table);
    size.check(label, MAX_SESSION_TABLE_BYTES).map_err(Refusal::precondition)?;
    Ok(size.bytes)
}

fn check_arguments(arguments: &FieldTable, exempt_bytes: usize) -> Result {
    table_size(arguments)
        .check("the argument table", MAX_VALUE_BYTES + exempt_bytes)
        .map_err(Refusal::precondition)
}

fn check_json<'a>(values: impl IntoIterator<Item = &'a Value>) -> Result {
    ValueSize::from_items(values.into_iter().map(json_size))
        .check("the value", MAX_VALUE_BYTES)
        .map_err(Refusal::invalid)
}

fn check_name(name: &str) -> Result {
    if name.len() > MAX_NAME_BYTES {
        return Err(Refusal::invalid(format!("the name is longer than {MAX_NAME_BYTES} bytes")));
    }
    Ok(())
}

/// Estimated memory and nesting of a parsed value.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ValueSize {
    pub(crate) bytes: usize,
    depth: usize,
}

impl ValueSize {
    fn text(bytes: usize) -> Self {
        Self { bytes, depth: 0 }
    }

    /// The size of a sequence of values.
    fn from_items(items: impl Iterator<Item = Self>) -> Self {
        items.fold(Self::default(), |sum, item| Self {
            bytes: sum.bytes + VALUE_BYTES + item.bytes,
            depth: sum.depth.max(item.depth + 1),
        })
    }

    fn from_entries<'a>(entries: impl Iterator<Item = (&'a str, Self)>) -> Self {
        let size =
            Self::from_items(entries.flat_map(|(key, value)| [Self::text(key.len()), value]));
        if size.depth == 0 { size } else { Self { bytes: size.bytes + MAP_BYTES, ..size } }
    }

    fn check(self, label: &str, max: usize) -> Result<(), String> {
        let Self { bytes, depth } = self;
        if depth > MAX_DEPTH {
            Err(format!("{label} is nested deeper than {MAX_DEPTH}"))
        } else if bytes > max {
            Err(format!("{label} takes {bytes} bytes when parsed, at most {max} are allowed"))
        } else {
            Ok(())
        }
    }
}

fn table_size(table: &FieldTable) -> ValueSize {
    ValueSize::from_entries(
        table.inner().iter().map(|(key, value)| (key.as_str(), field_size(value))),
    )
}

pub(crate) fn field_size(value: &AMQPValue) -> ValueSize {
    match value {
        AMQPValue::FieldTable(table) => table_size(table),
        AMQPValue::FieldArray(items) => {
            ValueSize::from_items(items.as_slice().iter().map(field_size))
        }
        _ => ValueSize::text(arguments::as_bytes(value).map_or(0, <[u8]>::len)),
    }
}

fn json_size(value: &Value) -> ValueSize {
    match value {
        Value::Object(map) => {
            ValueSize::from_entries(map.iter().map(|(key, value)| (key.as_str(), json_size(value))))
        }
        Value::Array(items) => ValueSize::from_items(items.iter().map(json_size)),
        _ => ValueSize::text(value.as_str().map_or(0, str::len)),
    }
}

#[cfg(test)]
mod tests;
