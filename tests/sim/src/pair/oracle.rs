//! Oracle for the journal pair simulation.
//!
//! The oracle observes every copy, the register, each node's confirms and all client events, and
//! checks these invariants at every step:
//!
//! - **Single writer:** only one node confirms at a time, and that node holds the lock.
//! - **Exclusive sequence:** confirming without a replica requires a committed activation sequence
//!   that no other copy has.
//! - **Durability:** a confirmed message is durable in every copy that is eligible to activate.
//! - **Register order:** the register moves from `i` to `-(i + 1)` to `i + 1`.
//! - **Freshness:** a copy activates only with the committed sequence and is overwritten only when
//!   it is stale.
//! - **Recoverability:** some copy has every confirmed message, even while a claim is open.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::gate::ConfirmGate;
use journal_activation::machine::{ActivationMachine, IncrementStep, Phase};
use journal_activation::register::Register;
use journal_activation::sequence::ActivationSequence;
use journal_pair::lease_deadline::LeaseDeadline;
use journal_replication::confirms::ConfirmRange;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::message::Message;
use model::sequencing::NodeBoot;
use runtime::lease_clock;

use super::world::{JOURNAL_UID, World};

/// Publisher ID and per-publisher message number.
pub(super) type MessageId = (u64, u64);

/// Prefix of every message body, used to find the ID in journal records.
const MAGIC: &[u8] = b"a message named ";

/// Builds a body from the prefix, the ID and `length` filler bytes derived from the ID.
pub(super) fn encode_body(id: MessageId, length: u64) -> Vec<u8> {
    let mut body = MAGIC.to_vec();
    body.extend(id.0.to_le_bytes());
    body.extend(id.1.to_le_bytes());
    body.extend((0..length).map(|offset| (id.0 ^ id.1 ^ offset) as u8));
    body
}

/// Extracts the ID from any buffer that contains a message body.
pub(super) fn find_message_id(bytes: &[u8]) -> Option<MessageId> {
    let offset = bytes.windows(MAGIC.len()).position(|window| window == MAGIC)? + MAGIC.len();
    let read_u64 =
        |offset: usize| Some(u64::from_le_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?));
    Some((read_u64(offset)?, read_u64(offset + 8)?))
}

/// Returns the message's ID, or `None` if the body is corrupt.
pub(super) fn verified_message_id(message: &Message) -> Option<MessageId> {
    let bytes: &[u8] = message.body();
    let id = find_message_id(bytes)?;
    let length = bytes.len().checked_sub(MAGIC.len() + 16)? as u64;
    (encode_body(id, length) == bytes).then_some(id)
}

/// Events observed for one published message.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct MessageStatus {
    queue: u64,
    /// A node was allowed to confirm the message.
    released: bool,
    /// The publisher received the confirm.
    confirmed: bool,
    /// A consumer sent an ack, which may not have reached the queue.
    settled: bool,
    /// The message was delivered during the final drain.
    drained: bool,
}

/// On-disk state of a node's copy.
#[derive(Debug, Default)]
struct DiskCopy {
    record: Option<StateRecord>,
    stored: BTreeSet<MessageId>,
}

/// Latest activation state of one boot of a node.
#[derive(Debug)]
struct NodeView {
    local: NodeBoot,
    gate: ConfirmGate,
    needs_lease: bool,
    token: Option<u64>,
    phase: Phase,
    lease: Arc<LeaseDeadline>,
}

