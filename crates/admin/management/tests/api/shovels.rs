//! Shovel parameters, status, definitions, metrics and problems.

use admin_api::AdminApi as _;
use admin_api::links::{LinkProgress, LinkState, SHOVEL, StoredShovel, refusals};
use admin_api::view::node::NodeStats;
use admin_api::view::report::NodeReport;
use model::id::NodeId;
use serde_json::{Value, json};

use crate::fake::{LOCAL_NAME, MAX_SHOVELS};
use crate::support::{TestApi, TestResponse, assert_shape, test_api};

const REMOTE: &str = "amqp://app:secret@old.example/shop";

fn definition(source_uri: &str) -> Value {
    json!({"src-uri": source_uri, "src-queue": "in", "dest-uri": "amqp://", "dest-queue": "out"})
}

async fn put(api: &TestApi, name: &str, source_uri: &str) -> TestResponse {
    let body = json!({"value": definition(source_uri)});
    api.put(&format!("parameters/shovel/%2F/{name}"), body).await
}

fn owner(api: &TestApi, name: &str) -> Option<String> {
    let state = api.node.state();
    let shovel = StoredShovel::from_parameter(state.parameter(SHOVEL, "/", name).unwrap());
    shovel.unwrap().owner.map(|owner| owner.name().to_owned())
}

fn progress(state: LinkState, reason: Option<&str>) -> LinkProgress {
    let reason = reason.map(str::to_owned);
    LinkProgress { state, reason, pending: 2, forwarded: 7, ..LinkProgress::default() }
}

#[tokio::test]
async fn only_the_parameter_endpoints_return_credentials() {
    let api = test_api();
    assert_eq!(put(&api, "s", REMOTE).await.status, 201);
    assert_eq!(put(&api, "s", REMOTE).await.status, 204);
    let parameter =
        json!({"component": "shovel", "vhost": "/", "name": "s", "value": definition(REMOTE)});
    assert_eq!(api.get("parameters/shovel/%2F/s").await.json, parameter);
    assert_eq!(api.get("parameters/shovel").await.json, json!([parameter]));
    for path in ["shovels", "shovels/vhost/%2F/s"] {
        let text = api.get(path).await.text;
        assert!(text.contains("old.example") && !text.contains("secret"), "{text}");
    }
}

#[tokio::test]
async fn invalid_definition_is_refused() {
    let api = test_api();
    let value = json!({"src-uri": "amqp://", "dest-uri": "amqp://"});
    let response = api.put("parameters/shovel/%2F/s", json!({ "value": value })).await;
    let reason = "Validation failed\n\nMust specify 'src-exchange' or 'src-queue'\n";
    assert_eq!(response.refusal(), (400, reason));
    assert_eq!(api.get("shovels").await.json, json!([]));
}

#[tokio::test]
async fn policymaker_is_limited_to_own_permissions() {
    let api = test_api();
    api.put("vhosts/other", json!({})).await;
    let user = api.create_user("u", "policymaker", true).await;
    let reason = "Validation failed\n\nuser \"u\" may not connect to vhost \"other\"\n";
    assert_eq!(put(&user, "s", "amqp:///other").await.refusal(), (400, reason));
    for files in ["cacertfile=/ca.pem", "certfile=/cert.pem&keyfile=/key.pem"] {
        let response = put(&user, "s", &format!("amqps://old.example?{files}")).await;
        assert!(response.refusal().1.contains("only administrators"), "{}", response.text);
    }
    assert_eq!(put(&user, "s", REMOTE).await.status, 201);
    assert_eq!(owner(&api, "s").as_deref(), Some("u"));

    // Importing an export must not lift the restriction.
    assert_eq!(api.post("definitions", api.get("definitions").await.json).await.status, 204);
    assert_eq!(owner(&api, "s").as_deref(), Some("u"));

    assert_eq!(put(&api, "s", "amqp:///other").await.status, 204);
    assert_eq!(owner(&api, "s"), None);
}

#[tokio::test]
async fn policymaker_reads_only_the_credentials_of_own_shovels() {
    let api = test_api();
    let user = api.create_user("u", "policymaker", true).await;
    put(&api, "admin", REMOTE).await;
    put(&user, "own", REMOTE).await;
    for reader in [&api, &user] {
        assert_eq!(reader.get("parameters/shovel/%2F/own").await.json["value"], definition(REMOTE));
    }
    let text = user.get("parameters/shovel/%2F/admin").await.text;
    assert!(text.contains("old.example") && !text.contains("secret"), "{text}");

    api.delete("users/u").await;
    let text = api.create_user("u", "policymaker", true).await.get("parameters").await.text;
    assert!(text.contains("old.example") && !text.contains("secret"), "{text}");
}

