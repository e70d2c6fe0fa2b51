//! Authentication and authorisation.

use serde_json::json;

use crate::support::test_api;

#[tokio::test]
async fn requests_require_valid_credentials() {
    let api = test_api();
    let response = api.anonymous().get("overview").await;
    assert_eq!(response.status, 401);
    assert_eq!(response.json["error"], "not_authorized");
    assert_eq!(response.headers["www-authenticate"], "Basic realm=\"RabbitMQ Management\"");
    let response = api.with_credentials("guest", "wrong").get("overview").await;
    assert_eq!(response.refusal(), (401, "Not_Authorized"));
    assert_eq!(
        api.with_credentials("nobody", "x").get("whoami").await.refusal(),
        (401, "Not_Authorized")
    );
}

#[tokio::test]
async fn probes_and_the_version_need_no_credentials() {
    let anonymous = test_api().anonymous();
    for path in [
        "version",
        "auth",
        "health/checks/is-in-service",
        "health/checks/ready-to-serve-clients",
        "health/checks/below-node-connection-limit",
        "health/checks/reached-target-cluster-size",
    ] {
        assert_eq!(anonymous.get(path).await.status, 200, "{path}");
    }
    assert!(anonymous.get("version").await.json.is_string());
    assert_eq!(anonymous.get("health/checks/alarms").await.status, 401);
}

#[tokio::test]
async fn users_without_a_tag_are_refused() {
    let api = test_api();
    let untagged = api.create_user("plain", "", true).await;
    let response = untagged.get("queues").await;
    assert_eq!(response.refusal(), (401, "Not management user"));
    assert_eq!(response.json["error"], "not_authorised");
}

#[tokio::test]
async fn journals_and_reconciliation_need_the_monitoring_tag() {
    let user = test_api().create_user("management", "management", true).await;
    for path in ["journals", "journals/any", "reconciliation"] {
        assert_eq!(user.get(path).await.refusal(), (401, "Not monitor user"), "{path}");
    }
}

