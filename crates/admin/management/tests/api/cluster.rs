//! Cluster-wide listings and checks, as served by one of three nodes.

use admin_api::AdminApi as _;
use admin_api::cluster_stats::{reported_queue_sums, sum_queues};
use admin_api::view::node::{ClusterLink, Listener, NodeStats};
use admin_api::view::queue::QueueStats;
use admin_api::view::raft::{RaftMember, RaftRole};
use admin_api::view::report::{ExchangeReport, NodeReport, QueueReport, ReplicaReport};
use model::counters::{ByteCounters, ExchangeCounters};
use model::id::{NodeId, QueueId};
use serde_json::json;

use crate::fake::{LOCAL_ID, LOCAL_NAME, connection, consumer};
use crate::support::{TestApi, test_api};

const SECOND: NodeId = NodeId(200);
const THIRD: NodeId = NodeId(300);

fn member(queue: QueueId, role: RaftRole, term: u64) -> RaftMember {
    RaftMember {
        queue,
        role,
        has_leader: role == RaftRole::Leader,
        term,
        last_index: 40,
        last_term: term,
        commit_index: 39,
        applied_index: 38,
        snapshot_index: 30,
        body_bytes: 0,
        log_bytes: 1000,
        received_chunks: 0,
        hibernated: role == RaftRole::Follower,
        damaged: false,
        blocked: false,
        machine_version: Some(1),
        keyspace: None,
    }
}

fn leader_report(id: QueueId, term: u64, ready: u64) -> QueueReport {
    QueueReport {
        id,
        term,
        stats: QueueStats { ready, ..QueueStats::default() },
        voters: vec![LOCAL_ID, SECOND, THIRD],
        learners: Vec::new(),
        catching_up: Vec::new(),
        consumers: Vec::new(),
    }
}

fn member_report(queue: QueueId, term: u64, leader: NodeId) -> ReplicaReport {
    ReplicaReport { queue, term, leader }
}

/// Returns the report of the second node, which leads `queue` and has a client consuming from it.
fn second_node_report(queue: QueueId) -> NodeReport {
    let client = connection("leveret@second", 6000);
    let mut queue_report = leader_report(queue, 7, 5);
    queue_report.consumers.push(consumer(&client));
    queue_report.stats.consumers = 1;
    let mut report = NodeReport::empty(SECOND);
    report.messages.publish = 30;
    report.queues.push(queue_report);
    report.members.push(member_report(queue, 7, SECOND));
    report.connections.push(client);
    report
}

fn setup_cluster() -> (TestApi, QueueId) {
    let api = test_api();
    let queue = api.node.declare_quorum_queue("q", &[LOCAL_ID, SECOND, THIRD]);
    api.node.add_member(member(queue, RaftRole::Follower, 7));
    api.node.add_node("leveret@second", second_node_report(queue));
    (api, queue)
}

#[tokio::test]
async fn exchange_counters_are_summed_over_nodes() {
    let api = test_api();
    for (id, name, publish_in) in [(SECOND, "second", 30), (THIRD, "third", 12)] {
        let mut report = NodeReport::empty(id);
        report.exchanges.push(ExchangeReport {
            vhost: "/".into(),
            name: "amq.topic".into(),
            counters: ExchangeCounters { publish_in, ..ExchangeCounters::default() },
        });
        api.node.add_node(name, report);
    }
    let item = api.get("exchanges/%2F/amq.topic").await.json;
    assert_eq!(item["message_stats"]["publish_in"], 42);
    let all = api.get("exchanges").await.json;
    let sum = |name| {
        let found = all.as_array().unwrap().iter().find(|item| item["name"] == name).unwrap();
        found["message_stats"]["publish_in"].clone()
    };
    assert_eq!((sum("amq.topic"), sum("amq.direct")), (json!(42), json!(0)));
}

