//! The problem list, the stop check and the replica overview.

use admin_api::view::node::NodeStats;
use admin_api::view::queue::QueueStats;
use admin_api::view::raft::{RaftMember, RaftRole};
use admin_api::view::report::{NodeReport, QueueReport, ReplicaReport};
use metadata::command::{Command, PutNode};
use metadata::objects::node::NodeRole;
use metadata::objects::parameter::{GlobalParameter, RESTORE_PARAMETER};
use model::counters::MessageCounters;
use model::id::{NodeId, QueueId};
use serde_json::{Value, json};

use crate::fake::{LOCAL_ID, LOCAL_NAME};
use crate::support::{TestApi, test_api};

const B: NodeId = NodeId(200);
const C: NodeId = NodeId(300);
const ALL: [NodeId; 3] = [LOCAL_ID, B, C];

/// Registers three nodes. The test decides which peers respond.
fn setup_cluster() -> TestApi {
    setup_cluster_of_version(None)
}

fn setup_cluster_of_version(max_version: Option<u8>) -> TestApi {
    let api = test_api();
    for (id, name) in [(LOCAL_ID, "test"), (B, "b"), (C, "c")] {
        let put = PutNode {
            id: id.0,
            name: name.into(),
            address: String::new(),
            role: NodeRole::Full,
            boot: 1,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
            zone: None,
            max_version,
        };
        api.node.apply(Command::PutNode(put)).unwrap();
    }
    api
}

/// Declares a quorum queue with a running local member.
fn declare(api: &TestApi, name: &str, members: &[NodeId], role: RaftRole) -> QueueId {
    let queue = api.node.declare_quorum_queue(name, members);
    add_running_member(api, queue, role);
    queue
}

pub(crate) fn add_running_member(api: &TestApi, queue: QueueId, role: RaftRole) {
    api.node.add_member(RaftMember {
        queue,
        role,
        has_leader: role == RaftRole::Leader,
        term: 1,
        last_index: 0,
        last_term: 0,
        commit_index: 0,
        applied_index: 0,
        snapshot_index: 0,
        body_bytes: 0,
        log_bytes: 0,
        received_chunks: 0,
        hibernated: true,
        damaged: false,
        blocked: false,
        machine_version: None,
        keyspace: None,
    });
}

/// The report of a peer with running members of `queues`.
fn peer_report(id: NodeId, queues: &[QueueId]) -> NodeReport {
    let member = |queue: &QueueId| ReplicaReport { queue: *queue, term: 1, leader: LOCAL_ID };
    NodeReport { members: queues.iter().map(member).collect(), ..NodeReport::empty(id) }
}

/// The kinds of the problems, each followed by those of its consequences.
fn kinds(problems: &Value) -> Vec<&str> {
    let mut all = Vec::new();
    for problem in problems.as_array().unwrap() {
        all.push(problem["kind"].as_str().unwrap());
        all.extend(kinds(&problem["consequences"]));
    }
    all
}

async fn problems(api: &TestApi) -> Value {
    api.get("problems").await.json["problems"].take()
}

