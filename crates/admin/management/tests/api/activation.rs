//! Journal activation over HTTP: status, operator overrides, health checks and metrics.

use admin_api::AdminApi;
use journal_activation::status::{
    AbandonedJournalInfo, CopyAmendment, CopyCounters, JournalCopy, NodeAbandonedJournals,
    SavedCopy, StateFileStatus,
};
use metadata::command::Command;
use metadata::coordination::CoordinationCommand;
use model::id::NodeId;
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::support::{TestApi, test_api};

const NODE_B_ID: NodeId = NodeId(200);
const NODE_B: &str = "leveret@b";

/// Creates the journal `orders` on two nodes. Returns the client and the journal's UID.
async fn setup_pair() -> (TestApi, String) {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    api.node.register_node(NODE_B_ID, NODE_B);
    let created = api.put("journals/orders", json!({"node": LOCAL_NAME, "backup": NODE_B})).await;
    assert_eq!(created.status, 201, "{}", created.text);
    let uid = api.get("journals/orders").await.json["uid"].as_str().unwrap().to_owned();
    (api, uid)
}

/// Sets the register directly, bypassing the claim protocol.
fn force_register(api: &TestApi, uid: &str, value: i64, incarnation: u64) {
    let (id, adopted_incarnation, initial_node) = (uid.into(), 0, LOCAL_ID.0);
    let state = AdminApi::state(&*api.node);
    let current = state.coordination_view(uid).register;
    let expected = current.map(|register| (register.value, register.incarnation));
    let force = CoordinationCommand::Force {
        id,
        expected,
        value,
        incarnation,
        adopted_incarnation,
        initial_node,
    };
    api.node.apply(Command::Coordinate(force)).unwrap();
}

fn acquire_lock(api: &TestApi, uid: &str) -> u64 {
    let acquire = CoordinationCommand::Acquire {
        id: uid.into(),
        node: LOCAL_ID.0,
        boot: 1,
        attempt: 1,
        lease_ms: 2000,
    };
    api.node.apply(Command::Coordinate(acquire)).unwrap();
    AdminApi::state(&*api.node).lock(uid).unwrap().token
}

fn journal_copy(uid: &str, state: &str, sequence: u64) -> JournalCopy {
    JournalCopy {
        uid: uid.to_owned(),
        state: serde_json::from_value(json!(state)).unwrap(),
        sequence: Some(sequence),
        state_file_summary: sequence.to_string(),
        state_file: StateFileStatus::Valid,
        incarnation: Some(format!("{:016x}", 7)),
        ..JournalCopy::default()
    }
}

/// Extracts `(node, class, may_activate, wait_reason)` for each copy.
fn summarize_copies(status: &Value) -> Vec<(String, String, bool, String)> {
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let copy = |copy: &Value| {
        let may_activate = copy["may_activate"].as_bool().unwrap();
        (text(&copy["node"]), text(&copy["class"]), may_activate, text(&copy["wait_reason"]))
    };
    status["copies"].as_array().unwrap().iter().map(copy).collect()
}

#[tokio::test]
async fn status_classifies_copies_and_shows_open_claim_as_negative() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 5, 7);
    let token = acquire_lock(&api, &uid);
    let claim = CoordinationCommand::CompareAndSet {
        id: uid.as_str().into(),
        incarnation: 7,
        expected: 5,
        new: -6,
        token,
    };
    api.node.apply(Command::Coordinate(claim)).unwrap();
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "incrementing", 6)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "waiting", 5)]);
    let status = api.get("activation").await.json[0].clone();
    assert_eq!(status["coordinated_sequence"], -6);
    assert_eq!(status["claim_open"], true);
    assert_eq!(status["incarnation"], "0000000000000007");
    assert_eq!(status["lock"], json!({"node": LOCAL_NAME, "token": token, "lease": 2000}));
    let (own, other) = ("in_sync_own_claim", "in_sync_peer_claim");
    assert_eq!(
        summarize_copies(&status),
        [
            (LOCAL_NAME.to_owned(), own.to_owned(), true, "incrementing".to_owned()),
            (NODE_B.to_owned(), other.to_owned(), true, "waiting".to_owned()),
        ]
    );
    assert_eq!(api.get("activation/orders").await.json, status);
    assert_eq!(api.get("activation/nothing").await.status, 404);
    api.node.lose_majority();
    let response = api.get("activation").await;
    assert_eq!((response.status, &response.json["error"]), (503, &json!("service_unavailable")));
    assert!(response.text.contains("no majority"), "{}", response.text);
}