#[tokio::test]
async fn byte_and_churn_counters_have_rates() {
    let api = test_api();
    for (at_ms, count) in [(1_000, 10), (3_000, 50)] {
        let bytes = ByteCounters { received: count, sent: 2 * count };
        let links = vec![ClusterLink {
            name: LOCAL_NAME.into(),
            local_address: "second:25672".into(),
            peer_address: "[::1]:25673".into(),
            bytes,
            unwritten_bytes: 0,
        }];
        let mut report = NodeReport::empty(SECOND);
        report.node =
            Some(NodeStats { name: "leveret@second".into(), links, ..NodeStats::default() });
        report.vhost_bytes.insert("/".into(), bytes);
        report.churn.channel_closed = count;
        api.node.set_node("leveret@second", report);
        api.sample_at(at_ms).await;
    }
    let (received, sent) = (json!({"rate": 20.0}), json!({"rate": 40.0}));
    let node = api.get("nodes/second").await.json;
    assert_eq!((&node["channel_closed"], &node["channel_closed_details"]), (&json!(50), &received));
    let link = json!({
        "name": LOCAL_NAME, "sock_addr": "second", "sock_port": 25_672,
        "peer_addr": "::1", "peer_port": 25_673, "recv_bytes": 50, "send_bytes": 100,
        "stats": {
            "recv_bytes": 50, "recv_bytes_details": received,
            "send_bytes": 100, "send_bytes_details": sent,
        },
    });
    assert_eq!(node["cluster_links"], json!([link]));
    let vhost = api.get("vhosts/%2F").await.json;
    assert_eq!((&vhost["recv_oct"], &vhost["recv_oct_details"]), (&json!(50), &received));
    assert_eq!((&vhost["send_oct"], &vhost["send_oct_details"]), (&json!(100), &sent));
}

#[tokio::test]
async fn quorum_queues_always_report_delivery_limit_and_delayed_retry() {
    let (api, _) = setup_cluster();
    let settings = async |name: &str| {
        let queue = api.get(&format!("queues/%2F/{name}")).await.json;
        json!([queue["delivery_limit"], queue["delayed_retry"]])
    };
    assert_eq!(settings("q").await, json!([20, "disabled"]));
    let definition = json!({
        "delivery-limit": -1, "delayed-retry-type": "failed",
        "delayed-retry-min": 1000, "delayed-retry-max": 5000,
    });
    let policy = json!({"pattern": "", "apply-to": "quorum_queues", "definition": definition});
    assert_eq!(api.put("policies/%2F/p", policy).await.status, 201);
    assert_eq!(settings("q").await, json!(["unlimited", "failed (min: 1000ms, max: 5000ms)"]));
    assert_eq!(api.put("queues/%2F/classic", json!({})).await.status, 201);
    assert_eq!(settings("classic").await, json!([null, null]));
}

#[tokio::test]
async fn quorum_queue_stats_come_from_current_leader() {
    let (api, queue) = setup_cluster();
    api.node.add_unreachable(THIRD, "leveret@third");
    for item in [api.get("queues/%2F/q").await.json, api.get("queues").await.json[0].clone()] {
        assert_eq!(item["type"], "quorum");
        assert_eq!(item["state"], "running");
        assert_eq!(item["node"], "leveret@second");
        assert_eq!(item["leader"], "leveret@second");
        assert_eq!(item["members"], json!(["leveret@second", LOCAL_NAME, "leveret@third"]));
        assert_eq!(item["online"], json!(["leveret@second", LOCAL_NAME]));
        assert_eq!((&item["messages_ready"], &item["consumers"]), (&json!(5), &json!(1)));
    }
    // A stale leader from an earlier term is ignored.
    let mut stale = NodeReport::empty(THIRD);
    stale.queues.push(leader_report(queue, 6, 99));
    stale.members.push(member_report(queue, 6, THIRD));
    api.node.add_node("leveret@third", stale);
    let item = api.get("queues/%2F/q").await.json;
    assert_eq!((&item["leader"], &item["messages"]), (&json!("leveret@second"), &json!(5)));
}

#[tokio::test]
async fn queue_sums_are_used_only_if_complete_and_disjoint() {
    let (api, queue) = setup_cluster();
    let state = api.node.state();
    let report = |queues: &[QueueId]| {
        let counters = model::counters::MessageCounters::default();
        let stats = queues.iter().map(|id| (*id, &counters, <_>::default()));
        NodeReport { queue_sums: Some(sum_queues(&state, stats)), ..NodeReport::empty(SECOND) }
    };
    let is_used =
        |other: NodeReport| reported_queue_sums(&state, &[report(&[queue]), other]).is_some();
    assert!(is_used(report(&[])));
    assert!(!is_used(report(&[queue])), "two nodes claim the queue");
    assert!(!is_used(NodeReport::empty(THIRD)), "a node sends no sums");
    // No node of the fake cluster sends sums.
    assert_eq!(api.get("overview").await.json["queue_totals"]["messages"], 5);
}

