//! Decides which links run on this node. Pure: the supervisor carries out the actions.
//!
//! ```text
//!   shovel/HASH ── attempt = token of ──► shovel-lease/NODE_ID
//!   one lock per link, rarely renewed     one lease per node, renewed every 3 s
//! ```
//!
//! A link's lock is valid only while the node lease that it names is held, so one renewal covers
//! all links of a node, and one release or expiry frees them all. Tokens are never reused, so an
//! invalid lock stays invalid and even a node with stale metadata may release it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use admin_api::links::{LEASE_PREFIX, LOCK_PREFIX, federation};
use metadata::coordination::{CoordinationCommand, CoordinationResult};
use metadata::objects::Name;
use metadata::objects::lock::{Lock, LockHolder};
use metadata::state::State;
use model::id::NodeId;
use model::sequencing::NodeBoot;
use model::time::Millis;
use sha2::{Digest, Sha256};

use crate::job::{Job, Jobs};

const LEASE_MS: u64 = 10_000;
const LEASE_RENEWAL_MS: u64 = 3_000;
/// The holder stops a tenth early, which allows for clock drift.
const LEASE_VALIDITY_MS: u64 = LEASE_MS - LEASE_MS / 10;
const LOCK_RENEWAL_MS: u64 = State::MAX_LEASE_MS / 2;
/// Maximum commands in flight for link locks, so that a lease renewal never queues behind more
/// than one proposal.
const MAX_IN_FLIGHT: usize = 128;

/// An instruction to the supervisor. Links are identified by the ID of their lock.
#[derive(Debug)]
pub(crate) enum Action {
    /// Submit the command, then call [`Ownership::on_result`].
    Submit(Name, CoordinationCommand),
    /// Spawn a task, and call [`Ownership::on_exit`] when it has ended.
    Start(Name, Job),
    /// Ask the task to stop. Repeated until it has ended.
    Stop(Name),
    /// End the task at once, because another node may take over. Repeated until it has ended.
    Abort(Name),
    /// Delete the parameter of a finished shovel, then call [`Ownership::on_deletion`].
    Delete(Name, Job),
}

/// A grant or renewal that the metadata group has applied.
#[derive(Debug, Clone, Copy)]
struct Grant {
    token: u64,
    /// When the command was sent. The leader started timing the lease later than that.
    sent_at: Millis,
}

#[derive(Debug)]
struct LocalLink {
    job: Job,
    /// The task has ended, and the parameter is still to be deleted.
    is_finished: bool,
}

/// The links and locks of one node. Maps are keyed by lock ID.
#[derive(Debug)]
pub(crate) struct Ownership {
    local: NodeBoot,
    lease_id: Name,
    links: BTreeMap<Name, LocalLink>,
    /// A lock is used only while it has an entry here. Giving it up removes the entry, because a
    /// command with an unknown outcome may still be applied.
    grants: BTreeMap<Name, Grant>,
    /// The locks with a command in flight; at most one each.
    in_flight: BTreeSet<Name>,
}

impl Ownership {
    pub(crate) fn new(local: NodeBoot) -> Self {
        Self {
            local,
            lease_id: lease_id(local.node.0).into(),
            links: BTreeMap::new(),
            grants: BTreeMap::new(),
            in_flight: BTreeSet::new(),
        }
    }