#[tokio::test]
async fn stale_status_needs_no_majority() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    api.node.lose_majority();
    let status = api.get("activation/orders?stale=true").await.json;
    assert_eq!(status["health"], "down");
    assert_eq!(status["copies"][0]["details"]["state_file"], "valid");
    assert_eq!(api.get("activation?stale=true").await.json, json!([status]));
}

#[tokio::test]
async fn pair_problems_and_stop_check_follow_the_copies() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    let stop_check = format!("nodes/{LOCAL_NAME}/stop-check");
    let journal_entry = |list: &Value| {
        let mut entries = list
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|entry| entry["consequences"].as_array().unwrap().iter().chain([entry]));
        entries.find(|entry| entry["object"]["name"] == "orders").cloned().unwrap_or_default()
    };
    for (local, backup, problem, consequence) in [
        (("active_replicated", 6), ("in_sync", 6), None, Some("stop_ends_replication")),
        (
            ("active_unreplicated", 6),
            ("discovering", 5),
            Some("journal_out_of_sync"),
            Some("stop_interrupts_journal"),
        ),
        (("discovering", 5), ("discovering", 5), Some("journal_not_served"), None),
    ] {
        api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, local.0, local.1)]);
        api.node.set_copies(NODE_B, vec![journal_copy(&uid, backup.0, backup.1)]);
        let entry = journal_entry(&api.get("problems?fresh=true").await.json["problems"]);
        assert_eq!(entry["kind"].as_str(), problem);
        assert!(entry["cause"].as_str().is_none_or(|cause| cause.contains("its copy is stale")));
        let entry = journal_entry(&api.get(&stop_check).await.json["reasons"]);
        assert_eq!(entry["kind"].as_str(), consequence);
    }
}

#[tokio::test]
async fn remedy_for_a_blocked_copy_is_to_discard_or_adopt_it() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "active_unreplicated", 6)]);
    let newer = journal_copy(&uid, "blocked", 8);
    // This copy is blocked too, but the active node replaces it.
    let unreadable = JournalCopy { state_file: StateFileStatus::Unreadable, ..newer.clone() };
    for (copy, kind, remedy) in [
        (newer, "journal_copy_blocked", "journal discard_copy"),
        (unreadable, "journal_out_of_sync", "initial sync"),
    ] {
        api.node.set_copies(NODE_B, vec![copy]);
        let problems = api.get("problems?fresh=true").await.json["problems"].clone();
        let entries = problems.as_array().unwrap().iter();
        let mut entries = entries
            .flat_map(|entry| entry["consequences"].as_array().unwrap().iter().chain([entry]));
        let entry = entries.find(|entry| entry["object"]["name"] == "orders").unwrap();
        assert_eq!(entry["kind"], kind);
        assert!(entry["remedy"].as_str().unwrap().contains(remedy), "{entry:#}");
    }
}

#[tokio::test]
async fn lowering_coordinated_sequence_requires_confirmation() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    let path = "activation/orders/coordinated";
    let refused = api.put(path, json!({"to": 5})).await;
    assert_eq!((refused.status, &refused.json["error"]), (412, &json!("precondition_failed")));
    let reason = refused.json["reason"].as_str().unwrap();
    for fragment in [
        "from 6 to 5",
        "may have been confirmed under sequence 6",
        "the copy on leveret@b is unreachable",
    ] {
        assert!(reason.contains(fragment), "{reason}");
    }
    for incomplete in
        [json!({"to": 5, "force": true}), json!({"to": 5, "force": true, "confirm": "other"})]
    {
        assert_eq!(api.put(path, incomplete).await.status, 412);
    }
    let dry_run = api.put(path, json!({"to": 5, "dry_run": true})).await;
    assert_eq!((dry_run.status, &dry_run.json["done"]), (200, &json!(false)));
    assert_eq!(
        dry_run.json["copies"][0],
        json!({"node": LOCAL_NAME, "before": "stale", "after": "in_sync"})
    );
    assert_eq!(dry_run.json["copies"][1], json!({"node": NODE_B, "before": null, "after": null}));
    assert_eq!(AdminApi::state(&*api.node).coordination_view(&uid).register.unwrap().value, 6);
    let body = json!({"to": 5, "force": true, "confirm": "orders"});
    let accepted = api.put(path, body.clone()).await;
    assert_eq!(
        (accepted.status, &accepted.json["from"], &accepted.json["to"]),
        (200, &json!(6), &json!(5))
    );
    let state = AdminApi::state(&*api.node);
    let register = state.coordination_view(&uid).register.unwrap();
    // Copies of the previous incarnation remain valid up to that sequence.
    assert_eq!((register.value, register.adopted.unwrap().incarnation), (5, 7));
    assert!(register.incarnation != 7);
    let status = api.get("activation/orders").await.json;
    assert_eq!(summarize_copies(&status)[0].1, "in_sync");
    // The register cannot be overridden while a node holds the lock.
    acquire_lock(&api, &uid);
    let locked = api.put(path, body).await;
    assert_eq!((locked.status, &locked.json["error"]), (409, &json!("locked")));
    assert!(locked.text.contains("leveret@test holds the journal's lock"), "{}", locked.text);
}

