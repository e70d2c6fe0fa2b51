//! Quorum queue membership and node maintenance endpoints.

use admin_api::AdminApi as _;
use admin_api::view::raft::{RaftMember, RaftRole};
use metadata::command::{Command, PutNode};
use metadata::objects::node::NodeRole;
use model::id::{NodeId, QueueId};
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::support::{TestApi, test_api};

const SECOND: NodeId = NodeId(200);
const ADD_PATH: &str = "queues/quorum/%2F/q/replicas/add";
const DELETE_PATH: &str = "queues/quorum/%2F/q/replicas/delete";

fn register_node(api: &TestApi, node: NodeId, name: &str) {
    let put = PutNode {
        id: node.0,
        name: name.into(),
        address: String::new(),
        role: NodeRole::Full,
        boot: 1,
        boot_nonces: Vec::new(),
        boot_ends: Vec::new(),
        zone: None,
        max_version: None,
    };
    api.node.apply(Command::PutNode(put)).unwrap();
}

/// Creates two nodes and the queue `q`, whose only member is on the local node.
fn setup_cluster() -> TestApi {
    let api = test_api();
    register_node(&api, LOCAL_ID, "own");
    register_node(&api, SECOND, "second");
    api.node.add_unreachable(SECOND, "leveret@second");
    add_local_queue(&api, "q");
    api
}

fn add_local_queue(api: &TestApi, name: &str) -> QueueId {
    let id = api.node.declare_quorum_queue(name, &[LOCAL_ID]);
    api.node.add_member(leader_status(id));
    id
}

fn leader_status(queue: QueueId) -> RaftMember {
    let (role, has_leader) = (RaftRole::Leader, true);
    let (term, last_index, commit_index, applied_index, snapshot_index, log_bytes) =
        (1, 1, 1, 1, 0, 0);
    RaftMember {
        queue,
        role,
        has_leader,
        term,
        last_index,
        last_term: term,
        commit_index,
        applied_index,
        snapshot_index,
        log_bytes,
        body_bytes: 0,
        received_chunks: 0,
        hibernated: false,
        damaged: false,
        blocked: false,
        machine_version: Some(1),
        keyspace: None,
    }
}

fn member_nodes(api: &TestApi, name: &str) -> Vec<NodeId> {
    api.node.state().queue("/", name).unwrap().nodes().collect()
}

#[tokio::test]
async fn adding_and_removing_a_member_is_idempotent() {
    let api = setup_cluster();
    let body = json!({"node": "leveret@second"});
    for _ in 0..2 {
        assert_eq!(api.post(ADD_PATH, body.clone()).await.status, 204);
        assert_eq!(member_nodes(&api, "q"), [LOCAL_ID, SECOND]);
    }
    let refused = api.delete_with_body(DELETE_PATH, body.clone()).await;
    assert_eq!(refused.status, 503);
    let reason = "0 of the 1 remaining members are running, which is not a majority; start the others \
         first, because with force the queue is unavailable until then";
    assert_eq!(refused.json, json!({"error": "service_unavailable", "reason": reason}));
    let forced = json!({"node": "leveret@second", "force": true});
    for _ in 0..2 {
        assert_eq!(api.delete_with_body(DELETE_PATH, forced.clone()).await.status, 202);
        assert_eq!(member_nodes(&api, "q"), [LOCAL_ID]);
    }
    let last = api.delete_with_body(DELETE_PATH, json!({"node": LOCAL_NAME})).await;
    assert_eq!((last.status, &last.json["reason"]), (503, &json!("last_node")));
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID]);
}

