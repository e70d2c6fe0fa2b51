//! Shovels whose status is set by the test.

use admin_api::links::{LinkKind, LinkProgress, LinkStatus};

use super::FakeNode;

impl FakeNode {
    /// Makes `node` report a shovel in the virtual host `/`, replacing any previous report of it.
    pub(crate) fn report_shovel(&self, node: &str, name: &str, progress: LinkProgress) {
        let mut inner = self.inner.lock();
        inner.shovels.retain(|status| status.name != name);
        inner.shovels.push(LinkStatus {
            vhost: "/".to_owned(),
            name: name.to_owned(),
            kind: LinkKind::Shovel,
            node: node.to_owned(),
            started_ms: 460_000,
            since_ms: 470_000,
            progress,
        });
    }
}
