use super::*;
use crate::command::{Command, DeclareQueue, JournalChange, PutNode};
use crate::coordination::{CoordinationCommand, CoordinationResult};
use crate::fixture::{StateExt, exclusive, policy, queue, state, table, text};
use crate::objects::node::NodeRole;
use crate::store::dump;

const UID: &str = "0123456789abcdef0011223344556677";
const A: u64 = 7;
const B: u64 = 8;
const C: u64 = 9;

fn three_node_state() -> State {
    let mut state = state();
    for (id, name, role) in
        [(A, "a", NodeRole::Full), (B, "b", NodeRole::Full), (C, "c", NodeRole::Witness)]
    {
        let (name, address) = (name.into(), "x:1".to_owned());
        let put = PutNode {
            id,
            name,
            address,
            role,
            boot: 1,
            zone: None,
            max_version: None,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
        };
        state.apply(Command::PutNode(put)).unwrap();
    }
    state
}

fn change(change: JournalChange) -> Command {
    Command::ChangeJournal(change)
}

fn create(name: &str, uid: &str, node: u64, backup: u64) -> Command {
    let (name, uid) = (name.into(), uid.into());
    change(JournalChange::Create { name, uid, node, backup, incarnation: 5 })
}

fn acquire_lock(state: &mut State, node: u64, attempt: u64) -> u64 {
    let acquire =
        CoordinationCommand::Acquire { id: UID.into(), node, boot: 1, attempt, lease_ms: 2000 };
    let outcome = state.apply(Command::Coordinate(acquire)).unwrap();
    let Some(CoordinationResult::Granted { token }) = outcome.coordination else {
        panic!("{outcome:?}")
    };
    token
}

fn serve(node: u64, token: u64) -> Command {
    change(JournalChange::Serve { uid: UID.into(), node, boot: 1, token })
}

#[test]
fn journal_created_with_backup_is_paired() {
    let mut state = three_node_state();
    let outcome = state.apply(create("orders", UID, A, B)).unwrap();
    assert!(outcome.created);
    assert_eq!(outcome.journals_changed, ["orders".into()]);
    let journal = state.journal("orders").unwrap();
    assert!(journal.paired && journal.is_on(NodeId(B)) && !journal.is_on(NodeId(C)));
    assert_eq!((journal.home(), journal.peer_of(NodeId(A))), (NodeId(A), Some(NodeId(B))));
    let register = state.coordination_view(UID).register.unwrap();
    assert_eq!((register.value, register.initial_node, register.incarnation), (0, A, 5));
}

#[test]
fn invalid_changes_are_refused_with_reason() {
    let mut state = three_node_state();
    let mut assert_refused = |command, expected: &str| {
        let refusal = state.expect_refusal(command);
        assert!(refusal.text.contains(expected), "{refusal}");
    };
    assert_refused(create("", UID, A, 0), "invalid journal name");
    assert_refused(create("../x", UID, A, 0), "invalid journal name");
    assert_refused(create("orders", "abc", A, 0), "32 hexadecimal digits");
    assert_refused(create("orders", UID, 99, 0), "no node");
    assert_refused(create("orders", UID, A, A), "cannot be the backup");
    assert_refused(create("orders", UID, A, C), "node c cannot host queues");
    assert_refused(serve(A, 1), "no journal");
    state.apply(create("orders", UID, A, 0)).unwrap();
    let other = UID.replace('0', "f");
    let mut assert_refused = |command, expected: &str| {
        let refusal = state.expect_refusal(command);
        assert!(refusal.text.contains(expected), "{refusal}");
    };
    assert_refused(create("orders", &other, A, 0), "already");
    assert_refused(create("others", UID, A, 0), "in use");
    assert_refused(change(JournalChange::RemoveBackup { name: "orders".into() }), "has no backup");
    assert_refused(
        change(JournalChange::SetBackup { name: "orders".into(), node: A }),
        "cannot be",
    );
    assert_refused(serve(B, 0), "has no copy");
}

