//! Validation and visibility of moves.

use serde_json::json;

use crate::support::test_api;

#[tokio::test]
async fn ambiguous_selections_are_refused() {
    let api = test_api();
    for body in [
        json!({"source": "a"}),
        json!({"source": "a", "destination": "b", "replay": true}),
        json!({"source": "a", "replay": true, "id": ["1"]}),
        json!({"source": "a", "replay": true, "ids": []}),
        json!({"source": "a", "replay": true, "ids": ["first"]}),
        json!({"source": "a", "replay": true, "limit": 0}),
    ] {
        assert_eq!(api.post("moves/%2F", body.clone()).await.status, 400, "{body}");
    }
    let body =
        json!({"source": "a", "destination": "b", "ids": ["7", "7", "18446744073709551615"]});
    let started = api.post("moves/%2F", body).await;
    assert_eq!((started.status, &started.json["total"]), (201, &json!(2)));
}

#[tokio::test]
async fn moves_of_other_users_need_a_tag() {
    let api = test_api();
    let owner = api.create_user("owner", "management", true).await;
    let other = api.create_user("other", "management", true).await;
    let monitor = api.create_user("monitor", "monitoring", true).await;
    let outsider = api.create_user("outsider", "monitoring", false).await;
    owner.post("moves/%2F", json!({"source": "a", "replay": true})).await;
    for (client, expected) in [
        (&other, (0, 404, 404)),
        (&outsider, (0, 404, 404)),
        (&monitor, (1, 200, 401)),
        (&owner, (1, 200, 200)),
        (&api, (1, 200, 200)),
    ] {
        let listed = client.get("moves").await.json.as_array().unwrap().len();
        let read = client.get("moves/%2F/0").await.status;
        assert_eq!((listed, read, client.delete("moves/%2F/0").await.status), expected);
    }
    api.put("vhosts/second", json!({})).await;
    assert_eq!(api.get("moves/second/0").await.status, 404);
    assert_eq!(api.get("moves/second").await.json, json!([]));
}
