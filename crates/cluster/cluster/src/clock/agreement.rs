//! Decides how a node adjusts its cluster time. All times are milliseconds since the Unix epoch.

use bytes::Buf;
use serde::{Deserialize, Serialize};

/// A peer's clock counts as equal to the local one within this margin and the round-trip time.
const MARGIN_MS: u64 = 100;
/// A running node steps forwards only if it is at least this far behind.
const MIN_STEP_MS: u64 = 2000;
/// The start of 2025. A new node whose hardware clock was never set does not start in 1970.
const EARLIEST_TIME: u64 = 1_735_689_600_000;

/// Simultaneous readings of both clocks, which a node saves for its next boot as two
/// little-endian integers and a CRC-32.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) time: u64,
    pub(super) system: u64,
}

impl Default for Record {
    fn default() -> Self {
        Self { time: EARLIEST_TIME, system: EARLIEST_TIME }
    }
}

impl Record {
    /// Estimates the cluster time at a later `system` time. The system clock has either kept its
    /// offset or been reset by a reboot. The earlier possibility is safer: it only delays expiry.
    pub(super) fn estimate(self, system: u64) -> u64 {
        let candidates = [system, system.saturating_add_signed(self.offset())];
        candidates.into_iter().filter(|time| *time >= self.time).min().unwrap_or(self.time)
    }

    pub(super) fn offset(self) -> i64 {
        difference(self.time, self.system)
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let body = [self.time, self.system].map(u64::to_le_bytes).concat();
        [&body[..], &crc32fast::hash(&body).to_le_bytes()].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let (time, system) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
        Some(Self { time, system }).filter(|record| record.encode() == bytes)
    }
}

/// The clocks of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reading {
    /// Only an estimate while `saved_time` is present.
    pub(super) time: u64,
    pub(super) system: u64,
    /// Until the clock is set: a cluster time that an earlier boot has reached.
    pub(super) saved_time: Option<u64>,
}

impl Reading {
    /// Projects a peer's reading, taken between `min_age` and `max_age` milliseconds before
    /// `local`, to the moment of `local`. A clock that differs gets its earliest possible value.
    pub(super) fn project(self, local: Self, min_age: u64, max_age: u64) -> Self {
        let project = |peer: u64, own: u64| {
            let (earliest, latest) = (peer.saturating_add(min_age), peer.saturating_add(max_age));
            let range = earliest.saturating_sub(MARGIN_MS)..=latest.saturating_add(MARGIN_MS);
            if range.contains(&own) { own } else { earliest }
        };
        let (time, system) = (project(self.time, local.time), project(self.system, local.system));
        Self { time, system, ..self }
    }

    fn set_time(self) -> Option<u64> {
        self.saved_time.is_none().then_some(self.time)
    }
}

/// The readings that a node has collected, projected to one moment.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) local: Reading,
    /// The metadata voters that responded, including this node if it is one.
    pub(super) voters: Vec<Reading>,
    /// The size of a majority of all voters.
    pub(super) majority: usize,
    /// Whether this node leads the metadata group or is its only voter.
    pub(super) is_leader: bool,
}

impl Round {
    /// Returns the cluster time, or `None` if it is not known yet.
    pub(super) fn cluster_time(&self) -> Option<u64> {
        let running = sorted(self.voters.iter().filter_map(|voter| voter.set_time()));
        let median = running.get(running.len().saturating_sub(1) / 2).copied();
        let time = self.local.set_time().or(median).or_else(|| self.first_time())?;
        // A machine that was suspended has missed time that has passed for the others. System
        // clocks can confirm another node's time, but never cause a step by themselves.
        let reached = self.supported(|voter| voter.system.max(voter.set_time().unwrap_or(0)));
        let target = reached.min(running.last().copied());
        Some(target.filter(|target| target.saturating_sub(time) >= MIN_STEP_MS).unwrap_or(time))
    }

    /// Chooses the time when no node has one. Only the leader does, because other nodes may have
    /// heard from other majorities.
    fn first_time(&self) -> Option<u64> {
        let estimate = self.supported(|voter| voter.time).filter(|_| self.is_leader)?;
        Some(self.voters.iter().filter_map(|voter| voter.saved_time).fold(estimate, u64::max))
    }

    /// Returns the wall-clock time: `time`, moved only as far as the system clocks of a majority
    /// require. Returns `None` without a majority.
    pub(super) fn wall_time(&self, time: u64) -> Option<u64> {
        let latest =
            *sorted(self.voters.iter().map(|voter| voter.system)).get(self.majority - 1)?;
        Some(time.clamp(self.supported(|voter| voter.system)?, latest))
    }

    /// Returns the latest time that `clock` has reached on a majority.
    fn supported(&self, clock: impl Fn(&Reading) -> u64) -> Option<u64> {
        sorted(self.voters.iter().map(clock)).into_iter().nth_back(self.majority - 1)
    }
}

fn sorted(times: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut times: Vec<u64> = times.collect();
    times.sort_unstable();
    times
}

