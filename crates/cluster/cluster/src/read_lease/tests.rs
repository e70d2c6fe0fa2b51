use model::codec;
use proptest::prelude::*;

use super::*;
use crate::golden;

const NODES: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];

fn table(local_id: NodeId, members: &[NodeId], leader: NodeId) -> Table {
    let mut table = Table::new(local_id, 0, Millis(0));
    table.on_members_changed(members.to_vec(), Millis(0));
    table.on_leader_changed(1, Some(leader), Millis(0));
    table
}

/// The progress of one node's renewal.
#[derive(Debug, Clone)]
enum Round {
    Idle,
    Sent(NodeId, Renewal, Millis),
    Accepted(NodeId, Renewal, Millis, u64),
    Confirmed(NodeId, Renewal, Millis, u64, u64),
    Granted(Renewal, Millis, Grant),
}

/// Three nodes whose steps and messages are delayed arbitrarily.
struct Model {
    tables: [Table; 3],
    rounds: [Round; 3],
    now: Millis,
    committed: u64,
    /// The actual term and leader, which other nodes learn late.
    leader: (u64, NodeId),
    /// The highest index whose request has completed.
    completed: u64,
}

impl Model {
    fn table(&mut self, node: NodeId) -> &mut Table {
        &mut self.tables[usize::try_from(node.0).unwrap()]
    }

    fn apply(&mut self, node: NodeId) {
        let (index, now) = (self.committed, self.now);
        if self.table(node).applied < index {
            self.table(node).on_change(index, now);
            self.table(node).on_applied(node, index);
        }
    }

    fn advance_round(&mut self, node: NodeId, round: Round) -> Option<Round> {
        let now = self.now;
        Some(match round {
            Round::Idle => {
                self.table(node).renewal().map(|(to, sent)| Round::Sent(to, sent, now))?
            }
            Round::Sent(to, sent, at) => {
                Round::Accepted(to, sent, at, self.table(to).accept(node, sent, now)?)
            }
            Round::Accepted(to, sent, at, term) => {
                (self.leader.1 == to).then(|| self.apply(to))?;
                Round::Confirmed(to, sent, at, term, self.committed)
            }
            Round::Confirmed(to, sent, at, term, index) => {
                Round::Granted(sent, at, self.table(to).grant(term, index, now)?)
            }
            Round::Granted(sent, at, grant) => {
                self.table(node).on_grant(&grant, now);
                if self.table(node).applied < grant.read_index {
                    return Some(Round::Granted(sent, at, grant));
                }
                self.table(node).on_caught_up(sent, at, now);
                Round::Idle
            }
        })
    }

    fn step(&mut self, action: u8, index: usize) {
        let (node, now) = (NODES[index], self.now);
        match action {
            0 => self.now = now + Millis([10, 400, 1500][index]),
            1 => self.committed += 1,
            2 | 3 => self.apply(node),
            4 | 5 => {
                if action == 4 {
                    self.leader = (self.leader.0 + 1, node);
                    self.apply(node);
                }
                let (term, leader) = self.leader;
                self.table(node).on_leader_changed(term, Some(leader), now);
            }
            _ => {
                let round = self.rounds[index].clone();
                self.rounds[index] = self.advance_round(node, round).unwrap_or(Round::Idle);
            }
        }
        for table in &self.tables {
            let Change { index, applied_at } = table.last_change;
            if table.is_propagated(index) || self.now >= applied_at + LEASE {
                self.completed = index.max(self.completed);
            }
        }
    }
}

proptest! {
    #[test]
    fn current_nodes_have_every_completed_change(
        steps in prop::collection::vec((0..40_u8, 0..3_usize), 0..600),
    ) {
        let mut model = Model {
            tables: NODES.map(|node| table(node, &NODES, NODES[0])),
            rounds: [Round::Idle, Round::Idle, Round::Idle],
            now: Millis(1),
            committed: 0,
            leader: (1, NODES[0]),
            completed: 0,
        };
        for (action, node) in steps {
            model.step(action, node);
            for table in model.tables.iter().filter(|table| model.now < table.valid_until) {
                prop_assert!(table.applied >= model.completed);
            }
        }
    }
}

