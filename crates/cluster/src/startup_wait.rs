//! Delays the links of a starting node until its peers could reveal a [rollback](crate::rollback).
//!
//! Otherwise, a reverted node and a lagging node could form a majority just before the node with
//! the latest data connects. If the wait expires, the node abstains from the elections of queues
//! until its boot is registered, so that no queue diverges without a record in the metadata.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct StartupWait {
    limit: Duration,
    /// The limit counts from here, because the node may have run alone for a long time.
    first_handshake: Option<Instant>,
    checked: BTreeSet<Arc<str>>,
    has_ended: bool,
}

impl StartupWait {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, first_handshake: None, checked: BTreeSet::new(), has_ended: false }
    }

    /// Records that the handshake of `peer` has revealed no rollback.
    pub(crate) fn on_checked(&mut self, peer: &Arc<str>) {
        self.checked.insert(Arc::clone(peer));
    }

    pub(crate) fn has_checked(&self, peer: &str) -> bool {
        self.checked.contains(peer)
    }

    /// Returns those of `members` for which a link must still wait.
    pub(crate) fn missing<'a>(
        &mut self,
        members: impl Iterator<Item = &'a str>,
        now: Instant,
    ) -> Vec<&'a str> {
        self.has_ended |= now - *self.first_handshake.get_or_insert(now) >= self.limit;
        let missing: Vec<_> =
            members.filter(|name| !self.has_ended && !self.has_checked(name)).collect();
        self.has_ended = missing.is_empty();
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_ends_for_good_with_the_last_member_or_the_limit() {
        let (start, limit) = (Instant::now(), Duration::from_secs(10));
        for (peer, elapsed) in [("c", limit / 2), ("b", limit)] {
            let mut wait = StartupWait::new(limit);
            wait.on_checked(&"b".into());
            for now in [start, start + limit / 2] {
                assert_eq!(wait.missing(["b", "c"].into_iter(), now), ["c"]);
            }
            wait.on_checked(&peer.into());
            assert!(wait.missing(["b", "c"].into_iter(), start + elapsed).is_empty());
            assert!(wait.missing(["d"].into_iter(), start + elapsed).is_empty());
        }
    }
}