#[tokio::test]
async fn newest_copy_can_be_forced_after_register_loss() {
    let (api, uid) = setup_pair().await;
    api.node
        .apply(Command::Coordinate(CoordinationCommand::SetClusterId { cluster_id: 9 }))
        .unwrap();
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "blocked", 6)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "blocked", 5)]);
    let status = api.get("activation/orders").await.json;
    assert_eq!(status["coordinated_sequence"], Value::Null);
    assert!(summarize_copies(&status).iter().all(|(_, class, may_activate, reason)| {
        class == "blocked" && reason.contains("sequence was lost") && !may_activate
    }));
    // With divergent histories, the request must select a copy.
    let other =
        JournalCopy { incarnation: Some("00".repeat(8)), ..journal_copy(&uid, "blocked", 6) };
    api.node.set_copies(NODE_B, vec![other]);
    let path = "activation/orders/coordinated";
    let ambiguous = api.put(path, json!({"to": 6, "dry_run": true})).await;
    assert_eq!(ambiguous.status, 400);
    assert!(ambiguous.text.contains("different histories"), "{}", ambiguous.text);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "blocked", 5)]);
    let refused = api.put(path, json!({"to": 6})).await;
    assert_eq!((refused.status, refused.text.contains("cannot verify")), (412, true));
    assert_eq!(api.put(path, with_confirmation(&json!({"to": 6}))).await.status, 200);
    let status = api.get("activation/orders").await.json;
    let classes: Vec<String> = summarize_copies(&status).into_iter().map(|copy| copy.1).collect();
    assert_eq!(classes, ["in_sync", "stale"]);
}

#[tokio::test]
async fn changing_local_sequence_requires_force() {
    let (api, uid) = setup_pair().await;
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    let path = "activation/orders/local";
    force_register(&api, &uid, 6, 7);
    for to in 4..=6 {
        assert_eq!(api.put(path, json!({"to": to})).await.status, 412);
    }
    let body = json!({"to": 6, "node": "test", "force": true, "confirm": "orders"});
    assert_eq!(api.put(path, body).await.status, 200);
    assert_eq!(api.node.amendments()[0], (LOCAL_ID, CopyAmendment::SetSequence { to: 6 }));
    let unreachable = api.put(path, json!({"to": 4, "node": NODE_B})).await;
    assert_eq!(unreachable.status, 503, "{}", unreachable.text);
    assert_eq!(api.put(path, json!({"to": 4, "node": "c"})).await.status, 400);
    // A sequence near the maximum could not be incremented any further.
    let (maximum, above_limit) = (json!({"to": i64::MAX}), json!({"to": i64::MAX / 2 + 1}));
    for bad in [json!({}), json!({"to": -1}), json!({"to": "x"}), maximum, above_limit] {
        assert_eq!(api.put(path, with_confirmation(&bad)).await.status, 400, "{bad}");
        let path = "activation/orders/coordinated";
        assert_eq!(api.put(path, with_confirmation(&bad)).await.status, 400, "{bad}");
    }
    let body = with_confirmation(&json!({"sequence": i64::MAX}));
    let restored = api.post("journals/orders/restore-copy", body).await;
    assert_eq!(restored.status, 400);
    assert!(restored.text.contains("must be an activation sequence"), "{}", restored.text);
    let viewer = api.create_user("viewer", "monitoring", true).await;
    assert_eq!(viewer.get("activation").await.status, 200);
    assert_eq!(viewer.put(path, json!({"to": 4})).await.status, 401);
}

