//! Selects one binding by a number modulo the binding count, for `x-modulus-hash`, `x-random` and
//! `x-local-random`.

use imbl::Vector;

use crate::objects::binding::Binding;
use crate::routes::content::Content;
use crate::routes::hop::{BindingId, Hop};
use crate::routes::index;

/// A sorted list of bindings, so that the selection does not depend on insertion order.
#[derive(Debug, Clone, Default)]
pub(crate) struct ModuloTable {
    entries: Vector<BindingId>,
}

impl ModuloTable {
    pub(crate) fn bind(&mut self, hop: Hop, binding: &Binding) {
        let entry = BindingId::new(hop, binding);
        if let Err(position) = self.entries.binary_search(&entry) {
            self.entries.insert(position, entry);
        }
    }

    pub(crate) fn unbind(&mut self, hop: &Hop, binding: &Binding) {
        if let Ok(position) = self.entries.binary_search(&BindingId::new(hop.clone(), binding)) {
            self.entries.remove(position);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Selects a random local queue, or any destination if there is none.
    pub(crate) fn select_local(&self, content: &dyn Content) -> Option<&Hop> {
        let is_local = |hop: &&Hop| matches!(hop, Hop::Queue(queue) if content.is_local(queue.id));
        let local: Vec<&Hop> = self.entries.iter().map(|it| &it.hop).filter(is_local).collect();
        match content.random().checked_rem(local.len() as u64) {
            Some(position) => local.get(usize::try_from(position).ok()?).copied(),
            None => self.select(content.random()),
        }
    }

    pub(crate) fn select_by_key(&self, routing_keys: &[&str]) -> Option<&Hop> {
        self.select(index::hash(routing_keys.first()?))
    }

    pub(crate) fn select(&self, number: u64) -> Option<&Hop> {
        let count = self.entries.len() as u64;
        let position = usize::try_from(number.checked_rem(count)?)
            .expect("the remainder is less than the length");
        self.entries.get(position).map(|entry| &entry.hop)
    }
}
