use model::sequencing::{DedupTable, SeqCheck};
use tokio::sync::mpsc;

use super::*;

const LOCAL: NodeBoot = NodeBoot { node: NodeId(1), boot: 1 };
const OTHER: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

/// Captures proposals and accepts or rejects them according to `accepts`.
struct FakeTransport {
    sent: mpsc::UnboundedSender<(NodeId, Proposal)>,
    accepts: Mutex<bool>,
}

impl ProposalTransport for FakeTransport {
    fn propose_local(&self, proposal: Bytes) -> bool {
        let proposal = Proposal::decode(proposal).unwrap();
        drop(self.sent.send((LOCAL.node, proposal)));
        *self.accepts.lock()
    }

    async fn forward(&self, leader: NodeId, proposal: Bytes) -> bool {
        let proposal = Proposal::decode(proposal).unwrap();
        drop(self.sent.send((leader, proposal)));
        *self.accepts.lock()
    }
}

struct Fixture {
    proposer: Arc<Proposer>,
    transport: Arc<FakeTransport>,
    sent: mpsc::UnboundedReceiver<(NodeId, Proposal)>,
}

fn fixture() -> Fixture {
    let (sender, sent) = mpsc::unbounded_channel();
    let proposer = Arc::new(Proposer::new(LOCAL));
    let transport = Arc::new(FakeTransport { sent: sender, accepts: Mutex::new(true) });
    proposer.on_members_changed(vec![LOCAL.node, OTHER, THIRD], Vec::new());
    drop(tokio::spawn(Arc::clone(&proposer).run(Arc::clone(&transport))));
    Fixture { proposer, transport, sent }
}

impl Fixture {
    fn submit(&self, command: &'static [u8]) -> tokio::task::JoinHandle<CommandResult> {
        self.submit_within(command, Duration::ZERO)
    }

    fn submit_within(
        &self,
        command: &'static [u8],
        max_wait: Duration,
    ) -> tokio::task::JoinHandle<CommandResult> {
        let (proposer, command) = (Arc::clone(&self.proposer), Bytes::from_static(command));
        tokio::spawn(
            async move { proposer.submit(command, false, proposer.time_out(max_wait)).await },
        )
    }

    async fn next_proposal(&mut self) -> (NodeId, u64, Vec<Bytes>) {
        let (to, proposal) = self.sent.recv().await.expect("proposer task is running");
        (to, proposal.first_seq, proposal.commands)
    }
}

fn created() -> Outcome {
    Outcome { created: true, ..Outcome::default() }
}

#[tokio::test(start_paused = true)]
async fn submit_without_majority_times_out_then_fails_fast() {
    let mut fixture = fixture();
    let started_at = Instant::now();
    let refused = fixture.submit(b"a").await.unwrap().unwrap_err();
    assert_eq!(
        refused.to_string(),
        "INTERNAL_ERROR - metadata: no majority of the cluster is reachable; the change may still \
         take effect"
    );
    assert!(started_at.elapsed() <= MAJORITY_TIMEOUT);
    let started_at = Instant::now();
    assert!(fixture.submit(b"b").await.unwrap().is_err());
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    // The cancelled command is sent as an empty placeholder; that of `submit_detached` is kept.
    fixture.proposer.submit_detached(Bytes::from_static(b"lasting"));
    fixture.proposer.on_up(THIRD);
    fixture.proposer.on_leader_changed(2, Some(THIRD));
    let commands = vec![Bytes::new(), Bytes::from_static(b"lasting")];
    assert_eq!(fixture.next_proposal().await, (THIRD, 1, commands));
}

#[tokio::test(start_paused = true)]
async fn command_waits_until_the_outage_has_lasted_for_its_timeout() {
    let (mut fixture, max_wait) = (fixture(), Duration::from_secs(30));
    let submitted = fixture.submit_within(b"a", max_wait);
    tokio::time::sleep(Duration::from_secs(25)).await;
    fixture.proposer.on_up(OTHER);
    fixture.proposer.on_leader_changed(1, Some(OTHER));
    assert_eq!(fixture.next_proposal().await, (OTHER, 1, vec![Bytes::from_static(b"a")]));
    fixture.proposer.on_command_applied(1, Ok(created()));
    assert!(submitted.await.unwrap().is_ok());

    fixture.proposer.on_down(OTHER);
    let lost_at = Instant::now();
    for (command, error) in [(b"b", timed_out()), (b"c", no_majority())] {
        assert_eq!(fixture.submit_within(command, max_wait).await.unwrap(), Err(error));
        assert_eq!(lost_at.elapsed(), max_wait);
    }
}

#[tokio::test(start_paused = true)]
async fn unapplied_commands_are_resent_to_new_leader() {
    let mut fixture = fixture();
    fixture.proposer.on_up(OTHER);
    fixture.proposer.on_leader_changed(1, Some(OTHER));
    let first = fixture.submit(b"a");
    assert_eq!(fixture.next_proposal().await.1, 1);
    let second = fixture.submit(b"b");
    assert_eq!(fixture.next_proposal().await.1, 2);
    fixture.proposer.on_command_applied(1, Ok(created()));
    assert!(first.await.unwrap().is_ok());
    fixture.proposer.on_leader_changed(2, None);
    *fixture.transport.accepts.lock() = false;
    fixture.proposer.on_leader_changed(3, Some(LOCAL.node));
    // The first attempt is rejected because the local replica is not ready to lead.
    assert_eq!(fixture.next_proposal().await, (LOCAL.node, 2, vec![Bytes::from_static(b"b")]));
    *fixture.transport.accepts.lock() = true;
    assert_eq!(fixture.next_proposal().await, (LOCAL.node, 2, vec![Bytes::from_static(b"b")]));
    fixture.proposer.on_command_applied(2, Err(Refusal::not_found("x")));
    assert_eq!(second.await.unwrap(), Err(Refusal::not_found("x")));
    fixture.proposer.on_gap(2);
    assert_eq!(fixture.proposer.leader(), Some(LOCAL.node));
}

#[tokio::test(start_paused = true)]
async fn command_covered_by_snapshot_has_unknown_outcome() {
    let mut fixture = fixture();
    fixture.proposer.on_up(OTHER);
    fixture.proposer.on_leader_changed(1, Some(OTHER));
    let submitted = fixture.submit(b"a");
    assert_eq!(fixture.next_proposal().await.1, 1);
    let mut dedup = DedupTable::default();
    assert_eq!(dedup.check_and_record(LOCAL, 1), SeqCheck::New);
    fixture.proposer.on_snapshot_installed(dedup.last_applied(LOCAL));
    assert!(submitted.await.unwrap().unwrap_err().text.contains("not known"));
}
