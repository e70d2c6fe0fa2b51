//! Schedules the requests that ask peers for their lost replicas.
//!
//! A node that has just booted may not respond yet, or may not have detected a lost replica yet.
//! Each peer is therefore polled on connect, retried until it responds, and then polled with
//! exponential backoff. Polling never stops because a replica can be lost at any time. One request
//! covers all replicas of a node.

use std::collections::BTreeMap;

use model::id::NodeId;
use model::time::{Millis, Timestamp};

/// Delay after the first successful poll. Doubles with each success, up to `MAX_INTERVAL`.
const INITIAL_INTERVAL: Millis = Millis(1_000);
const RETRY_DELAY: Millis = Millis(2_000);
const MAX_INTERVAL: Millis = Millis(300_000);

/// Node ID and boot number.
type PeerBoot = (NodeId, u64);

/// The poll schedule of all connected peers. Performs no I/O.
#[derive(Debug, Default)]
pub struct LostReplicaPoller {
    peers: BTreeMap<PeerBoot, PollState>,
}

#[derive(Debug)]
struct PollState {
    /// `None` while a request is in flight.
    next_poll: Option<Timestamp>,
    /// Delay to apply after the next successful poll.
    interval: Millis,
}

impl LostReplicaPoller {
    /// Replaces the set of connected peers. New peers are due immediately.
    pub fn set_peers(&mut self, now: Timestamp, boots: &[PeerBoot]) {
        self.peers.retain(|boot, _| boots.contains(boot));
        for boot in boots {
            self.peers
                .entry(*boot)
                .or_insert(PollState { next_poll: Some(now), interval: INITIAL_INTERVAL });
        }
    }

    pub(crate) fn poll_all_now(&mut self, now: Timestamp) {
        for peer in self.peers.values_mut() {
            // Skip peers that have a request in flight.
            peer.next_poll = peer.next_poll.and(Some(now));
        }
    }

    /// Returns the peers that are due. A peer is not returned again before
    /// [`on_poll_finished`](Self::on_poll_finished) is called for it.
    pub fn take_due(&mut self, now: Timestamp) -> Vec<PeerBoot> {
        let due =
            self.peers.iter_mut().filter(|(_, peer)| peer.next_poll.is_some_and(|at| at <= now));
        due.map(|(boot, peer)| {
            peer.next_poll = None;
            *boot
        })
        .collect()
    }

    /// Schedules the next poll of `boot`.
    pub fn on_poll_finished(&mut self, now: Timestamp, boot: PeerBoot, succeeded: bool) {
        let Some(peer) = self.peers.get_mut(&boot) else { return };
        if succeeded {
            peer.next_poll = Some(now + peer.interval);
            peer.interval = Millis(peer.interval.0.saturating_mul(2)).min(MAX_INTERVAL);
        } else {
            peer.next_poll = Some(now + RETRY_DELAY);
        }
    }

    /// Returns when the next poll is due.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.peers.values().filter_map(|peer| peer.next_poll).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerBoot = (NodeId(1), 4);
    const B: PeerBoot = (NodeId(2), 1);

    /// Simulates polling from `from` to `until` and returns the time and target of each poll.
    fn run(
        poller: &mut LostReplicaPoller,
        from: u64,
        until: u64,
        responds: impl Fn(PeerBoot, u64) -> bool,
    ) -> Vec<(u64, PeerBoot)> {
        let (mut polls, mut now) = (Vec::new(), Timestamp(from));
        loop {
            for boot in poller.take_due(now) {
                polls.push((now.0, boot));
                poller.on_poll_finished(now, boot, responds(boot, now.0));
            }
            match poller.deadline() {
                Some(next) if next.0 < until => now = next,
                _ => return polls,
            }
        }
    }

    #[test]
    fn unresponsive_peer_is_retried() {
        let mut poller = LostReplicaPoller::default();
        poller.set_peers(Timestamp(0), &[A, B]);
        let polls = run(&mut poller, 0, 8_500, |boot, now| boot == A || now >= 5_000);
        let poll_times = |peer: PeerBoot| -> Vec<u64> {
            polls.iter().filter(|(_, boot)| *boot == peer).map(|(at, _)| *at).collect()
        };
        assert_eq!(
            poll_times(A),
            [0, 1_000, 3_000, 7_000],
            "a responsive peer is polled with backoff"
        );
        assert_eq!(poll_times(B), [0, 2_000, 4_000, 6_000, 7_000]);
    }

    #[test]
    fn peers_are_polled_periodically_and_on_demand() {
        let mut poller = LostReplicaPoller::default();
        poller.set_peers(Timestamp(0), &[A]);
        let polls = run(&mut poller, 0, 3_600_000, |_, _| true);
        assert!((15..25).contains(&polls.len()), "{} times in an hour", polls.len());
        let longest = polls.windows(2).map(|pair| pair[1].0 - pair[0].0).max();
        assert_eq!(longest, Some(MAX_INTERVAL.0));
        poller.poll_all_now(Timestamp(3_600_001));
        assert_eq!(poller.take_due(Timestamp(3_600_001)), [A]);
        // A request is already in flight.
        poller.poll_all_now(Timestamp(3_600_002));
        assert_eq!((poller.take_due(Timestamp(9_000_000)), poller.deadline()), (vec![], None));
    }

    #[test]
    fn restart_resets_poll_schedule() {
        let mut poller = LostReplicaPoller::default();
        poller.set_peers(Timestamp(0), &[A]);
        assert_eq!(poller.take_due(Timestamp(0)), [A]);
        poller.set_peers(Timestamp(5), &[(A.0, 5), B]);
        assert_eq!(poller.take_due(Timestamp(5)), [(A.0, 5), B]);
        // A late response from the previous boot is ignored.
        poller.on_poll_finished(Timestamp(6), A, true);
        poller.set_peers(Timestamp(7), &[]);
        assert_eq!(poller.deadline(), None);
    }
}
