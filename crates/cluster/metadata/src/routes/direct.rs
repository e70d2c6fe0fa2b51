//! The direct exchange: a map from binding key to hops.

use crate::objects::Name;
use crate::routes::hop::{Hop, HopSet};
use crate::routes::index::NameIndex;

#[derive(Debug, Clone, Default)]
pub(crate) struct DirectTable {
    keys: NameIndex<HopSet>,
}

impl DirectTable {
    pub(crate) fn bind(&mut self, key: Name, hop: Hop) {
        self.keys.entry(key).or_default().add(hop);
    }

    pub(crate) fn unbind(&mut self, key: &str, hop: &Hop) {
        if let Some(hops) = self.keys.get_mut(key) {
            hops.remove(hop);
            if hops.is_empty() {
                self.keys.remove(key);
            }
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&HopSet> {
        self.keys.get(key)
    }
}