#[tokio::test]
async fn import_keeps_the_owner_and_does_not_revive_a_deleted_one() {
    let is_refused = |api: &TestApi| !refusals(&api.node.state(), None).is_empty();
    let imported = async |definitions: &Value| {
        let api = test_api();
        // The imported users get other incarnations than they had.
        api.put("vhosts/other", json!({})).await;
        assert_eq!(api.post("definitions", definitions.clone()).await.status, 204);
        assert_eq!(owner(&api, "s").as_deref(), Some("u"));
        api
    };
    let api = test_api();
    put(&api.create_user("u", "policymaker", true).await, "s", REMOTE).await;
    let before = api.get("definitions").await.json;
    assert_eq!(before["parameters"][0]["owner"], "u");
    assert!(!is_refused(&imported(&before).await));

    api.delete("users/u").await;
    api.create_user("u", "policymaker", true).await;
    assert!(is_refused(&api));
    assert_eq!(api.post("definitions", before).await.status, 204);
    assert!(is_refused(&api));
    let after = api.get("definitions").await.json;
    assert_eq!(after["parameters"][0]["owner"], json!({"deleted": "u"}));
    assert!(is_refused(&imported(&after).await));
}

#[tokio::test]
async fn shovel_beyond_the_limit_is_refused_or_skipped() {
    let api = test_api();
    for number in 0..MAX_SHOVELS {
        assert_eq!(put(&api, &format!("s{number}"), REMOTE).await.status, 201);
    }
    let response = put(&api, "excess", REMOTE).await;
    assert!(response.status == 400 && response.text.contains("limit"), "{}", response.text);
    let excess =
        json!({"component": "shovel", "vhost": "/", "name": "excess", "value": definition(REMOTE)});
    let response = api.post("definitions", json!({"parameters": [excess]})).await;
    assert_eq!(response.json["skipped"][0]["object"], "parameter 'shovel/excess'");
}

#[tokio::test]
async fn suspension_explains_a_shovel_that_no_node_runs() {
    let api = test_api();
    put(&api, "s", REMOTE).await;
    assert_eq!(api.get("shovels").await.json[0]["reason"], json!(null));
    let stats =
        NodeStats { name: "leveret@b".into(), shovels_suspended: true, ..NodeStats::default() };
    api.node
        .add_node("leveret@b", NodeReport { node: Some(stats), ..NodeReport::empty(NodeId(2)) });
    let reason = "no node runs it; shovels are suspended on leveret@b";
    assert_eq!(api.get("shovels").await.json[0]["reason"], reason);
    assert!(api.get("problems?fresh=true").await.text.contains("shovels_suspended"));
    api.node.report_shovel(LOCAL_NAME, "s", progress(LinkState::Running, None));
    assert_eq!(api.get("shovels").await.json[0]["reason"], json!(null));
}

#[tokio::test]
async fn status_has_the_fields_of_rabbitmq_in_every_state() {
    let api = test_api();
    put(&api, "s", REMOTE).await;
    api.node.report_shovel(LOCAL_NAME, "deleted", progress(LinkState::Running, None));
    let listed = api.get("shovels/%2F").await;
    assert_eq!(listed.names(), ["s"]);
    assert_eq!(listed.json[0]["state"], "starting");
    assert_shape(
        &listed.json[0],
        "node:s vhost:s type:s timestamp:s src_uri:s src_protocol:s src_queue:s dest_uri:s \
         dest_protocol:s dest_queue:s pending:n forwarded:n remaining:s remaining_unacked:s",
    );
    for (state, reason, expected) in [
        (LinkState::Running, None, json!(["running", "running", null])),
        (LinkState::Running, Some("full"), json!(["running", "blocked", "full"])),
        (LinkState::Terminated, Some("down"), json!(["terminated", "running", "down"])),
    ] {
        api.node.report_shovel("leveret@b", "s", progress(state, reason));
        let shovel = api.get("shovels").await.json[0].clone();
        assert_eq!(json!([shovel["state"], shovel["blocked_status"], shovel["reason"]]), expected);
        assert_eq!(shovel["node"], "leveret@b");
        assert_eq!(shovel["timestamp"], "1970-01-01 0:07:50");
        assert_eq!(shovel["forwarded"], 7);
        assert_eq!(shovel["started_at"], 460_000);
    }
}