/// A former holder of the lock cannot take the journal back.
#[test]
fn serving_requires_the_lock() {
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, B)).unwrap();
    assert!(state.expect_refusal(serve(A, 0)).text.contains("does not hold the lock"));
    let first = acquire_lock(&mut state, A, 1);
    state.apply(serve(A, first)).unwrap();
    let release = CoordinationCommand::Release { id: UID.into(), token: first };
    state.apply(Command::Coordinate(release)).unwrap();
    let remove_backup = || change(JournalChange::RemoveBackup { name: "orders".into() });
    state.expect_refusal(remove_backup());
    let second = acquire_lock(&mut state, B, 2);
    state.expect_refusal(remove_backup());
    state.apply(serve(B, second)).unwrap();
    state.expect_refusal(serve(A, first));
    let journal = state.journal("orders").unwrap();
    assert_eq!((journal.home(), journal.term), (NodeId(B), 2));
    // A is now passive, so A is the node that gets removed.
    state.apply(remove_backup()).unwrap();
    let journal = state.journal("orders").unwrap();
    assert_eq!((journal.node, journal.backup), (NodeId(B), NodeId(0)));
}

#[test]
fn active_node_pairs_single_node_journal() {
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, 0)).unwrap();
    state.apply(serve(A, 0)).unwrap();
    let term = state.journal("orders").unwrap().term;
    // A repeated report from the same boot does not increment the term.
    state.apply(serve(A, 0)).unwrap();
    assert_eq!(state.journal("orders").unwrap().term, term);
    state.apply(change(JournalChange::SetBackup { name: "orders".into(), node: B })).unwrap();
    assert!(
        !state.journal("orders").unwrap().paired && state.coordination_view(UID).register.is_none()
    );
    let pair = |initial_node, incarnation| {
        change(JournalChange::Pair { uid: UID.into(), initial_node, incarnation })
    };
    state.expect_refusal(pair(B, 3));
    state.apply(pair(A, 3)).unwrap();
    state.apply(pair(A, 3)).unwrap();
    assert!(state.expect_refusal(pair(A, 4)).text.contains("has a register"));
    let journal = state.journal("orders").unwrap();
    assert!(journal.paired && journal.term == term, "pairing must not change the term");
    let repeated = JournalChange::SetBackup { name: "orders".into(), node: B };
    state.apply(change(repeated)).unwrap();
}

fn queue_in_journal(name: &str, journal: &str) -> DeclareQueue {
    DeclareQueue { arguments: table([("x-journal", text(journal))]), ..queue(name) }
}

#[test]
fn argument_or_policy_selects_journal() {
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, B)).unwrap();
    let declare = |declare| Command::DeclareQueue(declare);
    let outcome = state.apply(declare(queue_in_journal("q", "orders"))).unwrap();
    assert_eq!(outcome.queue.unwrap().journal.as_deref(), Some("orders"));
    let refusal = state.expect_refusal(declare(queue_in_journal("r", "else")));
    assert_eq!(refusal.code, 406);
    assert_eq!(
        refusal.text,
        "invalid arg 'x-journal' for queue 'r' in vhost '/': journal 'else' does not exist"
    );
    let transient = DeclareQueue { durable: false, ..queue_in_journal("r", "orders") };
    assert!(state.expect_refusal(declare(transient)).text.contains("'non-durable'"));
    let exclusive_queue = DeclareQueue {
        exclusive_owner: exclusive("r", 3).exclusive_owner,
        ..queue_in_journal("r", "orders")
    };
    assert!(state.expect_refusal(declare(exclusive_queue)).text.contains("'exclusive-owner'"));
    let quorum = table([("x-journal", text("orders")), ("x-queue-type", text("quorum"))]);
    let quorum = DeclareQueue { arguments: quorum, ..queue("r") };
    assert!(state.expect_refusal(declare(quorum)).text.contains("rabbit_quorum_queue"));
    assert!(state.expect_refusal(declare(queue("q"))).text.contains("x-journal"), "not equivalent");

    let journal_policy = policy("p", "^paired", 0, serde_json::json!({ "x-journal": "orders" }));
    state.apply(Command::PutPolicy(journal_policy)).unwrap();
    let outcome = state.apply(declare(queue("paired"))).unwrap();
    assert_eq!(outcome.queue.unwrap().journal.as_deref(), Some("orders"));
    let outcome = state.apply(declare(exclusive("paired-mine", 3))).unwrap();
    assert_eq!(outcome.queue.unwrap().journal, None);
    let names: Vec<_> = state.queues_in_journal("orders").map(|queue| &*queue.name).collect();
    assert_eq!(names, ["q", "paired"]);
}

