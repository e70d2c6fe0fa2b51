//! Starting from RabbitMQ's configuration files, variables and definitions.

use std::fs;
use std::path::Path;

use e2e::client::topology::DURABLE;
use e2e::cluster::ClusterBuilder;
use e2e::node::NodeBuilder;
use e2e::table;
use serde_json::{Value, json};

use crate::identity::{assert_startup_fails, run_leveret};

fn write(directory: &Path, name: &str, contents: impl std::fmt::Display) -> String {
    let path = directory.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, contents.to_string()).unwrap();
    path.display().to_string()
}

fn queue_definitions(queue: &str) -> Value {
    json!({"queues": [{"vhost": "/", "name": queue, "durable": true}]})
}

#[test]
fn node_starts_from_the_files_and_variables_of_a_rabbitmq_container() {
    let etc = tempfile::tempdir().unwrap();
    let definitions = write(etc.path(), "definitions.json", queue_definitions("orders"));
    let main = format!("load_definitions = {definitions}\nmotd_file = m\ncluster_name = old");
    write(etc.path(), "rabbitmq.conf", main);
    write(etc.path(), "conf.d/20-name.conf", "cluster_name = shop");
    let mut node = NodeBuilder::new()
        .environment("LEVERET_CONFIG", etc.path().to_str().unwrap())
        .environment("RABBITMQ_DEFAULT_USER", "app")
        .environment("RABBITMQ_DEFAULT_PASS_FILE", &write(etc.path(), "password", "s3cret\n"))
        .prepare();
    node.start_for("app", "s3cret");
    let api = e2e::http::Api::new(node.http);
    assert_eq!(api.get("overview").status, 401);
    let api = api.login("app", "s3cret");
    assert_eq!(api.get_json("overview")["cluster_name"], "shop");
    assert_eq!(api.get("queues/%2F/orders").status, 200);
    node.await_log("rabbitmq.conf:2: motd_file is not supported");
}