/// Event counts of a run.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stats {
    pub(super) published: u64,
    pub(super) confirmed: u64,
    pub(super) refused: u64,
    pub(super) delivered: u64,
    pub(super) settled: u64,
    pub(super) committed_sequences: u64,
    pub(super) activations: u64,
    /// Completed initial syncs.
    pub(super) synced: u64,
    /// Copies that were discarded and became saved copies.
    pub(super) discarded: u64,
    /// Abandoned claims repaired by a node without the claimed sequence. `self_repairs` counts
    /// those repaired by a node that has it.
    pub(super) auto_repairs: u64,
    pub(super) self_repairs: u64,
    pub(super) crash_points_fired: u64,
    pub(super) kills: u64,
    pub(super) power_cuts: u64,
    pub(super) stops: u64,
    pub(super) pauses: u64,
    pub(super) disk_errors: u64,
    /// Nodes that lost their disk and rejoined with a new ID.
    pub(super) wipes: u64,
    /// Switchovers from a running node back to the primary.
    pub(super) failbacks: u64,
    pub(super) cuts: u64,
    pub(super) elections: u64,
    /// Runs in which the journal stayed available with one node absent.
    pub(super) available_with_node_down: u64,
    /// Unavailable because only the absent node had some confirmed messages.
    pub(super) waited_for_confirmed: u64,
    /// Unavailable because the absent node had claimed or committed a sequence, without confirming
    /// anything under it.
    pub(super) waited_for_sequence: u64,
    /// Unavailable because the absent node had shut down cleanly.
    pub(super) waited_for_stopped: u64,
    /// Unavailable because no other copy had ever been in sync.
    pub(super) waited_for_initial_node: u64,
    /// Unavailable because the remaining copy was blocked.
    pub(super) waited_blocked: u64,
}

impl Stats {
    pub(super) fn add(&mut self, other: &Self) {
        macro_rules! add {
            ($($field:ident),*) => { $(self.$field += other.$field;)* };
        }
        add!(
            published,
            confirmed,
            refused,
            delivered,
            settled,
            committed_sequences,
            activations,
            synced,
            discarded,
            auto_repairs,
            self_repairs,
            crash_points_fired,
            kills,
            power_cuts,
            stops,
            pauses,
            disk_errors,
            wipes,
            failbacks,
            cuts,
            elections,
            available_with_node_down,
            waited_for_confirmed,
            waited_for_sequence,
            waited_for_stopped,
            waited_blocked,
            waited_for_initial_node
        );
    }
}

/// Global view of the messages, copies and register, against which the invariants are checked.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    messages: BTreeMap<MessageId, MessageStatus>,
    copies: BTreeMap<NodeId, DiskCopy>,
    register: Option<Register>,
    /// Incarnation of the register.
    incarnation: Option<u64>,
    lock_holder: Option<u64>,
    views: BTreeMap<NodeId, NodeView>,
    /// Submitted messages that may not be confirmed yet, by node boot and replication position.
    unreleased: BTreeMap<NodeBoot, BTreeMap<u64, Vec<MessageId>>>,
    /// The last activation sequence under which a message was confirmed without a replica.
    last_unreplicated_sequence: u64,
    pub(super) publishers: u64,
    pub(super) stats: Stats,
}

fn activation_sequence(record: Option<&StateRecord>) -> Option<u64> {
    record?.state.sequence().map(ActivationSequence::get)
}

/// Returns whether a copy with this activation sequence is eligible to activate.
fn may_serve(sequence: Option<u64>, register: Option<Register>) -> bool {
    match (sequence, register) {
        (Some(sequence), Some(Register::Committed(registered))) => {
            sequence > 0 && sequence == registered.get()
        }
        (Some(sequence), Some(Register::Claimed(registered))) => {
            sequence == registered.get() || sequence + 1 == registered.get()
        }
        _ => false,
    }
}

impl Oracle {
    pub(super) fn next_publisher_id(&mut self) -> u64 {
        self.publishers += 1;
        self.publishers
    }

    pub(super) fn on_published(&mut self, id: MessageId, queue: QueueId) {
        self.stats.published += 1;
        self.messages.insert(id, MessageStatus { queue: queue.0, ..MessageStatus::default() });
    }

    /// Forgets the copy of a node whose disk was erased.
    pub(super) fn on_wiped(&mut self, node: NodeId) {
        self.stats.wipes += 1;
        self.copies.remove(&node);
    }

    /// Returns whether a copy on another node is eligible to activate.
    pub(super) fn has_other_eligible_copy(&self, node: NodeId) -> bool {
        let is_eligible =
            |copy: &DiskCopy| may_serve(activation_sequence(copy.record.as_ref()), self.register);
        self.copies.iter().any(|(other, copy)| *other != node && is_eligible(copy))
    }