#[test]
fn queues_follow_their_journal_and_block_its_deletion() {
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, B)).unwrap();
    let home = NodeId(A);
    let declare = DeclareQueue { home, ..queue_in_journal("q", "orders") };
    let id = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap().id;
    let token = acquire_lock(&mut state, B, 1);
    assert_eq!(state.queue_by_id(id).unwrap().home, NodeId(A));
    assert_eq!(state.apply(serve(B, token)).unwrap().queues_changed, [id]);
    assert_eq!(state.queue_by_id(id).unwrap().home, NodeId(B));
    let delete = change(JournalChange::Delete { name: "orders".into() });
    assert!(state.expect_refusal(delete.clone()).text.contains("has 1 queues"));
    // The declaring node is no longer the home node, so forgetting it keeps the queue.
    state.apply(Command::ForgetNode { id: A }).unwrap();
    assert!(state.queue("/", "q").is_some());
    let mut bytes = bytes::BytesMut::new();
    dump::write(&state, &mut bytes);
    let restored = dump::read(&bytes).unwrap();
    assert_eq!(restored.journal("orders"), state.journal("orders"));
    assert_eq!(restored.queue("/", "q").unwrap().journal.as_deref(), Some("orders"));
    state
        .apply(Command::DeleteQueue { vhost: "/".into(), name: "q".into(), id: None, term: None })
        .unwrap();
    assert!(state.apply(delete).unwrap().deleted);
    assert!(state.journal("orders").is_none() && state.coordination_view(UID).register.is_none());
}

/// Returns the queue records that a node would store next to the journal.
fn journal_queues(state: &State, name: &str) -> Vec<Queue> {
    state.queues_in_journal(name).map(|queue| Queue::clone(queue)).collect()
}

#[test]
fn adopt_preserves_queue_ids() {
    let mut old = three_node_state();
    old.apply(create("j", UID, A, 0)).unwrap();
    let declare = DeclareQueue { arguments: table([("x-journal", text("j"))]), ..queue("q") };
    old.apply(Command::DeclareQueue(declare)).unwrap();
    let queues = journal_queues(&old, "j");
    assert_eq!(queues.len(), 1);

    // In the new metadata, other queues conflict first by ID and then by name.
    let mut state = three_node_state();
    let adopt = |queues: Vec<_>| {
        change(JournalChange::Adopt {
            name: "j".into(),
            uid: UID.into(),
            node: B,
            exchanges: Vec::new(),
            queues,
            bindings: Vec::new(),
            last_queue_id: 2000,
        })
    };
    state.apply(Command::DeclareQueue(queue("other"))).unwrap();
    assert_eq!(state.queue("/", "other").unwrap().id, queues[0].id);
    let snapshot = |state: &State| {
        let mut bytes = bytes::BytesMut::new();
        dump::write(state, &mut bytes);
        bytes
    };
    let before = snapshot(&state);
    let refusal = state.expect_refusal(adopt(queues.clone()));
    assert!(refusal.text.contains("queue 'other' in vhost '/' has the same ID as"), "{refusal}");
    assert_eq!(snapshot(&state), before, "nothing has changed");
    let delete = |name: &str| Command::DeleteQueue {
        vhost: "/".into(),
        name: name.into(),
        id: None,
        term: None,
    };
    state.apply(delete("other")).unwrap();
    state.apply(Command::DeclareQueue(queue("q"))).unwrap();
    let refusal = state.expect_refusal(adopt(queues.clone()));
    assert!(refusal.text.contains("queue 'q' in vhost '/' already exists"), "{refusal}");
    state.apply(delete("q")).unwrap();
    let elsewhere = Queue { vhost: "gone".into(), ..queues[0].clone() };
    let refusal = state.expect_refusal(adopt(vec![queues[0].clone(), elsewhere]));
    assert!(refusal.text.contains("vhost 'gone' does not exist"), "{refusal}");

    let outcome = state.apply(adopt(queues.clone())).unwrap();
    assert_eq!(outcome.queues_created.len(), 1);
    let restored = state.queue("/", "q").unwrap();
    assert_eq!(
        (restored.id, restored.home, restored.journal.as_deref()),
        (queues[0].id, NodeId(B), Some("j"))
    );
    let journal = state.journal("j").unwrap();
    assert_eq!((journal.node, journal.paired, &*journal.uid), (NodeId(B), false, UID));
    // IDs are not reused, including those of queues missing from the declarations.
    state.apply(Command::DeclareQueue(queue("new"))).unwrap();
    assert_eq!(state.queue("/", "new").unwrap().id, QueueId(2001));
    let refusal = state.expect_refusal(adopt(Vec::new()));
    assert!(refusal.text.contains("journal 'j' already exists"), "{refusal}");
}

