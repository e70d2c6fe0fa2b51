//! Faults tied to activation phases.
//!
//! The next node of the pair to reach an armed crash point is killed, loses power, is paused or is
//! cut off from the metadata group, immediately or after a short delay.

use std::sync::Arc;

use journal_activation::machine::{
    ActiveMode, AfterClose, IncrementReason, IncrementStep, PassivePhase, Phase,
};
use model::sequencing::NodeBoot;

use super::faults;
use super::world::{CrashKind, World};
use crate::quorum_queue::rng::Rng;

/// A phase transition at which a fault can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CrashPoint {
    /// The lock is being acquired or has just been acquired.
    Lock,
    /// First step of an activation. The next variants are the state file write, the commit and the
    /// moment after it.
    Claim,
    File,
    Commit,
    Activated,
    /// First of the same four steps after the loss of the replica.
    LossClaim,
    LossFile,
    LossCommit,
    LossIncremented,
    /// A claim abandoned by either node is being repaired.
    RepairFile,
    RepairRegister,
    /// The claim that follows a repair.
    RepairClaim,
    /// First stage of the initial sync. The next variants are the later stages on the passive node,
    /// then those on the active node.
    Marking,
    Copying,
    Persisting,
    InSync,
    Syncing,
    MaybeInSync,
    Replicated,
    /// The journal is closing for a reason other than a switchover.
    Closing,
    Switchover,
}

impl CrashPoint {
    pub(super) const ALL: [Self; 21] = [
        Self::Lock,
        Self::Claim,
        Self::File,
        Self::Commit,
        Self::Activated,
        Self::LossClaim,
        Self::LossFile,
        Self::LossCommit,
        Self::LossIncremented,
        Self::RepairFile,
        Self::RepairRegister,
        Self::RepairClaim,
        Self::Marking,
        Self::Copying,
        Self::Persisting,
        Self::InSync,
        Self::Syncing,
        Self::MaybeInSync,
        Self::Replicated,
        Self::Closing,
        Self::Switchover,
    ];

    /// Returns whether the transition from `before` to `phase` reaches this point.
    fn matches(self, before: Option<Phase>, phase: Phase) -> bool {
        let step_before = match before {
            Some(Phase::Incrementing { step, .. }) => Some(step),
            _ => None,
        };
        let was_lost = matches!(
            before,
            Some(Phase::Incrementing {
                reason: IncrementReason::ReplicaLost | IncrementReason::SyncUnacknowledged,
                ..
            })
        );
        match (self, phase) {
            (Self::Lock, Phase::Acquiring | Phase::Revalidating(_) | Phase::Loading(_))
            | (
                Self::Closing,
                Phase::Closing {
                    after_close: AfterClose::Restart | AfterClose::Yield | AfterClose::Stop,
                    ..
                },
            )
            | (
                Self::Switchover,
                Phase::Closing { after_close: AfterClose::SwitchOver { .. }, .. },
            ) => true,
            (_, Phase::Incrementing { step, reason, .. }) => {
                let lost = matches!(
                    reason,
                    IncrementReason::ReplicaLost | IncrementReason::SyncUnacknowledged
                );
                let repaired = step_before == Some(IncrementStep::RepairRegister);
                match step {
                    IncrementStep::RepairFile => self == Self::RepairFile,
                    IncrementStep::RepairRegister => self == Self::RepairRegister,
                    IncrementStep::Claim if repaired => self == Self::RepairClaim,
                    IncrementStep::Claim => {
                        self == if lost { Self::LossClaim } else { Self::Claim }
                    }
                    IncrementStep::WriteFile => {
                        self == if lost { Self::LossFile } else { Self::File }
                    }
                    IncrementStep::Commit => {
                        self == if lost { Self::LossCommit } else { Self::Commit }
                    }
                }
            }
            (_, Phase::Active { mode, .. }) => match mode {
                ActiveMode::Unreplicated if was_lost => self == Self::LossIncremented,
                ActiveMode::Unreplicated => self == Self::Activated,
                ActiveMode::Syncing { .. } => self == Self::Syncing,
                ActiveMode::MaybeInSync { .. } => self == Self::MaybeInSync,
                ActiveMode::Replicated { .. } => self == Self::Replicated,
            },
            (_, Phase::Passive(passive)) => match passive {
                PassivePhase::Discovering | PassivePhase::Verifying => false,
                PassivePhase::Invalidating { .. } => self == Self::Marking,
                PassivePhase::Copying => self == Self::Copying,
                PassivePhase::Persisting { .. } => self == Self::Persisting,
                PassivePhase::InSync => self == Self::InSync,
            },
            _ => false,
        }
    }
}

