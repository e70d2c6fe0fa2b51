//! Application of lock and register commands.

use std::sync::Arc;

use crate::coordination::{
    CoordinationCommand, CoordinationResult, CoordinationView, NotSetReason,
};
use crate::objects::Name;
use crate::objects::lock::{Lock, LockHolder};
use crate::objects::register::{Register, RegisterAdoption};
use crate::outcome::Outcome;
use crate::refusal::{Refusal, Result};
use crate::state::State;
use crate::store::record::Record;

impl State {
    /// The last fencing token of any lock, including those that have been removed.
    pub fn last_token(&self) -> u64 {
        self.last_token
    }

    /// Minimum lease duration.
    pub const MIN_LEASE_MS: u64 = 200;

    /// Maximum lease duration. Bounds how long a failed holder can block a journal.
    pub const MAX_LEASE_MS: u64 = 600_000;

    /// Maximum length of a lock or register ID.
    pub const MAX_COORDINATION_ID_BYTES: usize = 255;

    pub(super) fn coordinate(&mut self, change: CoordinationCommand, out: &mut Outcome) -> Result {
        let result = match change {
            CoordinationCommand::Acquire { id, node, boot, attempt, lease_ms } => {
                check_id(&id)?;
                if !(Self::MIN_LEASE_MS..=Self::MAX_LEASE_MS).contains(&lease_ms) {
                    return Err(Refusal::invalid(format!(
                        "invalid lease of {lease_ms} ms: must be between {} and {} ms",
                        Self::MIN_LEASE_MS,
                        Self::MAX_LEASE_MS
                    )));
                }
                let requester = LockHolder { node, boot, attempt, lease_ms, renewals: 0 };
                self.acquire_lock(&id, requester, out)
            }
            CoordinationCommand::Renew { id, token } => self.renew_lock(&id, token, out),
            CoordinationCommand::Release { id, token } => self.release_lock(&id, token, out),
            CoordinationCommand::Store { id, token, value } => {
                self.store_in_lock(&id, token, value, out)
            }
            CoordinationCommand::Expire { id, token, renewals } => {
                self.expire_lock(&id, token, renewals, out)
            }
            CoordinationCommand::Create { id, initial_node, incarnation } => {
                check_id(&id)?;
                self.create_register(&id, initial_node, incarnation, out)
            }
            CoordinationCommand::CompareAndSet { id, incarnation, expected, new, token } => {
                self.compare_and_set(&id, incarnation, (expected, new), token, out)
            }
            CoordinationCommand::Force {
                id,
                expected,
                value,
                incarnation,
                adopted_incarnation,
                initial_node,
            } => {
                check_id(&id)?;
                let initial_node =
                    self.registers.get(&id).map_or(initial_node, |existing| existing.initial_node);
                let adopted = Some(RegisterAdoption { incarnation: adopted_incarnation, value });
                let cluster_id = self.cluster_id;
                let register =
                    Register { id, value, incarnation, adopted, initial_node, cluster_id };
                self.force_register(register, expected, out)
            }
            CoordinationCommand::Remove { id } => {
                self.remove_coordination(&id, out);
                CoordinationResult::Done
            }
            CoordinationCommand::SetClusterId { cluster_id } => {
                self.set_cluster_id(cluster_id, out);
                CoordinationResult::Done
            }
        };
        out.coordination = Some(result);
        Ok(())
    }

    /// Releases the locks held by earlier boots of a node. This is safe because the new boot has
    /// exclusive access to the data directory, so the earlier processes have exited.
    pub(super) fn release_locks_of_earlier_boots(
        &mut self,
        node: u64,
        boot: u64,
        out: &mut Outcome,
    ) {
        self.release_locks(|holder| holder.node == node && holder.boot < boot, out);
    }