#[test]
fn forgetting_node_leaves_journal_on_peer() {
    const OTHER_UID: &str = "1123456789abcdef0011223344556677";
    let mut state = three_node_state();
    state.apply(create("pair", UID, A, B)).unwrap();
    state.apply(create("sole", OTHER_UID, A, 0)).unwrap();
    for (name, journal) in [("kept", "pair"), ("gone", "sole")] {
        let declare =
            DeclareQueue { arguments: table([("x-journal", text(journal))]), ..queue(name) };
        state.apply(Command::DeclareQueue(declare)).unwrap();
    }
    let token = acquire_lock(&mut state, A, 1);
    state.apply(serve(A, token)).unwrap();
    let outcome = state.apply(Command::ForgetNode { id: A }).unwrap();
    assert_eq!(outcome.journals_changed.len(), 2);
    let journal = state.journal("pair").unwrap();
    assert_eq!((journal.node, journal.backup, journal.active), (NodeId(B), NodeId(0), None));
    // The register remains, so only an in-sync copy can become active.
    assert!(journal.paired && state.coordination_view(UID).register.is_some());
    assert!(state.queue("/", "kept").is_some());
    assert!(state.journal("sole").is_none() && state.queue("/", "gone").is_none());
    state.apply(Command::ForgetNode { id: B }).unwrap();
    assert!(state.journal("pair").is_none() && state.coordination_view(UID).register.is_none());
}

/// A backup has no data before pairing, so it must not take over with an empty journal.
#[test]
fn unpaired_backup_does_not_inherit_journal() {
    for (forgotten, remaining) in [(A, None), (B, Some(A))] {
        let mut state = three_node_state();
        state.apply(create("orders", UID, A, 0)).unwrap();
        let declare =
            DeclareQueue { arguments: table([("x-journal", text("orders"))]), ..queue("q") };
        state.apply(Command::DeclareQueue(declare)).unwrap();
        state.apply(change(JournalChange::SetBackup { name: "orders".into(), node: B })).unwrap();
        state.apply(Command::ForgetNode { id: forgotten }).unwrap();
        let journal = state.journal("orders").map(|journal| (journal.node.0, journal.backup.0));
        assert_eq!(journal, remaining.map(|remaining| (remaining, 0)));
        assert_eq!(state.queue("/", "q").is_some(), remaining.is_some());
    }
}

fn put_node(id: u64, name: &str, role: NodeRole) -> Command {
    let (name, address) = (name.into(), "x:1".to_owned());
    Command::PutNode(PutNode {
        id,
        name,
        address,
        role,
        boot: 1,
        zone: None,
        max_version: None,
        boot_nonces: Vec::new(),
        boot_ends: Vec::new(),
    })
}

fn set_register(state: &mut State, token: u64, expected: i64, new: i64) {
    let incarnation = state.coordination_view(UID).register.unwrap().incarnation;
    let id = UID.into();
    let swap = CoordinationCommand::CompareAndSet { id, incarnation, expected, new, token };
    let answer = state.apply(Command::Coordinate(swap)).unwrap().coordination;
    assert_eq!(answer, Some(CoordinationResult::Set { incarnation }));
}