    /// Fails with a description of the cluster unless `node` is active.
    pub(super) fn check_active(&self, node: NodeId) -> Result<(), String> {
        let is_active = |view: &NodeView| {
            matches!(view.phase, Phase::Active { .. } | Phase::Unpaired { serving: true })
        };
        if self.views.get(&node).is_some_and(is_active) {
            Ok(())
        } else {
            Err(format!("node {node} is not active: {}", self.describe()))
        }
    }

    pub(super) fn on_settled(&mut self, id: MessageId) {
        self.stats.settled += 1;
        self.messages.entry(id).or_default().settled = true;
    }

    /// Returns the queue's confirmed messages that have been neither acked nor drained.
    pub(super) fn remaining(&self, queue: QueueId) -> Vec<MessageId> {
        let is_remaining = |status: &MessageStatus| {
            status.queue == queue.0 && status.confirmed && !status.settled && !status.drained
        };
        self.messages.iter().filter(|(_, status)| is_remaining(status)).map(|(id, _)| *id).collect()
    }

    fn required_messages(&self) -> impl Iterator<Item = &MessageId> {
        let is_required = |status: &MessageStatus| {
            (status.released || status.confirmed) && !status.settled && !status.drained
        };
        self.messages.iter().filter(move |(_, status)| is_required(status)).map(|(id, _)| id)
    }

    fn count_repair(&mut self, before: Option<Phase>, phase: Phase) {
        let step = |phase| match phase {
            Some(Phase::Incrementing { step, .. }) => Some(step),
            _ => None,
        };
        match (step(before), step(Some(phase))) {
            (_, Some(IncrementStep::RepairFile)) => self.stats.auto_repairs += 1,
            (Some(IncrementStep::RepairFile), _) => {}
            (_, Some(IncrementStep::RepairRegister)) => self.stats.self_repairs += 1,
            _ => {}
        }
    }

    /// Returns a message that must be durable but is missing from `copy`.
    fn first_missing(&self, copy: &DiskCopy) -> Option<MessageId> {
        self.required_messages().find(|id| !copy.stored.contains(id)).copied()
    }

    /// Formats the register, copies and node phases for a failure message.
    pub(super) fn describe(&self) -> String {
        let copies: Vec<String> = self
            .copies
            .iter()
            .map(|(node, copy)| {
                let state = copy.record.map_or(CopyState::Empty, |record| record.state);
                format!("{node}: {state} with {} messages", copy.stored.len())
            })
            .collect();
        let register = self.register.map_or("none".to_owned(), |register| register.to_string());
        let views: Vec<String> = self
            .views
            .values()
            .map(|view| format!("{}: {:?}", view.local.node, view.phase))
            .collect();
        format!("register {register}; copies {}; nodes {}", copies.join(", "), views.join(", "))
    }

    /// Checks the durability and recoverability invariants.
    fn check_durability(&self) -> Result<(), String> {
        let Some(register) = self.register else { return Ok(()) };
        let mut has_complete_copy = register.sequence() == ActivationSequence::ZERO;
        for (node, copy) in &self.copies {
            if !may_serve(activation_sequence(copy.record.as_ref()), Some(register)) {
                continue;
            }
            match self.first_missing(copy) {
                None => has_complete_copy = true,
                Some(id) => {
                    return Err(format!(
                        "durability violated: eligible copy on node {node} lacks {id:?}; {}",
                        self.describe()
                    ));
                }
            }
        }
        // A journal that had data before it was paired has no sequence during its first claim.
        let pairing = register
            == Register::Claimed(ActivationSequence::new(1).expect("1 is a valid sequence"));
        if has_complete_copy || pairing {
            Ok(())
        } else {
            Err(format!(
                "recoverability violated: no copy has all confirmed messages; {}",
                self.describe()
            ))
        }
    }

