//! Who may do what.

use serde_json::json;

use crate::check::asker;

#[tokio::test]
async fn credentials_are_asked_for() {
    let asker = asker();
    let got = asker.anonymous().get("overview").await;
    assert_eq!(got.status, 401);
    assert_eq!(got.json["error"], "not_authorized");
    assert_eq!(got.headers["www-authenticate"], "Basic realm=\"RabbitMQ Management\"");
    let got = asker.by("guest", "wrong").get("overview").await;
    assert_eq!(got.refusal(), (401, "Not_Authorized"));
    assert_eq!(asker.by("nobody", "x").get("whoami").await.refusal(), (401, "Not_Authorized"));
}

#[tokio::test]
async fn probes_and_the_version_need_no_credentials() {
    let anonymous = asker().anonymous();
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
    let asker = asker();
    let plain = asker.user("plain", "", true).await;
    let got = plain.get("queues").await;
    assert_eq!(got.refusal(), (401, "Not management user"));
    assert_eq!(got.json["error"], "not_authorised");
}

#[tokio::test]
async fn journals_and_reconciliation_need_the_monitoring_tag() {
    let user = asker().user("management", "management", true).await;
    for path in ["journals", "journals/any", "reconciliation"] {
        assert_eq!(user.get(path).await.refusal(), (401, "Not monitor user"), "{path}");
    }
}