    fn release_locks(&mut self, predicate: impl Fn(&LockHolder) -> bool, out: &mut Outcome) {
        let matching = self.locks().filter(|lock| lock.holder.as_ref().is_some_and(&predicate));
        for lock in matching.cloned().collect::<Vec<_>>() {
            self.put_lock(Lock { holder: None, ..Lock::clone(&lock) }, out);
        }
    }

    fn acquire_lock(
        &mut self,
        id: &Name,
        requester: LockHolder,
        out: &mut Outcome,
    ) -> CoordinationResult {
        if let Some(lock) = self.lock(id)
            && let Some(holder) = &lock.holder
        {
            let is_retry = (holder.node, holder.boot, holder.attempt)
                == (requester.node, requester.boot, requester.attempt);
            return if is_retry {
                CoordinationResult::Granted { token: lock.token }
            } else {
                CoordinationResult::Busy { node: holder.node }
            };
        }
        // All locks share one counter, so tokens keep increasing even after a lock is removed.
        self.last_token += 1;
        out.put_record(Record::LastToken(self.last_token));
        let token = self.last_token;
        let value = self.lock(id).and_then(|lock| lock.value.clone());
        self.put_lock(Lock { id: Arc::clone(id), token, holder: Some(requester), value }, out);
        CoordinationResult::Granted { token }
    }

    fn renew_lock(&mut self, id: &Name, token: u64, out: &mut Outcome) -> CoordinationResult {
        let Some((lock, holder)) = self.held_lock(id, token) else {
            return CoordinationResult::NotHeld;
        };
        let holder = LockHolder { renewals: holder.renewals + 1, ..holder };
        self.put_lock(Lock { holder: Some(holder), ..lock }, out);
        CoordinationResult::Done
    }

    fn release_lock(&mut self, id: &Name, token: u64, out: &mut Outcome) -> CoordinationResult {
        let Some((lock, _)) = self.held_lock(id, token) else { return CoordinationResult::NotHeld };
        self.put_lock(Lock { holder: None, ..lock }, out);
        CoordinationResult::Done
    }

    fn store_in_lock(
        &mut self,
        id: &Name,
        token: u64,
        value: String,
        out: &mut Outcome,
    ) -> CoordinationResult {
        let Some((lock, _)) = self.held_lock(id, token) else { return CoordinationResult::NotHeld };
        self.put_lock(Lock { value: Some(value), ..lock }, out);
        CoordinationResult::Done
    }

    fn expire_lock(
        &mut self,
        id: &Name,
        token: u64,
        renewals: u64,
        out: &mut Outcome,
    ) -> CoordinationResult {
        match self.held_lock(id, token) {
            None => CoordinationResult::NotHeld,
            Some((_, holder)) if holder.renewals != renewals => CoordinationResult::Renewed,
            Some((lock, _)) => {
                self.put_lock(Lock { holder: None, ..lock }, out);
                CoordinationResult::Done
            }
        }
    }

    /// Returns the lock and its holder if `token` is still valid.
    fn held_lock(&self, id: &Name, token: u64) -> Option<(Lock, LockHolder)> {
        let lock = self.locks.get(id).filter(|lock| lock.token == token)?;
        Some((Lock::clone(lock), lock.holder.clone()?))
    }

    fn put_lock(&mut self, lock: Lock, out: &mut Outcome) {
        out.put_record(Record::Lock(&lock));
        self.locks.insert(Arc::clone(&lock.id), Arc::new(lock));
    }

    fn create_register(
        &mut self,
        id: &Name,
        initial_node: u64,
        incarnation: u64,
        out: &mut Outcome,
    ) -> CoordinationResult {
        if let Some(existing) = self.registers.get(id) {
            let is_retry = (existing.initial_node, existing.incarnation, existing.cluster_id)
                == (initial_node, incarnation, self.cluster_id);
            return if is_retry {
                CoordinationResult::Set { incarnation }
            } else {
                CoordinationResult::NotSet {
                    current: Some(existing.value),
                    reason: NotSetReason::IncarnationMismatch,
                }
            };
        }
        out.created = true;
        self.put_new_register(id, initial_node, incarnation, out);
        CoordinationResult::Set { incarnation }
    }