#[tokio::test]
async fn counts_are_used_only_if_one_node_reports_each_queue() {
    let (api, queue) = setup_cluster();
    let path = "queues?columns=name,vhost,type,durable,messages,messages_ready,consumers\
                ,messages_unacknowledged&sort=consumers";
    let row = |[messages, ready, unsettled, consumers]: [u64; 4]| {
        json!([{
            "name": "q", "vhost": "/", "type": "quorum", "durable": true, "messages": messages,
            "messages_ready": ready, "messages_unacknowledged": unsettled, "consumers": consumers,
        }])
    };
    let report = |id| NodeReport {
        queue_counts: Some(vec![(queue, [9, 6, 3, 2])]),
        ..NodeReport::empty(id)
    };
    api.node.add_node("leveret@third", report(THIRD));
    assert_eq!(api.get(path).await.json, row([5, 5, 0, 1]), "a node of 0.4.0 sends no counts");
    let second = NodeReport { queue_counts: Some(Vec::new()), ..second_node_report(queue) };
    api.node.set_node("leveret@second", second);
    assert_eq!(api.get(path).await.json, row([9, 6, 3, 2]));
    let with_state = api.get("queues?columns=messages,state").await.json;
    assert_eq!(with_state, json!([{"messages": 5, "state": "running"}]));
    api.node.add_node("leveret@fourth", report(NodeId(400)));
    assert_eq!(api.get(path).await.json, row([5, 5, 0, 1]), "two nodes claim the queue");
}

#[tokio::test]
async fn queue_state_reflects_missing_majority_or_leader() {
    let api = test_api();
    let queue = api.node.declare_quorum_queue("q", &[LOCAL_ID, SECOND, THIRD]);
    api.node.add_unreachable(SECOND, "leveret@second");
    api.node.add_unreachable(THIRD, "leveret@third");
    let state = async |api: &TestApi| api.get("queues/%2F/q").await.json["state"].clone();
    assert_eq!(state(&api).await, "down");
    api.node.add_member(member(queue, RaftRole::Follower, 7));
    assert_eq!(state(&api).await, "minority");
    let mut second = NodeReport::empty(SECOND);
    second.members.push(member_report(queue, 7, THIRD));
    api.node.add_node("leveret@second", second);
    // The leader is known but unreachable.
    let item = api.get("queues/%2F/q").await.json;
    assert_eq!((&item["state"], &item["leader"]), (&json!("down"), &json!("leveret@third")));
}

#[tokio::test]
async fn learner_that_is_down_does_not_put_a_queue_in_the_minority() {
    let api = test_api();
    let queue = api.node.declare_quorum_queue("q", &[LOCAL_ID, SECOND, THIRD]);
    api.node.add_member(member(queue, RaftRole::Follower, 7));
    let mut second = second_node_report(queue);
    second.queues[0].learners.push(NodeId(4444));
    api.node.add_node("leveret@second", second);
    assert_eq!(api.get("queues/%2F/q").await.json["state"], "running");
}

#[tokio::test]
async fn clients_of_all_nodes_are_listed() {
    let (api, _) = setup_cluster();
    api.node.add_connection(5001);
    let connections = api.get("connections?sort=name").await.json;
    assert_eq!(connections[0]["node"], LOCAL_NAME);
    assert_eq!(connections[1]["node"], "leveret@second");
    let consumers = api.get("consumers").await.json;
    assert_eq!(consumers[0]["queue"]["name"], "q");
    assert_eq!(consumers[0]["channel_details"]["node"], "leveret@second");
    assert_eq!(consumers[0]["channel_details"]["peer_port"], 6000);
    let overview = api.get("overview").await.json;
    assert_eq!(overview["object_totals"]["connections"], 2);
    assert_eq!(overview["object_totals"]["consumers"], 2);
    assert_eq!(overview["queue_totals"]["messages"], 5);
    assert_eq!(overview["message_stats"]["publish"], 30);
    // Metrics cover only the local node.
    let text = api.scrape("/metrics").await.text;
    assert!(text.contains("\nrabbitmq_connections 1\n"));
    assert!(text.contains("\nrabbitmq_queue_messages 0\n"));
}