#[tokio::test]
async fn invalid_membership_requests_are_refused() {
    let api = setup_cluster();
    api.put("queues/%2F/classic", json!({})).await;
    let body = |node: &str| json!({ "node": node });
    for (path, body, status) in [
        (ADD_PATH, body("leveret@nobody"), 404),
        (ADD_PATH, json!({}), 400),
        (ADD_PATH, json!({"node": "leveret@second", "membership": "non_voter"}), 400),
        (ADD_PATH, json!({"node": "leveret@second", "membership": "x"}), 400),
        ("queues/quorum/%2F/absent/replicas/add", body(LOCAL_NAME), 404),
        ("queues/quorum/%2F/classic/replicas/add", body(LOCAL_NAME), 400),
        ("queues/quorum/replicas/on/leveret%40nobody/grow", json!({}), 404),
        ("queues/quorum/replicas/on/leveret%40second/grow", json!({"strategy": "x"}), 400),
        ("queues/quorum/replicas/on/leveret%40second/grow", json!({"queue_pattern": "("}), 400),
        ("queues/quorum/replicas/grow", json!({"count": 0}), 400),
    ] {
        let response = api.post(path, body.clone()).await;
        assert_eq!(response.status, status, "{path} {body}: {}", response.text);
    }
    let path = "queues/quorum/replicas/on/leveret%40nobody/shrink";
    assert_eq!(api.delete_with_body(path, json!({})).await.status, 404);
    assert_eq!(api.delete_with_body(DELETE_PATH, body("leveret@nobody")).await.status, 404);
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID]);
}

#[tokio::test]
async fn grow_and_shrink_report_one_row_per_queue() {
    let api = setup_cluster();
    add_local_queue(&api, "r");
    let row = |name: &str, size: Value, result: &str| json!({"vhost": "/", "name": name, "size": size, "result": result});
    let path = "queues/quorum/replicas/on/leveret%40second/grow";
    let even = api.post(path, json!({"strategy": "even"})).await;
    assert_eq!((even.status, even.json), (200, json!([])), "no queue has an even member count");
    let grown = api.post(path, json!({"strategy": "all", "queue_pattern": "^q"})).await;
    assert_eq!(grown.json, json!([row("q", json!(2), "ok")]));
    let grown_by_count = api.post("queues/quorum/replicas/grow", json!({"count": 9})).await;
    let error = "error: too few nodes are available; start, revive or add 7 more";
    assert_eq!(grown_by_count.json, json!([row("q", json!(2), error), row("r", json!(2), error)]));
    let path = "queues/quorum/replicas/on/leveret%40second/shrink";
    let shrunk = api.delete_with_body(path, json!({"force": true})).await;
    assert_eq!(shrunk.status, 202);
    assert_eq!(shrunk.json, json!([row("q", json!(1), "ok"), row("r", json!(1), "ok")]));
    let local = format!("queues/quorum/replicas/on/{}/shrink", LOCAL_NAME.replace('@', "%40"));
    let shrunk = api.delete_with_body(&local, json!({})).await.json;
    assert_eq!(shrunk[0], row("q", json!(1), "error: the last node cannot be removed"));
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID]);
}

#[tokio::test]
async fn a_node_is_forgotten_with_its_members() {
    let api = setup_cluster();
    add_local_queue(&api, "r");
    let path = "nodes/leveret%40second";
    let third = NodeId(0x300);
    register_node(&api, third, "third");
    api.node.add_unreachable(third, "leveret@third");
    let local = format!("nodes/{}", LOCAL_NAME.replace('@', "%40"));
    let running = api.delete_with_body(&local, json!({})).await;
    assert_eq!(running.status, 400);
    assert!(running.json["reason"].as_str().unwrap().contains("is running"), "{}", running.text);
    assert_eq!(api.delete_with_body("nodes/leveret%40nobody", json!({})).await.status, 404);

    api.node.mark_stopped(SECOND);
    api.node.mark_stopped(third);
    api.post(ADD_PATH, json!({"node": "leveret@second"})).await;
    api.post(ADD_PATH, json!({"node": "leveret@third"})).await;
    api.node.declare_quorum_queue("sole", &[SECOND]);
    let sole = api.delete_with_body(path, json!({})).await;
    assert_eq!(sole.status, 412);
    let reason = "1 queues are only on leveret@second and would be lost, such as 'sole' in vhost '/'; use \
         --force to accept the loss";
    assert_eq!(sole.json["reason"], reason);
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID, SECOND, third], "nothing has changed");
    // The node appears down locally, but the node that makes the decision sees it running.
    api.node.set_forget_refusal(Some("node 'second' is running"));
    let still_running = api.delete_with_body(path, json!({"force": true})).await;
    assert_eq!(
        (still_running.status, &still_running.json["reason"]),
        (503, &json!("node 'second' is running"))
    );
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID, SECOND, third], "nothing has changed");
    api.node.set_forget_refusal(None);
    // If a member cannot be removed, the node is kept and no queue is deleted.
    let refused = api.delete_with_body(path, json!({"force": true})).await;
    assert_eq!(refused.status, 503, "{}", refused.text);
    assert_eq!(refused.json["queues"][0]["result"], "error: the queue has no leader");
    assert!(
        refused.json["reason"].as_str().unwrap().contains("--keep-members"),
        "{}",
        refused.text
    );
    assert!(api.node.state().node(SECOND).is_some());
    assert_eq!(member_nodes(&api, "sole"), [SECOND]);
    api.node.mark_running(third);
    let forgotten = api.delete_with_body(path, json!({"force": true})).await;
    assert_eq!(forgotten.status, 200, "{}", forgotten.text);
    let row = |name: &str, size: u64, result: &str| json!({"vhost": "/", "name": name, "size": size, "result": result});
    assert_eq!(forgotten.json["queues"], json!([row("q", 2, "ok"), row("sole", 0, "lost")]));
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID, third]);
    assert!(api.node.state().node(SECOND).is_none());
    assert!(api.node.state().queue("/", "sole").is_none(), "force must delete the queue");
}