#[tokio::test(start_paused = true)]
async fn healthy_single_node_has_no_problems() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    declare(&api, "q", &[LOCAL_ID], RaftRole::Leader);
    assert_eq!(problems(&api).await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn unfinished_restore_is_a_problem() {
    let api = test_api();
    api.node.register_node(LOCAL_ID, LOCAL_NAME);
    let marker = GlobalParameter { name: RESTORE_PARAMETER.into(), value: json!("run") };
    api.node.apply(Command::PutGlobalParameter(marker)).unwrap();
    assert_eq!(kinds(&problems(&api).await), ["restore_unfinished"]);
}

#[tokio::test(start_paused = true)]
async fn pending_upgrade_says_how_much_its_conversions_will_copy() {
    let api = setup_cluster_of_version(Some(model::version::V2));
    api.node.declare_replicated_queue("classic", "q", &[]);
    let message = json!({
        "routing_key": "q", "properties": {}, "payload": "x".repeat(600 << 10),
        "payload_encoding": "string",
    });
    assert_eq!(api.post("exchanges/%2F/amq.default/publish", message).await.status, 200);
    api.node.add_node("leveret@b", peer_report(B, &[]));
    api.node.add_node("leveret@c", peer_report(C, &[]));
    let list = problems(&api).await;
    assert_eq!(kinds(&list), ["upgrade_not_finalised", "queue_unreplicated"]);
    let cause = list[0]["cause"].as_str().unwrap();
    assert!(cause.contains("1 classic queue. The new copies need at least 2 MiB"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn dead_node_with_many_queues_gives_a_short_list_that_is_reused() {
    let api = setup_cluster();
    let queues: Vec<QueueId> = (0..1000)
        .map(|number| declare(&api, &format!("q{number}"), &ALL, RaftRole::Leader))
        .collect();
    api.node.add_node("leveret@b", peer_report(B, &queues));
    api.node.add_unreachable(C, "leveret@c");
    let list = problems(&api).await;
    assert_eq!(kinds(&list), ["node_unreachable", "queue_member_down"]);
    assert_eq!(list[0]["object"], json!({"type": "node", "vhost": null, "name": "leveret@c"}));
    assert_eq!(list[0]["consequences"][0]["count"], 1000);
    assert_eq!(list[0]["consequences"][0]["command"], "leveretctl quorum_status --vhost=/ q0");

    api.node.stall_disk(B);
    assert_eq!(problems(&api).await, list);
    assert_eq!(api.get("problems?fresh=true").await.json["problems"][0]["kind"], "disk_stalled");
    // An alarm needs no query to be noticed, so it ends the reuse.
    api.node.add_remote_alarm("leveret@b");
    assert_eq!(problems(&api).await[0]["kind"], "disk_alarm");
}

#[tokio::test(start_paused = true)]
async fn recovery_is_advised_only_if_wiped_nodes_leave_no_majority() {
    let api = setup_cluster();
    api.node.add_node("leveret@b", peer_report(B, &[]));
    api.node.add_wiped(C, "leveret@c");
    let list = problems(&api).await;
    assert_eq!(kinds(&list), ["node_wiped"]);
    assert_eq!(list[0]["severity"], "warning");

    // The stopped node still has its data.
    let api = setup_cluster();
    api.node.add_unreachable(B, "leveret@b");
    api.node.add_wiped(C, "leveret@c");
    let list = problems(&api).await;
    assert_eq!(kinds(&list), ["node_unreachable", "metadata_no_majority", "node_wiped"]);
    assert_eq!(list[0]["manual"], "docs/monitoring.html#node-down");
    assert_eq!(list[1]["severity"], "warning");

    api.node.add_wiped(B, "leveret@b");
    let list = api.get("problems?fresh=true").await.json["problems"].take();
    assert_eq!(kinds(&list), ["node_wiped", "metadata_no_majority"]);
    assert_eq!((&list[0]["severity"], &list[0]["count"]), (&json!("critical"), &json!(2)));
    assert_eq!(list[0]["manual"], "docs/runbooks/lost-majority.html#recover-the-cluster");
}

#[tokio::test(start_paused = true)]
async fn fresh_request_does_not_share_a_round_that_started_earlier() {
    let api = setup_cluster();
    let later = async {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        declare(&api, "small", &[LOCAL_ID], RaftRole::Leader);
        api.get("problems?fresh=true").await.json
    };
    let (_, fresh) = tokio::join!(problems(&api), later);
    assert!(kinds(&fresh["problems"]).contains(&"queue_below_target"), "{fresh}");
}

#[tokio::test(start_paused = true)]
async fn users_see_only_the_problems_that_their_access_allows() {
    let api = setup_cluster();
    declare(&api, "secret", &ALL, RaftRole::Follower);
    api.node.add_unreachable(B, "leveret@b");
    api.node.add_unreachable(C, "leveret@c");
    api.node.set_alarm(true);
    let all = [
        "memory_alarm",
        "disk_alarm",
        "node_unreachable",
        "metadata_no_majority",
        "queue_no_majority",
    ];
    for (name, tag, in_vhost, expected) in [
        ("admin", "administrator", true, all.to_vec()),
        ("monitor", "monitoring", false, all.to_vec()),
        ("member", "management", true, vec!["publishers_blocked", "queue_no_majority"]),
        ("outsider", "management", false, vec!["publishers_blocked"]),
    ] {
        let list = problems(&api.create_user(name, tag, in_vhost).await).await;
        assert_eq!(kinds(&list), expected, "{name}");
        assert_eq!(list.to_string().contains("secret"), in_vhost, "{name}");
        assert!(tag != "management" || !list.to_string().contains(LOCAL_NAME), "{list}");
    }
}

#[tokio::test(start_paused = true)]
async fn replication_problems_name_their_queues() {
    let api = setup_cluster();
    let leaderless = declare(&api, "leaderless", &ALL, RaftRole::Follower);
    let [lost, damaged, failed, lagging] = ["lost", "damaged", "failed", "lagging"]
        .map(|name| declare(&api, name, &ALL, RaftRole::Leader));
    declare(&api, "small", &[LOCAL_ID], RaftRole::Leader);
    api.node.add_node("leveret@b", peer_report(B, &[leaderless, lost, damaged, failed, lagging]));
    let damaged_queues = [damaged.0].into();
    let node = Some(NodeStats {
        name: "leveret@c".into(),
        metadata_current: true,
        damaged_queues,
        ..NodeStats::default()
    });
    api.node.add_node("leveret@c", NodeReport { node, ..peer_report(C, &[damaged, lagging]) });
    api.node.set_lost_members(&[lost]);
    api.node.mark_lagging(C);
    let list = problems(&api).await;
    let summarize = |problem: &Value| json!([problem["kind"], problem["object"]["name"]]);
    assert_eq!(
        list.as_array().unwrap().iter().map(summarize).collect::<Value>(),
        json!([
            ["queue_no_leader", "leaderless"],
            ["queue_member_lost", "lost"],
            ["queue_member_damaged", "damaged"],
            ["queue_member_down", "failed"],
            ["queue_member_lagging", "lagging"],
            ["queue_below_target", "small"],
        ])
    );

    let replicas = api.get("replicas").await.json;
    let expected = json!({
        "node": "leveret@c", "running": true, "leaders": 0, "members": 5, "lagging": 2,
        "max_lag": 100,
    });
    assert_eq!(replicas["nodes"][1], expected);
    assert_eq!(replicas["most_lagging"][1]["name"], "lagging");
    assert_eq!(replicas["to_reconcile"][1]["name"], "small");
    let redacted = api.create_user("monitor", "monitoring", false).await.get("replicas").await.json;
    assert_eq!((&redacted["nodes"][1], &redacted["to_reconcile_count"]), (&expected, &json!(2)));
    assert_eq!((&redacted["most_lagging"], &redacted["to_reconcile"]), (&json!([]), &json!([])));
}

#[tokio::test(start_paused = true)]
async fn members_that_do_not_vote_are_no_majority() {
    let api = setup_cluster();
    let queue = declare(&api, "q", &ALL, RaftRole::Follower);
    api.node.add_node("leveret@b", peer_report(B, &[queue]));
    api.node.add_unreachable(C, "leveret@c");
    for (learners, kind, text) in [
        (&[][..], "queue_no_leader", "Wait for the election"),
        (&[B], "queue_no_majority", "1 of 2 voters are available. Missing: leveret@c"),
        (&[B], "queue_no_majority", "force_shrink"),
        (&ALL, "queue_no_majority", "No running member has the log"),
    ] {
        api.node.set_queue_learners(learners);
        let list = api.get("problems?fresh=true").await.json["problems"].take();
        assert!(kinds(&list).contains(&kind) && list.to_string().contains(text), "{list}");
    }
}

#[tokio::test(start_paused = true)]
async fn disk_alarm_points_to_the_queues_that_cannot_be_consumed() {
    let api = setup_cluster();
    declare(&api, "served", &[LOCAL_ID], RaftRole::Leader);
    api.node.add_node("leveret@b", peer_report(B, &[]));
    api.node.add_unreachable(C, "leveret@c");
    api.node.set_alarm(true);
    let alarm = async || {
        let list = problems(&api).await;
        assert_eq!(list[1]["kind"], "disk_alarm");
        ["cause", "remedy"].map(|key| list[1][key].as_str().unwrap().to_owned())
    };
    assert!(!alarm().await[0].contains("majority"));
    declare(&api, "stuck", &[LOCAL_ID, C], RaftRole::Follower);
    let [cause, remedy] = alarm().await;
    assert!(cause.ends_with("that have no majority: 1."), "{cause}");
    assert!(remedy.contains("start its missing nodes, or delete it."), "{remedy}");
}

#[tokio::test(start_paused = true)]
async fn hanging_disk_is_the_only_problem_of_its_node() {
    let api = setup_cluster();
    let queue = declare(&api, "q", &ALL, RaftRole::Leader);
    api.node.add_node("leveret@b", peer_report(B, &[queue]));
    api.node.add_node("leveret@c", peer_report(C, &[queue]));
    api.node.stall_disk(C);
    api.node.mark_lagging(C);
    let list = problems(&api).await;
    assert_eq!(kinds(&list), ["disk_stalled"]);
    assert_eq!(list[0]["summary"], "Stalled disk on node 'leveret@c'");
    assert_eq!(list[0]["remedy"], "Check the node's storage and its kernel log.");
}

/// A cluster whose queue `name` has a backlog and no consumers.
fn with_unconsumed_backlog(name: &str) -> TestApi {
    let api = setup_cluster();
    let queue = declare(&api, name, &ALL, RaftRole::Follower);
    let stats = QueueStats {
        ready: 50,
        oldest_ready_ms: Some(1),
        counters: MessageCounters { publish: 50, ..MessageCounters::default() },
        ..QueueStats::default()
    };
    let mut leader = peer_report(B, &[queue]);
    leader.queues.push(QueueReport {
        id: queue,
        term: 1,
        stats,
        voters: ALL.to_vec(),
        learners: Vec::new(),
        catching_up: Vec::new(),
        consumers: Vec::new(),
    });
    api.node.add_node("leveret@b", leader);
    api.node.add_node("leveret@c", peer_report(C, &[queue]));
    api
}

#[tokio::test(start_paused = true)]
async fn offline_mqtt_session_may_have_a_backlog() {
    let api = with_unconsumed_backlog("mqtt-subscription-deviceqos1");
    assert_eq!(problems(&api).await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn delay_queue_may_have_a_backlog_without_consumers() {
    let api = with_unconsumed_backlog("q");
    assert_eq!(kinds(&problems(&api).await), ["queue_without_consumers"]);
    let definition = json!({"message-ttl": 600_000, "dead-letter-exchange": ""});
    let policy = json!({"pattern": "^q$", "apply-to": "queues", "definition": definition});
    assert_eq!(api.put("policies/%2F/delay", policy).await.status, 201);
    assert_eq!(problems(&api).await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn stop_check_works_for_any_node() {
    let api = setup_cluster();
    let queue = declare(&api, "q", &ALL, RaftRole::Leader);
    api.put("queues/%2F/classic", json!({})).await;
    api.node.add_connection(5001);
    api.node.add_node("leveret@b", peer_report(B, &[queue]));
    api.node.add_node("leveret@c", peer_report(C, &[queue]));
    let check = api.get(&format!("nodes/{LOCAL_NAME}/stop-check")).await.json;
    assert_eq!(check["safe"], true);
    assert_eq!(kinds(&check["reasons"]), ["stop_interrupts_queue", "stop_closes_connections"]);
    let check = api.get("nodes/leveret@b/stop-check").await.json;
    assert_eq!(check, json!({"node": "leveret@b", "safe": true, "reasons": []}));

    api.node.mark_lagging(C);
    let check = api.get("nodes/leveret@b/stop-check").await.json;
    assert_eq!(check["safe"], false);
    assert_eq!(
        kinds(&check["reasons"]),
        ["stop_loses_metadata_majority", "stop_loses_queue_majority"]
    );
    assert_eq!(
        check["reasons"][1]["cause"],
        "1 of 3 voters could still acknowledge writes. leveret@c is not counted (lagging)."
    );

    api.node.add_unreachable(NodeId(400), "leveret@d");
    let check = api.get("nodes/leveret@d/stop-check").await.json;
    assert_eq!(check["safe"], false);
    assert_eq!(kinds(&check["reasons"]), ["stop_not_assessed"]);
}

#[tokio::test(start_paused = true)]
async fn stop_is_unsafe_if_the_copies_of_a_journal_pair_are_unknown() {
    let api = setup_cluster();
    api.node.add_node("leveret@b", peer_report(B, &[]));
    api.node.add_node("leveret@c", peer_report(C, &[]));
    let pair = json!({"node": "leveret@b", "backup": "leveret@c"});
    assert_eq!(api.put("journals/orders", pair).await.status, 201);
    let check = api.get("nodes/leveret@b/stop-check").await.json;
    assert_eq!(kinds(&check["reasons"]), ["stop_interrupts_journal"]);
    assert_eq!(check["safe"], false);
}
