//! Users and permissions.

use serde_json::json;

use crate::support::{assert_shape, test_api};

#[tokio::test]
async fn users_are_created_and_deleted() {
    let api = test_api();
    let body = json!({"password": "pw", "tags": "administrator,mine"});
    assert_eq!(api.put("users/u", body.clone()).await.status, 201);
    assert_eq!(api.put("users/u", body).await.status, 204);
    let response = api.get("users/u").await.json;
    assert_shape(&response, "name:s password_hash:s hashing_algorithm:s tags:a limits:o");
    assert_eq!(response["tags"], json!(["administrator", "mine"]));
    assert_eq!(response["hashing_algorithm"], "rabbit_password_hashing_sha256");
    assert_eq!(api.with_credentials("u", "pw").get("whoami").await.json["name"], "u");
    assert_eq!(api.get("users").await.names(), ["guest", "u"]);
    assert_eq!(api.get("users/without-permissions").await.names(), ["u"]);
    assert_eq!(api.delete("users/u").await.status, 204);
    assert_eq!(api.delete("users/u").await.status, 404);
    assert_eq!(api.with_credentials("u", "pw").get("whoami").await.status, 401);
}

#[tokio::test]
async fn precomputed_password_hash_is_accepted() {
    let api = test_api();
    let hash = api.get("auth/hash_password/secret").await.json["ok"].as_str().unwrap().to_owned();
    let body = json!({"password_hash": hash, "tags": ["management"]});
    assert_eq!(api.put("users/u", body).await.status, 201);
    assert_eq!(api.with_credentials("u", "secret").get("whoami").await.status, 200);
}

#[tokio::test]
async fn passwordless_user_cannot_log_in() {
    let api = test_api();
    for body in [json!({"password_hash": "", "tags": "management"}), json!({"tags": "management"})]
    {
        assert_eq!(api.put("users/none", body).await.status, 201);
        assert_eq!(api.with_credentials("none", "").get("whoami").await.status, 401);
        assert_eq!(api.with_credentials("none", "x").get("whoami").await.status, 401);
        assert_eq!(api.get("users/none").await.json["password_hash"], "");
        api.delete("users/none").await;
    }
}

#[tokio::test]
async fn invalid_user_definitions_are_refused() {
    let api = test_api();
    let put = async |body| api.put("users/u", body).await;
    assert_eq!(put(json!({"password": "x"})).await.refusal(), (400, "tags_not_present"));
    let both = json!({"password": "x", "password_hash": "y", "tags": ""});
    assert_eq!(put(both).await.status, 400);
    let unknown = json!({"password": "x", "hashing_algorithm": "rot13", "tags": ""});
    assert_eq!(put(unknown).await.status, 400);
}

#[tokio::test]
async fn users_are_deleted_in_bulk() {
    let api = test_api();
    api.create_user("a", "", false).await;
    api.create_user("b", "", false).await;
    let response = api.post("users/bulk-delete", json!({"users": ["a", "b", "absent"]})).await;
    assert_eq!(response.status, 204);
    assert_eq!(api.get("users").await.names(), ["guest"]);
    assert_eq!(api.post("users/bulk-delete", json!({})).await.status, 400);
}

#[tokio::test]
async fn permissions_are_put_and_deleted() {
    let api = test_api();
    api.create_user("u", "management", false).await;
    let body = json!({"configure": "^c", "write": "^w", "read": ""});
    assert_eq!(api.put("permissions/%2F/u", body.clone()).await.status, 201);
    assert_eq!(api.put("permissions/%2F/u", body).await.status, 204);
    let response = api.get("permissions/%2F/u").await.json;
    assert_shape(&response, "user:s vhost:s configure:s write:s read:s");
    for path in ["permissions", "vhosts/%2F/permissions"] {
        assert_eq!(api.get(path).await.json.as_array().unwrap().len(), 2, "{path}");
    }
    assert_eq!(api.get("users/u/permissions").await.json.as_array().unwrap().len(), 1);
    assert_eq!(api.delete("permissions/%2F/u").await.status, 204);
    assert_eq!(api.delete("permissions/%2F/u").await.status, 404);
}

#[tokio::test]
async fn topic_permissions_are_put_and_deleted() {
    let api = test_api();
    let body = json!({"exchange": "amq.topic", "write": "^a", "read": ".*"});
    assert_eq!(api.put("topic-permissions/%2F/guest", body).await.status, 201);
    let response = api.get("topic-permissions/%2F/guest").await.json;
    assert_shape(&response[0], "user:s vhost:s exchange:s write:s read:s");
    for path in
        ["topic-permissions", "vhosts/%2F/topic-permissions", "users/guest/topic-permissions"]
    {
        assert_eq!(api.get(path).await.json.as_array().unwrap().len(), 1, "{path}");
    }
    assert_eq!(api.get("topic-permissions/%2F/guest/amq.topic").await.json["write"], "^a");
    assert_eq!(api.delete("topic-permissions/%2F/guest").await.status, 204);
    assert_eq!(api.delete("topic-permissions/%2F/guest").await.status, 404);
}