#[tokio::test]
async fn health_checks_report_eligible_and_waiting_copies() {
    let (api, uid) = setup_pair().await;
    let (served, in_sync) =
        ("health/checks/journals-are-served", "health/checks/journals-are-in-sync");
    force_register(&api, &uid, 6, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "active_replicated", 6)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "in_sync", 6)]);
    assert_eq!((api.get(served).await.status, api.get(in_sync).await.status), (200, 200));
    // The active node has no backup.
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "active_unreplicated", 6)]);
    api.node.set_copies(NODE_B, vec![]);
    assert_eq!(api.get(served).await.status, 200);
    let failed = api.get(in_sync).await;
    assert_eq!(failed.status, 503);
    let journal = &failed.json["journals"][0];
    assert_eq!(
        journal["summary"],
        "served by leveret@test without replication; leveret@b is not in sync"
    );
    // The node with the newest copy is unreachable.
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    let failed = api.get(served).await;
    assert_eq!(failed.status, 503);
    let journal = &failed.json["journals"][0];
    assert_eq!(
        journal["summary"],
        "no active node, and no reachable copy may activate: start leveret@b"
    );
    assert_eq!(journal["may_activate"], json!([]));
    assert_eq!(
        journal["waiting"],
        json!([
            {"node": LOCAL_NAME, "reason": "its copy is stale: it has sequence 5, but 6 is required"},
            {"node": NODE_B, "reason": "the node did not respond"},
        ])
    );
    // That node returns.
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "starting", 6)]);
    let journal = api.get(served).await.json["journals"][0].clone();
    assert_eq!(journal["summary"], "no active node; leveret@b may activate");
    assert_eq!(journal["may_activate"], json!([NODE_B]));
    // No copy is eligible, so an operator must intervene.
    let syncing = JournalCopy {
        state_file: StateFileStatus::Syncing,
        sequence: None,
        ..journal_copy(&uid, "discovering", 0)
    };
    api.node.set_copies(NODE_B, vec![syncing]);
    let journal = api.get(served).await.json["journals"][0].clone();
    let summary = journal["summary"].as_str().unwrap();
    assert!(summary.contains("an operator must choose"), "{summary}");
    assert_eq!(journal["waiting"][1]["reason"], "its copy is not complete");
}

#[tokio::test]
async fn metrics_report_sequences_and_event_counts() {
    let (api, uid) = setup_pair().await;
    assert!(!api.scrape("/metrics").await.text.contains("leveret_journal_local"));
    force_register(&api, &uid, 6, 7);
    let counts = CopyCounters {
        activations: 3,
        peer_claim_repairs: 1,
        switchovers: 2,
        ..CopyCounters::default()
    };
    let active = JournalCopy {
        unconfirmed_operations: 4,
        backup_lag_bytes: 900,
        backup_lag_ms: 250,
        lease_ms: Some(1500),
        counts,
        ..journal_copy(&uid, "active_replicated", 6)
    };
    api.node.set_copies(LOCAL_NAME, vec![active]);
    let text = api.scrape("/metrics").await.text;
    for (name, value) in [
        ("local_sequence", "6"),
        ("coordinated_sequence", "6"),
        ("claim_open", "0"),
        ("active", "1"),
        ("in_sync", "1"),
        ("blocked", "0"),
        ("unconfirmed_operations", "4"),
        ("backup_lag_bytes", "900"),
        ("backup_lag_seconds", "0.25"),
        ("lease_seconds", "1.5"),
        ("activations_total", "3"),
        ("peer_claim_repairs_total", "1"),
        ("own_claim_repairs_total", "0"),
        ("switchovers_total", "2"),
        ("failbacks_total", "0"),
    ] {
        let line = format!("leveret_journal_{name}{{journal=\"orders\"}} {value}\n");
        assert!(text.contains(&line), "{line} is missing");
    }
    assert!(
        text.contains("leveret_journal_state{journal=\"orders\",state=\"active_replicated\"} 1")
    );
    let copying = JournalCopy {
        sequence: None,
        state_file: StateFileStatus::Syncing,
        ..journal_copy(&uid, "syncing", 0)
    };
    api.node.set_copies(LOCAL_NAME, vec![copying]);
    let text = api.scrape("/metrics").await.text;
    assert!(text.contains("leveret_journal_local_sequence{journal=\"orders\"} -1\n"));
    assert!(text.contains("leveret_journal_active{journal=\"orders\"} 0\n"));
    assert!(!text.contains("leveret_journal_lease_seconds"));
    force_register(&api, &uid, -7, 7);
    let text = api.scrape("/metrics").await.text;
    assert!(text.contains("leveret_journal_claim_open{journal=\"orders\"} 1\n"));
}

fn with_confirmation(fields: &Value) -> Value {
    let mut body = fields.clone();
    body["force"] = json!(true);
    body["confirm"] = json!("orders");
    body
}