/// Returns how far `time` is ahead of `reference`.
pub(super) fn difference(time: u64, reference: u64) -> i64 {
    time.wrapping_sub(reference).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    const NOW: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;
    const FAST: u64 = NOW + 2 * HOUR;
    const SLOW: u64 = NOW - 2 * HOUR;

    fn running(time: u64, system: u64) -> Reading {
        Reading { time, system, saved_time: None }
    }

    /// A node that stopped at `saved_time` with a correct clock.
    fn starting(saved_time: u64, system: u64) -> Reading {
        let time = Record { time: saved_time, system: saved_time }.estimate(system);
        Reading { time, system, saved_time: Some(saved_time) }
    }

    /// A round of the first of `voters`, which is the leader of `size` nodes.
    fn round(size: usize, voters: &[Reading]) -> Round {
        Round { local: voters[0], voters: voters.to_vec(), majority: size / 2 + 1, is_leader: true }
    }

    #[test]
    fn restart_counts_the_downtime_but_not_an_earlier_step() {
        let estimate = |time, system, now| Record { time, system }.estimate(now);
        assert_eq!(estimate(NOW, NOW, NOW + 99 * HOUR), NOW + 99 * HOUR);
        // The clock was wrong at the previous boot, and was corrected while the node ran.
        assert_eq!(estimate(SLOW, NOW, NOW + 5), SLOW + 5);
        assert_eq!(estimate(FAST, NOW, NOW + 5), FAST + 5);
        // A reboot has undone a step.
        assert_eq!(estimate(NOW, FAST, NOW + 5), NOW + 5);
        assert_eq!(estimate(NOW, SLOW, NOW + 5), NOW + 5);
        assert_eq!(estimate(NOW, NOW, SLOW), NOW);
        assert_eq!(Record::default().estimate(0), EARLIEST_TIME);
    }

    #[test]
    fn starting_node_adopts_the_time_of_a_running_one() {
        for system in [SLOW, FAST] {
            let local = starting(NOW - 9 * HOUR, system);
            assert_eq!(round(3, &[local]).cluster_time(), None);
            assert_eq!(round(5, &[local, running(NOW, NOW)]).cluster_time(), Some(NOW));
            // A joining node is not a voter yet.
            let joining = Round { local, is_leader: false, ..round(1, &[running(NOW, NOW)]) };
            assert_eq!(joining.cluster_time(), Some(NOW));
        }
    }

    #[test]
    fn leader_counts_the_downtime_that_a_majority_supports() {
        let [right, fast] = [NOW, FAST].map(|system| starting(NOW - HOUR, system));
        let slow = starting(NOW - 3 * HOUR / 2, SLOW);
        for (size, voters, expected) in [
            (1, vec![right], NOW),
            (2, vec![fast, right], NOW),
            (3, vec![fast, right], NOW),
            (3, vec![fast, right, right], NOW),
            (3, vec![slow, right, right], NOW),
            (2, vec![slow, right], NOW - HOUR),
        ] {
            assert_eq!(round(size, &voters).cluster_time(), Some(expected), "{voters:?}");
            assert_eq!(Round { is_leader: false, ..round(size, &voters) }.cluster_time(), None);
        }
    }

    #[test]
    fn running_node_steps_only_to_a_time_that_another_has_and_a_majority_supports() {
        let (right, ahead) = (running(NOW, NOW), running(FAST, FAST));
        let time = |voters: &[Reading]| round(voters.len(), voters).cluster_time();
        assert_eq!(time(&[running(NOW, FAST); 3]), Some(NOW));
        assert_eq!(time(&[running(NOW, SLOW); 3]), Some(NOW));
        assert_eq!(time(&[right, right, ahead]), Some(NOW));
        assert_eq!(time(&[right, ahead]), Some(NOW));
        assert_eq!(time(&[ahead, right, right]), Some(FAST));
        assert_eq!(time(&[running(SLOW, SLOW), right, right]), Some(NOW));
        assert_eq!(time(&[running(SLOW, NOW), right]), Some(NOW));
    }

    #[test]
    fn wall_time_follows_only_a_majority() {
        let wall_time = |size, systems: &[u64]| {
            let voters: Vec<_> = systems.iter().map(|system| running(NOW, *system)).collect();
            round(size, &voters).wall_time(NOW)
        };
        for wrong in [SLOW, FAST] {
            assert_eq!(wall_time(1, &[wrong]), Some(wrong));
            assert_eq!(wall_time(2, &[wrong, NOW]), Some(NOW));
            assert_eq!(wall_time(3, &[wrong]), None);
            assert_eq!(wall_time(3, &[wrong, NOW, NOW]), Some(NOW));
            assert_eq!(wall_time(3, &[NOW, wrong, wrong]), Some(wrong));
        }
    }

    #[test]
    fn network_delay_is_not_taken_for_skew() {
        let local = running(NOW, NOW);
        assert_eq!(running(NOW - 900, NOW - 900).project(local, 10, 1000), local);
        assert_eq!(running(SLOW, FAST).project(local, 10, 1000), running(SLOW + 10, FAST + 10));
    }

    #[test]
    fn encodings_round_trip_and_damage_is_detected() {
        for reading in [running(NOW, FAST), starting(SLOW, NOW)] {
            assert_eq!(model::codec::decode(&model::codec::encode(&reading)), Ok(reading));
        }
        let record = Record { time: NOW, system: FAST };
        let mut bytes = record.encode();
        assert_eq!(Record::decode(&bytes), Some(record));
        bytes[4] ^= 1;
        assert_eq!(Record::decode(&bytes), None);
    }

    #[test]
    fn readings_match_golden() {
        let samples =
            [None, Some(SLOW)].map(|saved_time| Reading { time: NOW, system: FAST, saved_time });
        golden::assert_values("clock-readings", &samples, model::codec::encode, |bytes| {
            model::codec::decode(&bytes).unwrap()
        });
    }
}
