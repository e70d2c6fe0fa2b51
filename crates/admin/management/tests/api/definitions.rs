//! Export and import of definitions.

use admin_api::AdminApi as _;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::strategies;
use crate::support::{TestApi, assert_shape, test_api};

async fn populated_api() -> TestApi {
    let api = test_api();
    api.create_user("u", "management", true).await;
    api.put("user-limits/u/max-channels", json!({"value": 7})).await;
    api.put("queues/%2F/q", json!({"arguments": {"x-max-length": 5}})).await;
    api.put("exchanges/%2F/x", json!({"type": "topic"})).await;
    api.post("bindings/%2F/e/x/q/q", json!({"routing_key": "a.#"})).await;
    let policy = json!({"pattern": ".*", "definition": {"max-length": 10}});
    api.put("policies/%2F/p", policy.clone()).await;
    api.put("operator-policies/%2F/o", policy).await;
    api.put("vhost-limits/%2F/max-queues", json!({"value": 2})).await;
    let topic = json!({"exchange": "amq.topic", "write": "^a", "read": ".*"});
    api.put("topic-permissions/%2F/u", topic).await;
    api.put("global-parameters/cluster_tags", json!({"value": {"a": "b"}})).await;
    api
}

/// Removes the field that varies between exports.
fn normalize(mut definitions: Value) -> Value {
    let object = definitions.as_object_mut().unwrap();
    object.remove("explanation");
    definitions
}

#[tokio::test]
async fn export_and_import_round_trip() {
    let source = populated_api().await;
    let exported = source.get("definitions").await.json;
    assert_shape(
        &exported,
        "rabbit_version:s rabbitmq_version:s product_name:s product_version:s \
         rabbitmq_definition_format:s original_cluster_name:s explanation:s users:a vhosts:a \
         permissions:a topic_permissions:a parameters:a global_parameters:a policies:a queues:a \
         exchanges:a bindings:a",
    );
    assert_eq!(exported["exchanges"].as_array().unwrap().len(), 1);
    assert_eq!(exported["bindings"].as_array().unwrap().len(), 1);
    assert_eq!(exported["parameters"].as_array().unwrap().len(), 2);
    assert_eq!(source.get("parameters").await.json, exported["parameters"]);
    let limits = source.get("parameters/vhost-limits/%2F/limits").await.json;
    assert_eq!(limits["value"], json!({"max-queues": 2}));

    let target = test_api();
    let with_bom = format!("\u{feff}{exported}");
    let response = target.send("POST", "definitions", &[], with_bom).await;
    assert_eq!(response.status, 204, "{}", response.text);
    assert_eq!(normalize(target.get("definitions").await.json), normalize(exported.clone()));
    assert_eq!(target.post("definitions", exported).await.status, 204);
    assert_eq!(target.with_credentials("u", "pw").get("whoami").await.status, 200);
}

#[tokio::test]
async fn vhost_export_can_be_imported_into_another_vhost() {
    let api = populated_api().await;
    let exported = api.get("definitions/%2F").await.json;
    assert_eq!(exported["rabbitmq_definition_format"], "single_virtual_host");
    assert!(exported["queues"][0].get("vhost").is_none());
    assert!(exported.get("users").is_none());
    api.put("vhosts/copy", json!({})).await;
    assert_eq!(api.post("definitions/copy", exported).await.status, 204);
    assert_eq!(api.get("queues/copy").await.names(), ["q"]);
    assert_eq!(api.get("vhost-limits/copy").await.json[0]["value"], json!({"max-queues": 2}));
}

#[tokio::test]
async fn import_skips_mirroring_keys_and_federation_before_the_upgrade_is_final() {
    let api = test_api();
    let policy = |name, definition| json!({"vhost": "/", "name": name, "pattern": "", "definition": definition});
    let policies = [
        policy("federated", json!({"federation-upstream-set": "all"})),
        policy("mirrored", json!({"ha-mode": "all", "max-length": 5})),
    ];
    let response = api.post("definitions", json!({ "policies": policies })).await;
    let skipped = response.json["skipped"].as_array().unwrap();
    assert_eq!(skipped[0]["object"], "federation-upstream-set of policy 'federated'");
    assert_eq!(skipped[1]["object"], "policy 'federated'");
    assert_eq!(skipped[2]["object"], "ha-mode of policy 'mirrored'");
    let imported = api.get("policies").await;
    assert_eq!(imported.names(), ["mirrored"]);
    assert_eq!(imported.json[0]["definition"], json!({"max-length": 5}));
}

