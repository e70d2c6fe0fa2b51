//! Snapshot transfer while bodies are concurrently relocated or settled.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use journal::op::{Payload, PutClass};
use model::codec;
use model::id::{NodeId, Seq};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::api::{
    BodyRecords, BoxedFuture, CommittedEntry, EntryBodies, NotConnected, RequestError, Role,
    StateMachine, Transport,
};
use crate::cache_budget::EntryCacheBudget;
use crate::group::{GroupAddress, GroupId};
use crate::group_log::{GroupLog, SharedStorage};
use crate::records::GroupRecords;
use crate::recovered::RecoveredLog;
use crate::rpc::Request;
use crate::snapshot::SnapshotPayload;
use crate::snapshot_transfer::{Chunk, SendError, SnapshotSender};
use crate::state_machine_handle::StateMachineHandle;
use crate::supervisor::ballot::Ballot;
use crate::tests::support::{LIMITS, MemoryJournal, node};
use crate::types::{Snapshot, SnapshotMeta, log_id, vote};

const GROUP: GroupId = GroupId(40);

/// Returns the next list of body locations on each export, repeating the last list.
struct RelocatingStateMachine(Mutex<Vec<Vec<(u64, Seq)>>>);

impl StateMachine for RelocatingStateMachine {
    fn display_name(&self) -> String {
        "relocating".to_owned()
    }

    fn on_open(&self, _: GroupRecords) {}
    fn apply(&self, _: Vec<CommittedEntry>) {}
    fn on_role_change(&self, _: Role) {}
    fn snapshot(&self, _: oneshot::Sender<Bytes>) {}
    fn install_snapshot(&self, _: u64, _: Bytes, _: BodyRecords, _: oneshot::Sender<()>) {}

    fn export_bodies(&self, indexes: Range<u64>) -> Option<EntryBodies> {
        let mut locations = self.0.lock();
        let records = if locations.len() > 1 { locations.remove(0) } else { locations[0].clone() };
        indexes.contains(&1).then_some(EntryBodies { index: 1, records })
    }

    fn on_purged(&self, _: u64) {}
    fn on_membership_change(&self, _: Vec<NodeId>, _: Vec<NodeId>) {}
    fn on_failure(&self, _: String) {}
}

/// Accepts every chunk and records the bodies.
#[derive(Default)]
struct RecordingTransport(Mutex<Vec<(u64, Bytes)>>);

impl Transport for RecordingTransport {
    fn send(&self, _: NodeId, _: Bytes) -> Result<(), NotConnected> {
        Ok(())
    }

    fn request(
        &self,
        _: NodeId,
        payload: Bytes,
        _: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        let Ok(Request::SnapshotChunk { chunk, .. }) = Request::decode(payload) else {
            panic!("expected a snapshot chunk");
        };
        let mut response = codec::encode(&None::<crate::types::LogId>);
        match chunk {
            Chunk::State(_) => {}
            Chunk::Bodies(bodies) => {
                self.0.lock().extend(bodies.into_iter().map(|body| (body.key, body.part)));
            }
            Chunk::End(vote, _) => response = codec::encode(&vote),
        }
        Box::pin(std::future::ready(Ok(response)))
    }
}

/// Sends a snapshot and returns the result and the received bodies. Only records 1 and 2 exist.
/// Without `locations`, the state machine has stopped.
async fn send_snapshot(
    locations: Vec<Vec<(u64, Seq)>>,
) -> (Result<(), SendError>, Vec<(u64, Bytes)>) {
    let log = MemoryJournal::new();
    let budget = Arc::new(EntryCacheBudget::new(0));
    let storage = SharedStorage {
        log: Arc::clone(&log) as _,
        watermark: log.watermark(),
        budget,
        limits: LIMITS,
    };
    let is_stopped = locations.is_empty();
    let machine = Arc::new(RelocatingStateMachine(Mutex::new(locations)));
    let state_machine =
        Arc::new(StateMachineHandle::new(node(1), machine, 0, Ballot::new(GROUP, Arc::default())));
    if is_stopped {
        state_machine.close();
    }
    let recovered = RecoveredLog::new(Seq(0));
    let log = Arc::new(GroupLog::new(
        GROUP.keyspace(),
        PutClass::Log,
        storage,
        Arc::clone(&state_machine),
        recovered,
    ));
    let record = |key: u64| (key, Payload::Bytes(Bytes::from(format!("body {key}"))));
    log.store_bodies(PutClass::Reserved, vec![record(1), record(2)]);
    let transport = Arc::new(RecordingTransport::default());
    let sender = SnapshotSender {
        address: GroupAddress::new(GROUP),
        transport: Arc::clone(&transport) as _,
        log,
        state_machine,
    };
    let payload = SnapshotPayload::Local { state: Bytes::from("state") };
    let meta = SnapshotMeta { last_log_id: Some(log_id(1, 1)), ..SnapshotMeta::default() };
    let snapshot = Snapshot { meta, snapshot: payload };
    let result = sender.send(node(2), vote(1, 1, true), snapshot).await.map(drop);
    let received = transport.0.lock().clone();
    (result, received)
}

#[tokio::test]
async fn relocated_body_is_sent_from_new_location() {
    let (result, received) = send_snapshot(vec![
        // The second body's record was released after the body was relocated.
        vec![(1, Seq(1)), (2, Seq(9))],
        vec![(1, Seq(1)), (3, Seq(2))],
    ])
    .await;
    result.unwrap();
    assert_eq!(received, [(1, Bytes::from("body 1")), (3, Bytes::from("body 2"))]);
}

#[tokio::test]
async fn settled_body_is_skipped() {
    let (result, received) =
        send_snapshot(vec![vec![(1, Seq(1)), (2, Seq(9))], vec![(1, Seq(1))]]).await;
    result.unwrap();
    assert_eq!(received.len(), 1);
}

#[tokio::test]
async fn unreadable_body_fails_transfer() {
    let (result, _) = send_snapshot(vec![vec![(1, Seq(1)), (2, Seq(9))]]).await;
    assert!(matches!(result, Err(SendError::Disk(_))));
}

#[tokio::test]
async fn stopped_state_machine_fails_transfer() {
    let (result, _) = send_snapshot(Vec::new()).await;
    assert!(matches!(result, Err(SendError::Stopped)));
}