#[test]
fn restart_imports_only_the_definitions_that_have_changed() {
    let etc = tempfile::tempdir().unwrap();
    let users = json!({
        "users": [{"name": "ops", "password": "pw", "tags": ["administrator"]}],
        "permissions": [{"user": "ops", "vhost": "/", "configure": ".*", "write": "", "read": ""}],
    });
    let mut node = NodeBuilder::new().set("definitions.path", etc.path().to_str().unwrap()).spawn();
    assert_startup_fails(&mut node, "the directory has no files");
    let upstream = json!({"component": "federation-upstream", "name": "east", "vhost": "/",
        "value": {"uri": "amqp:///east"}});
    write(etc.path(), "3-upstreams", json!({"parameters": [upstream]}));
    write(etc.path(), "1-users", &users);
    write(etc.path(), "2-queues.json", queue_definitions("q"));
    node.start_for("ops", "pw");
    let api = e2e::http::Api::new(node.http).login("ops", "pw");
    assert_eq!(api.get("users/guest").status, 404);
    assert_eq!(api.get("parameters/federation-upstream/%2F/east").status, 200);
    assert_eq!(api.delete("queues/%2F/q").status, 204);
    assert_eq!(
        api.put("users/ops", &json!({"password": "new", "tags": "administrator"})).status,
        204
    );
    let api = api.login("ops", "new");
    for added in [None, Some("other")] {
        if let Some(queue) = added {
            write(etc.path(), "2-more.json", queue_definitions(queue));
            write(
                etc.path(),
                "1-users",
                users.to_string().replace(r#""administrator""#, r#""administrator","x""#),
            );
        }
        node.stop();
        node.start_for("ops", "new");
        assert_eq!(api.get("queues/%2F/q").status, 404);
    }
    assert_eq!(api.get("queues/%2F/other").status, 200);
    assert_eq!(api.get_json("users/ops")["tags"], json!(["administrator", "x"]));
    let binding = json!({"vhost": "/", "source": "amq.topic", "destination": "late", "destination_type": "queue", "routing_key": "k"});
    for (file, contents) in [
        ("2-bindings.json", json!({"bindings": [binding]})),
        ("2-late.json", queue_definitions("late")),
    ] {
        write(etc.path(), file, contents);
        node.stop();
        node.start_for("ops", "new");
    }
    assert_eq!(api.get_json("bindings/%2F/e/amq.topic/q/late")[0]["routing_key"], "k");
    let limit = json!({"user": "opps", "vhost": "/", "exchange": "x", "write": "", "read": ""});
    write(etc.path(), "3-limits", json!({"topic_permissions": [limit]}));
    node.stop();
    node.spawn();
    assert_startup_fails(&mut node, "opps");
    write(etc.path(), "3-limits", json!({}));
    node.set("definitions.skip_if_unchanged", "false");
    node.start_for("ops", "pw");
    assert_eq!(api.login("ops", "pw").get("queues/%2F/q").status, 200);

    node.stop();
    write(etc.path(), "3-broken.json", "{");
    node.spawn();
    assert_startup_fails(&mut node, "3-broken.json: EOF while parsing");
}

#[test]
fn new_cluster_imports_quorum_queues_by_default_onto_every_node() {
    let etc = tempfile::tempdir().unwrap();
    let cluster = ClusterBuilder::new()
        .set("definitions.path", write(etc.path(), "definitions.json", queue_definitions("q")))
        .set("default_queue_type", "quorum")
        .set("default_limits.vhosts.1.max_queues", "2")
        .set("default_policies.operator.bounded.max_length", "10")
        .start();
    cluster.channel(1).declare_queue(1, "declared", DURABLE, &table! {}).unwrap();
    for queue in ["q", "declared"] {
        assert_eq!(cluster.queue_info(1, queue)["members"].as_array().unwrap().len(), 3);
    }
    assert_eq!(cluster.api(2).put("vhosts/new", &json!({})).status, 201);
    assert_eq!(cluster.api(2).get_json("vhosts/new")["default_queue_type"], "quorum");

    // The limit of an import replaces the default before the queues are declared.
    let queues = ["a", "b", "c"].map(|name| json!({"vhost": "imported", "name": name}));
    let vhost = json!({"name": "imported", "limits": {"max-queues": 3}});
    let imported =
        cluster.api(1).post("definitions", &json!({"vhosts": [vhost], "queues": queues}));
    assert_eq!(imported.status, 204, "{}", imported.text());
    for (vhost, max_queues) in [("%2F", 2), ("new", 2), ("imported", 3)] {
        let limits = cluster.api(0).get_json(&format!("vhost-limits/{vhost}"));
        assert_eq!(limits[0]["value"], json!({"max-queues": max_queues}), "{vhost}");
        let policy = cluster.api(0).get_json(&format!("operator-policies/{vhost}/bounded"));
        assert_eq!(policy["definition"], json!({"max-length": 10}), "{vhost}");
    }
}

#[test]
fn config_check_opens_the_files_that_are_named() {
    for keys in [
        &["definitions.path"][..],
        &["default_pass_file"],
        &["tls.certificate", "tls.key"],
        &["cluster.tls.certificate", "cluster.tls.key", "cluster.tls.ca"],
    ] {
        let mut arguments = ["config", "check"].map(String::from).to_vec();
        arguments.extend(keys.iter().map(|key| format!("--set={key}=missing.file")));
        if keys.contains(&"tls.key") {
            arguments.push("--set=listeners.amqps=127.0.0.1:5671".into());
        }
        let output = run_leveret(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(78), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("missing.file"), "{output:?}");
        let has_values = String::from_utf8_lossy(&output.stdout).contains("data_dir = ");
        assert_eq!(has_values, keys != ["default_pass_file"], "{output:?}");
    }
}

#[test]
fn config_convert_prints_toml_and_fails_on_unsafe_keys() {
    let etc = tempfile::tempdir().unwrap();
    let path = write(etc.path(), "rabbitmq.conf", "frame_max = 8192\nauth_backends.1 = dummy");
    let output = run_leveret(&["config", "convert", &path]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "limits.frame_size = \"8KiB\"\n");
    assert!(String::from_utf8_lossy(&output.stderr).contains("rabbitmq.conf:2: auth_backends.1"));
    assert_eq!(output.status.code(), Some(78));
}