#[tokio::test]
async fn policy_for_mirrored_queues_stays_away_from_other_queue_types() {
    let queue = |kind: &str| json!({"name": kind, "durable": true, "type": kind});
    let definition = json!({"ha-mode": "all", "max-length-bytes": 5});
    let definitions = json!({
        "queues": [queue("classic"), queue("quorum"), queue("stream")],
        "policies": [{"name": "mirrored", "pattern": "", "definition": definition}],
    });
    let report = test_api().post("dry-run/definitions/%2F", definitions).await.json;
    let objects = report["objects"].as_array().unwrap().iter();
    let policies: Value =
        objects.filter_map(|entry| entry.get("effective_policy_definition")).cloned().collect();
    assert_eq!(policies, json!([{"max-length-bytes": 5}, {}, {}]), "{report:#}");
}

#[tokio::test]
async fn imported_queue_keeps_its_type_despite_the_default() {
    let api = test_api();
    let definitions = json!({
        "vhosts": [{"name": "v", "default_queue_type": "quorum"}],
        "queues": [{"vhost": "v", "name": "q", "type": "classic"}],
    });
    assert_eq!(api.post("definitions", definitions).await.status, 204);
    assert_eq!(api.get("definitions/v").await.json["queues"][0]["type"], "classic");
}

#[tokio::test]
async fn import_reports_conflicting_and_unsupported_objects() {
    let api = populated_api().await;
    let changed = json!({
        "parameters": [{"component": "other", "vhost": "/", "name": "s", "value": {}}],
        "queues": [
            {"name": "q", "vhost": "/", "durable": true, "arguments": {"x-max-length": 6}},
            {"name": "new", "vhost": "/", "durable": true},
        ],
    });
    let response = api.post("definitions", changed).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.json["skipped"][0]["object"], "parameter 'other/s'");
    assert_eq!(response.json["skipped"][0]["reason"], "other parameters are not supported");
    assert_eq!(response.json["skipped"][1]["object"], "queue 'q'");
    assert_eq!(response.json["skipped"][1]["vhost"], "/");
    assert_eq!(api.get("queues").await.names(), ["new", "q"]);
}

#[tokio::test]
async fn dry_run_of_an_export_creates_everything_or_nothing() {
    let source = populated_api().await;
    let exported = source.get("definitions").await.json;
    let report = source.post("dry-run/definitions", exported.clone()).await.json;
    let objects = report["objects"].as_array().unwrap();
    assert!(objects.iter().all(|entry| entry["result"] == "unchanged"), "{report:#}");

    let target = test_api();
    let before = normalize(target.get("definitions").await.json);
    let report = target.post("dry-run/definitions", exported).await.json;
    assert_eq!(report["would_succeed"], true);
    // The binding depends on a queue and an exchange that exist only in the copy.
    let binding = json!({
        "object": "binding x -> q with key 'a.#'", "vhost": "/", "result": "created",
        "changed_fields": [], "reason": null,
    });
    assert!(report["objects"].as_array().unwrap().contains(&binding), "{report:#}");
    assert_eq!(normalize(target.get("definitions").await.json), before);
}

#[tokio::test]
async fn dry_run_predicts_changes_and_refusals() {
    let api = populated_api().await;
    let definitions = json!({
        "policies": [
            {"name": "p", "pattern": "^q", "definition": {"max-length": 10}},
            {"name": "wrong", "pattern": "(", "definition": {"max-length": 10}},
        ],
        "queues": [{"name": "amq.gen-1"}, {"name": "q", "durable": true}],
    });
    let report = api.post("dry-run/definitions/%2F", definitions.clone()).await.json;
    let objects = report["objects"].as_array().unwrap().iter();
    let results: Value = objects.map(|entry| json!([entry["object"], entry["result"]])).collect();
    let expected = json!([
        ["queue 'amq.gen-1'", "skipped"],
        ["policy 'p'", "changed"],
        ["policy 'wrong'", "refused"],
        ["queue 'q'", "skipped"],
    ]);
    assert_eq!(results, expected);
    assert_eq!(report["objects"][1]["changed_fields"], json!(["pattern"]));
    assert_eq!(report["would_succeed"], false);
    let reason = format!(
        "policy 'wrong' in vhost '/': {}",
        report["objects"][2]["reason"].as_str().unwrap()
    );
    assert_eq!(api.post("definitions/%2F", definitions).await.refusal(), (400, reason.as_str()));
    assert_eq!(api.post("dry-run/definitions", json!({"queues": 5})).await.status, 400);
}

