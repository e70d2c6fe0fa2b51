//! The [feature levels](metadata::features) of the cluster's nodes.

use std::collections::BTreeMap;

use metadata::features::Feature;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::qualified_node_name;
use model::id::NodeId;
use parking_lot::Mutex;

/// The level of this node, and the level that each peer last announced since this node started.
#[derive(Debug)]
pub struct FeatureLevels(Mutex<BTreeMap<NodeId, u8>>);

impl FeatureLevels {
    pub fn new(local: NodeId, level: u8) -> Self {
        Self(Mutex::new(BTreeMap::from([(local, level)])))
    }

    pub(crate) fn on_announced(&self, node: NodeId, level: u8) {
        self.0.lock().insert(node, level);
    }

    pub(crate) fn announced(&self, node: NodeId) -> Option<u8> {
        self.0.lock().get(&node).copied()
    }

    /// Checks that every node supports `feature`, including nodes that are down.
    ///
    /// # Errors
    /// 406 (HTTP 400), naming a node that has a lower or unknown level.
    pub fn check(&self, state: &State, feature: Feature) -> Result<(), Refusal> {
        for node in state.nodes().filter(|node| !node.lost) {
            let problem = match self.announced(node.id).or(node.feature_level) {
                Some(level) if level >= feature.level => continue,
                Some(_) => "runs an older release",
                None => "is down and its release is unknown",
            };
            return Err(Refusal::precondition(format!(
                "{} require all nodes to support them, but node '{}' {problem}; upgrade or start \
                 that node",
                feature.name,
                qualified_node_name(&node.name)
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};
    use metadata::objects::node::NodeRole;

    use super::*;

    #[test]
    fn announced_level_overrides_the_registered_level() {
        let check = |registered, announced: Option<u8>| {
            let mut state = State::new();
            let put = PutNode {
                id: 2,
                name: "b".into(),
                address: String::new(),
                role: NodeRole::Full,
                boot: 1,
                boot_nonces: Vec::new(),
                boot_ends: Vec::new(),
                zone: None,
                feature_level: registered,
            };
            state.apply(Command::PutNode(put)).unwrap();
            let levels = FeatureLevels::new(NodeId(1), 3);
            announced.inspect(|level| levels.on_announced(NodeId(2), *level));
            let feature =
                Feature { name: "examples", level: 3, command_version: 2, is_used_by: |_| true };
            levels.check(&state, feature).map_err(|refusal| refusal.text)
        };
        assert_eq!((check(Some(3), None), check(None, Some(3))), (Ok(()), Ok(())));
        assert!(check(Some(3), Some(1)).unwrap_err().contains("runs an older release"));
        assert!(check(None, None).unwrap_err().contains("is down"));
    }
}
