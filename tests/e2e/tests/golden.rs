//! Starts the current build on archived data directories and backups.

use std::collections::BTreeSet;
use std::path::Path;

use e2e::client::connect::ConnectOptions;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Value;
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::golden::{self, Deployment, Shutdown};
use e2e::table;
use e2e::wait::until;
use serde_json::json;

/// Defines the tests of each release, so that no test grows with the number of releases.
macro_rules! releases {
    ($($module:ident: $version:literal),+ $(,)?) => {
        $(mod $module {
            use super::*;

            #[test]
            fn node_keeps_its_content() {
                verify_release($version, Deployment::Single);
            }

            #[test]
            fn cluster_keeps_its_content() {
                verify_release($version, Deployment::Cluster);
            }

            #[test]
            fn pair_keeps_its_content() {
                verify_release($version, Deployment::Pair);
            }

            #[test]
            fn backup_is_restored() {
                golden::verify_backup(&Path::new(golden::DIRECTORY).join($version));
            }
        })+

        #[test]
        fn every_release_is_tested() {
            let tested = [$(Path::new(golden::DIRECTORY).join($version)),+];
            assert_eq!(BTreeSet::from(tested), BTreeSet::from_iter(golden::releases()));
        }
    };
}

releases! { v0_3_0: "0.3.0", v0_4_0: "0.4.0", v0_5_0: "0.5.0" }

fn verify_release(version: &str, deployment: Deployment) {
    let release = Path::new(golden::DIRECTORY).join(version);
    for shutdown in [Shutdown::Stopped, Shutdown::Killed] {
        golden::verify_directories(&release, deployment, shutdown);
    }
}

fn verify_current_build(deployment: Deployment, shutdown: Shutdown) {
    let current = tempfile::tempdir().unwrap();
    golden::write_directories(current.path(), deployment, shutdown);
    golden::verify_directories(current.path(), deployment, shutdown);
}

#[test]
fn archived_node_keeps_its_content() {
    verify_current_build(Deployment::Single, Shutdown::Stopped);
}

#[test]
fn archived_cluster_keeps_its_content() {
    verify_current_build(Deployment::Cluster, Shutdown::Killed);
}

#[test]
fn archived_pair_keeps_its_content() {
    verify_current_build(Deployment::Pair, Shutdown::Killed);
}

/// `tests/golden/README.md` lists the content of the development build's backup.
#[test]
fn backup_of_a_development_build_is_restored() {
    let cluster = ClusterBuilder::new().size(1).start();
    let backup = Path::new(golden::DIRECTORY).join("f43bd863.backup");
    let output = leveretctl(&cluster.api(0), &["restore", backup.to_str().unwrap()]);
    assert_eq!(output.code, 0, "{output:?}");
    verify_users_and_policies(&cluster);
    verify_queues(&cluster);
    verify_stream(&cluster);
    verify_delayed_messages(&cluster);
}

fn verify_users_and_policies(cluster: &Cluster) {
    let api = cluster.api(0);
    for (user, algorithm) in
        [("alice", "rabbit_password_hashing_sha256"), ("bob", "leveret_password_hashing_argon2id")]
    {
        assert_eq!(api.get_json(&format!("users/{user}"))["hashing_algorithm"], algorithm);
        assert_eq!(api.get_json(&format!("permissions/shop/{user}"))["read"], "^orders$");
        let options = ConnectOptions::new(cluster.amqp(0)).vhost("shop").login(user, "secret");
        options.connect().unwrap();
    }
    assert_eq!(api.get_json("vhosts/shop")["default_queue_type"], "quorum");
    assert_eq!(api.get_json("policies/%2F/limit")["definition"], json!({ "max-length": 100 }));
    let operator_policy = api.get_json("operator-policies/%2F/cap");
    assert_eq!(operator_policy["definition"], json!({ "max-length-bytes": 1_000_000 }));
}

fn verify_queues(cluster: &Cluster) {
    assert_eq!(cluster.queue_info(0, "paired")["arguments"]["x-journal"], "j");
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    // The first key is that of a restored message.
    for key in ["one", "three"] {
        let properties = Properties::with_headers(table! { "x-deduplication-header" => key });
        client.publish(1, "", "deduplicating", &properties, key).unwrap();
    }
    client.publish_to_queue(1, "shovel-source", "three").unwrap();
    client.publish(1, "orders", "eu.new", &Properties::persistent(), "three").unwrap();
    assert_eq!(client.collect_confirms(1, 4).unwrap().acked().len(), 4);

    for (queue, kind, bodies) in [
        ("classic", "classic", ["one", "two", "three"].as_slice()),
        ("priority", "classic", &["two", "one"]),
        ("paired", "classic", &["one", "two"]),
        ("quorum", "quorum", &["one", "two"]),
        ("deduplicating", "quorum", &["one", "two", "three"]),
        ("shovel-destination", "classic", &["three"]),
    ] {
        assert_eq!(cluster.queue_info(0, queue)["type"], kind, "{queue}");
        cluster.await_depth(0, queue, bodies.len().try_into().unwrap());
        let messages = client.drain_queue(1, queue).unwrap();
        assert_eq!(messages.iter().map(Delivery::text).collect::<Vec<_>>(), bodies, "{queue}");
        for message in messages.iter().filter(|message| message.text() != "three") {
            assert_eq!(message.properties.content_type.as_deref(), Some("text/plain"), "{queue}");
            let origin = message.properties.header("origin").and_then(Value::as_str);
            assert_eq!(origin, Some("golden"), "{queue}");
        }
    }
}

fn verify_stream(cluster: &Cluster) {
    // Only `billing` has a tracked offset.
    for (tag, bodies) in [("new", ["one", "two"].as_slice()), ("billing", &["two"])] {
        let arguments =
            table! { "x-stream-offset" => "first", "x-stream-automatic-offset-tracking" => true };
        let mut client = cluster.channel(0);
        client.qos(1, 10, false).unwrap();
        client.consume_with(1, "stream", tag, 0, &arguments).unwrap();
        for body in bodies {
            assert_eq!(client.await_delivery(1).unwrap().text(), *body, "{tag}");
        }
    }
}

fn verify_delayed_messages(cluster: &Cluster) {
    let await_pending = |count: u64| {
        until(&format!("{count} messages are pending"), || {
            cluster.api(0).get_json("exchanges/%2F/later")["messages_delayed"] == count
        });
    };
    await_pending(2);
    let cancel = Properties::with_headers(table! { "x-delay-cancel" => "one" });
    let mut client = cluster.channel(0);
    client.publish(1, "later", "", &cancel, "").unwrap();
    client.flush().unwrap();
    await_pending(1);
    let pending = cluster.api(0).get_json("exchanges/%2F/later/delayed");
    assert_eq!(pending["items"][0]["delay_id"], "two", "{pending}");
}