#[tokio::test]
async fn non_administrators_collect_all_statistics_within_their_limits() {
    let (api, _) = setup_cluster();
    let user = api.create_user("mona", "monitoring", true).await;
    for path in ["overview", "connections", "channels", "consumers", "queues", "exchanges", "nodes"]
    {
        for (client, expected) in [(&api, false), (&user, true)] {
            assert_eq!(client.get(path).await.status, 200);
            let queries = api.node.take_stats_queries();
            assert_eq!(queries[0].for_non_administrator, expected, "{path}");
            assert_eq!(queries[0].connections && queries[0].channels, path == "channels", "{path}");
        }
    }
}

#[tokio::test]
async fn members_of_a_quorum_queue_are_reported() {
    let (api, _) = setup_cluster();
    api.put("queues/%2F/classic", json!({})).await;
    let members = api.get("queues/quorum/%2F/q/status").await.json;
    assert_eq!(
        members[0],
        json!({
            "Node Name": LOCAL_NAME, "Raft State": "follower", "Membership": "voter",
            "Last Log Index": 40, "Last Written": 40, "Last Applied": 38, "Commit Index": 39,
            "Snapshot Index": 30, "Term": 7, "Machine Version": 1,
            "Hibernated": true, "Last Log Term": 7,
        })
    );
    assert_eq!(members[1]["Raft State"], "nodedown");
    assert_eq!(api.get("queues/quorum/%2F/classic/status").await.status, 400);
    assert_eq!(api.get("queues/quorum/%2F/absent/status").await.status, 404);
}

#[tokio::test]
async fn leadership_can_be_transferred() {
    let (api, _) = setup_cluster();
    let path = "queues/quorum/%2F/q/leader";
    assert_eq!(api.put(path, json!({"node": LOCAL_NAME})).await.status, 204);
    assert_eq!(api.put(path, json!({"node": "leveret@second"})).await.status, 503);
    assert_eq!(api.put(path, json!({"node": "leveret@nobody"})).await.status, 404);
    assert_eq!(api.put(path, json!({})).await.status, 400);
    let other = api.create_user("mona", "monitoring", true).await;
    assert_eq!(other.put(path, json!({"node": LOCAL_NAME})).await.status, 401);
}

#[tokio::test]
async fn reconciliation_status_and_plan_are_reported() {
    let (api, _) = setup_cluster();
    api.put("queues/%2F/classic", json!({})).await;
    let other = api.create_user("mona", "monitoring", true).await;
    let response = other.get("reconciliation").await.json;
    assert_eq!(response[0]["node"], LOCAL_NAME);
    assert_eq!(
        (&response[0]["below_target"], &response[0]["blocked"]["member_down"]),
        (&json!(2), &json!(2))
    );
    let plan = other.get("queues/quorum/%2F/q/plan").await.json;
    assert_eq!(plan["steps"][0]["step"], "add a member on c");
    assert_eq!(other.get("queues/quorum/%2F/classic/plan").await.status, 400);
    assert_eq!(other.get("queues/quorum/%2F/absent/plan").await.status, 404);
    assert_eq!(other.post("reconciliation/now", json!({})).await.status, 401);
    let results = api.post("reconciliation/now", json!({})).await.json;
    assert_eq!(
        results,
        json!([
            {"node": LOCAL_NAME, "result": "ok"},
        ])
    );
    assert_eq!(api.get("reconciliation/now").await.status, 405);
    let text = api.scrape("/metrics").await.text;
    for line in [
        "leveret_reconciliation_queues_below_target 2",
        "leveret_reconciliation_queues_blocked{reason=\"member_down\"} 2",
        "leveret_reconciliation_steps_total{kind=\"add\"} 3",
        "leveret_reconciliation_last_pass_seconds 0.25",
    ] {
        assert!(text.contains(&format!("\n{line}\n")), "{line}: {text}");
    }
}