    /// Checks that no other node may confirm now and that `local` holds the lock if it needs a
    /// lease.
    fn check_single_writer(&self, local: NodeBoot) -> Result<(), String> {
        let now = lease_clock::now();
        let other = self.views.values().find(|view| {
            view.local != local && view.gate > ConfirmGate::Hold && view.lease.is_valid(now)
        });
        if let Some(other) = other {
            return Err(format!(
                "single writer violated: nodes {} and {} confirm concurrently; {}",
                local.node,
                other.local.node,
                self.describe()
            ));
        }
        let Some(local_view) = self.views.get(&local.node).filter(|view| view.local == local)
        else {
            return Ok(());
        };
        if local_view.needs_lease && local_view.token != self.lock_holder {
            return Err(format!(
                "single writer violated: node {} confirms with token {:?}, but the lock has {:?}",
                local.node, local_view.token, self.lock_holder
            ));
        }
        Ok(())
    }

    fn release(
        &mut self,
        local: NodeBoot,
        release: &ConfirmRange,
        gate: ConfirmGate,
    ) -> Result<(), String> {
        let unreleased = self.unreleased.entry(local).or_default();
        let rest = unreleased.split_off(&(release.through + 1));
        let ids: Vec<MessageId> =
            std::mem::replace(unreleased, rest).into_values().flatten().collect();
        for id in &ids {
            self.messages.entry(*id).or_default().released = true;
        }
        self.check_single_writer(local)?;
        let needs_lease =
            self.views.get(&local.node).is_some_and(|view| view.local == local && view.needs_lease);
        let local_copy = self.copies.get(&local.node);
        if let Some(id) =
            ids.iter().find(|id| local_copy.is_none_or(|copy| !copy.stored.contains(id)))
        {
            return Err(format!(
                "durability violated: node {} confirmed unsynced {id:?}",
                local.node
            ));
        }
        if gate == ConfirmGate::LocalOnly && needs_lease {
            let sequence = activation_sequence(local_copy.and_then(|copy| copy.record.as_ref()))
                .unwrap_or_default();
            let committed = self.register.is_some_and(|register| {
                register == ActivationSequence::new(sequence).map_or(register, Register::Committed)
            });
            let shared = self.copies.iter().find(|(node, copy)| {
                **node != local.node && activation_sequence(copy.record.as_ref()) == Some(sequence)
            });
            if sequence == 0 || !committed || shared.is_some() {
                return Err(format!(
                    "exclusive sequence violated: node {} confirms unreplicated at sequence \
                     {sequence}; {}",
                    local.node,
                    self.describe()
                ));
            }
            if !ids.is_empty() {
                self.last_unreplicated_sequence = sequence;
            }
        }
        self.check_durability()
    }
}

impl World {
    fn check(&self, invariant: impl FnOnce(&mut Oracle) -> Result<(), String>) {
        let result = invariant(&mut self.oracle.lock());
        if let Err(reason) = result {
            self.fail(reason);
        }
    }

    pub(super) fn on_submitted(&self, local: NodeBoot, position: u64, ids: Vec<MessageId>) {
        self.log(|| format!("node {} submits position {position}: {ids:?}", local.node));
        let mut oracle = self.oracle.lock();
        let unreleased = oracle.unreleased.entry(local).or_default();
        if position == 1 {
            unreleased.clear();
        }
        if !ids.is_empty() {
            unreleased.insert(position, ids);
        }
    }

    pub(super) fn on_released(&self, local: NodeBoot, released: &ConfirmRange, gate: ConfirmGate) {
        self.trace(30, &[local.node.0, released.through]);
        self.check(|oracle| oracle.release(local, released, gate));
    }

    pub(super) fn on_client_output(&self, local: NodeBoot) {
        self.check(|oracle| oracle.check_single_writer(local));
    }