#[tokio::test]
async fn cross_origin_changes_are_refused() {
    let asker = asker();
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
        let got = asker.send("POST", "definitions", &headers, "{}".into()).await;
        assert_eq!(got.status, status, "{header:?}");
        assert_eq!(got.headers["x-content-type-options"], "nosniff");
        let policy = got.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.contains("frame-ancestors 'none'"));
    }
    let curl = [("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(asker.send("PUT", "vhosts/v", &curl, "{}".into()).await.status, 201);
}

#[tokio::test]
async fn a_user_deleted_while_sending_a_body_is_refused() {
    let asker = asker();
    let doomed = asker.user("doomed", "administrator", false).await;
    let body = axum::body::Body::from_stream(futures_util::stream::once(async move {
        assert_eq!(asker.delete("users/doomed").await.status, 204);
        Ok::<_, std::io::Error>("{}")
    }));
    assert_eq!(doomed.send_body("PUT", "vhosts/v", &[], body).await.status, 401);
}

#[tokio::test]
async fn tags_decide_what_is_seen() {
    let asker = asker();
    asker.put("vhosts/other", json!({})).await;
    asker.put("queues/%2F/seen", json!({})).await;
    let management = asker.user("management", "management", true).await;
    let monitoring = asker.user("monitoring", "monitoring", false).await;
    let policymaker = asker.user("policymaker", "policymaker", true).await;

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
    assert_eq!(policymaker.get("global-parameters").await.status, 200);
    assert_eq!(management.get("policies/other").await.status, 404);
    assert_eq!(management.get("user-limits/management").await.status, 200);
    let hidden = management.get("user-limits/guest").await;
    assert_eq!(hidden.refusal(), (401, "User not authorised to access object"));
    let policy = json!({"pattern": ".*", "definition": {"max-length": 5}});
    assert_eq!(policymaker.put("policies/%2F/p", policy.clone()).await.status, 201);
    assert_eq!(policymaker.put("operator-policies/%2F/p", policy.clone()).await.status, 401);
    // Policies are for everybody to see, since they say what a queue does.
    assert_eq!(management.get("policies").await.names(), ["p"]);
    assert_eq!(management.get("policies/%2F/p").await.status, 200);
    assert_eq!(management.put("policies/%2F/p", policy).await.status, 401);
    assert_eq!(management.put("vhosts/mine", json!({})).await.status, 401);
    assert_eq!(policymaker.post("definitions/%2F", json!({})).await.status, 401);
    assert_eq!(policymaker.get("definitions/%2F").await.status, 401);
}

/// Who monitors sees what a virtual host does; what is in it he sees with a permission there.
#[tokio::test]
async fn who_monitors_sees_clients_and_totals_everywhere_and_objects_in_his_own_virtual_hosts() {
    let asker = asker();
    asker.put("queues/%2F/hidden", json!({})).await;
    asker.put("vhosts/own", json!({})).await;
    asker.put("queues/own/seen", json!({})).await;
    asker.put("vhost-limits/%2F/max-queues", json!({"value": 9})).await;
    let monitoring = asker.user("monitoring", "monitoring", false).await;
    assert_eq!(monitoring.get("queues").await.names(), [""; 0]);
    let none = json!({"configure": "", "write": "", "read": ""});
    asker.put("permissions/own/monitoring", none).await;
    assert_eq!(monitoring.get("queues").await.names(), ["seen"]);
    assert_eq!(asker.get("queues").await.names(), ["hidden", "seen"]);
    for path in ["queues/%2F", "queues/%2F/hidden", "exchanges/%2F", "vhosts/%2F/connections"] {
        assert_eq!(monitoring.get(path).await.refusal(), (404, "Not Found"), "{path}");
    }
    assert_eq!(monitoring.get("vhosts").await.names(), ["/", "own"]);
    assert_eq!(monitoring.get("vhost-limits/%2F").await.json[0]["value"]["max-queues"], 9);
    assert_eq!(monitoring.get("consumers/%2F").await.status, 200);
}

#[tokio::test]
async fn the_overview_is_of_what_one_sees() {
    let asker = asker();
    asker.put("queues/%2F/q", json!({})).await;
    asker.put("vhosts/other", json!({})).await;
    asker.put("queues/other/q", json!({})).await;
    asker.node.connect(5000);
    let management = asker.user("management", "management", true).await;
    let monitoring = asker.user("monitoring", "monitoring", false).await;
    let own = management.get("overview?lengths_age=60").await.json;
    let all = monitoring.get("overview").await.json;
    assert_eq!(
        (&own["object_totals"]["queues"], &all["object_totals"]["queues"]),
        (&json!(1), &json!(2))
    );
    assert_eq!(own["object_totals"]["connections"], 0);
    assert_eq!(all["object_totals"]["connections"], 1);
    for key in ["node", "listeners", "contexts"] {
        assert!(own.get(key).is_none() && all.get(key).is_some(), "{key}");
    }
    assert!(own["object_totals"].get("consumers").is_none());
    assert!(own["message_stats"]["publish"].is_number());
}

#[tokio::test]
async fn policies_are_changed_where_one_has_permissions() {
    let asker = asker();
    let policy = json!({"pattern": ".*", "definition": {"max-length": 5}});
    // Who monitors sees that there is a virtual host, which is not enough for its policies.
    let both = asker.user("both", "monitoring,policymaker", false).await;
    let got = both.put("policies/%2F/p", policy.clone()).await;
    assert_eq!(got.refusal(), (404, "Not Found"));
    assert_eq!(asker.delete("permissions/%2F/guest").await.status, 204);
    assert_eq!(asker.put("policies/%2F/p", policy).await.status, 201);
    assert_eq!(both.delete("policies/%2F/p").await.status, 404);
    assert_eq!(both.get("policies").await.names(), [""; 0]);
    assert_eq!(asker.delete("policies/%2F/p").await.status, 204);
}

#[tokio::test]
async fn own_connections_are_seen_and_closed() {
    let asker = asker();
    asker.node.connect(5000);
    let management = asker.user("management", "management", true).await;
    let monitoring = asker.user("monitoring", "monitoring", false).await;
    assert_eq!(management.get("connections").await.json, json!([]));
    assert_eq!(management.get("connections/username/guest").await.status, 401);
    assert_eq!(management.get("connections/username/management").await.status, 200);
    assert_eq!(monitoring.get("connections").await.json.as_array().unwrap().len(), 1);
    let path = "connections/127.0.0.1%3A5000%20-%3E%20127.0.0.1%3A5672";
    assert_eq!(monitoring.get(path).await.json["user_provided_name"], "my-app");
    assert_eq!(management.get(path).await.status, 401);
    assert_eq!(monitoring.delete(path).await.status, 401);
    let got = asker.send("DELETE", path, &[("x-reason", "go away")], String::new()).await;
    assert_eq!(got.status, 204);
    let name = "127.0.0.1:5000 -> 127.0.0.1:5672".to_owned();
    assert_eq!(asker.node.closed(), [(name, "go away".to_owned())]);
    assert_eq!(asker.delete(path).await.status, 404);
}

#[tokio::test]
async fn writing_needs_permissions_in_the_virtual_host() {
    let asker = asker();
    let other = asker.user("other", "management", false).await;
    assert_eq!(other.put("queues/%2F/q", json!({})).await.status, 404);
    let none = json!({"configure": "", "write": "", "read": ""});
    asker.put("permissions/%2F/other", none).await;
    let got = other.put("queues/%2F/q", json!({})).await;
    assert_eq!(
        got.refusal(),
        (401, "configure access to queue 'q' in vhost '/' refused for user 'other'")
    );
    assert_eq!(got.json["error"], "not_authorised");
}

#[tokio::test]
async fn login_takes_a_form() {
    let asker = asker().anonymous();
    let form = |user: &str| format!("username={user}&password=guest");
    assert_eq!(asker.send("POST", "login", &[], form("guest")).await.status, 200);
    assert_eq!(asker.send("POST", "login", &[], form("other")).await.status, 401);
    assert_eq!(asker.send("POST", "login", &[], String::new()).await.status, 400);
    // Anybody may send it, so it may not be large.
    let got = asker.send("POST", "login", &[], "x".repeat(20_000)).await;
    assert_eq!(got.refusal(), (400, "Exceeded HTTP request body size limit"));
}