/// A fault that fires once, when a node reaches its crash point.
#[derive(Debug, Clone)]
pub(super) struct ArmedFault {
    point: CrashPoint,
    /// Determines the kind, delay and duration of the fault.
    rng: Rng,
}

impl ArmedFault {
    /// Creates a fault that targets `point`, or a random point if `None`.
    pub(super) fn new(rng: &mut Rng, point: Option<CrashPoint>) -> Self {
        let random_point = *rng.pick(&CrashPoint::ALL).expect("list is not empty");
        // Repair points are reachable only after an earlier fault has left a claim uncommitted.
        let open_claim_points =
            [CrashPoint::File, CrashPoint::Commit, CrashPoint::LossFile, CrashPoint::LossCommit];
        let open_claim_point = *rng.pick(&open_claim_points).expect("list is not empty");
        let repair_points =
            [CrashPoint::RepairFile, CrashPoint::RepairRegister, CrashPoint::RepairClaim];
        let point = match point {
            Some(point) if repair_points.contains(&point) && rng.chance(60) => open_claim_point,
            Some(point) => point,
            None => random_point,
        };
        Self { point, rng: rng.fork() }
    }
}

impl World {
    /// Fires the disk hang and the pending fault, if any, that match a node's phase transition.
    pub(super) fn fire_crash_points(&self, local: NodeBoot, before: Option<Phase>, phase: Phase) {
        if !self.pair().contains(&local.node) {
            return;
        }
        let hangs = self
            .hangs_at
            .lock()
            .take_if(|(node, point)| *node == local.node && point.matches(before, phase));
        if hangs.is_some()
            && let Some(node) = self.node(local.node)
        {
            self.log(|| format!("the disk of node {} hangs", local.node));
            node.process.hang_io();
        }
        let fired = {
            let mut faults = self.armed_faults.lock();
            let index = faults.iter().position(|fault| fault.point.matches(before, phase));
            index.map(|index| faults.swap_remove(index))
        };
        let (Some(mut fault), Some(world)) = (fired, self.this.upgrade()) else { return };
        self.log(|| format!("node {} reached crash point {:?}", local.node, fault.point));
        tokio::spawn(async move {
            let rng = &mut fault.rng;
            let delay = if rng.chance(50) { rng.millis(0, 3) } else { rng.millis(0, 40) };
            tokio::time::sleep(delay).await;
            if !world.is_alive(local) {
                return;
            }
            // Faults that only prepare the planned crash point, by leaving a claim uncommitted, do
            // not count.
            let is_planned = world.plan.crash_point.is_none_or(|point| point == fault.point);
            world.oracle.lock().stats.crash_points_fired += u64::from(is_planned);
            inject_fault(&world, rng, local);
        });
    }
}

fn inject_fault(world: &Arc<World>, rng: &mut Rng, local: NodeBoot) {
    match rng.below(8) {
        0..=2 => faults::crash(world, rng, local.node, CrashKind::Kill),
        3 | 4 => faults::crash(world, rng, local.node, CrashKind::PowerLoss),
        5 => faults::pause(world, rng, local.node),
        _ => {
            let (voters, _) = world.voters_and_learners();
            let others = voters.into_iter().filter(|voter| *voter != local.node);
            let paths: Vec<_> =
                others.flat_map(|voter| [(local.node, voter), (voter, local.node)]).collect();
            faults::cut(world, rng, &paths);
        }
    }
}