#[tokio::test]
async fn node_names_may_have_another_prefix_or_none() {
    for name in ["second", "rabbit%40second"] {
        let api = setup_cluster();
        api.node.mark_stopped(SECOND);
        let forgotten = api.delete_with_body(&format!("nodes/{name}"), json!({})).await;
        assert_eq!(forgotten.status, 200, "{}", forgotten.text);
        assert!(api.node.state().node(SECOND).is_none());
    }
}

#[tokio::test]
async fn forced_forget_keeps_sole_members_on_request() {
    let api = setup_cluster();
    api.node.declare_quorum_queue("sole", &[SECOND]);
    api.node.mark_stopped(SECOND);
    let body = json!({"force": true, "keep_members": true});
    let forgotten = api.delete_with_body("nodes/leveret%40second", body).await;
    assert_eq!(forgotten.status, 200, "{}", forgotten.text);
    assert_eq!(member_nodes(&api, "sole"), [SECOND]);
}

#[tokio::test]
async fn node_with_the_only_intact_copy_is_forgotten_only_with_force() {
    for (damaged, force, status) in [(true, false, 412), (true, true, 200), (false, false, 200)] {
        let api = setup_cluster();
        let queue = api.node.declare_quorum_queue("shared", &[LOCAL_ID, SECOND]);
        api.node.add_member(RaftMember { damaged, ..leader_status(queue) });
        api.node.mark_stopped(SECOND);
        let body = json!({"force": force, "keep_members": true});
        let response = api.delete_with_body("nodes/leveret%40second", body).await;
        assert_eq!(response.status, status, "{}", response.text);
        assert_eq!(api.node.state().node(SECOND).is_some(), status == 412);
    }
}

#[tokio::test]
async fn member_that_is_blocked_by_a_full_disk_is_not_shown_as_damaged() {
    for (damaged, expected) in [(false, "disk_full"), (true, "damaged")] {
        let api = setup_cluster();
        let queue = api.node.declare_quorum_queue("shared", &[LOCAL_ID]);
        let role = RaftRole::Follower;
        api.node.add_member(RaftMember { role, damaged, blocked: true, ..leader_status(queue) });
        let status = api.get("queues/quorum/%2F/shared/status").await.json;
        assert_eq!(status[0]["Raft State"], expected);
    }
}

#[tokio::test]
async fn longer_log_of_an_earlier_term_is_not_the_newest_copy() {
    for (intact, damaged, status) in [((1, 100), (2, 5), 412), ((2, 5), (1, 100), 200)] {
        let (api, third) = (setup_cluster(), NodeId(300));
        register_node(&api, third, "third");
        api.node.add_unreachable(third, "leveret@third");
        let queue = api.node.declare_quorum_queue("shared", &[LOCAL_ID, third, SECOND]);
        let member = |(last_term, last_index)| RaftMember {
            role: RaftRole::Follower,
            term: 3,
            last_term,
            last_index,
            ..leader_status(queue)
        };
        api.node.add_member(member(intact));
        api.node.add_remote_member(third, RaftMember { damaged: true, ..member(damaged) });
        api.node.mark_stopped(SECOND);
        let body = json!({"keep_members": true});
        let response = api.delete_with_body("nodes/leveret%40second", body).await;
        assert_eq!(response.status, status, "{}", response.text);
    }
}

