//! Decides which member a node asks for the chunks that its consumers need.
//!
//! Members hold only committed messages, so any of them can serve any offset that it has. The order
//! of preference is the local member if it has the offset, the leader, and then the others. All
//! consumers that have reached the end of the stream share one request, which the member answers
//! when the next message arrives.

use std::collections::{BTreeMap, BTreeSet};

use model::id::NodeId;
use model::time::{Millis, Timestamp};

use crate::protocol::Chunk;

/// A request is repeated after this time.
pub const READ_TIMEOUT: Millis = Millis(10_000);
/// The pause after all members have failed to serve a request.
const RETRY_DELAY: Millis = Millis(250);
/// Bounds the chunks in transit to one node.
const MAX_CONCURRENT_READS: usize = 8;

/// The members of the stream, as this node sees them.
#[derive(Debug)]
pub struct Sources {
    pub local: NodeId,
    /// The offset after the last message of the local member; 0 if there is none.
    pub local_end: u64,
    pub leader: Option<NodeId>,
    /// The members that are connected, including the local one.
    pub connected: Vec<NodeId>,
}

#[derive(Debug, Default)]
struct Read {
    /// The node whose response is awaited.
    source: Option<NodeId>,
    /// When the next request is due.
    due_at: Timestamp,
    /// The nodes that have failed in the current round.
    failed: BTreeSet<NodeId>,
    /// For each node with a damaged copy, the offset at which the damage ends.
    damaged: BTreeMap<NodeId, u64>,
}

/// The outstanding reads of one stream on one node.
#[derive(Debug, Default)]
pub struct ReadScheduler {
    reads: BTreeMap<u64, Read>,
    end: u64,
}

impl ReadScheduler {
    /// The stream is known to have reached this offset.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the requests to send, as node and offset. `wanted` lists the offsets that readers
    /// are waiting for, longest wait first.
    pub fn poll(
        &mut self,
        now: Timestamp,
        wanted: &[u64],
        sources: &Sources,
    ) -> Vec<(NodeId, u64)> {
        self.end = self.end.max(sources.local_end);
        // No message can exist at a higher offset before one exists at the lowest.
        let tail = wanted.iter().copied().filter(|offset| *offset >= self.end).min();
        let mut selected = BTreeSet::new();
        for offset in wanted.iter().filter(|offset| **offset < self.end) {
            if selected.len() < MAX_CONCURRENT_READS {
                selected.insert(*offset);
            }
        }
        selected.extend(tail);
        self.reads.retain(|offset, _| selected.contains(offset));
        let mut requests = Vec::new();
        for offset in selected {
            let read = self.reads.entry(offset).or_default();
            if read.due_at > now {
                continue;
            }
            // At the end of an idle stream, no response is expected. Only the leader is known to be
            // at the end, though: another member may be behind or lost.
            let has_failed = |node: &NodeId| offset < self.end || Some(*node) != sources.leader;
            read.failed.extend(read.source.filter(has_failed));
            let local = (offset < sources.local_end).then_some(sources.local);
            let mut candidates =
                local.iter().chain(&sources.leader).chain(&sources.connected).copied();
            read.source = candidates.find(|node| !read.failed.contains(node));
            if let Some(node) = read.source {
                read.due_at = now + READ_TIMEOUT;
                requests.push((node, offset));
            } else {
                read.failed.clear();
                read.due_at = now + RETRY_DELAY;
            }
        }
        requests
    }

    /// When [`Self::poll`] must be called next.
    pub fn deadline(&self) -> Option<Timestamp> {
        self.reads.values().map(|read| read.due_at).min()
    }

    pub fn on_chunk(&mut self, chunk: &Chunk) {
        self.reads.remove(&chunk.offset);
        self.end = self.end.max(chunk.end);
    }