/// Even the export of a fresh RabbitMQ node contains reserved names.
#[tokio::test]
async fn import_skips_reserved_names() {
    let api = test_api();
    let exported = json!({
        "exchanges": [
            {"name": "amq.rabbitmq.log", "vhost": "/", "type": "topic", "durable": true,
             "auto_delete": false, "internal": true, "arguments": {}},
            {"name": "x", "vhost": "/", "type": "fanout", "durable": true},
            {"name": "", "vhost": "/", "type": "direct", "durable": true},
        ],
        "queues": [
            {"name": "amq.gen-1", "vhost": "/", "durable": false},
            {"name": "q", "vhost": "/", "durable": true},
        ],
        "bindings": [
            {"source": "amq.rabbitmq.log", "vhost": "/", "destination": "q",
             "destination_type": "queue", "routing_key": "#", "arguments": {}},
            {"source": "x", "vhost": "/", "destination": "q",
             "destination_type": "queue", "routing_key": "", "arguments": {}},
        ],
    });
    let response = api.post("definitions", exported).await;
    assert_eq!(response.status, 200, "{}", response.text);
    assert_eq!(response.json["skipped"].as_array().unwrap().len(), 1, "{}", response.text);
    assert_eq!(response.json["skipped"][0]["object"], "binding amq.rabbitmq.log -> q with key '#'");
    assert_eq!(api.get("queues").await.names(), ["q"]);
    assert_eq!(api.get("exchanges/%2F/amq.rabbitmq.log").await.status, 404);
    let bindings = api.get("queues/%2F/q/bindings").await.json;
    assert!(
        bindings.as_array().unwrap().iter().any(|binding| binding["source"] == "x"),
        "{bindings}"
    );
}

#[tokio::test]
async fn imported_limits_are_enforced() {
    let api = test_api();
    let limits = json!({"parameters": [{
        "component": "vhost-limits", "vhost": "/", "name": "limits", "value": {"max-queues": 2},
    }]});
    assert_eq!(api.post("definitions", limits).await.status, 204);
    assert_eq!(api.put("queues/%2F/1", json!({})).await.status, 201);
    assert_eq!(api.put("queues/%2F/2", json!({})).await.status, 201);
    assert_eq!(api.put("queues/%2F/3", json!({})).await.status, 400);
}

#[tokio::test]
async fn import_accepts_multipart_and_rejects_invalid_input_atomically() {
    let api = test_api();
    let form = "--B\r\nContent-Disposition: form-data; name=\"file\"; filename=\"d.json\"\r\n\r\n\
                {\"queues\":[{\"name\":\"q\",\"vhost\":\"/\"}]}\r\n--B--\r\n";
    let kind = [("content-type", "multipart/form-data; boundary=B")];
    assert_eq!(api.send("POST", "definitions", &kind, form.to_owned()).await.status, 204);
    assert_eq!(api.get("queues").await.names(), ["q"]);
    let bad = json!({"vhosts": [{"name": "v"}], "queues": [{"vhost": "/"}]});
    assert_eq!(api.post("definitions", bad).await.status, 400);
    assert_eq!(api.get("vhosts").await.names(), ["/"]);
    assert_eq!(api.post("definitions", json!({"queues": 5})).await.status, 400);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn accepted_definitions_are_exported_and_imported(commands in strategies::accepted_commands()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (source, target) = (test_api(), test_api());
            for command in &commands {
                source.node.apply(command.clone()).unwrap();
            }
            let exported = source.get("definitions").await.text;
            // The second import changes nothing, as at a restart with `definitions.path`.
            for _ in 0..2 {
                let response = target.send("POST", "definitions", &[], exported.clone()).await;
                assert_eq!(response.status, 204, "{}", response.text);
                strategies::assert_copied(&commands, &source.node.state(), &target.node.state(), true);
            }
        });
    }
}

#[tokio::test]
async fn void_argument_is_exported_as_in_rabbitmq_and_other_arguments_stay_editable() {
    let api = test_api();
    // The entry `note` with a void value.
    let queue =
        json!({"name": "q", "arguments": {"note": 0, "n": 1}, "encoded_arguments": "BG5vdGVW"});
    assert_eq!(api.post("definitions/%2F", json!({"queues": [queue]})).await.status, 204);
    let exported = &api.get("definitions").await.json["queues"][0];
    assert_eq!(
        exported["arguments"],
        json!({"n": 1, "note": "undefined", "x-queue-type": "classic"})
    );
    assert_eq!(exported["encoded_arguments"], "BG5vdGVW");
}