    fn compare_and_set(
        &mut self,
        id: &Name,
        incarnation: u64,
        (expected, new): (i64, i64),
        token: u64,
        out: &mut Outcome,
    ) -> CoordinationResult {
        let view = self.coordination_view(id);
        let fenced = view.lock_token != Some(token);
        let Some(register) = view.register else {
            return CoordinationResult::NotSet { current: None, reason: NotSetReason::Absent };
        };
        let reason = if fenced {
            NotSetReason::Fenced
        } else if register.incarnation != incarnation {
            NotSetReason::IncarnationMismatch
        } else if register.value != expected {
            NotSetReason::ValueMismatch
        } else {
            let register = Register { value: new, ..Register::clone(register) };
            self.put_register(register, out);
            return CoordinationResult::Set { incarnation };
        };
        CoordinationResult::NotSet { current: Some(register.value), reason }
    }

    fn force_register(
        &mut self,
        register: Register,
        expected: Option<(i64, u64)>,
        out: &mut Outcome,
    ) -> CoordinationResult {
        let view = self.coordination_view(&register.id);
        let existing = view.register.map(|register| (register.value, register.incarnation));
        let current = existing.map(|(value, _)| value);
        if view.lock_token.is_some() {
            return CoordinationResult::NotSet { current, reason: NotSetReason::Locked };
        }
        if existing != expected {
            return CoordinationResult::NotSet { current, reason: NotSetReason::ValueMismatch };
        }
        let incarnation = register.incarnation;
        out.created = !self.registers.contains_key(&register.id);
        self.put_register(register, out);
        CoordinationResult::Set { incarnation }
    }

    pub(super) fn put_new_register(
        &mut self,
        id: &Name,
        initial_node: u64,
        incarnation: u64,
        out: &mut Outcome,
    ) {
        let (id, cluster_id) = (Arc::clone(id), self.cluster_id);
        let register =
            Register { id, value: 0, incarnation, adopted: None, initial_node, cluster_id };
        self.put_register(register, out);
    }

    fn put_register(&mut self, register: Register, out: &mut Outcome) {
        out.put_record(Record::Register(&register));
        self.registers.insert(Arc::clone(&register.id), Arc::new(register));
    }

    pub(super) fn remove_coordination(&mut self, id: &Name, out: &mut Outcome) {
        if let Some(lock) = self.locks.remove(id) {
            out.delete_record(Record::Lock(&lock));
            out.deleted = true;
        }
        if let Some(register) = self.registers.remove(id) {
            out.delete_record(Record::Register(&register));
            out.deleted = true;
        }
    }

    fn set_cluster_id(&mut self, cluster_id: u64, out: &mut Outcome) {
        self.cluster_id = cluster_id;
        out.put_record(Record::ClusterId(cluster_id));
        self.release_locks(|_| true, out);
        self.drop_session_states(out);
    }

    /// Reads the register and the lock with this ID. The result may be stale on a lagging replica;
    /// see [`crate::coordination`].
    pub fn coordination_view(&self, id: &str) -> CoordinationView<'_> {
        let register = self.registers.get(id).map(|register| &**register);
        CoordinationView {
            register: register.filter(|register| register.cluster_id == self.cluster_id),
            lock_token: self.lock(id).filter(|lock| lock.holder.is_some()).map(|lock| lock.token),
            cluster_id: self.cluster_id,
        }
    }
}

fn check_id(id: &str) -> Result {
    if id.is_empty() || id.len() > State::MAX_COORDINATION_ID_BYTES {
        return Err(Refusal::invalid(format!(
            "invalid lock or register ID of {} bytes: must be 1 to {} bytes",
            id.len(),
            State::MAX_COORDINATION_ID_BYTES
        )));
    }
    Ok(())
}
