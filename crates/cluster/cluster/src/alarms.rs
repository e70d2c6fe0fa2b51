//! Propagates resource alarms to peers. An alarm on one node blocks publishers on all nodes,
//! because their messages may be stored on the affected node.
//!
//! ```text
//!  alarms  = flags u8 (1 = memory, 2 = disk, 4 = full journal)
//!  storage = map from virtual host to bytes
//! ```

use std::sync::Arc;

use bytes::Bytes;
use model::id::NodeId;

use crate::storage_alarms::BytesByVhost;
use crate::{Cluster, channel};

const MEMORY_FLAG: u8 = 1;
const DISK_FLAG: u8 = 2;
const JOURNAL_FULL_FLAG: u8 = 4;

/// The state of the memory and disk alarms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Alarms {
    /// Resident memory reached its limit.
    pub memory: bool,
    /// The data directory's file system is nearly full.
    pub disk: bool,
    /// The node's journal cannot grow. Implies `disk`.
    pub journal_full: bool,
}

impl Alarms {
    /// Returns whether any alarm is raised, which blocks publishers.
    pub fn any(self) -> bool {
        self.memory || self.disk
    }

    /// Returns the reason to send in `connection.blocked`, or `None` if no alarm is raised.
    pub fn reason(self) -> Option<&'static str> {
        match (self.memory, self.disk) {
            (false, false) => None,
            (true, false) => Some("low on memory"),
            (false, true) => Some("low on disk"),
            (true, true) => Some("low on memory & disk"),
        }
    }
}

impl Cluster {
    /// Reports every change of the local alarms to all peers and to the Raft host. Runs until shutdown.
    pub async fn broadcast_alarms(self: Arc<Self>) {
        let mut local_alarms = self.alarms.subscribe_local();
        loop {
            local_alarms.mark_unchanged();
            self.report_space();
            for peer in self.connected_peers() {
                self.send_alarms(peer.id);
            }
            if local_alarms.changed().await.is_err() {
                return;
            }
        }
    }

    /// Tells the Raft host where disk space is short.
    pub(super) fn report_space(&self) {
        let _guard = self.alarm_send_lock.lock();
        self.host.set_space_short(self.alarms.local_alarms().disk, self.alarms.combined().disk);
    }

    pub(super) fn send_alarms(&self, to: NodeId) {
        // Read and send under one lock so that the last message carries the latest state.
        let _guard = self.alarm_send_lock.lock();
        // A disconnected peer receives the state when it reconnects.
        self.transport.send_in_flow(to, channel::ALARMS, 0, encode(self.alarms.local_alarms()));
    }

    /// Reports the size of the queues that this node serves. Call it periodically while `limits` is not
    /// empty, because a peer that connects later gets only the next report.
    pub fn report_storage(&self, limits: BytesByVhost, used: BytesByVhost) {
        let message = model::codec::encode(&used);
        self.alarms.set_local_storage(limits, used);
        for peer in self.connected_peers() {
            self.transport.send_in_flow(peer.id, channel::STORAGE, 0, message.clone());
        }
    }

    pub(super) fn on_storage(&self, from: NodeId, mut message: Bytes) {
        match model::codec::take(&mut message) {
            Ok(used) => self.alarms.set_remote_storage(from, used),
            Err(error) => {
                tracing::warn!(node = %self.peer_name(from), %error, "failed to decode storage report from peer");
            }
        }
    }

    pub(super) fn on_alarms(&self, from: NodeId, message: &[u8]) {
        let Some(alarms) = decode(message) else {
            return tracing::warn!(
                node = %self.peer_name(from),
                "failed to decode alarm message from peer"
            );
        };
        self.alarms.set_remote(from, Some(alarms));
        self.report_space();
    }
}

fn encode(alarms: Alarms) -> Bytes {
    let memory = if alarms.memory { MEMORY_FLAG } else { 0 };
    let disk = if alarms.disk { DISK_FLAG } else { 0 };
    let journal_full = if alarms.journal_full { JOURNAL_FULL_FLAG } else { 0 };
    Bytes::copy_from_slice(&[memory | disk | journal_full])
}

/// Ignores the flags and fields of later releases, so that the known alarms still take effect.
fn decode(message: &[u8]) -> Option<Alarms> {
    let flags = *message.first()?;
    let [memory, disk, journal_full] =
        [MEMORY_FLAG, DISK_FLAG, JOURNAL_FULL_FLAG].map(|flag| flags & flag != 0);
    Some(Alarms { memory, disk, journal_full })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn unknown_flags_and_fields_are_ignored() {
        for flags in 0..=u8::MAX {
            assert_eq!(*encode(decode(&[flags, 9]).unwrap()), [flags & 7]);
        }
        assert_eq!(decode(&[]), None);
    }

    #[test]
    fn alarms_match_golden() {
        let samples =
            [true, false].map(|memory| Alarms { memory, disk: !memory, journal_full: false });
        golden::assert_values(
            "alarms",
            &samples,
            |alarms| encode(*alarms),
            |bytes| decode(&bytes).unwrap(),
        );
    }
}