    pub(super) fn on_step(
        &self,
        local: NodeBoot,
        machine: &ActivationMachine,
        lease: &Arc<LeaseDeadline>,
    ) {
        let phase = *machine.phase();
        let (mut entered, mut previous) = (None, None);
        self.check(|oracle| {
            let before = oracle.views.get(&local.node).filter(|view| view.local == local);
            let before = before.map(|view| view.phase);
            if before != Some(phase) {
                (entered, previous) = (Some(phase), before);
                oracle.count_repair(before, phase);
                let is_switchover = matches!(phase, Phase::AwaitingSuccessor { .. });
                oracle.stats.failbacks += u64::from(is_switchover);
            }
            let view = NodeView {
                local,
                gate: machine.gate(),
                needs_lease: machine.needs_lease(),
                token: machine.token().map(|token| token.0),
                phase,
                lease: Arc::clone(lease),
            };
            oracle.views.insert(local.node, view);
            let is_active = |phase: Phase| matches!(phase, Phase::Active { .. });
            if !is_active(phase) || before.is_some_and(is_active) {
                return Ok(());
            }
            oracle.stats.activations += 1;
            let sequence = oracle
                .copies
                .get(&local.node)
                .and_then(|copy| activation_sequence(copy.record.as_ref()));
            let committed = match oracle.register {
                Some(Register::Committed(registered)) => Some(registered.get()),
                _ => None,
            };
            if lease.is_valid(lease_clock::now()) && (sequence.is_none() || sequence != committed) {
                return Err(format!(
                    "freshness violated: node {} activated with sequence {sequence:?}; {}",
                    local.node,
                    oracle.describe()
                ));
            }
            Ok(())
        });
        if let Some(phase) = entered {
            self.fire_crash_points(local, previous, phase);
            self.log(|| format!("node {}: {phase:?}", local.node));
        }
    }

    /// Forgets the in-memory state of a crashed node, which can no longer confirm.
    pub(super) fn on_node_crash(&self, local: NodeBoot) {
        let mut oracle = self.oracle.lock();
        if oracle.views.get(&local.node).is_some_and(|view| view.local == local) {
            oracle.views.remove(&local.node);
        }
        oracle.unreleased.remove(&local);
    }

    /// Called when a node's state file is read or written.
    pub(super) fn on_record(&self, node: NodeId, record: &StateRecord) {
        self.trace(31, &[node.0, activation_sequence(Some(record)).unwrap_or(u64::MAX)]);
        self.log(|| format!("state file of node {node}: {}", record.state));
        self.check(|oracle| {
            let copy = oracle.copies.entry(node).or_default();
            let before = copy.record.replace(*record);
            if before.is_some_and(|before| before.state == CopyState::Syncing)
                && record.state.sequence().is_some()
            {
                oracle.stats.synced += 1;
            }
            oracle.check_durability()
        });
    }

    /// Called when a copy is discarded and becomes a saved copy.
    pub(super) fn on_discard(&self, node: NodeId, record: &StateRecord, is_empty: bool) {
        self.check(|oracle| {
            oracle.stats.discarded += 1;
            let sequence = activation_sequence(Some(record)).unwrap_or_default();
            let is_behind = match oracle.register {
                Some(Register::Committed(registered)) => registered.get() > sequence,
                Some(Register::Claimed(registered)) => registered.get() > sequence + 1,
                None => false,
            };
            if sequence > 0 && !is_behind && !is_empty {
                return Err(format!(
                    "freshness violated: copy on node {node} overwritten at sequence {sequence}; \
                     {}",
                    oracle.describe()
                ));
            }
            oracle.copies.entry(node).or_default().stored.clear();
            oracle.check_durability()
        });
    }

    /// Called when a journal is opened, with the messages recovered from it.
    pub(super) fn on_opened(&self, node: NodeId, ids: BTreeSet<MessageId>) {
        self.log(|| format!("the journal of node {node} has {} messages", ids.len()));
        self.check(|oracle| {
            oracle.copies.entry(node).or_default().stored = ids;
            oracle.check_durability()
        });
    }

    /// Called when messages become durable in a node's journal.
    pub(super) fn on_stored(&self, node: NodeId, ids: Vec<MessageId>) {
        self.oracle.lock().copies.entry(node).or_default().stored.extend(ids);
    }