#[tokio::test]
async fn status_needs_access_to_the_vhost() {
    let api = test_api();
    put(&api, "s", REMOTE).await;
    let outsider = api.create_user("outsider", "monitoring", false).await;
    assert_eq!(outsider.get("shovels").await.json, json!([]));
    assert_eq!(outsider.get("shovels/vhost/%2F/s").await.status, 404);
    let monitor = api.create_user("monitor", "monitoring", true).await;
    assert_eq!(monitor.get("shovels").await.names(), ["s"]);
    assert_eq!(monitor.get("shovels/vhost/%2F/s").await.status, 200);
}

#[tokio::test]
async fn shovel_is_restarted_and_deleted() {
    let api = test_api();
    for path in ["parameters/shovel/%2F/s", "shovels/vhost/%2F/s"] {
        put(&api, "s", REMOTE).await;
        api.node.report_shovel(LOCAL_NAME, "s", progress(LinkState::Running, None));
        assert_eq!(api.delete("shovels/vhost/%2F/s/restart").await.status, 204);
        assert_eq!(api.get("shovels").await.json[0]["state"], "starting");
        assert_eq!(api.delete(path).await.status, 204);
        assert_eq!(api.delete(path).await.status, 404);
        assert_eq!(api.delete("shovels/vhost/%2F/s/restart").await.status, 404);
    }
}

#[tokio::test]
async fn import_applies_shovels_last_and_skips_unsupported_ones() {
    let api = test_api();
    let mut unsupported = definition(REMOTE);
    unsupported["src-protocol"] = json!("amqp10");
    let valid =
        json!({"component": "shovel", "vhost": "/", "name": "s", "value": definition(REMOTE)});
    let definitions = json!({
        "parameters": [
            {"component": "shovel", "vhost": "/", "name": "bad", "value": unsupported},
            valid,
        ],
        "queues": [{"vhost": "/", "name": "out"}],
        "bindings": [{"vhost": "/", "source": "amq.fanout", "destination": "out"}],
    });
    let report = api.post("dry-run/definitions", definitions.clone()).await.json;
    let objects = report["objects"].as_array().unwrap();
    assert!(objects.iter().all(|entry| entry["vhost"] == "/"), "{report}");
    assert_eq!(objects.last().unwrap()["object"], "parameter 'shovel/s'");

    let response = api.post("definitions", definitions).await;
    let skipped = response.json["skipped"].as_array().unwrap();
    assert_eq!(skipped.len(), 1, "{}", response.text);
    assert_eq!(skipped[0]["object"], "parameter 'shovel/bad'");
    assert_eq!(skipped[0]["vhost"], "/");
    assert_eq!(api.get("definitions").await.json["parameters"], json!([valid]));
}

#[tokio::test]
async fn metrics_cover_the_local_shovels() {
    let api = test_api();
    api.node.report_shovel(LOCAL_NAME, "s", progress(LinkState::Running, Some("full")));
    api.node.report_shovel("leveret@b", "other", progress(LinkState::Running, None));
    let text = api.scrape("/metrics").await.text;
    for line in [
        r#"rabbitmq_shovel_dynamic{status="running"} 1"#,
        r#"rabbitmq_shovel_dynamic{status="terminated"} 0"#,
        r#"leveret_shovel_forwarded_total{vhost="/",name="s"} 7"#,
        r#"leveret_shovel_pending_messages{vhost="/",name="s"} 2"#,
        r#"leveret_shovel_blocked{vhost="/",name="s"} 1"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is missing in {text}");
    }
}

async fn stalled(api: &TestApi) -> Option<Value> {
    let response = api.get("problems?fresh=true").await.json;
    let mut problems = response["problems"].as_array().unwrap().iter();
    problems.find(|problem| problem["kind"] == "shovel_stalled").cloned()
}

#[tokio::test]
async fn stalled_shovel_is_a_problem_for_users_who_may_see_its_status() {
    let api = test_api();
    put(&api, "s", REMOTE).await;
    api.node.report_shovel(LOCAL_NAME, "s", progress(LinkState::Running, None));
    assert_eq!(stalled(&api).await, None);
    for state in [LinkState::Running, LinkState::Terminated] {
        api.node.report_shovel(LOCAL_NAME, "s", progress(state, Some("why")));
        let problem = stalled(&api).await.unwrap();
        assert_eq!(problem["examples"], json!([{"vhost": "/", "name": "s", "detail": "why"}]));
        assert_eq!(problem["command"], "leveretctl shovel_status --vhost=/");
    }
    assert!(stalled(&api.create_user("p", "policymaker", true).await).await.is_some());
    assert_eq!(stalled(&api.create_user("m", "management", true).await).await, None);
}
