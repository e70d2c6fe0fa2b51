use journal::position::Position;
use journal::sim::SimDisk;
use metadata::command::{Command, PutNode};
use metadata::objects::node::NodeRole;

use super::*;
use crate::admission::{HandshakeInfo, MAX_LISTED_NODES};
use crate::golden;

pub(crate) fn position(uid: u64, generation: u64, bytes: u32) -> JournalPosition {
    JournalPosition { uid, position: Position { generation, bytes } }
}

/// A report of node 1, whose boot number equals the nonce.
pub(crate) fn report(boot_nonce: u64, number: u64, position: JournalPosition) -> SyncReport {
    let syncs = codec::decode(&codec::encode(&vec![(number, position)])).unwrap();
    let source = NodeBoot { node: NodeId(1), boot: boot_nonce };
    SyncReport { source, boot_nonce, syncs, last_sent: number }
}

/// Three nodes, of which node 1 has registered `nonces`. Their last two digits are the boot number.
/// Every boot has ended at `position(1, 1, 8)`.
pub(crate) fn state_with_boots(nonces: &[u64]) -> State {
    let mut state = State::new();
    let boots = (1..=nonces.len()).map(|count| (1, &nonces[..count]));
    for (id, nonces) in boots.chain([(2, &[201][..]), (3, &[301])]) {
        let put = PutNode {
            id,
            name: id.to_string().into(),
            address: String::new(),
            role: NodeRole::Full,
            boot: nonces.last().unwrap() % 100,
            boot_nonces: nonces.to_vec(),
            boot_ends: nonces.iter().map(|nonce| (*nonce, vec![position(1, 1, 8)])).collect(),
            zone: None,
            max_version: None,
        };
        state.apply(Command::PutNode(put)).unwrap();
    }
    state
}

fn detector(boot_nonce: u64, history: BootHistory) -> RollbackDetector {
    RollbackDetector {
        directory: PathBuf::new(),
        local: NodeBoot { node: NodeId(boot_nonce), boot: 1 },
        boot_nonce,
        history,
        was_formed: true,
        sync_tracker: SyncTracker::default(),
        sent: Mutex::default(),
        reports: Mutex::default(),
        reports_changed: Notify::new(),
        is_detected: AtomicBool::new(false),
    }
}

#[test]
fn a_resynchronising_peer_reveals_a_journal_that_was_not_synced_last() {
    let [node, peer] = [7, 70].map(|nonce| detector(nonce, BootHistory::default()));
    let mut last_sent = 0;
    for synced in [position(1, 1, 16), position(2, 1, 8), position(2, 1, 16)] {
        node.sync_tracker.on_sync(synced);
        let report = node.next_report(NodeId(2), &mut last_sent).unwrap();
        peer.on_report(codec::decode(&report).unwrap(), &State::new());
        assert_eq!(node.next_report(NodeId(2), &mut last_sent), None);
    }
    let reports = peer.peer_reports(&State::new());
    assert!(!node.detect(NodeId(2), &reports));
    let reverted = detector(8, BootHistory(vec![(7, vec![position(1, 1, 8)])]));
    assert!(reverted.detect(NodeId(2), &reports));
}

#[test]
fn the_largest_reports_fit_in_a_handshake() {
    let (mut reports, state) = (PeerReports::default(), State::new());
    for nonce in u64::MAX - 99..=u64::MAX {
        for uid in u64::MAX - 99..=u64::MAX {
            let report = report(nonce, uid, position(uid, u64::MAX, u32::MAX));
            let source = NodeBoot { node: NodeId(nonce), boot: u64::MAX };
            reports.insert(SyncReport { source, ..report }, &state);
        }
    }
    let boot = NodeBoot { node: NodeId(u64::MAX), boot: u64::MAX };
    let info = HandshakeInfo {
        boot_nonces: vec![u64::MAX; 512],
        cluster_id: Some(u64::MAX),
        sync_reports: reports.0,
        registered_boots: vec![(boot, u64::MAX); MAX_LISTED_NODES],
        ..HandshakeInfo::default()
    };
    assert!(info.encode().len() < peer::identity::MAX_HANDSHAKE_INFO_BYTES);
}

#[test]
fn a_relayed_report_reveals_a_reverted_node_but_not_a_running_one() {
    let [node, peer] = [7, 70].map(|nonce| detector(nonce, BootHistory::default()));
    peer.on_relayed_report(&report(7, 2, position(1, 1, 16)), &State::new());
    let reports = peer.peer_reports(&State::new());
    assert!(!node.detect(NodeId(2), &reports));
    assert!(
        detector(8, BootHistory(vec![(7, vec![position(1, 1, 8)])])).detect(NodeId(2), &reports)
    );
}

