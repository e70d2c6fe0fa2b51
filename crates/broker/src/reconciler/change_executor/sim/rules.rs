//! Rules that a run can violate on purpose to test the oracle.

/// A safety or liveness rule. Each variant describes the correct behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// A started member that lost its data does not restart with an empty log.
    LostReplicasDoNotVote,
    /// A node reports the replicas it has lost.
    LostReplicasAreReported,
    /// A learner is promoted only after catching up with the log.
    CatchUpBeforePromotion,
    /// No member is removed or promoted if that leaves no working majority. Members that are down
    /// or have lost their data do not count.
    MajorityRemains,
    /// The next leader completes an interrupted change.
    RecoverInterruptedChanges,
    /// Previous incarnations of wiped nodes are removed from the metadata group.
    RemovePreviousIncarnations,
}

pub(super) const ALL: [Rule; 6] = [
    Rule::LostReplicasDoNotVote,
    Rule::LostReplicasAreReported,
    Rule::CatchUpBeforePromotion,
    Rule::MajorityRemains,
    Rule::RecoverInterruptedChanges,
    Rule::RemovePreviousIncarnations,
];