    /// Returns the next actions and records them as begun. `state` must include the effects of all
    /// reported results. With `is_stopping`, the node gives up its links and then its lease.
    pub(crate) fn plan(
        &mut self,
        state: &State,
        jobs: &Jobs,
        now: Millis,
        is_stopping: bool,
    ) -> Vec<Action> {
        self.grants.retain(|id, grant| {
            state.lock(id).is_some_and(|lock| lock.token == grant.token && lock.holder.is_some())
        });
        let is_current = |id: &Name, link: &LocalLink| jobs.get(id) == Some(&link.job);
        self.links.retain(|id, link| {
            !link.is_finished || self.in_flight.contains(id) || is_current(id, link)
        });
        // The lock of a deleted link is taken like any other, because only its holder can
        // remove it safely.
        let locks = state.locks().map(|lock| &lock.id).filter(|id| is_shared(id));
        let ids: BTreeSet<&Name> = jobs.keys().chain(locks).collect();
        // Until this boot is registered, the state may be arbitrarily old.
        let node = state.node(self.local.node).filter(|node| node.boot == self.local.boot);
        let is_eligible = !is_stopping && node.is_some_and(|node| node.accepts_new_queues());

        let mut actions = Vec::new();
        if node.is_some() {
            self.plan_lease(state, now, is_eligible && !ids.is_empty(), &mut actions);
        }
        let lease = self.grants.get(&self.lease_id);
        let lease = lease.filter(|lease| now.0 < lease.sent_at.0 + LEASE_VALIDITY_MS);
        let lease = lease.map(|lease| lease.token);
        for (id, link) in &self.links {
            if link.is_finished {
                if self.in_flight.insert(Name::clone(id)) {
                    actions.push(Action::Delete(Name::clone(id), link.job.clone()));
                }
            } else if lease.is_none() || holder(state, id).map(|(_, held)| held.attempt) != lease {
                actions.push(Action::Abort(Name::clone(id)));
            } else if !is_eligible || !is_current(id, link) {
                actions.push(Action::Stop(Name::clone(id)));
            }
        }
        if let Some(lease) = lease.filter(|_| is_eligible) {
            for id in ids {
                self.plan_lock(state, now, lease, id, jobs.get(id), &mut actions);
            }
        }
        if is_eligible {
            for lock in state.locks().filter(|lock| is_abandoned_lease(state, lock)) {
                let remove = CoordinationCommand::Remove { id: Name::clone(&lock.id) };
                self.submit(&lock.id, remove, &mut actions);
            }
        }
        actions
    }

    fn plan_lease(&mut self, state: &State, now: Millis, wanted: bool, actions: &mut Vec<Action>) {
        let id = Name::clone(&self.lease_id);
        let command = match holder(state, &id) {
            // A late command of an earlier boot acquired it. It expires.
            Some((_, held)) if held.boot != self.local.boot => return,
            Some((token, _)) if !wanted && self.links.is_empty() => {
                CoordinationCommand::Release { id, token }
            }
            Some((token, _)) if self.is_renewal_due(&id, now, LEASE_RENEWAL_MS) => {
                CoordinationCommand::Renew { id, token }
            }
            // Repeating an attempt would be granted without extending the lease.
            None if wanted => self.acquire(id, now.0, LEASE_MS),
            None if state.lock(&id).is_some() => CoordinationCommand::Remove { id },
            _ => return,
        };
        self.submit(&Name::clone(&self.lease_id), command, actions);
    }

    /// Plans for one link while this node holds the node lease with the token `lease`.
    fn plan_lock(
        &mut self,
        state: &State,
        now: Millis,
        lease: u64,
        id: &Name,
        job: Option<&Job>,
        actions: &mut Vec<Action>,
    ) {
        let command = match holder(state, id) {
            Some((token, held)) if held.attempt == lease => {
                if self.is_renewal_due(id, now, LOCK_RENEWAL_MS) {
                    CoordinationCommand::Renew { id: Name::clone(id), token }
                } else if self.links.contains_key(id) {
                    return;
                } else if let Some(job) = job {
                    let link = LocalLink { job: job.clone(), is_finished: false };
                    self.links.insert(Name::clone(id), link);
                    actions.push(Action::Start(Name::clone(id), job.clone()));
                    return;
                } else {
                    CoordinationCommand::Remove { id: Name::clone(id) }
                }
            }
            Some((_, held)) if is_valid(state, held) => return,
            _ if is_shared(id) && preferred_node(state, id) != Some(self.local.node) => return,
            Some((token, _)) => CoordinationCommand::Release { id: Name::clone(id), token },
            None => self.acquire(Name::clone(id), lease, State::MAX_LEASE_MS),
        };
        if self.in_flight.len() < MAX_IN_FLIGHT {
            self.submit(id, command, actions);
        }
    }

    fn is_renewal_due(&self, id: &Name, now: Millis, interval_ms: u64) -> bool {
        self.grants.get(id).is_none_or(|grant| now.0 >= grant.sent_at.0 + interval_ms)
    }