/// A wiped node has a new ID, so its empty copy cannot be mistaken for the old copy. The register
/// is unchanged.
#[test]
fn wiped_node_rejoins_pair_as_new_incarnation() {
    const NEW_A: u64 = 17;
    const NEW_B: u64 = 18;
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, B)).unwrap();
    let token = acquire_lock(&mut state, A, 1);
    set_register(&mut state, token, 0, -1);
    set_register(&mut state, token, -1, 1);
    state.apply(serve(A, token)).unwrap();
    let outcome = state.apply(put_node(NEW_B, "b", NodeRole::Full)).unwrap();
    assert_eq!(outcome.journals_changed, ["orders".into()]);
    let journal = state.journal("orders").unwrap();
    assert_eq!((journal.node, journal.backup), (NodeId(A), NodeId(NEW_B)));
    assert_eq!(journal.active, Some(ActiveBoot { node: A, boot: 1 }));
    assert!(!journal.is_on(NodeId(B)));
    // The previous incarnation is refused if it is still running.
    assert!(state.expect_refusal(serve(B, token)).text.contains("has no copy"));

    // After the active node is wiped, no node is active until the peer takes over.
    state.apply(put_node(NEW_A, "a", NodeRole::Full)).unwrap();
    let journal = state.journal("orders").unwrap();
    assert_eq!(
        (journal.node, journal.backup, journal.active),
        (NodeId(NEW_A), NodeId(NEW_B), None)
    );
    let view = state.coordination_view(UID);
    // The lock stays held until its lease expires, as for any unresponsive node.
    assert_eq!(view.lock_token, Some(token));
    let register = view.register.unwrap();
    assert_eq!((register.value, register.initial_node, register.incarnation), (1, A, 5));
    let name = "orders".into();
    let refusal = state.expect_refusal(change(JournalChange::RemoveBackup { name }));
    assert!(refusal.text.contains("newest copy is unknown"), "{refusal}");
    // Registering the node again changes nothing.
    let repeated = state.apply(put_node(NEW_A, "a", NodeRole::Full)).unwrap();
    assert!(repeated.journals_changed.is_empty());
}

#[test]
fn journal_is_not_reassigned_when_only_copy_is_wiped() {
    // Covers a single-node journal and a journal whose backup has no data yet.
    for backup in [0, B] {
        let mut state = three_node_state();
        state.apply(create("orders", UID, A, 0)).unwrap();
        if backup != 0 {
            let set = JournalChange::SetBackup { name: "orders".into(), node: backup };
            state.apply(change(set)).unwrap();
        }
        state.apply(serve(A, 0)).unwrap();
        let outcome = state.apply(put_node(17, "a", NodeRole::Full)).unwrap();
        assert!(outcome.journals_changed.is_empty());
        assert_eq!(state.journal("orders").unwrap().node, NodeId(A));
        // The backup has no data, so it is reassigned when wiped.
        state.apply(put_node(18, "b", NodeRole::Full)).unwrap();
        let journal = state.journal("orders").unwrap();
        assert_eq!(journal.backup, NodeId(if backup == 0 { 0 } else { 18 }));
    }
    // A node that returns as a witness does not inherit the copy.
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, B)).unwrap();
    state.apply(put_node(18, "b", NodeRole::Witness)).unwrap();
    assert!(state.journal("orders").unwrap().is_on(NodeId(B)));
}

#[test]
fn wiping_initial_node_resets_register_only_if_never_served() {
    for claimed in [false, true] {
        let mut state = three_node_state();
        state.apply(create("orders", UID, A, B)).unwrap();
        let token = acquire_lock(&mut state, A, 1);
        if claimed {
            set_register(&mut state, token, 0, -1);
        }
        state.apply(put_node(17, "a", NodeRole::Full)).unwrap();
        let register = state.coordination_view(UID).register.unwrap();
        assert_eq!((register.value, register.initial_node), (0, 17));
        // An in-flight command from the wiped node refers to the old register incarnation.
        let id = UID.into();
        let late =
            CoordinationCommand::CompareAndSet { id, incarnation: 5, expected: 0, new: -1, token };
        let answer = state.apply(Command::Coordinate(late)).unwrap().coordination;
        assert!(matches!(answer, Some(CoordinationResult::NotSet { .. })), "{answer:?}");
    }
    // A journal served before pairing may have lost data, so its register is not reset.
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, 0)).unwrap();
    state.apply(serve(A, 0)).unwrap();
    let set = JournalChange::SetBackup { name: "orders".into(), node: B };
    state.apply(change(set)).unwrap();
    let pair = JournalChange::Pair { uid: UID.into(), initial_node: A, incarnation: 5 };
    state.apply(change(pair)).unwrap();
    state.apply(put_node(17, "a", NodeRole::Full)).unwrap();
    let register = state.coordination_view(UID).register.unwrap();
    assert_eq!((register.initial_node, register.incarnation), (A, 5));
}

