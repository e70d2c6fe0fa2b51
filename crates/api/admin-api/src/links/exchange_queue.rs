//! The durable queue in which the messages of an exchange wait for a shovel.

use metadata::objects::lock::Lock;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{LOCK_PREFIX, StoredShovel, lock_id};

/// A queue that a shovel may have declared. It is saved as the value of the shovel's lock, which
/// outlives the definition, so that any node can delete the queue afterwards.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ExchangeQueue {
    pub name: String,
    /// The definition that last bound the queue. May contain credentials.
    pub shovel: Parameter,
}

impl ExchangeQueue {
    /// Names a new queue. On another broker, the name needs a `random` part, because other clusters
    /// may have the same shovel. A local name has none, so that an imported queue finds its shovel.
    pub fn new(shovel: &Parameter, random: Option<u64>) -> Self {
        let hash = lock_id(&shovel.vhost, &shovel.name).replace(LOCK_PREFIX, "");
        let suffix = random.map_or(hash, |random| format!("{random:016x}"));
        let restored = StoredShovel::from_parameter(shovel).and_then(|it| it.restored_queue);
        let name = restored.unwrap_or_else(|| format!("shovel.{:.50}.{suffix:.16}", shovel.name));
        Self { name, shovel: shovel.clone() }
    }

    /// The queue that the lock of `shovel` records.
    pub fn load(state: &State, shovel: &Parameter) -> Option<Self> {
        Self::from_lock(state.lock(&lock_id(&shovel.vhost, &shovel.name))?)
    }

    pub fn from_lock(lock: &Lock) -> Option<Self> {
        serde_json::from_str(lock.value.as_ref()?).ok()
    }

    pub fn to_lock_value(&self) -> String {
        json!(self).to_string()
    }
}