#[tokio::test]
async fn adopting_copy_without_state_file_blocks_other_copies() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    let without_state_file = JournalCopy {
        state_file: StateFileStatus::None,
        sequence: None,
        incarnation: None,
        state_file_summary: "none".into(),
        ..journal_copy(&uid, "blocked", 0)
    };
    api.node.set_copies(LOCAL_NAME, vec![without_state_file]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "discovering", 5)]);
    let refused = api.post("journals/orders/adopt", json!({})).await;
    assert_eq!(refused.status, 412);
    for fragment in ["may be incomplete", "adopt the copy"] {
        assert!(refused.text.contains(fragment), "{}", refused.text);
    }
    let accepted = api.post("journals/orders/adopt", with_confirmation(&json!({}))).await;
    assert_eq!((accepted.status, &accepted.json["to"]), (200, &json!(6)), "{}", accepted.text);
    let state = AdminApi::state(&*api.node);
    let adopted_incarnation =
        state.coordination_view(&uid).register.unwrap().adopted.unwrap().incarnation;
    assert_eq!(
        api.node.amendments(),
        [(
            LOCAL_ID,
            CopyAmendment::Adopt {
                sequence: 6,
                incarnation: adopted_incarnation,
                may_skip_merge: false
            }
        )]
    );
    let status = api.get("activation/orders").await.json;
    assert_eq!(status["copies"][1]["class"], "blocked");
    assert_eq!(
        status["copies"][1]["wait_reason"],
        "the coordinated sequence was lost or overridden"
    );
    // A copy with a known sequence is compared with the other copies of its incarnation.
    force_register(&api, &uid, 6, 7);
    let quarantined = JournalCopy {
        state_file: StateFileStatus::Quarantined,
        ..journal_copy(&uid, "blocked", 5)
    };
    api.node.set_copies(LOCAL_NAME, vec![quarantined]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "blocked", 5)]);
    let body = with_confirmation(&json!({"node": "b", "dry_run": true}));
    let dry_run = api.post("journals/orders/adopt", body).await;
    assert_eq!(
        (&dry_run.json["to"], &dry_run.json["done"]),
        (&json!(5), &json!(false)),
        "{}",
        dry_run.text
    );
    acquire_lock(&api, &uid);
    let locked = api.post("journals/orders/adopt", with_confirmation(&json!({}))).await;
    assert_eq!((locked.status, &locked.json["error"]), (409, &json!("locked")));
}

#[tokio::test]
async fn partial_copy_is_not_adopted_in_place_of_a_damaged_one() {
    for state_file in [StateFileStatus::Syncing, StateFileStatus::None] {
        let (api, uid) = setup_pair().await;
        force_register(&api, &uid, 6, 7);
        let copy = |state_file| JournalCopy { state_file, ..journal_copy(&uid, "discovering", 6) };
        api.node.set_copies(LOCAL_NAME, vec![JournalCopy { empty: true, ..copy(state_file) }]);
        let warned = api.post("journals/orders/adopt", json!({})).await;
        assert!(warned.text.contains("has not received will be lost"), "{}", warned.text);
        api.node.set_copies(NODE_B, vec![copy(StateFileStatus::Damaged)]);
        let refused = api.post("journals/orders/adopt", with_confirmation(&json!({}))).await;
        assert!(refused.text.contains("the damaged copy on leveret@b"), "{}", refused.text);
        assert_eq!(api.node.amendments(), []);
    }
}

#[tokio::test]
async fn adoption_may_skip_the_merge_only_after_a_warning() {
    let (api, uid) = setup_pair().await;
    let copy = |state_file| JournalCopy { state_file, ..journal_copy(&uid, "discovering", 6) };
    api.node.set_copies(LOCAL_NAME, vec![copy(StateFileStatus::Damaged)]);
    for other in [vec![], vec![copy(StateFileStatus::Syncing)]] {
        let is_unreachable = other.is_empty();
        api.node.set_copies(NODE_B, other);
        let adopted = api.post("journals/orders/adopt", with_confirmation(&json!({}))).await;
        let (_, amendment) = api.node.amendments().pop().unwrap();
        let may_skip = matches!(amendment, CopyAmendment::Adopt { may_skip_merge: true, .. });
        assert_eq!([may_skip, adopted.text.contains("cannot be merged")], [is_unreachable; 2]);
    }
}

#[tokio::test]
async fn copies_are_compared_by_their_last_sequences_if_the_register_is_lost() {
    let (api, uid) = setup_pair().await;
    api.node
        .apply(Command::Coordinate(CoordinationCommand::SetClusterId { cluster_id: 77 }))
        .unwrap();
    let damaged =
        JournalCopy { state_file: StateFileStatus::Damaged, ..journal_copy(&uid, "blocked", 9) };
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "blocked", 5)]);
    api.node.set_copies(NODE_B, vec![damaged]);
    for (node, is_older) in [(LOCAL_NAME, true), (NODE_B, false)] {
        let refused = api.post("journals/orders/adopt", json!({"node": node})).await;
        assert_eq!((refused.status, refused.text.contains("has sequence")), (412, is_older));
    }
    assert_eq!(api.put("activation/orders/local", json!({"to": 4})).await.status, 412);
}