#[test]
fn only_a_later_position_of_the_same_boot_and_journal_reveals_a_rollback() {
    let history = BootHistory(vec![(7, vec![position(1, 9, 8), position(2, 5, 80)])]);
    for (boot_nonce, reported, expected) in [
        (7, position(2, 5, 88), true),
        (7, position(2, 6, 8), true),
        (7, position(2, 5, 80), false),
        (7, position(2, 4, 88), false),
        (7, position(3, 6, 8), false),
        (8, position(2, 6, 8), false),
    ] {
        let report = report(boot_nonce, 1, reported);
        assert_eq!(history.is_behind(&report), expected, "{report:?}");
    }
}

#[test]
fn boots_without_the_cluster_do_not_hide_a_rollback() {
    let mut history = BootHistory::default();
    history.insert(7, vec![position(1, 1, 8)], 7);
    for boot_nonce in 7..100 {
        history.insert(boot_nonce, vec![position(1, boot_nonce, 8)], 7);
    }
    assert_eq!(history.0.len(), MAX_BOOTS);
    assert!(history.is_behind(&report(7, 1, position(1, 1, 16))));
}

#[test]
fn a_full_disk_and_a_damaged_file_do_not_hide_a_rollback() {
    for damaged in HISTORY_FILES {
        let (disk, directory) = (SimDisk::new(0), Path::new("/data"));
        disk.create_dir(directory).unwrap();
        BootHistory::default().record(&disk, directory, None, Vec::new()).unwrap();
        disk.set_capacity(disk.used_bytes());
        let mut identity = NodeIdentity::generate();
        for nonce in 7..12 {
            identity.boot_nonces.push(nonce);
            let positions = vec![position(u64::MAX, nonce, 8); 1000];
            let history = BootHistory::load(&disk, directory, Some(&identity)).unwrap();
            let history = history.record(&disk, directory, Some(&identity), positions);
            assert!(history.unwrap().is_behind(&report(7, 1, position(u64::MAX, 7, 16))));
            disk.crash();
            let file = disk.open(&directory.join(damaged), Access::Write).unwrap();
            file.write_at(b"damage", 0).unwrap();
        }
    }
}

#[test]
fn a_lost_or_outdated_history_matters_only_after_a_boot_without_the_cluster() {
    let (outdated, directory) = (SimDisk::new(0), Path::new("/data"));
    outdated.create_dir(directory).unwrap();
    BootHistory(vec![(6, Vec::new())]).record(&outdated, directory, None, Vec::new()).unwrap();
    for (registered_index, sole_member, is_needed) in
        [(0, false, true), (1, false, false), (0, true, false)]
    {
        let identity = NodeIdentity {
            boot_nonces: vec![7, 8],
            registered_index,
            sole_member,
            formed: true,
            ..NodeIdentity::generate()
        };
        for disk in [&SimDisk::new(0), &outdated] {
            let history = BootHistory::load(disk, directory, Some(&identity));
            assert_eq!(history.is_none(), is_needed, "{identity:?}");
        }
    }
}

#[test]
fn peers_keep_the_last_reports_of_the_registered_and_the_latest_boots() {
    let (mut reports, state) = (PeerReports::default(), state_with_boots(&[10]));
    for (nonce, syncs) in [(10, 1), (10, 3), (10, 2), (11, 1), (12, 1), (13, 1), (14, 1), (9, 1)] {
        reports.insert(report(nonce, syncs, position(1, 1, 8)), &state);
    }
    let kept: Vec<_> = reports.0.iter().map(|kept| (kept.boot_nonce, kept.syncs.last())).collect();
    assert_eq!(kept, [(10, 3), (12, 1), (13, 1), (14, 1)]);
}

#[test]
fn a_process_that_resumes_from_a_snapshot_refuses_all_peers() {
    let detector = detector(7, BootHistory::default());
    detector.sync_tracker.on_sync(position(1, 1, 8));
    detector.next_report(NodeId(2), &mut 0);
    // It has synced as often as the original before it reconnects.
    detector.sync_tracker.on_sync(position(1, 1, 16));
    assert!(detector.detect(NodeId(2), &[report(7, 2, position(1, 1, 16))]));
    assert!(detector.detect(NodeId(3), &[]));
}

#[test]
fn a_damaged_file_yields_no_other_report() {
    let report = report(7, 1, position(1, 1, 8));
    let bytes = [&encode(&report)[..], b"the rest of a longer version"].concat();
    assert_eq!(decode(&bytes).as_ref(), Some(&report));
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(decode::<SyncReport>(&damaged).is_none_or(|decoded| decoded == report));
    }
}

#[test]
fn reports_match_golden() {
    let samples = [report(7, 6, position(5, 4, 8))];
    golden::assert_values("sync-report", &samples, codec::encode, |bytes| {
        codec::decode(&bytes).unwrap()
    });
}