#[tokio::test]
async fn lone_survivor_of_three_members_is_not_known_to_be_up_to_date() {
    for is_unstarted in [false, true] {
        let (api, third) = (setup_cluster(), NodeId(300));
        register_node(&api, third, "third");
        api.node.add_unreachable(third, "leveret@third");
        let members = [LOCAL_ID, third, SECOND];
        let initial = if is_unstarted { &members[..2] } else { &members[..] };
        let id = api.node.declare_quorum_queue("shared", initial);
        api.node.apply(Command::AddMember { queue: id, node: SECOND.0 }).unwrap();
        api.node.add_member(RaftMember { role: RaftRole::Follower, ..leader_status(id) });
        api.node.mark_stopped(SECOND);
        let body = json!({"keep_members": true});
        let response = api.delete_with_body("nodes/leveret%40second", body).await;
        assert_eq!(response.status, 412, "{}", response.text);
        assert!(response.text.contains("only intact copy"), "{}", response.text);
    }
}

#[tokio::test]
async fn node_of_another_cluster_cannot_be_forgotten() {
    let api = setup_cluster();
    assert_eq!(api.delete_with_body("nodes/00000000deadbeef", json!({})).await.status, 404);
}

#[tokio::test]
async fn a_node_is_drained_and_revived() {
    let api = setup_cluster();
    let local = LOCAL_NAME.replace('@', "%40");
    let drained = api.post(&format!("nodes/{local}/drain"), json!({})).await;
    assert_eq!(
        drained.json,
        json!({
            "connections": 2,
            "leaders_moved": 3,
            "leaders_stayed": [{"vhost": "/", "name": "q", "reason": "non_stable_members"}],
            "journals_moved": 1,
            "journals_stayed": [{"name": "orders", "reason": "journal has no backup"}],
        })
    );
    assert_eq!(api.post(&format!("nodes/{local}/revive"), json!({})).await.status, 204);
    assert_eq!(api.post("nodes/leveret%40second/drain", json!({})).await.status, 503);
    assert_eq!(api.post("nodes/leveret%40nobody/drain", json!({})).await.status, 404);
}

#[tokio::test]
async fn health_checks_detect_lost_members_and_learners() {
    let api = setup_cluster();
    let lost_check = "health/checks/quorum-queues-without-lost-members";
    let sync = "health/checks/new-quorum-queue-replicas-have-finished-initial-sync";
    assert_eq!(api.get(lost_check).await.status, 200);
    assert_eq!(api.get(sync).await.status, 200);
    // The member's node is running but has lost the member's data.
    let state = api.node.state();
    let q = state.queue("/", "q").unwrap();
    api.node.set_lost_members(&[q.id]);
    let response = api.get(lost_check).await;
    assert_eq!((response.status, &response.json["queues"][0]["name"]), (503, &json!("q")));
    api.node.set_lost_members(&[]);
    assert_eq!(api.get(lost_check).await.status, 200);
    let id = api.node.declare_quorum_queue("young", &[LOCAL_ID, NodeId(0x999)]);
    let response = api.get(lost_check).await;
    assert_eq!((response.status, &response.json["queues"][0]["name"]), (503, &json!("young")));
    let mut member = api.node.member(api.node.state().queue("/", "q").unwrap().id);
    (member.queue, member.role) = (id, RaftRole::Learner);
    api.node.add_member(member);
    let response = api.get(sync).await;
    assert_eq!((response.status, &response.json["queues"][0]["name"]), (503, &json!("young")));
}