    /// Checks the register after each metadata commit.
    pub(super) fn on_register(&self, state: &State) {
        let reading = state.coordination_view(JOURNAL_UID);
        let register =
            reading.register.and_then(|registered| Register::from_signed(registered.value));
        let (lock_holder, incarnation) =
            (reading.lock_token, reading.register.map(|registered| registered.incarnation));
        let mut changed = false;
        self.check(|oracle| {
            oracle.lock_holder = lock_holder;
            let before = std::mem::replace(&mut oracle.register, register);
            if before == register {
                return Ok(());
            }
            changed = true;
            // The register is recreated if the primary is wiped before the first activation.
            let is_recreated = std::mem::replace(&mut oracle.incarnation, incarnation)
                != incarnation
                && register == Some(Register::Committed(ActivationSequence::ZERO))
                && before.is_some_and(|before| before.sequence().get() <= 1);
            let is_valid_transition = match (before, register) {
                (None, Some(Register::Committed(sequence))) => sequence == ActivationSequence::ZERO,
                (Some(Register::Committed(from)), Some(Register::Claimed(to))) => to == from.next(),
                (Some(Register::Claimed(from)), Some(Register::Committed(to))) => from == to,
                _ => false,
            };
            oracle.stats.committed_sequences +=
                u64::from(matches!(register, Some(Register::Committed(_))));
            if !is_valid_transition && !is_recreated {
                return Err(format!("register order violated: {before:?} to {register:?}"));
            }
            oracle.check_durability()
        });
        if changed {
            let signed = register.map_or(i64::MIN, Register::signed);
            self.trace(32, &[signed.unsigned_abs()]);
            self.log(|| format!("register: {signed}"));
        }
    }

    /// Called when a publisher receives an ack or nack.
    pub(super) fn on_confirm(&self, id: MessageId, accepted: bool) {
        self.trace(33, &[id.0, id.1, u64::from(accepted)]);
        self.check(|oracle| {
            if !accepted {
                oracle.stats.refused += 1;
                return Ok(());
            }
            oracle.stats.confirmed += 1;
            let status = oracle.messages.entry(id).or_default();
            status.confirmed = true;
            // A message that a consumer has already acked need not be stored.
            if status.released || status.settled {
                Ok(())
            } else {
                Err(format!(
                    "durability violated: {id:?} was confirmed before any node released it"
                ))
            }
        });
    }

    /// Checks a delivery and returns the message ID, or fails the run and returns `None`.
    pub(super) fn on_delivered(
        &self,
        queue: QueueId,
        message: &Message,
        is_final_drain: bool,
    ) -> Option<MessageId> {
        let Some(id) = verified_message_id(message) else {
            self.fail("delivered message has a corrupt body".into());
            return None;
        };
        let mut oracle = self.oracle.lock();
        oracle.stats.delivered += 1;
        let Some(status) = oracle.messages.get_mut(&id).filter(|status| status.queue == queue.0)
        else {
            drop(oracle);
            self.fail(format!("queue {queue} delivered {id:?}, which was never published to it"));
            return None;
        };
        status.drained |= is_final_drain;
        Some(id)
    }

    /// Checks that an unavailable journal really needs the absent node, and counts the reason.
    pub(super) fn check_wait_is_justified(
        &self,
        absent: NodeId,
        stopped: bool,
    ) -> Result<(), String> {
        let mut oracle = self.oracle.lock();
        let register = oracle.register;
        let is_eligible =
            |copy: &DiskCopy| may_serve(activation_sequence(copy.record.as_ref()), register);
        let has_eligible_copy =
            oracle.copies.iter().any(|(node, copy)| *node != absent && is_eligible(copy));
        // Only the primary has ever had data.
        let is_new =
            register.is_none_or(|register| register.sequence() == ActivationSequence::ZERO);
        if is_new && absent == self.pair()[0] {
            oracle.stats.waited_for_initial_node += 1;
            return Ok(());
        }
        if has_eligible_copy || is_new {
            return Err(format!(
                "journal should be available without node {absent}; {}",
                oracle.describe()
            ));
        }
        let blocked = oracle
            .views
            .values()
            .any(|view| view.local.node != absent && matches!(view.phase, Phase::Blocked(_)));
        let sequence = register.map_or(0, |register| register.sequence().get());
        let confirmed = oracle.last_unreplicated_sequence == sequence;
        let stats = &mut oracle.stats;
        if blocked {
            stats.waited_blocked += 1;
        } else if stopped {
            stats.waited_for_stopped += 1;
        } else if confirmed {
            stats.waited_for_confirmed += 1;
        } else {
            stats.waited_for_sequence += 1;
        }
        Ok(())
    }
}