#[tokio::test]
async fn invalid_objects_are_named_and_can_be_skipped() {
    let api = test_api();
    let definitions = json!({
        "users": [{"name": "bad", "tags": [], "limits": {"unknown": 1}}],
        "policies": [{"vhost": "/", "name": "p", "pattern": "(", "definition": {"max-length": 1}}],
        "queues": [{"vhost": "/", "name": "bad", "arguments": {"a": null}}, {"vhost": "/", "name": "q"}],
    });
    let response = api.post("definitions/%2F", definitions.clone()).await;
    assert_eq!(response.refusal(), (400, "queue 'bad' in vhost '/': null_not_allowed"));
    let report = api.post("dry-run/definitions?skip_invalid=true", definitions.clone()).await;
    assert_eq!(report.json["would_succeed"], true);
    let response = api.post("definitions?skip_invalid=true", definitions).await;
    let skipped = response.json["skipped"].as_array().unwrap().iter();
    let skipped: Value = skipped.map(|entry| entry["object"].clone()).collect();
    assert_eq!(skipped, json!(["user 'bad'", "queue 'bad'", "policy 'p'"]));
    assert_eq!(api.get("queues").await.names(), ["q"]);
    assert_eq!(api.get("users/bad").await.status, 404);
}

#[tokio::test]
async fn import_raises_a_limit_before_it_declares_queues() {
    let api = test_api();
    api.put("vhost-limits/%2F/max-queues", json!({"value": 0})).await;
    let limits = json!({"component": "vhost-limits", "name": "limits", "value": {"max-queues": 1}});
    let definitions = json!({"parameters": [limits], "queues": [{"name": "q"}]});
    assert_eq!(api.post("definitions/%2F", definitions).await.status, 204);
}

#[tokio::test]
async fn import_changes_policies_together_with_their_targets() {
    let policy = |name| json!({"name": name, "pattern": "", "definition": {"max-length": 1}});
    let definitions = json!({
        "parameters": [{"component": "operator_policy", "name": "c", "value": policy("c")}],
        "policies": [policy("a"), policy("b")],
        "exchanges": [{"name": "dead"}],
        "queues": [{"name": "dead"}],
        "bindings": [{"source": "dead", "destination": "dead", "routing_key": ""}],
    });
    let paths = ["operator-policies", "policies", "bindings/%2F/e/dead/q/dead"];
    for (changes, status, counts) in [(0, 503, [0, 0, 0]), (1, 204, [1, 2, 1])] {
        let api = test_api();
        api.put("queues/%2F/source", json!({"durable": true})).await;
        api.node.fail_submit_after(changes);
        assert_eq!(api.post("definitions/%2F", definitions.clone()).await.status, status);
        for (path, count) in paths.into_iter().zip(counts) {
            assert_eq!(api.get(path).await.json.as_array().map_or(0, Vec::len), count, "{path}");
        }
    }
}

#[tokio::test]
async fn a_later_entry_for_a_vhost_keeps_what_it_omits() {
    let (api, limits) = (test_api(), |max: u32| json!({"max-queues": max}));
    let first = json!({"name": "v", "default_queue_type": "quorum", "limits": limits(1)});
    let definitions = json!({"vhosts": [first, {"name": "v", "limits": limits(2)}]});
    for _ in 0..2 {
        assert_eq!(api.post("definitions", definitions.clone()).await.status, 204);
        assert_eq!(api.get("vhosts/v").await.json["default_queue_type"], "quorum");
        assert_eq!(api.get("vhost-limits/v").await.json[0]["value"], limits(2));
    }
}

#[tokio::test]
async fn import_applies_no_policy_if_a_dead_letter_route_is_refused() {
    let refused = [
        ("queues", json!({"name": "dead", "arguments": {"x-journal": "missing"}})),
        ("exchanges", json!({"name": "dead", "type": "fanout"})),
        ("bindings", json!({"source": "dead", "destination": "missing", "routing_key": ""})),
    ];
    let by_policy = (json!({}), json!({"dead-letter-exchange": "dead"}));
    let by_argument = (json!({"x-dead-letter-exchange": "dead"}), json!({"max-length": 1}));
    for (arguments, definition) in [by_policy, by_argument] {
        let api = test_api();
        api.put("queues/%2F/source", json!({"durable": true, "arguments": arguments})).await;
        api.put("exchanges/%2F/dead", json!({"type": "direct"})).await;
        for (section, object) in &refused {
            let policy = json!({"name": "p", "pattern": "", "definition": definition});
            let definitions = json!({"policies": [policy], *section: [object]});
            let dry_run = api.post("dry-run/definitions/%2F", definitions.clone()).await;
            assert_eq!(dry_run.json["would_succeed"], false, "{section}");
            assert_eq!(api.post("definitions/%2F", definitions).await.status, 400, "{section}");
            assert_eq!(api.get("policies").await.json, json!([]));
        }
    }
}

