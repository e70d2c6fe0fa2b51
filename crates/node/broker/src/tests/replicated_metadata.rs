//! Tests of applying Raft log entries and snapshots to the metadata store.

use bytes::Bytes;
use cluster::metadata_store::ApplyResult;
use cluster::proposal::Proposal;
use metadata::command::{Command, PutNode};
use metadata::objects::node::NodeRole;
use metadata::objects::vhost::Vhost;
use model::id::{NodeId, Seq};
use model::sequencing::NodeBoot;
use raft::api::CommittedEntry;

use super::fixture::Fixture;

const SENDER: NodeBoot = NodeBoot { node: NodeId(7), boot: 1 };

fn entry(index: u64, sender: NodeBoot, first_seq: u64, commands: &[Command]) -> CommittedEntry {
    let commands = commands.iter().map(Command::encode).collect();
    let payload = Proposal { sender, first_seq, commands }.encode();
    CommittedEntry { index, term: 1, position: Seq(index), payload }
}

fn vhost(name: &str) -> Command {
    Command::PutVhost(Vhost::named(name))
}

/// Applies an entry and returns a short description of each result.
fn apply(fixture: &Fixture, entry: CommittedEntry) -> Vec<String> {
    let (results, _) =
        fixture.running.node.metadata_store.apply_committed(&[entry]).expect("the entry decodes");
    results
        .into_iter()
        .map(|result| match result {
            ApplyResult::Applied { seq, result, .. } => match *result {
                Ok(outcome) if outcome.created => format!("{seq} created"),
                Ok(_) => format!("{seq} done"),
                Err(refusal) => format!("{seq} {}", refusal.code),
            },
            ApplyResult::Gap { seq, .. } => format!("missing {seq}"),
        })
        .collect()
}

#[tokio::test]
async fn commands_apply_exactly_once_and_in_order() {
    let fixture = Fixture::start().await;
    assert_eq!(
        apply(&fixture, entry(1, SENDER, 1, &[vhost("a"), vhost("b")])),
        ["1 created", "2 created"]
    );
    // After a leader change, command 2 is resent together with command 3.
    assert_eq!(apply(&fixture, entry(2, SENDER, 2, &[vhost("b"), vhost("c")])), ["3 created"]);
    assert_eq!(apply(&fixture, entry(3, SENDER, 6, &[vhost("f")])), ["missing 4"]);
    let delete_missing = Command::DeleteVhost { name: "none".into() };
    assert_eq!(
        apply(&fixture, entry(4, SENDER, 4, &[delete_missing])),
        ["4 404"],
        "a refusal consumes its number"
    );
    // An empty command stands for a proposal that was abandoned before it was sent.
    let payload = Proposal { sender: SENDER, first_seq: 5, commands: vec![Bytes::new()] }.encode();
    let abandoned = CommittedEntry { payload, ..entry(5, SENDER, 5, &[]) };
    assert_eq!(apply(&fixture, abandoned), ["5 done"]);
    // Each boot has its own sequence numbers.
    let next_boot = NodeBoot { boot: 2, ..SENDER };
    let put = Command::PutNode(PutNode {
        boot_nonces: Vec::new(),
        boot_ends: Vec::new(),
        id: 7,
        name: "seven".into(),
        address: String::new(),
        role: NodeRole::Full,
        boot: 2,
        zone: None,
        max_version: Some(model::version::LATEST),
    });
    assert_eq!(apply(&fixture, entry(6, next_boot, 1, &[put])), ["1 created"]);
    let state = fixture.running.node.router.state();
    assert!(["a", "b", "c"].iter().all(|name| state.vhost(name).is_some()));
    assert!(state.vhost("f").is_none());
}

#[tokio::test]
async fn snapshot_restores_state_and_dedup_table() {
    let (source, target) = (Fixture::start().await, Fixture::start().await);
    apply(&source, entry(1, SENDER, 1, &[vhost("a"), vhost("b")]));
    let snapshot = source.running.node.metadata_store.snapshot()();
    let dedup = target
        .running
        .node
        .metadata_store
        .install_snapshot(1, snapshot.clone())
        .expect("valid snapshot");
    assert_eq!(dedup.last_applied(SENDER), 2);
    assert_eq!(target.running.node.metadata_store.snapshot()(), snapshot);
    // Deduplication continues from the snapshot.
    assert_eq!(apply(&target, entry(2, SENDER, 2, &[vhost("b"), vhost("c")])), ["3 created"]);
    for length in [0, 1, 20, snapshot.len() - 1] {
        let truncated = snapshot.slice(..length);
        assert!(
            target.running.node.metadata_store.install_snapshot(3, truncated).is_err(),
            "{length}"
        );
    }
}

#[tokio::test]
async fn a_change_is_awaited_at_its_own_index_whatever_follows_in_its_batch() {
    let fixture = Fixture::start().await;
    let node = &fixture.running.node;
    let batch = [entry(100, SENDER, 1, &[vhost("a")]), entry(101, SENDER, 2, &[])];
    node.metadata_store.apply_committed(&batch).unwrap();
    assert_eq!(node.cluster.read_lease().last_change().index, 100);
}

#[tokio::test]
async fn entry_with_unknown_version_is_an_error() {
    let fixture = Fixture::start().await;
    let newer = CommittedEntry { payload: Bytes::from_static(&[9, 9]), ..entry(1, SENDER, 1, &[]) };
    let error =
        fixture.running.node.metadata_store.apply_committed(&[newer]).expect_err("unknown version");
    assert!(error.to_string().contains("entry 1"), "{error}");
}

#[tokio::test]
async fn malformed_commands_and_entries_of_a_known_version_are_rejected() {
    let fixture = Fixture::start().await;
    let commands = vec![vec![model::version::LATEST, b'{'].into(), vhost("a").encode()];
    let payload = Proposal { sender: SENDER, first_seq: 1, commands }.encode();
    let truncated = CommittedEntry { payload: payload.slice(..27), ..entry(1, SENDER, 1, &[]) };
    assert!(apply(&fixture, truncated).is_empty());
    assert!(apply(&fixture, entry(2, SENDER, u64::MAX, &[vhost("b")])).is_empty());
    let intact = CommittedEntry { payload, ..entry(3, SENDER, 1, &[]) };
    assert_eq!(apply(&fixture, intact), ["1 406", "2 created"]);

    let commands = vec![vec![model::version::LATEST + 1].into()];
    let payload = Proposal { sender: SENDER, first_seq: 3, commands }.encode();
    let newer = CommittedEntry { payload, ..entry(4, SENDER, 3, &[]) };
    assert!(fixture.running.node.metadata_store.apply_committed(&[newer]).is_err());
}