    fn acquire(&self, id: Name, attempt: u64, lease_ms: u64) -> CoordinationCommand {
        let NodeBoot { node, boot } = self.local;
        CoordinationCommand::Acquire { id, node: node.0, boot, attempt, lease_ms }
    }

    fn submit(&mut self, id: &Name, command: CoordinationCommand, actions: &mut Vec<Action>) {
        if self.in_flight.insert(Name::clone(id)) {
            if !matches!(command, CoordinationCommand::Renew { .. }) {
                self.grants.remove(id);
            }
            actions.push(Action::Submit(Name::clone(id), command));
        }
    }

    /// Reports the result of [`Action::Submit`], or `None` if it is unknown.
    pub(crate) fn on_result(
        &mut self,
        id: Name,
        command: &CoordinationCommand,
        sent_at: Millis,
        result: Option<&CoordinationResult>,
    ) {
        self.in_flight.remove(&id);
        if let (CoordinationCommand::Renew { token, .. }, Some(CoordinationResult::Done))
        | (_, Some(CoordinationResult::Granted { token })) = (command, result)
        {
            self.grants.insert(id, Grant { token: *token, sent_at });
        }
    }

    /// Reports that a task has ended. Unless it has finished, a later plan may start it again.
    pub(crate) fn on_exit(&mut self, id: &Name, is_finished: bool) {
        if !is_finished {
            self.links.remove(id);
        } else if let Some(link) = self.links.get_mut(id) {
            link.is_finished = true;
        }
    }

    /// Reports the end of [`Action::Delete`], which is repeated unless it `is_done`.
    pub(crate) fn on_deletion(&mut self, id: &Name, is_done: bool) {
        self.in_flight.remove(id);
        if is_done {
            self.links.remove(id);
        }
    }

    /// When to plan again if nothing else happens.
    pub(crate) fn deadline(&self, now: Millis) -> Option<Millis> {
        let sent_at = self.grants.get(&self.lease_id)?.sent_at;
        let deadlines = [LEASE_RENEWAL_MS, LEASE_VALIDITY_MS].map(|ms| Millis(sent_at.0 + ms));
        deadlines.into_iter().find(|deadline| *deadline > now)
    }

    /// Whether this node has links, or may hold its lease. Call after [`Self::plan`].
    pub(crate) fn is_active(&self) -> bool {
        !self.links.is_empty()
            || self.grants.contains_key(&self.lease_id)
            || self.in_flight.contains(&self.lease_id)
    }
}

fn lease_id(node: u64) -> String {
    format!("{LEASE_PREFIX}{node}")
}

/// Whether every node knows the definition behind a lock. Only some may have a static shovel.
fn is_shared(id: &str) -> bool {
    id.starts_with(LOCK_PREFIX) || id.starts_with(federation::LOCK_PREFIX)
}

/// The token and holder of a lock that is held.
fn holder<'s>(state: &'s State, id: &str) -> Option<(u64, &'s LockHolder)> {
    let lock = state.lock(id)?;
    Some((lock.token, lock.holder.as_ref()?))
}

/// Whether the node lease under which a link's lock was acquired is still held.
fn is_valid(state: &State, held: &LockHolder) -> bool {
    holder(state, &lease_id(held.node)).is_some_and(|(token, _)| token == held.attempt)
}

/// Whether `lock` is the expired lease of a node that can never return to remove it.
fn is_abandoned_lease(state: &State, lock: &Lock) -> bool {
    let node = lock.id.strip_prefix(LEASE_PREFIX).and_then(|node| node.parse().ok());
    lock.holder.is_none()
        && node.is_some_and(|node| state.node(NodeId(node)).is_none_or(|node| node.lost))
}

/// The first lease holder in the rendezvous order of a lock.
fn preferred_node(state: &State, id: &str) -> Option<NodeId> {
    state
        .nodes()
        .filter(|node| node.accepts_new_queues() && holder(state, &lease_id(node.id.0)).is_some())
        .map(|node| node.id)
        .min_by_key(|node| Sha256::digest(format!("{id}/{}", node.0)))
}
