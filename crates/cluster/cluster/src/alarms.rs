//! Tells the peers about this node's alarms and marked queues, because any node can accept a publish
//! that this one would store.
//!
//! ```text
//!  alarms  = ResourceReport
//!  storage = map from virtual host to bytes
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::DecodeError;
use model::flow::FlowReason;
use model::id::{NodeId, QueueId};
use model::version::V2;
use serde::{Deserialize, Serialize};

use crate::storage_alarms::BytesByVhost;
use crate::{Cluster, channel};

/// The queues that cause a shortage on a node, each with the resource that it is filling.
pub type Marks = BTreeMap<QueueId, FlowReason>;

/// What a node reports about its memory and disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResourceReport {
    pub(crate) alarms: Alarms,
    pub(crate) marks: Marks,
    /// Sent as a further byte, only while it is set and from cluster version 2 on.
    #[serde(skip)]
    pub(crate) is_disk_stalled: bool,
}

impl ResourceReport {
    fn encode(&self, version: u8) -> Bytes {
        if self.is_disk_stalled && version >= V2 {
            model::codec::encode(&(self, true))
        } else {
            model::codec::encode(self)
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let report: Self = model::codec::take(&mut bytes)?;
        Ok(Self { is_disk_stalled: !bytes.is_empty() && model::codec::decode(&bytes)?, ..report })
    }
}

/// The state of the memory and disk alarms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarms {
    /// Resident memory reached its limit.
    pub memory: bool,
    /// The data directory's file system is nearly full.
    pub disk: bool,
    /// The node's journal cannot grow. Implies `disk`.
    pub journal_full: bool,
}

impl Alarms {
    /// Returns whether any alarm is raised.
    pub fn any(self) -> bool {
        self.memory || self.disk
    }

    /// Returns why publishes wait for this node, or `None` if no alarm is raised.
    pub fn reason(self) -> Option<FlowReason> {
        let memory = self.memory.then_some(FlowReason::MemoryAlarm);
        memory.or(self.disk.then_some(FlowReason::DiskAlarm))
    }
}

impl Cluster {
    /// Reports every change of the local alarms and marks to all peers and to the Raft host. Runs until shutdown.
    pub async fn broadcast_alarms(self: Arc<Self>) {
        let mut report = self.alarms.subscribe_local();
        loop {
            report.mark_unchanged();
            self.report_space();
            for peer in self.connected_peers() {
                self.send_alarms(peer.id);
            }
            if report.changed().await.is_err() {
                return;
            }
        }
    }

    /// Tells the Raft host where disk space is short.
    pub fn report_space(&self) {
        let _guard = self.alarm_send_lock.lock();
        self.host.set_space_short(self.alarms.is_disk_short(), self.alarms.combined().disk);
    }

    pub(super) fn send_alarms(&self, to: NodeId) {
        // Read and send under one lock so that the last message carries the latest state.
        let _guard = self.alarm_send_lock.lock();
        let version = self.version();
        let report = self.alarms.holds().local.encode(version);
        // A disconnected peer receives the state when it reconnects.
        self.transport.send_in_flow(to, channel::ALARMS, 0, report);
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

    pub(super) fn on_alarms(&self, from: NodeId, message: Bytes) {
        let Ok(report) = ResourceReport::decode(message) else {
            return tracing::warn!(
                node = %self.peer_name(from),
                "failed to decode alarm message from peer"
            );
        };
        self.alarms.set_remote(from, Some(report));
        self.report_space();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn alarms_match_golden() {
        let samples = [(true, false), (false, false), (false, true)];
        let samples = samples.map(|(memory, is_disk_stalled)| ResourceReport {
            alarms: Alarms { memory, disk: !memory, journal_full: false },
            marks: memory.then_some((QueueId(7), FlowReason::DiskShortage)).into_iter().collect(),
            is_disk_stalled,
        });
        let decode = |bytes| ResourceReport::decode(bytes).unwrap();
        golden::assert_values("alarms", &samples, |it| it.encode(V2), decode);
    }

    #[test]
    fn a_stalled_disk_is_reported_only_once_the_upgrade_is_finalised() {
        let stalled = ResourceReport { is_disk_stalled: true, ..Default::default() };
        assert_eq!(stalled.encode(1), ResourceReport::default().encode(1));
        assert_eq!(ResourceReport::decode(stalled.encode(V2)), Ok(stalled));
    }

    #[test]
    fn storage_report_matches_golden() {
        let used = BytesByVhost::from([("/".into(), 1), ("shop".into(), 70_000)]);
        let report = model::codec::encode(&used);
        golden::assert_bytes("storage-reports", &[("Report", report.clone())]);
        assert_eq!(model::codec::decode::<BytesByVhost>(&report), Ok(used));
    }
}