#[test]
fn queues_do_not_move_into_a_journal_recreated_during_the_copy() {
    const NEW_UID: &str = "ffffffffffffffff0011223344556677";
    let mut state = three_node_state();
    let declare = DeclareQueue { home: NodeId(A), ..queue("q") };
    let id = state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap().id;
    state.apply(create("orders", UID, A, 0)).unwrap();
    let journal_policy = policy("p", "^q", 0, serde_json::json!({ "x-journal": "orders" }));
    state.apply(Command::PutPolicy(journal_policy)).unwrap();
    state.apply(change(JournalChange::Delete { name: "orders".into() })).unwrap();
    state.apply(create("orders", NEW_UID, A, 0)).unwrap();
    for (uid, expected) in [(UID, None), (NEW_UID, Some("orders"))] {
        let queues = vec![id];
        state.apply(change(JournalChange::MoveQueues { uid: uid.into(), queues })).unwrap();
        assert_eq!(state.queue_by_id(id).unwrap().journal.as_deref(), expected);
    }
}

#[test]
fn deletion_from_before_a_failover_or_restart_is_refused() {
    let mut state = three_node_state();
    state.apply(create("orders", UID, A, B)).unwrap();
    state.apply(Command::DeclareQueue(queue_in_journal("paired", "orders"))).unwrap();
    state.apply(Command::DeclareQueue(DeclareQueue { home: NodeId(A), ..queue("plain") })).unwrap();
    let token = acquire_lock(&mut state, B, 1);
    state.apply(serve(B, token)).unwrap();
    for (name, term) in [("paired", state.journal("orders").unwrap().term), ("plain", 1)] {
        let delete = |term| Command::DeleteQueue {
            vhost: "/".into(),
            name: name.into(),
            id: None,
            term: Some(term),
        };
        assert!(state.expect_refusal(delete(term - 1)).text.contains("delete it again"));
        assert!(state.apply(delete(term)).unwrap().deleted);
    }
}

fn move_copy(from: u64, to: u64) -> Command {
    change(JournalChange::MoveCopy { name: "orders".into(), from, to })
}

fn copies(state: &State) -> Vec<u64> {
    state.journal("orders").unwrap().nodes().map(|node| node.0).collect()
}

#[test]
fn import_assigns_only_the_copied_queues_of_its_node() {
    let mut state = three_node_state();
    let [copied, late, remote] = [("copied", A), ("late", A), ("remote", B)].map(|(name, home)| {
        let declare = DeclareQueue { home: NodeId(home), ..queue(name) };
        state.apply(Command::DeclareQueue(declare)).unwrap().queue.unwrap().id
    });
    let boot = state.term_of(state.queue_by_id(copied).unwrap());
    let queues = vec![copied, remote, QueueId(remote.0 + 1)];
    let import = JournalChange::Import { name: "orders".into(), uid: UID.into(), node: A, queues };
    assert_eq!(state.apply(change(import)).unwrap().queues_changed, [copied]);
    let is_paired = |id| state.queue_by_id(id).unwrap().is_paired();
    assert_eq!([copied, late, remote].map(is_paired), [true, false, false]);
    // Responses and acknowledgements from before the move belong to an earlier term.
    state.apply(serve(A, 0)).unwrap();
    assert!(state.term_of(state.queue_by_id(copied).unwrap()) > boot);
}

#[test]
fn moved_journal_keeps_its_number_of_copies() {
    const D: u64 = 10;
    for (backup, spare, expected) in [(0, D, vec![B]), (B, D, vec![B, D]), (B, 0, vec![B])] {
        let mut state = three_node_state();
        state.apply(put_node(D, "d", NodeRole::Full)).unwrap();
        state.apply(create("orders", UID, A, backup)).unwrap();
        if backup == 0 {
            state.expect_refusal(move_copy(A, C));
            state.apply(move_copy(A, B)).unwrap();
            let pair = JournalChange::Pair { uid: UID.into(), initial_node: A, incarnation: 5 };
            state.apply(change(pair)).unwrap();
        }
        // The copy stays until the other node has taken over.
        state.expect_refusal(move_copy(A, spare));
        let token = acquire_lock(&mut state, B, 1);
        state.expect_refusal(move_copy(A, spare));
        state.apply(serve(B, token)).unwrap();
        assert_eq!(copies(&state), [A, B]);
        state.apply(move_copy(A, spare)).unwrap();
        // A repeated step must not remove the new backup.
        state.expect_refusal(move_copy(A, spare));
        assert_eq!(copies(&state), expected);
    }
}
