//! Vhosts and their limits.

use std::sync::Arc;

use crate::boot;
use crate::objects::Name;
use crate::objects::limit::VhostLimit;
use crate::objects::vhost::Vhost;
use crate::outcome::Outcome;
use crate::refusal::{Refusal, Result};
use crate::state::{State, VhostState};
use crate::state_machine::primitives::{not_found, vhost_not_found};
use crate::store::record::{self, Record};

impl State {
    pub(super) fn put_vhost(&mut self, mut vhost: Vhost, out: &mut Outcome) -> Result {
        vhost.default_queue_type = match vhost.default_queue_type.as_deref() {
            Some("") => {
                return Err(Refusal::invalid("default_queue_type must not be an empty string"));
            }
            Some("classic" | "quorum" | "stream") => vhost.default_queue_type,
            Some(other) => {
                return Err(Refusal::invalid(format!("{other} is not a valid queue type")));
            }
            None => match self.vhost(&vhost.name) {
                Some(existing) => existing.default_queue_type.clone(),
                None => Some("classic".to_owned()),
            },
        };
        let existing = self.vhost(&vhost.name).map(|vhost| vhost.incarnation);
        vhost.incarnation = existing.unwrap_or_else(|| self.next_incarnation(out));
        let vhost = Arc::new(vhost);
        out.put_record(Record::Vhost(&vhost));
        if let Some(existing) = self.vhost_mut(&vhost.name) {
            existing.vhost = vhost;
            return Ok(());
        }
        out.created = true;
        out.vhosts_created.push(Arc::clone(&vhost.name));
        self.insert_vhost(Arc::clone(&vhost));
        for exchange in boot::predeclared_exchanges(&vhost.name) {
            let exchange = Arc::new(exchange);
            out.put_record(Record::Exchange(&exchange));
            self.insert_exchange(&exchange);
        }
        Ok(())
    }

    pub(crate) fn insert_vhost(&mut self, vhost: Arc<Vhost>) {
        self.routes.add_vhost(Arc::clone(&vhost.name));
        let name = Arc::clone(&vhost.name);
        self.vhosts.insert(name, Arc::new(VhostState::new(vhost)));
    }

    pub(super) fn delete_vhost(&mut self, name: &Name, out: &mut Outcome) -> Result {
        let vhost = self.vhosts.get(name).ok_or_else(|| vhost_not_found(name))?;
        if vhost.vhost.protected {
            return Err(Refusal::protected(format!(
                "Cannot delete vhost '{name}': it is protected from deletion"
            )));
        }
        let vhost = Arc::clone(vhost);
        self.vhosts.remove(name);
        self.routes.remove_vhost(name);
        for queue in vhost.queues.values() {
            self.queues_by_id.remove(&queue.id.0);
            if let Some(owner) = queue.exclusive_owner {
                self.exclusive_by_owner.remove(&(owner.0, queue.id.0));
            }
            out.queues_deleted.push(Arc::clone(queue));
        }
        out.exchanges_deleted.extend(vhost.exchanges.values().cloned());
        out.bindings_deleted.extend(vhost.by_source.iter().map(|entry| Arc::clone(&entry.0)));
        record::visit_vhost(&vhost, &mut |record| out.delete_record(record));
        out.deleted = true;
        out.access_changed = true;
        Ok(())
    }

    pub(super) fn set_tracing(&mut self, name: &str, enabled: bool, out: &mut Outcome) -> Result {
        let vhost = self.require_vhost_mut(name)?;
        let changed = Arc::new(Vhost { tracing: enabled, ..Vhost::clone(&vhost.vhost) });
        out.put_record(Record::Vhost(&changed));
        vhost.vhost = changed;
        Ok(())
    }

    pub(super) fn put_vhost_limit(
        &mut self,
        name: &Name,
        limit: VhostLimit,
        value: i64,
        out: &mut Outcome,
    ) -> Result {
        let vhost = self.require_vhost_mut(name)?;
        out.created = vhost.limits.insert(limit, value).is_none();
        out.put_record(Record::VhostLimit(name, limit, value));
        out.queues_changed.extend(self.set_aside_store(name).map(|store| store.id));
        out.access_changed = true;
        Ok(())
    }

    pub(super) fn delete_vhost_limit(
        &mut self,
        name: &Name,
        limit: Option<VhostLimit>,
        out: &mut Outcome,
    ) -> Result {
        let vhost = self.require_vhost_mut(name)?;
        let to_delete: Vec<_> = match limit {
            Some(limit) => vec![limit],
            None => vhost.limits.keys().copied().collect(),
        };
        for limit in to_delete {
            if let Some(value) = vhost.limits.remove(&limit) {
                out.deleted = true;
                out.access_changed = true;
                out.delete_record(Record::VhostLimit(name, limit, value));
            }
        }
        if limit.is_some() && !out.deleted {
            return Err(not_found("limit of vhost", name));
        }
        out.queues_changed.extend(self.set_aside_store(name).map(|store| store.id));
        Ok(())
    }
}