/// An override applies only to the state that was assessed. Between inspecting the copies and
/// submitting the command, a node may have activated, confirmed messages and stopped cleanly.
#[tokio::test]
async fn override_is_refused_after_concurrent_register_change() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 5, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "discovering", 5)]);
    let (id, boot) = (uid.as_str().into(), 1);
    let acquire =
        CoordinationCommand::Acquire { id, node: NODE_B_ID.0, boot, attempt: 1, lease_ms: 2000 };
    let id = || uid.as_str().into();
    let swap = |expected, new| {
        let (id, incarnation, token) = (id(), 7, 1);
        CoordinationCommand::CompareAndSet { id, incarnation, expected, new, token }
    };
    let release = CoordinationCommand::Release { id: id(), token: 1 };
    let concurrent = [acquire, swap(5, -6), swap(-6, 6), release];
    api.node.set_concurrent_commands(concurrent.into_iter().map(Command::Coordinate).collect());
    let path = "activation/orders/coordinated";
    let refused = api.put(path, with_confirmation(&json!({"to": 5}))).await;
    assert_eq!((refused.status, &refused.json["error"]), (409, &json!("changed")));
    assert!(refused.text.contains("expected 5, found 6"), "{}", refused.text);
    let state = AdminApi::state(&*api.node);
    assert_eq!(state.coordination_view(&uid).register.unwrap().value, 6);
    // A retry reports the new risk.
    let refused = api.put(path, json!({"to": 5})).await;
    assert!(refused.text.contains("confirmed under sequence 6"), "{}", refused.text);
}

/// The copy is amended but the register update fails. A retry must complete the adoption.
#[tokio::test]
async fn interrupted_adoption_can_be_retried() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "discovering", 4)]);
    let path = "journals/orders/adopt";
    for _ in 0..2 {
        api.node.fail_submit_after(0);
        assert_eq!(api.post(path, with_confirmation(&json!({}))).await.status, 503);
        let (_, CopyAmendment::Adopt { sequence, incarnation, .. }) =
            api.node.amendments().pop().unwrap()
        else {
            panic!()
        };
        let incarnation = Some(format!("{incarnation:016x}"));
        let adopted = JournalCopy { incarnation, ..journal_copy(&uid, "blocked", sequence) };
        api.node.set_copies(LOCAL_NAME, vec![adopted]);
    }
    let accepted = api.post(path, with_confirmation(&json!({}))).await;
    assert_eq!((accepted.status, &accepted.json["to"]), (200, &json!(5)), "{}", accepted.text);
    let status = api.get("activation/orders").await.json;
    let classes: Vec<String> = summarize_copies(&status).into_iter().map(|copy| copy.1).collect();
    assert_eq!(classes, ["in_sync", "stale"]);
}

#[tokio::test]
async fn interrupted_restore_can_be_retried() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    let saved = SavedCopy {
        name: "4-1".to_owned(),
        sequence: Some(4),
        state_file_summary: "4".to_owned(),
        incarnation: Some(format!("{:016x}", 7)),
        bytes: 4096,
    };
    let syncing = JournalCopy {
        state_file: StateFileStatus::Syncing,
        sequence: None,
        saved: vec![saved],
        ..journal_copy(&uid, "discovering", 0)
    };
    api.node.set_copies(LOCAL_NAME, vec![syncing]);
    let path = "journals/orders/restore-copy";
    let body = json!({"sequence": 4});
    api.node.fail_submit_after(0);
    assert_eq!(api.post(path, with_confirmation(&body)).await.status, 503);
    assert_eq!(api.node.amendments().len(), 1);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 4)]);
    let refused = api.post(path, body.clone()).await;
    assert_eq!(refused.status, 412, "{}", refused.text);
    let accepted = api.post(path, with_confirmation(&body)).await;
    assert_eq!((accepted.status, &accepted.json["to"]), (200, &json!(4)), "{}", accepted.text);
    assert_eq!(api.node.amendments().len(), 1);
    let status = api.get("activation/orders").await.json;
    assert_eq!(summarize_copies(&status)[0].1, "in_sync");
}