#[tokio::test]
async fn health_checks_cover_quorum_queues() {
    let (api, queue) = setup_cluster();
    let checks = "health/checks/quorum-queues-without-elected-leaders";
    let critical = "health/checks/node-is-quorum-critical";
    api.node.add_unreachable(THIRD, "leveret@third");
    // Two of three members are up, so the majority depends on this node.
    let response = api.get(critical).await;
    assert_eq!(response.status, 503);
    assert_eq!(
        response.json["queues"][0],
        json!({
            "name": "q", "readable_name": "queue 'q' in vhost '/'", "virtual_host": "/",
            "type": "quorum",
        })
    );
    assert_eq!(api.get(&format!("{checks}/all-vhosts/")).await.status, 200);
    let leaderless = api.node.declare_quorum_queue("orphan", &[LOCAL_ID, SECOND, THIRD]);
    api.node.add_member(member(leaderless, RaftRole::Follower, 1));
    for path in ["all-vhosts", "vhost/%2F", "vhost/%2F/pattern/^or", "all-vhosts/pattern/.*"] {
        let response = api.get(&format!("{checks}/{path}")).await;
        assert_eq!(response.status, 503, "{path}");
        assert_eq!(response.json["queues"].as_array().unwrap().len(), 1, "{path}");
        assert_eq!(response.json["queues"][0]["name"], "orphan");
    }
    assert_eq!(api.get(&format!("{checks}/vhost/%2F/pattern/^q")).await.status, 200);
    assert_eq!(api.get(&format!("{checks}/vhost/%2F/pattern/(")).await.status, 400);
    assert_eq!(api.get(&format!("{checks}/vhost/absent/pattern/a")).await.status, 404);
    let mut third = NodeReport::empty(THIRD);
    third.members = vec![member_report(queue, 7, SECOND), member_report(leaderless, 7, SECOND)];
    api.node.add_node("leveret@third", third);
    let response = api.get(critical).await;
    assert_eq!(
        response.json["queues"][0]["name"], "orphan",
        "the second node has no member of this queue"
    );
}

#[tokio::test]
async fn failed_health_checks_name_only_visible_queues() {
    let (api, _) = setup_cluster();
    api.node.add_unreachable(THIRD, "leveret@third");
    for (name, in_vhost) in [("member", true), ("outsider", false)] {
        let user = api.create_user(name, "management", in_vhost).await;
        let response = user.get("health/checks/node-is-quorum-critical").await;
        assert_eq!((response.status, response.text.contains("queue 'q'")), (503, in_vhost));
    }
}

#[tokio::test]
async fn learners_do_not_count_towards_metadata_quorum() {
    let api = test_api();
    let critical = "health/checks/node-is-quorum-critical";
    for (id, name) in [(SECOND, "leveret@second"), (THIRD, "leveret@third")] {
        api.node.add_node(name, NodeReport::empty(id));
    }
    assert_eq!(api.get(critical).await.status, 200);
    // Three nodes are running, but only this node and one other are voters.
    api.node.set_metadata_learners(1);
    let response = api.get(critical).await;
    assert_eq!(response.status, 503);
    assert!(response.text.contains("metadata store would lose its quorum"), "{}", response.text);
}

#[tokio::test]
async fn member_with_stalled_disk_is_reported_and_not_counted() {
    let (api, queue) = setup_cluster();
    let critical = "health/checks/node-is-quorum-critical";
    let mut third = NodeReport::empty(THIRD);
    third.members = vec![member_report(queue, 7, SECOND)];
    api.node.add_node("leveret@third", third);
    assert_eq!(api.get(critical).await.status, 200);
    api.node.stall_disk(THIRD);
    let response = api.get(critical).await;
    assert_eq!(response.json["queues"][0]["name"], "q");
    assert!(response.text.contains("leveret@third are not counted (disk_stalled)"));
    assert!(api.get("queues/quorum/%2F/q/status").await.text.contains("disk_stalled"));
}

#[tokio::test]
async fn raft_metrics_are_exported() {
    let (api, _) = setup_cluster();
    let text = api.scrape("/metrics").await.text;
    assert!(text.contains("\nrabbitmq_raft_commit_index 39\n"));
    assert!(text.contains("\nleveret_raft_leaders 0\n"));
    assert!(text.contains("\nleveret_quorum_queues_without_leader 1\n"));
    let text = api.scrape("/metrics/per-object").await.text;
    for (name, value) in [
        ("term", 7),
        ("commit_index", 39),
        ("last_written_index", 40),
        ("snapshot_index", 30),
        ("last_applied", 38),
    ] {
        let line = format!("\nrabbitmq_raft_{name}{{queue=\"q\",vhost=\"/\"}} {value}\n");
        let other = format!("\nrabbitmq_raft_{name}{{vhost=\"/\",queue=\"q\"}} {value}\n");
        assert!(text.contains(&line) || text.contains(&other), "{name}");
    }
    let text = api.scrape("/metrics/detailed?family=ra_metrics&queue=^x").await.text;
    assert!(!text.contains("raft_term{"));
}