#[tokio::test]
async fn import_grants_no_permission_whose_topic_permission_is_refused() {
    let api = test_api();
    let rule = json!({
        "user": "u", "vhost": "/", "exchange": "amq.topic", "configure": "", "write": "a", "read": "a",
    });
    let mut invalid = rule.clone();
    invalid["write"] = json!("(");
    let user = json!({"name": "u", "password_hash": "", "tags": []});
    let definitions =
        json!({"users": [user], "permissions": [rule], "topic_permissions": [invalid]});
    assert_eq!(api.post("definitions", definitions).await.status, 400);
    assert_eq!(api.get("permissions/%2F/u").await.status, 404);
}

/// A user with a permission, and `count` queues with a binding each.
fn large_definitions(count: usize) -> Value {
    let names = || (0..count).map(|number| format!("q{number}"));
    let queues: Value = names().map(|name| json!({"vhost": "/", "name": name})).collect();
    let bindings: Value = names()
        .map(|name| json!({"vhost": "/", "source": "amq.direct", "destination": name}))
        .collect();
    json!({
        "users": [{"name": "u", "password_hash": "", "tags": []}],
        "permissions": [{"user": "u", "vhost": "/", "configure": "", "write": "", "read": "a"}],
        "queues": queues,
        "bindings": bindings,
    })
}

#[tokio::test]
async fn interrupted_import_continues_where_it_stopped() {
    let (api, definitions) = (test_api(), large_definitions(150));
    let counts = || {
        let state = api.node.state();
        (state.queues("/").count(), state.bindings("/").count())
    };
    // Each attempt may submit one batch.
    for (status, expected) in [(503, (126, 0)), (503, (150, 104)), (204, (150, 150))] {
        api.node.fail_submit_after(1);
        let response = api.post("definitions", definitions.clone()).await;
        assert_eq!((response.status, counts()), (status, expected));
        assert_eq!(response.text.contains("repeat it to continue"), status == 503);
    }
    api.node.fail_submit_after(0);
    assert_eq!(api.post("definitions", definitions).await.status, 204, "nothing is submitted");
}

#[tokio::test]
async fn refused_object_ends_a_batch_but_keeps_what_precedes_it() {
    let api = test_api();
    let definitions = json!({
        "queues": [{"name": "a"}, {"name": "a", "auto_delete": true}, {"name": "b"}],
        "bindings": [
            {"source": "amq.direct", "destination": "missing"},
            {"source": "amq.direct", "destination": "b"},
        ],
    });
    let response = api.post("definitions/%2F", definitions).await;
    let skipped = response.json["skipped"].as_array().unwrap().iter();
    let skipped: Value = skipped.map(|entry| entry["object"].clone()).collect();
    assert_eq!(skipped, json!(["queue 'a'", "binding amq.direct -> missing with key ''"]));
    assert_eq!(api.get("queues").await.names(), ["a", "b"]);
    assert_eq!(api.node.state().bindings("/").count(), 1);
}

#[tokio::test]
async fn last_line_of_the_progress_has_the_result() {
    let api = test_api();
    let import = async || {
        let response = api.post("definitions?progress=true", large_definitions(100)).await;
        assert_eq!(response.status, 202);
        serde_json::from_str::<Value>(response.text.lines().next_back().unwrap()).unwrap()
    };
    api.node.fail_submit_after(1);
    let last = import().await;
    assert_eq!(json!([last["done"], last["total"], last["skipped"]]), json!([128, 202, null]));
    assert_eq!(last["error"]["error"], "service_unavailable");
    let last = import().await;
    assert_eq!(json!([last["done"], last["error"], last["skipped"]]), json!([202, null, []]));

    assert_eq!(api.post("definitions?progress=true", json!({"queues": 5})).await.status, 400);
    let policymaker = api.create_user("p", "policymaker", true).await;
    assert_eq!(policymaker.post("definitions?progress=true", json!({})).await.status, 401);
}