#[tokio::test]
async fn cross_origin_changes_are_refused() {
    let api = test_api();
    for (header, status) in [
        (("origin", "http://other.example"), 403),
        (("origin", "http://broker:8080"), 403),
        (("origin", "null"), 403),
        (("sec-fetch-site", "cross-site"), 403),
        (("sec-fetch-site", "same-site"), 403),
        (("content-type", "text/plain"), 415),
        (("origin", "http://broker:15672"), 204),
        (("sec-fetch-site", "same-origin"), 204),
        (("content-type", "application/json; charset=utf-8"), 204),
    ] {
        let headers = [("host", "broker:15672"), header];
        let response = api.send("POST", "definitions", &headers, "{}".into()).await;
        assert_eq!(response.status, status, "{header:?}");
        assert_eq!(response.headers["x-content-type-options"], "nosniff");
        let policy = response.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.contains("frame-ancestors 'none'"));
    }
    let curl = [("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(api.send("PUT", "vhosts/v", &curl, "{}".into()).await.status, 201);
}

#[tokio::test]
async fn a_user_deleted_while_sending_a_body_is_refused() {
    let api = test_api();
    let user = api.create_user("doomed", "administrator", false).await;
    let body = axum::body::Body::from_stream(futures_util::stream::once(async move {
        assert_eq!(api.delete("users/doomed").await.status, 204);
        Ok::<_, std::io::Error>("{}")
    }));
    assert_eq!(user.send_body("PUT", "vhosts/v", &[], body).await.status, 401);
}

#[tokio::test]
async fn tags_determine_access() {
    let api = test_api();
    api.put("vhosts/other", json!({})).await;
    api.put("queues/%2F/seen", json!({})).await;
    let management = api.create_user("management", "management", true).await;
    let monitoring = api.create_user("monitoring", "monitoring", false).await;
    let policymaker = api.create_user("policymaker", "policymaker", true).await;

    assert_eq!(management.get("vhosts").await.names(), ["/"]);
    assert_eq!(monitoring.get("vhosts").await.names(), ["/", "other"]);
    assert_eq!(management.get("vhosts/%2F").await.refusal(), (401, "Not administrator user"));
    assert_eq!(management.get("queues").await.names(), ["seen"]);
    let hidden = management.get("queues/other").await;
    assert_eq!(hidden.refusal(), (404, "Not Found"));

    assert_eq!(management.get("nodes").await.refusal(), (401, "Not monitor user"));
    assert_eq!(monitoring.get("nodes").await.status, 200);
    assert_eq!(management.get("users").await.refusal(), (401, "Not administrator user"));
    assert_eq!(monitoring.get("users").await.refusal(), (401, "Not administrator user"));
    assert_eq!(management.get("parameters").await.refusal(), (401, "Not policymaker user"));
    assert_eq!(management.get("global-parameters").await.status, 401);
    api.put("global-parameters/leveret_migration", json!({"value": "other"})).await;
    let listed = policymaker.get("global-parameters").await;
    assert_eq!((listed.status, listed.text.contains("leveret_migration")), (200, false));
    assert_eq!(policymaker.get("global-parameters/leveret_migration").await.status, 404);
    assert_eq!(management.get("policies/other").await.status, 404);
    assert_eq!(management.get("user-limits/management").await.status, 200);
    let hidden = management.get("user-limits/guest").await;
    assert_eq!(hidden.refusal(), (401, "User not authorised to access object"));
    let policy = json!({"pattern": ".*", "definition": {"max-length": 5}});
    assert_eq!(policymaker.put("policies/%2F/p", policy.clone()).await.status, 201);
    assert_eq!(policymaker.put("operator-policies/%2F/p", policy.clone()).await.status, 401);
    // Management users may read policies, because policies determine queue behaviour.
    assert_eq!(management.get("policies").await.names(), ["p"]);
    assert_eq!(management.get("policies/%2F/p").await.status, 200);
    assert_eq!(management.put("policies/%2F/p", policy).await.status, 401);
    assert_eq!(management.put("vhosts/mine", json!({})).await.status, 401);
    assert_eq!(policymaker.post("definitions/%2F", json!({})).await.status, 401);
    assert_eq!(policymaker.get("definitions/%2F").await.status, 401);
}

/// The `monitoring` tag grants access to the clients and totals of every virtual host. Its queues
/// and exchanges additionally require a permission entry.
#[tokio::test]
async fn monitoring_user_sees_objects_only_in_permitted_vhosts() {
    let api = test_api();
    api.put("queues/%2F/hidden", json!({})).await;
    api.put("vhosts/own", json!({})).await;
    api.put("queues/own/seen", json!({})).await;
    api.put("vhost-limits/%2F/max-queues", json!({"value": 9})).await;
    let monitoring = api.create_user("monitoring", "monitoring", false).await;
    assert_eq!(monitoring.get("queues").await.names(), [""; 0]);
    let empty_permissions = json!({"configure": "", "write": "", "read": ""});
    api.put("permissions/own/monitoring", empty_permissions).await;
    assert_eq!(monitoring.get("queues").await.names(), ["seen"]);
    assert_eq!(api.get("queues").await.names(), ["hidden", "seen"]);
    for path in ["queues/%2F", "queues/%2F/hidden", "exchanges/%2F", "vhosts/%2F/connections"] {
        assert_eq!(monitoring.get(path).await.refusal(), (404, "Not Found"), "{path}");
    }
    assert_eq!(monitoring.get("vhosts").await.names(), ["/", "own"]);
    assert_eq!(monitoring.get("vhost-limits/%2F").await.json[0]["value"]["max-queues"], 9);
    assert_eq!(monitoring.get("consumers/%2F").await.status, 200);
}

#[tokio::test]
async fn overview_counts_only_visible_objects() {
    let api = test_api();
    api.put("queues/%2F/q", json!({})).await;
    api.put("vhosts/other", json!({})).await;
    api.put("queues/other/q", json!({})).await;
    api.node.add_connection(5000);
    let management = api.create_user("management", "management", true).await;
    let monitoring = api.create_user("monitoring", "monitoring", false).await;
    let restricted = management.get("overview").await.json;
    let all = monitoring.get("overview").await.json;
    assert_eq!(
        (&restricted["object_totals"]["queues"], &all["object_totals"]["queues"]),
        (&json!(1), &json!(2))
    );
    assert_eq!(restricted["object_totals"]["connections"], 0);
    assert_eq!(all["object_totals"]["connections"], 1);
    for key in ["node", "listeners", "contexts"] {
        assert!(restricted.get(key).is_none() && all.get(key).is_some(), "{key}");
    }
    assert!(restricted["object_totals"].get("consumers").is_none());
    assert!(restricted["message_stats"]["publish"].is_number());
}

#[tokio::test]
async fn policy_changes_require_vhost_access() {
    let api = test_api();
    let policy = json!({"pattern": ".*", "definition": {"max-length": 5}});
    // The `monitoring` tag makes the virtual host visible, but not its policies.
    let both = api.create_user("both", "monitoring,policymaker", false).await;
    let response = both.put("policies/%2F/p", policy.clone()).await;
    assert_eq!(response.refusal(), (404, "Not Found"));
    assert_eq!(api.delete("permissions/%2F/guest").await.status, 204);
    assert_eq!(api.put("policies/%2F/p", policy).await.status, 201);
    assert_eq!(both.delete("policies/%2F/p").await.status, 404);
    assert_eq!(both.get("policies").await.names(), [""; 0]);
    assert_eq!(api.delete("policies/%2F/p").await.status, 204);
}

#[tokio::test]
async fn clients_of_another_backend_belong_to_another_user() {
    let api = test_api();
    api.put("queues/%2F/queue", json!({})).await;
    let alice = api.create_user("alice", "management", true).await;
    api.node.add_user_connection(5000, "alice", Some("http"));
    for list in ["connections", "connections/username/alice", "channels", "consumers"] {
        assert_eq!(alice.get(list).await.json, json!([]), "{list}");
        assert_eq!(api.get(list).await.json.as_array().unwrap().len(), 1, "{list}");
    }
    let name = "127.0.0.1%3A5000%20-%3E%20127.0.0.1%3A5672";
    assert_eq!(alice.get(&format!("channels/{name}%20(1)")).await.status, 401);
    assert_eq!(alice.delete(&format!("connections/{name}")).await.status, 401);

    api.node.add_user_connection(5001, "alice", None);
    assert_eq!(alice.get("overview").await.json["object_totals"]["connections"], 1);
    assert_eq!(alice.delete("connections/username/alice").await.status, 204);
    assert_eq!(api.get("connections").await.names(), ["127.0.0.1:5000 -> 127.0.0.1:5672"]);
}

#[tokio::test]
async fn connection_access_depends_on_owner_and_tags() {
    let api = test_api();
    api.node.add_connection(5000);
    let management = api.create_user("management", "management", true).await;
    let monitoring = api.create_user("monitoring", "monitoring", false).await;
    assert_eq!(management.get("connections").await.json, json!([]));
    assert_eq!(management.get("connections/username/guest").await.status, 401);
    assert_eq!(management.get("connections/username/management").await.status, 200);
    assert_eq!(monitoring.get("connections").await.json.as_array().unwrap().len(), 1);
    let path = "connections/127.0.0.1%3A5000%20-%3E%20127.0.0.1%3A5672";
    assert_eq!(monitoring.get(path).await.json["user_provided_name"], "my-app");
    assert_eq!(management.get(path).await.status, 401);
    assert_eq!(monitoring.delete(path).await.status, 401);
    let response = api.send("DELETE", path, &[("x-reason", "go away")], String::new()).await;
    assert_eq!(response.status, 204);
    let name = "127.0.0.1:5000 -> 127.0.0.1:5672".to_owned();
    assert_eq!(api.node.closed_connections(), [(name, "go away".to_owned())]);
    assert_eq!(api.delete(path).await.status, 404);

    // A node that does not respond may have the connection.
    api.node.add_unreachable(model::id::NodeId(9), "leveret@frozen");
    for path in [path, "connections/username/guest", "vhosts/%2F/connections"] {
        assert_eq!(api.delete(path).await.status, 503, "{path}");
    }
    assert_eq!(api.get("healthchecks/node/leveret@frozen").await.json["status"], "failed");
}

#[tokio::test]
async fn writing_needs_permissions_in_the_virtual_host() {
    let api = test_api();
    let other = api.create_user("other", "management", false).await;
    assert_eq!(other.put("queues/%2F/q", json!({})).await.status, 404);
    let empty_permissions = json!({"configure": "", "write": "", "read": ""});
    api.put("permissions/%2F/other", empty_permissions).await;
    let response = other.put("queues/%2F/q", json!({})).await;
    assert_eq!(
        response.refusal(),
        (401, "configure access to queue 'q' in vhost '/' refused for user 'other'")
    );
    assert_eq!(response.json["error"], "not_authorised");
}

#[tokio::test]
async fn login_accepts_form_data() {
    let api = test_api().anonymous();
    let form = |user: &str| format!("username={user}&password=guest");
    assert_eq!(api.send("POST", "login", &[], form("guest")).await.status, 200);
    assert_eq!(api.send("POST", "login", &[], form("other")).await.status, 401);
    assert_eq!(api.send("POST", "login", &[], String::new()).await.status, 400);
    // The endpoint is unauthenticated, so its body limit is small.
    let response = api.send("POST", "login", &[], "x".repeat(20_000)).await;
    assert_eq!(response.refusal(), (400, "Exceeded HTTP request body size limit of 16384 bytes"));
}

#[tokio::test]
async fn policymaker_cannot_set_replace_or_delete_a_policy_on_the_queues_of_others() {
    let api = test_api();
    let team = api.create_user("team", "policymaker", false).await;
    let rights = json!({"configure": "^team", "write": "^team", "read": "^team"});
    api.put("permissions/%2F/team", rights).await;
    let policy =
        |pattern| json!({"pattern": pattern, "definition": {"dead-letter-exchange": "team"}});
    assert_eq!(team.put("policies/%2F/own", policy("^team-")).await.status, 201);
    // Importing an export must not let the policy reach the private queues of others.
    assert_eq!(api.post("definitions", api.get("definitions").await.json).await.status, 204);
    assert_eq!(api.get("policies/%2F/own").await.json["owner"], "team");
    assert_eq!(team.put("policies/%2F/own", policy("^payroll$")).await.status, 401);
    assert_eq!(team.post("dry-run/policies/%2F/own", policy(".*")).await.status, 401);
    let foreign =
        json!({"pattern": "^team-", "definition": {"dead-letter-exchange": "amq.fanout"}});
    assert_eq!(team.put("policies/%2F/own", foreign).await.status, 401);
    api.put("policies/%2F/all", policy(".*")).await;
    assert_eq!(team.put("policies/%2F/all", policy("^team-")).await.status, 401);
    assert_eq!(team.delete("policies/%2F/all").await.status, 401);
    assert_eq!(team.delete("policies/%2F/own").await.status, 204);
}

#[tokio::test]
async fn topic_permission_that_overlaps_with_that_of_a_namesake_is_refused() {
    let api = test_api();
    let own = json!({"exchange": "amq.topic", "write": r"^d\.{username}\.", "read": ""});
    for (user, status) in [("john", 201), ("john.doe", 400), ("johnny", 201), ("john", 204)] {
        api.put(&format!("users/{user}"), json!({"password": "pw", "tags": ""})).await;
        let response = api.put(&format!("topic-permissions/%2F/{user}"), own.clone()).await;
        assert_eq!(response.status, status, "{user}");
    }
}

#[tokio::test]
async fn import_never_grants_access_without_its_topic_permission() {
    let api = test_api();
    api.create_user("device", "", false).await;
    for topic in [json!({"write": "(", "read": ""}), json!({"write": ""})] {
        let mut topic = topic;
        (topic["user"], topic["vhost"], topic["exchange"]) =
            ("device".into(), "/".into(), "amq.topic".into());
        let all =
            json!({"user": "device", "vhost": "/", "configure": "", "write": ".*", "read": ".*"});
        let file = json!({"topic_permissions": [topic], "permissions": [all]});
        assert_eq!(api.post("definitions?skip_invalid=true", file).await.status, 400);
        assert_eq!(api.get("permissions/%2F/device").await.status, 404);
    }
}