#[tokio::test]
async fn limits_and_operator_policies_are_parameters_too() {
    let api = test_api();
    let limits = "parameters/vhost-limits/%2F/limits";
    let value = |limits| json!({ "value": limits });
    assert_eq!(api.put(limits, value(json!({"max-queues": 3}))).await.status, 201);
    let other = value(json!({"max-connections": 5}));
    assert_eq!(api.put(limits, other).await.status, 204);
    let entry = api.get("vhost-limits/%2F").await.json;
    assert_eq!(entry[0]["value"], json!({"max-connections": 5}));
    assert_eq!(api.put(limits, value(json!({"max-hares": 5}))).await.status, 400);
    assert_eq!(api.send("DELETE", limits, &[], String::new()).await.status, 204);
    assert_eq!(api.get("vhost-limits/%2F").await.json, json!([]));

    let policy = "parameters/operator_policy/%2F/p";
    let definition = json!({"pattern": "^a", "definition": {"max-length": 10}, "priority": 1});
    assert_eq!(api.put(policy, value(definition)).await.status, 201);
    assert_eq!(api.get("operator-policies/%2F/p").await.json["pattern"], "^a");
    assert_eq!(api.send("DELETE", policy, &[], String::new()).await.status, 204);
    assert_eq!(api.get("operator-policies/%2F/p").await.status, 404);
}

#[tokio::test]
async fn remote_alarm_fails_only_cluster_wide_check() {
    let api = test_api();
    api.node.add_node("leveret@second", NodeReport::empty(SECOND));
    assert_eq!(api.get("health/checks/alarms").await.status, 200);
    api.node.add_remote_alarm("leveret@second");
    let response = api.get("health/checks/alarms").await;
    let remote = json!([{"node": "leveret@second", "resource": "disk"}]);
    assert_eq!((response.status, &response.json["alarms"]), (503, &remote));
    assert_eq!(api.get("health/checks/local-alarms").await.status, 200);
}

#[tokio::test]
async fn node_listing_includes_stats_of_reachable_nodes() {
    let api = test_api();
    let listener =
        Listener { protocol: "amqp".into(), address: "::".into(), port: 5673, tls: false };
    let stats = NodeStats {
        name: "leveret@second".into(),
        pid: 77,
        processors: 16,
        memory_used: 70_000_000,
        disk_free: 9_000_000,
        disk_alarm: true,
        draining: true,
        listeners: vec![listener],
        ..NodeStats::default()
    };
    let quorum = api.node.declare_quorum_queue("q", &[LOCAL_ID, SECOND, THIRD]);
    let mut report = second_node_report(quorum);
    report.queues[0].stats.memory = 1_000;
    report.node = Some(stats);
    api.node.add_node("leveret@second", report);
    api.node.add_unreachable(THIRD, "leveret@third");
    let list = api.get("nodes").await;
    assert_eq!(list.names(), ["leveret@second", LOCAL_NAME, "leveret@third"]);
    let second = api.get("nodes/leveret@second").await.json;
    for entry in [&list.json[0], &second] {
        assert_eq!((&entry["running"], &entry["os_pid"]), (&json!(true), &json!("77")));
        assert_eq!((&entry["mem_used"], &entry["processors"]), (&json!(70_000_000), &json!(16)));
        assert_eq!(entry["disk_free"], json!(9_000_000));
        assert_eq!(
            (&entry["disk_free_alarm"], &entry["being_drained"]),
            (&json!(true), &json!(true))
        );
    }
    assert_eq!(list.json[2]["running"], json!(false));
    assert_eq!(api.get("nodes/leveret@third").await.json["mem_used"], json!(null));
    let memory = api.get("nodes/leveret@second/memory").await.json;
    assert_eq!(memory["memory"]["total"]["rss"], json!(70_000_000));
    assert_eq!(memory["memory"]["quorum_queue_procs"], json!(1_000));
    let memory = api.get("nodes/leveret@third/memory").await.json;
    assert_eq!(memory["memory"], "not_available");
    assert_eq!(api.get("nodes/leveret@fourth/memory").await.status, 404);
    let overview = api.get("overview").await.json;
    let listeners = overview["listeners"].as_array().unwrap();
    let is_on_second = |item: &&serde_json::Value| item["node"] == "leveret@second";
    let remote: Vec<_> = listeners.iter().filter(is_on_second).collect();
    assert_eq!((remote.len(), &remote[0]["port"]), (1, &json!(5673)));
    assert!(listeners.len() > 1, "local listeners must be included");
}
