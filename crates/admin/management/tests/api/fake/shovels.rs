//! Shovels whose status is set by the test.

use admin_api::shovels::{ShovelProgress, ShovelStatus};

use super::FakeNode;

impl FakeNode {
    /// Makes `node` report a shovel in the virtual host `/`, replacing any previous report of it.
    pub(crate) fn report_shovel(&self, node: &str, name: &str, progress: ShovelProgress) {
        let mut inner = self.inner.lock();
        inner.shovels.retain(|status| status.name != name);
        inner.shovels.push(ShovelStatus {
            vhost: "/".to_owned(),
            name: name.to_owned(),
            node: node.to_owned(),
            started_ms: 460_000,
            since_ms: 470_000,
            progress,
        });
    }
}