#[tokio::test]
async fn checkpoint_endpoints_report_result_per_queue() {
    let api = setup_cluster();
    add_local_queue(&api, "ill");
    api.put("queues/%2F/classic", json!({})).await;
    let row = |name: &str, result: &str| json!({"vhost": "/", "name": name, "result": result});
    let all = api.post("queues/quorum/replicas/checkpoint", json!({})).await;
    let full = "error: on leveret@n2: the disk is full";
    assert_eq!((all.status, all.json), (200, json!([row("ill", full), row("q", "ok")])));
    let filtered =
        api.post("queues/quorum/replicas/checkpoint", json!({"queue_pattern": "^q"})).await;
    assert_eq!(filtered.json, json!([row("q", "ok")]));
    for (name, status, reason) in [
        ("q", 204, Value::Null),
        ("ill", 503, json!("on leveret@n2: the disk is full")),
        ("classic", 400, json!("not a quorum queue")),
        ("absent", 404, json!("Not Found")),
    ] {
        let response = api.post(&format!("queues/quorum/%2F/{name}/checkpoint"), json!({})).await;
        assert_eq!((response.status, &response.json["reason"]), (status, &reason), "{name}");
    }
    let other = api.create_user("other", "monitoring", true).await;
    for path in ["queues/quorum/replicas/checkpoint", "queues/quorum/%2F/q/checkpoint"] {
        assert_eq!(other.post(path, json!({})).await.status, 401);
    }
    let invalid =
        api.post("queues/quorum/replicas/checkpoint", json!({"vhost_pattern": "("})).await;
    assert_eq!(invalid.status, 400);
}

#[tokio::test]
async fn membership_changes_require_administrator_and_can_be_disabled() {
    let api = setup_cluster();
    let body = json!({"node": "leveret@second"});
    let other = api.create_user("other", "monitoring", true).await;
    assert_eq!(other.post(ADD_PATH, body.clone()).await.status, 401);
    api.node.disable_replica_operations();
    for path in
        [ADD_PATH, "queues/quorum/replicas/on/leveret%40second/grow", "queues/quorum/replicas/grow"]
    {
        let refused = api.post(path, body.clone()).await;
        assert_eq!(refused.status, 405, "{path}");
        let reason = "Broker settings disallow quorum queue replica operations.";
        assert_eq!(refused.json, json!({"error": "method_not_allowed", "reason": reason}));
    }
    let shrink = "queues/quorum/replicas/on/leveret%40second/shrink";
    for path in [DELETE_PATH, shrink] {
        assert_eq!(api.delete_with_body(path, body.clone()).await.status, 405, "{path}");
    }
    assert_eq!(member_nodes(&api, "q"), [LOCAL_ID]);
}

#[tokio::test]
async fn peek_returns_message_at_position() {
    let api = setup_cluster();
    api.put("queues/%2F/classic", json!({})).await;
    for path in ["queues/quorum/%2F/q/peek/1", "queues/%2F/q/peek/1"] {
        let response = api.get(path).await;
        assert_eq!(response.status, 200);
        assert_eq!(
            response.json,
            json!({
                "position": 1, "payload_bytes": 22, "redelivered": true, "exchange": "x",
                "routing_key": "k", "properties": {}, "payload": "first,",
                "payload_encoding": "string",
            })
        );
    }
    let response = api.get("queues/quorum/%2F/q/peek/2?truncate=3").await;
    assert_eq!(
        (&response.json["payload"], &response.json["payload_bytes"]),
        (&json!("sec"), &json!(6))
    );
    for (path, status, reason) in [
        ("q/peek/3", 400, "Target queue does not have a message at that position"),
        ("q/peek/10", 503, "the queue has no leader"),
        ("q/peek/0", 400, "position value must be a positive integer"),
        ("q/peek/-1", 400, "position value must be a positive integer"),
        ("q/peek/first", 400, "position value must be a positive integer"),
        ("q/peek/1?truncate=x", 400, "truncate must be a number of bytes"),
        ("classic/peek/1", 400, "Cannot peek into a classic queue"),
        ("absent/peek/1", 404, "Not Found"),
    ] {
        let response = api.get(&format!("queues/quorum/%2F/{path}")).await;
        assert_eq!(response.refusal(), (status, reason), "{path}");
    }
    assert_eq!(api.post("queues/quorum/%2F/q/peek/1", json!({})).await.status, 405);
}
