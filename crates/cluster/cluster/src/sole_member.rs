//! Tracks whether this node is the only member of the metadata group.
//!
//! No other node has the log of a sole member, which permits two things that are otherwise unsafe:
//! committing entries before they are synced, and voting after the journal has lost data. The
//! status is kept in the identity file, because a damaged log may show an outdated membership. It
//! changes only under the `membership_change` lock.

use crate::identity::IdentityError;
use crate::{Cluster, METADATA_GROUP};

impl Cluster {
    /// Returns whether no other node votes in the latest membership of the metadata group.
    pub fn is_only_voter(&self) -> bool {
        self.host.voters(METADATA_GROUP) == [self.local.node]
    }

    /// Records that this node is the sole member, if it has become that.
    pub(crate) async fn begin_sole_membership(&self) -> Result<(), String> {
        let (group, local_id) = (&self.metadata_group, self.local.node);
        let metadata = &group.replica.metadata;
        if group.replica.is_sole_member() || !metadata.state().is_only_node(local_id) {
            return Ok(());
        }
        let Ok(_guard) = group.membership_change.try_lock() else { return Ok(()) };
        let (voters, learners) = group.proposer.members();
        if voters != [local_id] || !learners.is_empty() || self.metadata_members() != voters {
            return Ok(());
        }
        // A repair of the log starts from the store, which must not predate this membership.
        metadata.flush().await.map_err(|error| error.reason)?;
        group
            .identity
            .update(|identity| identity.sole_member = true)
            .await
            .map_err(|error| error.to_string())?;
        group.replica.set_sole_member(true);
        Ok(())
    }

    /// Hibernates the group so that proposals bypass openraft. Elections and snapshots wake it.
    pub(crate) async fn hibernate_if_sole_member(&self) {
        let group = &self.metadata_group;
        if group.replica.is_sole_member()
            && let Ok(_guard) = group.membership_change.try_lock()
        {
            self.host.hibernate_sole_member(METADATA_GROUP).await;
        }
    }

    /// Makes it safe to replicate the log to another node.
    pub(crate) async fn end_sole_membership(&self) -> Result<(), IdentityError> {
        let group = &self.metadata_group;
        let early_lsn = group.replica.set_sole_member(false);
        group.replica.metadata.wait_durable(early_lsn).await;
        group.identity.update(|identity| identity.sole_member = false).await
    }
}