#[tokio::test]
async fn restoring_saved_copy_requires_confirmation() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    let saved = |name: &str, sequence| SavedCopy {
        name: name.to_owned(),
        sequence: Some(sequence),
        state_file_summary: sequence.to_string(),
        incarnation: Some(format!("{:016x}", 7)),
        bytes: 4096,
    };
    let syncing = JournalCopy {
        state_file: StateFileStatus::Syncing,
        sequence: None,
        saved: vec![saved("3-1", 3), saved("4-2", 4), saved("4-3", 4)],
        ..journal_copy(&uid, "discovering", 0)
    };
    api.node.set_copies(LOCAL_NAME, vec![syncing]);
    let path = "journals/orders/restore-copy";
    let refused = api.post(path, json!({"sequence": 4})).await;
    assert_eq!(refused.status, 412);
    assert!(refused.text.contains("all messages confirmed after copy 4-3"), "{}", refused.text);
    let absent = api.post(path, with_confirmation(&json!({"sequence": 9}))).await;
    assert_eq!(absent.status, 400);
    assert!(absent.text.contains("available: 3-1, 4-2, 4-3"), "{}", absent.text);
    let accepted = api.post(path, with_confirmation(&json!({"sequence": 4}))).await;
    assert_eq!(
        (accepted.status, &accepted.json["copy"]),
        (200, &json!("4-3")),
        "{}",
        accepted.text
    );
    assert_eq!(api.node.amendments(), [(LOCAL_ID, CopyAmendment::Restore { name: "4-3".into() })]);
    let state = AdminApi::state(&*api.node);
    let register = state.coordination_view(&uid).register.unwrap();
    assert_eq!((register.value, register.adopted.unwrap().incarnation), (4, 7));
}

#[tokio::test]
async fn discarding_a_copy_requires_confirmation() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "blocked", 9)]);
    let path = "journals/orders/discard-copy";
    let last_copy = api.post(path, json!({})).await;
    assert_eq!(last_copy.status, 412);
    assert!(last_copy.text.contains("the only remaining copy"), "{}", last_copy.text);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "active_unreplicated", 6)]);
    assert!(api.post(path, json!({})).await.text.contains("is blocked"));
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    assert_eq!(api.post(path, json!({})).await.status, 412);
    assert_eq!(api.post(path, with_confirmation(&json!({}))).await.status, 200);
    assert_eq!(api.node.amendments(), [(LOCAL_ID, CopyAmendment::Discard)]);
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "waiting", 6)]);
    assert!(api.post(path, json!({})).await.text.contains("is eligible"));
}

