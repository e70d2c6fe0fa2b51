//! A group on the real journal, with a simulated disk that loses unsynced writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use journal::disk::Disk;
use journal::journal::Journal;
use journal::sim::SimDisk;
use model::id::{NodeId, Seq};

use crate::api::{Role, StateMachine};
use crate::group::GroupId;
use crate::host::{FailureDetection, Host, Options};
use crate::recovered::RecoveredLog;
use crate::tests::support::{DisconnectedTransport, Recorded, Recorder};
use crate::watermark::Watermark;

const GROUP: GroupId = GroupId(33);
const LOCAL: NodeId = NodeId(5);

struct SingleNode {
    host: Host,
    recorder: Arc<Recorder>,
}

/// Boots a node with one single-member group and waits until it leads.
async fn boot(disk: &SimDisk) -> SingleNode {
    let watermark = Arc::new(Watermark::default());
    let options = journal::options::Options {
        segment_bytes: 1 << 20,
        ..journal::options::Options::new("/journal")
    };
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let (journal, recovery) = Journal::open(options, disk, Arc::clone(&watermark) as _).unwrap();
    let mut logs: BTreeMap<_, RecoveredLog> = BTreeMap::new();
    for info in recovery.keyspaces() {
        logs.insert(info.keyspace, RecoveredLog::new(info.highest_seq));
    }
    let add_record = |keyspace, seq, header: &[u8], bytes| {
        logs.get_mut(&keyspace).unwrap().add_record(seq, header, bytes);
    };
    recovery.for_each(add_record).unwrap();
    let recovered = logs.remove(&GROUP.keyspace()).unwrap_or_else(|| RecoveredLog::new(Seq(0)));
    let options = Options {
        snapshot_entries: 200,
        retain_entries: 10,
        entry_cache_bytes: 0,
        ..Options::new(LOCAL)
    };
    let host = Host::new(options, Arc::new(journal), watermark, Arc::new(DisconnectedTransport));
    let recorder = Recorder::new();
    let shared: Arc<dyn StateMachine> = Arc::clone(&recorder) as _;
    host.start(GROUP, FailureDetection::Supervised, shared, recovered).await.unwrap();
    host.initialise(GROUP, &[LOCAL]).await.unwrap();
    let is_leader = |recorded: &Recorded| matches!(recorded.role, Some(Role::Leader { .. }));
    recorder.wait_until("leadership", is_leader).await;
    SingleNode { host, recorder }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applied_entries_survive_crashes() {
    let disk = SimDisk::new(11);
    let mut applied: Vec<(u64, Bytes)> = Vec::new();
    for boot_number in 0..12_u64 {
        let node = boot(&disk).await;
        let recorded = node.recorder.recorded.borrow().clone();
        assert!(recorded.entries.len() >= applied.len(), "boot {boot_number}");
        assert_eq!(recorded.entries[..applied.len()], applied[..], "boot {boot_number}");
        for number in 0..250_u64 {
            let length =
                usize::try_from(8 + (boot_number * 7919 + number * 104_729) % 3000).unwrap();
            let mut payload = vec![u8::try_from(number).unwrap(); length];
            payload[..8].copy_from_slice(&(boot_number * 1000 + number).to_le_bytes());
            node.host.propose(GROUP, Bytes::from(payload)).unwrap();
        }
        let target = applied.len() + 120;
        node.recorder
            .wait_until("half of the entries", |recorded| recorded.entries.len() >= target)
            .await;
        // Everything applied so far must survive; later entries may.
        applied.clone_from(&node.recorder.recorded.borrow().entries);
        disk.crash();
        node.host.stop(GROUP).await;
    }
    let node = boot(&disk).await;
    let recorded = node.recorder.recorded.borrow().clone();
    assert_eq!(recorded.entries[..applied.len()], applied[..]);
    assert!(recorded.installs > 0, "expected recovery from a snapshot");
}