#[test]
fn changes_wait_for_a_silent_node_only_until_its_lease_ends() {
    let [leader, _, silent] = NODES;
    let mut table = table(leader, &[leader, silent], leader);
    table.accept(silent, Renewal { applied: 4, wants_lease: true }, Millis(100));
    for (now, is_propagated) in [(Millis(99) + LEASE, false), (Millis(100) + LEASE, true)] {
        table.on_grant(&table.grant(1, 5, now).unwrap(), now);
        assert_eq!(table.is_propagated(5), is_propagated);
    }
}

#[test]
fn node_that_stops_or_lags_gives_up_its_lease() {
    for stops in [true, false] {
        let mut table = table(NODES[1], &NODES, NODES[0]);
        for is_extended in [false, true] {
            let (_, renewal) = table.renewal().unwrap();
            assert_eq!(table.on_caught_up(renewal, Millis(0), Millis(1)), is_extended);
        }
        if stops {
            assert!(table.stop());
        } else {
            let (_, renewal) = table.renewal().unwrap();
            assert!(!table.on_caught_up(renewal, Millis(0), LEASE));
        }
        assert!(!table.renewal().unwrap().1.wants_lease);
        assert_eq!(table.valid_until, Millis(0));
    }
}

#[test]
fn only_member_needs_no_renewals_and_stays_current_when_another_joins() {
    let mut table = table(NODES[0], &NODES[..1], NODES[0]);
    assert!(!table.needs_renewals() && table.valid_until == Millis(u64::MAX));
    table.on_members_changed(NODES[..2].to_vec(), Millis(7));
    assert!(table.needs_renewals() && table.renewal().unwrap().1.wants_lease);
    assert_eq!(table.valid_until, Millis(7) + LEASE);
}

#[test]
fn only_a_voter_among_one_or_two_admits_clients_without_a_lease() {
    for (voters, expected) in [(0, false), (1, true), (2, true), (3, false)] {
        assert_eq!(is_in_every_majority(NODES[0], &NODES[..voters]), expected, "{voters} voters");
    }
    assert!(!is_in_every_majority(NODES[2], &NODES[..2]), "a learner");
}

#[test]
fn changes_wait_for_a_node_that_extends_its_own_lease() {
    let [leader, other, _] = NODES;
    let [mut leading, mut following] = [leader, other].map(|node| table(node, &NODES[..2], leader));
    let now = Millis(60_000);
    following.on_log_checked(now);
    assert!(following.renewal().is_some_and(|(_, renewal)| renewal.wants_lease));
    leading.assume_lease(other, now);
    let grant = leading.grant(1, 7, following.valid_until).unwrap();
    leading.on_grant(&grant, Millis(0));
    assert!(now < following.valid_until && !leading.is_propagated(7));
}

#[test]
fn messages_match_golden() {
    let renewals = [true, false].map(|wants_lease| Renewal { applied: 9, wants_lease });
    golden::assert_values("read-lease-renewals", &renewals, codec::encode, |bytes| {
        codec::decode(&bytes).unwrap()
    });
    let grant = Grant { read_index: 9, members: vec![(NodeId(1), Some(8)), (NodeId(2), None)] };
    golden::assert_values("read-lease-grants", &[grant], codec::encode, |bytes| {
        codec::decode(&bytes).unwrap()
    });
}

#[test]
fn only_access_changes_cast_doubt_on_a_login() {
    let revocation = Command::DeleteUser { name: "u".into() };
    let batch = Command::Atomic(vec![Command::barrier(), revocation.clone()]);
    for (command, expected) in [(revocation, true), (batch, true), (Command::barrier(), false)] {
        let sender = model::sequencing::NodeBoot { node: NODES[0], boot: 1 };
        let commands = vec![Bytes::new(), command.encode()];
        let proposal = Proposal { sender, first_seq: 1, commands }.encode();
        assert_eq!(contains(proposal, &changes_access), expected, "{command:?}");
    }
}