    /// Makes the next poll ask another node for `offset`.
    pub fn on_failure(&mut self, from: NodeId, offset: u64) {
        if let Some(read) = self.reads.get_mut(&offset)
            && read.source.take_if(|source| *source == from).is_some()
        {
            read.failed.insert(from);
            read.due_at = Timestamp(0);
        }
    }

    /// Records that the copy of `offset..next` on `from` is damaged. Once all `members` have
    /// reported damage, returns the end of the messages that are lost on all of them.
    pub fn on_damage(
        &mut self,
        from: NodeId,
        offset: u64,
        next: u64,
        members: impl Iterator<Item = NodeId>,
    ) -> Option<u64> {
        self.on_failure(from, offset);
        let read = self.reads.get_mut(&offset)?;
        read.damaged.insert(from, next);
        let ends: Option<Vec<u64>> = members.map(|node| read.damaged.get(&node).copied()).collect();
        ends?.into_iter().min()
    }

    /// Makes the next poll repeat all requests, after a change of the leader or of the links.
    pub fn restart(&mut self) {
        self.reads.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const LEADER: NodeId = NodeId(3);
    const MEMBERS: [NodeId; 3] = [LOCAL, OTHER, LEADER];

    fn poll(reads: &mut ReadScheduler, now: u64, wanted: &[u64]) -> Vec<(NodeId, u64)> {
        let connected = MEMBERS.to_vec();
        let sources = Sources { local: LOCAL, local_end: 100, leader: Some(LEADER), connected };
        reads.poll(Timestamp(now), wanted, &sources)
    }

    #[test]
    fn readers_at_the_end_share_one_request_to_the_leader() {
        let (mut reads, wanted) = (ReadScheduler::default(), [500, 100, 7, 100, 7]);
        assert_eq!(poll(&mut reads, 0, &wanted), [(LOCAL, 7), (LEADER, 100)]);
        assert_eq!(poll(&mut reads, 1, &wanted), []);
        assert_eq!(poll(&mut reads, READ_TIMEOUT.0, &wanted), [(LEADER, 7), (LEADER, 100)]);
    }

    #[test]
    fn silent_follower_does_not_hold_the_request_at_the_end() {
        let mut reads = ReadScheduler::default();
        assert_eq!(poll(&mut reads, 0, &[100]), [(LEADER, 100)]);
        reads.on_failure(LEADER, 100);
        let rounds = (0..4).flat_map(|round| poll(&mut reads, round * READ_TIMEOUT.0, &[100]));
        assert_eq!(rounds.map(|(node, _)| node).collect::<Vec<_>>(), [LOCAL, OTHER, LEADER]);
    }

    #[test]
    fn longest_waiting_readers_are_served_first() {
        let (mut reads, wanted) = (ReadScheduler::default(), (0..20).rev().collect::<Vec<_>>());
        let requests = poll(&mut reads, 0, &wanted);
        assert_eq!(requests, (12..20).map(|offset| (LOCAL, offset)).collect::<Vec<_>>());
        assert_eq!(poll(&mut reads, 0, &wanted[1..]), [(LOCAL, 11)]);
    }

    #[test]
    fn messages_are_lost_only_if_damaged_on_every_member() {
        let mut reads = ReadScheduler::default();
        for (node, next) in [(LOCAL, 20), (LEADER, 9)] {
            assert_eq!(poll(&mut reads, 0, &[7]), [(node, 7)]);
            assert_eq!(reads.on_damage(node, 7, next, MEMBERS.into_iter()), None);
        }
        assert_eq!(poll(&mut reads, 0, &[7]), [(OTHER, 7)]);
        reads.on_failure(OTHER, 7);
        assert_eq!(poll(&mut reads, 0, &[7]), []);
        assert_eq!(poll(&mut reads, RETRY_DELAY.0, &[7]), [(LOCAL, 7)]);
        assert_eq!(reads.on_damage(OTHER, 7, 30, MEMBERS.into_iter()), Some(9));
    }
}
