//! The rules that keep one group from hurting the others, from cluster version 2.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use model::id::Seq;
use model::scheduling::GroupId;
use model::settings::Overflow;

use super::{Group, Groups, Next};
use crate::settings::Settings;

/// A group gets no first attempts while this many of its messages wait for a retry. It would
/// otherwise use up the [limit of the queue](crate::queue::select::MAX_DELAYED).
pub const MAX_DELAYED_PER_GROUP: usize = 1000;

/// Orders groups by their share of the length limits, largest first, and then by the message that
/// each would drop.
pub(super) type DropRank = (Reverse<u128>, Seq);

/// Derived from the settings, so it is not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Protection {
    pub(super) paused: BTreeSet<GroupId>,
    /// The limits in messages and bytes at which the queue drops messages.
    drop_limits: [Option<u64>; 2],
}

impl Protection {
    pub(crate) fn of(settings: &Settings) -> Option<Self> {
        let limits = [settings.max_length, settings.max_length_bytes];
        let drop_limits = if settings.overflow == Overflow::DropHead { limits } else { [None; 2] };
        let is_protected = settings.safeguards.is_some() && settings.scheduling.groups.is_some();
        is_protected.then(|| Self { paused: settings.paused_groups.clone(), drop_limits })
    }

    /// Whether the group must wait, whatever its concurrency and rate allow.
    pub(super) fn holds_back(&self, id: GroupId, group: &Group) -> bool {
        group.delayed.len() >= MAX_DELAYED_PER_GROUP || self.paused.contains(&id)
    }

    /// The larger of the two shares of the limits. `None` if the queue drops nothing.
    fn share(&self, count: u64, bytes: u64) -> Option<Reverse<u128>> {
        let used = self.drop_limits.into_iter().zip([count, bytes]);
        let shares = used.filter_map(|(limit, used)| {
            Some((u128::from(used) << u64::BITS) / u128::from(limit?.max(1)))
        });
        shares.max().map(Reverse)
    }

    /// `None` for a group that has nothing to drop. A parked message is never dropped.
    pub(super) fn drop_rank(&self, group: &Group) -> Option<DropRank> {
        let share = self.share((group.ready.len() + group.delayed.len()) as u64, group.bytes)?;
        Some((share, *group.ready.front().or_else(|| group.delayed.keys().next())?))
    }
}

impl Groups {
    /// Chooses the message to drop at a length limit: the oldest of the largest group, which may be
    /// waiting for a retry. The messages without a key count as one group, given by their number,
    /// their size and the oldest. `None` if the groups do not decide this.
    pub(crate) fn select_drop(&self, count: u64, bytes: u64, oldest: Option<Seq>) -> Option<Next> {
        let largest = self.by_share.first()?;
        let keyless = self.protection.as_ref()?.share(count, bytes).zip(oldest);
        Some(if keyless.is_some_and(|it| it < *largest) {
            Next::Keyless
        } else {
            Next::Keyed(largest.1)
        })
    }
}