#[tokio::test]
async fn abandoned_journal_is_adopted_with_its_queues() {
    use metadata::declarations::Declarations;
    let (api, uid) = setup_pair().await;
    let arguments = json!({"durable": true, "arguments": {"x-journal": "orders"}});
    assert_eq!(api.put("queues/%2F/q", arguments).await.status, 201);
    let binding = json!({"routing_key": "k"});
    assert_eq!(api.post("bindings/%2F/e/amq.topic/q/q", binding).await.status, 201);
    let declarations = Declarations::from_state(&AdminApi::state(&*api.node), "orders").unwrap();
    assert_eq!((declarations.queues.len(), declarations.bindings.len()), (1, 1));

    // A new cluster with the same nodes.
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    api.node.register_node(NODE_B_ID, NODE_B);
    let abandoned = |sequence: Option<u64>, uid: &str| AbandonedJournalInfo {
        name: "orders".into(),
        uid: uid.to_owned(),
        sequence,
        state_file_summary: "-".into(),
        queues: Some(1),
        reason: None,
    };
    let on_node = |node: &str, journal| NodeAbandonedJournals {
        node: node.to_owned(),
        journals: vec![journal],
    };
    let copies = vec![
        on_node(LOCAL_NAME, abandoned(Some(5), &uid)),
        on_node(NODE_B, abandoned(Some(6), &uid)),
    ];
    api.node.set_abandoned_journals(copies.clone(), declarations.clone());
    let listed = api.get("abandoned-journals").await.json;
    assert_eq!((&listed[1]["node"], &listed[1]["sequence"]), (&json!(NODE_B), &json!(6)));
    assert_eq!(api.post("journals/other/adopt", json!({})).await.status, 404);
    let path = "journals/orders/adopt";
    // The newer copy is chosen, and its unreachable node is reported as a risk.
    let refused = api.post(path, json!({})).await;
    assert_eq!(refused.status, 412);
    assert!(refused.text.contains("leveret@b is unreachable"), "{}", refused.text);
    let older =
        api.post(path, with_confirmation(&json!({"node": LOCAL_NAME, "dry_run": true}))).await;
    let risks = older.json["risks"].to_string();
    assert!(risks.contains("the copy on leveret@b has sequence 6"), "{risks}");
    // Adoption is atomic, so an interrupted request can be retried.
    api.node.fail_submit_after(0);
    assert_eq!(api.post(path, with_confirmation(&json!({}))).await.status, 503);
    assert!(AdminApi::state(&*api.node).journal("orders").is_none());
    let accepted = api.post(path, with_confirmation(&json!({}))).await;
    assert_eq!((accepted.status, &accepted.json["queues"]), (200, &json!(1)), "{}", accepted.text);
    let state = AdminApi::state(&*api.node);
    assert_eq!(
        Declarations::from_state(&state, "orders").as_ref().map(|restored| restored.bindings.len()),
        Some(1)
    );
    let journal = state.journal("orders").unwrap();
    assert_eq!((journal.node, journal.paired, &*journal.uid), (NODE_B_ID, false, uid.as_str()));
    assert_eq!(state.queue("/", "q").unwrap().id, declarations.queues[0].id);
    // A copy that is not valid may be the newer one.
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let copies =
        vec![on_node(LOCAL_NAME, abandoned(Some(5), &uid)), on_node(NODE_B, abandoned(None, &uid))];
    api.node.set_abandoned_journals(copies, declarations.clone());
    let refused = api.post(path, json!({})).await;
    assert!(refused.text.contains("the copy on leveret@b may be newer"), "{}", refused.text);
    let copies = vec![on_node(NODE_B, abandoned(Some(5), &uid))];
    api.node.register_node(NODE_B_ID, NODE_B);
    api.node.set_abandoned_journals(copies, declarations.clone());
    let refused = api.post(path, json!({})).await;
    assert!(refused.text.contains("leveret@test is unreachable or cannot"), "{}", refused.text);
    // Several journals with the same name.
    let copies = vec![
        on_node(LOCAL_NAME, abandoned(Some(5), &uid)),
        on_node(LOCAL_NAME, abandoned(Some(6), &"7".repeat(32))),
    ];
    api.node.set_abandoned_journals(copies, declarations);
    let ambiguous = api.post(path, json!({})).await;
    assert_eq!(ambiguous.status, 400);
    assert!(ambiguous.text.contains("specify the uid"), "{}", ambiguous.text);
}

#[tokio::test]
async fn node_with_only_in_sync_copy_is_critical_and_cannot_be_forgotten() {
    let (api, uid) = setup_pair().await;
    force_register(&api, &uid, 6, 7);
    // The local copy is the newest, and the peer's copy is stale.
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "active_unreplicated", 6)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "discovering", 5)]);
    let critical = api.get("health/checks/node-is-quorum-critical").await;
    assert_eq!(critical.status, 503);
    assert_eq!(critical.json["journals"][0]["name"], "orders");
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "in_sync", 6)]);
    let healthy = api.get("health/checks/node-is-quorum-critical").await;
    assert!(!healthy.text.contains("orders"), "{}", healthy.text);
    api.node.stall_disk(NODE_B_ID);
    let stalled = api.get("health/checks/node-is-quorum-critical").await;
    assert_eq!(stalled.json["journals"][0]["name"], "orders");
    // The peer is unreachable and may have the newest copy.
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "discovering", 5)]);
    api.node.set_copies(NODE_B, vec![]);
    let forget = || api.delete_with_body("nodes/leveret@b", json!({}));
    let refused = forget().await;
    assert_eq!(refused.status, 412, "{}", refused.text);
    assert!(refused.text.contains("'orders'"), "{}", refused.text);
    // The peer could still confirm messages without its backup.
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "in_sync", 6)]);
    api.node.set_copies(NODE_B, vec![journal_copy(&uid, "active_replicated", 6)]);
    assert_eq!(forget().await.status, 412);
    // It has done so, which this node learns only during the request.
    api.node.set_copies(NODE_B, vec![]);
    let token = acquire_lock(&api, &uid);
    let increment = [(6, -7), (-7, 7)].map(|(expected, new)| {
        let (id, incarnation) = (uid.as_str().into(), 7);
        CoordinationCommand::CompareAndSet { id, incarnation, expected, new, token }
    });
    api.node.set_concurrent_commands(increment.map(Command::Coordinate).into());
    assert_eq!(forget().await.status, 412);
    // The remaining copy is up to date.
    api.node.set_copies(LOCAL_NAME, vec![journal_copy(&uid, "active_unreplicated", 7)]);
    assert_eq!(forget().await.status, 200);
}
