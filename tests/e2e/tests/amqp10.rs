//! AMQP 1.0 with third-party clients. The conformance tests have the rules for each type of queue.

use std::process::Command;

use e2e::amqp10::{Client, Received, scheduled, take, text, text_of};
use e2e::broker::Broker;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::http::{Api, encode_segment};
use e2e::node::{self, NodeBuilder};
use e2e::table;
use e2e::wait::until;
use fe2o3_amqp::transaction::{
    Controller, Transaction, TransactionDischarge, TransactionPosting, TransactionRetirement,
};
use fe2o3_amqp::types::messaging::{ApplicationProperties, Footer, Message, Properties};
use serde_json::json;

use crate::client_interop::run_with_timeout;
use crate::set_aside::await_stored;

#[test]
fn examples_of_the_guide_run_and_messages_reach_other_protocols() {
    let setup = NodeBuilder::new().listeners(&["web_amqp", "mqtt", "stomp"]);
    let Some(mut broker) = Broker::start_local(setup) else { return };
    let ports =
        ["amqp", "web_amqp", "mqtt", "stomp"].map(|name| broker.node().listener(name).port());
    let status = Command::new(node::python())
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../python/amqp10.py"))
        .args(ports.map(|port| port.to_string()))
        .status()
        .expect("failed to run python");
    assert!(status.success(), "the script failed; see its output");
    let item = &broker.api.get_json("queues/%2F/kept/messages")["items"][0];
    assert_eq!((&item["payload"], &item["properties"]["headers"]), (&json!("é"), &json!({"n": 1})));
}

#[test]
fn links_work_through_any_node() {
    let mut cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        run_with_timeout(scheduled_messages_are_kept_apart_and_never_dropped(&cluster)),
        run_with_timeout(a_transaction_moves_a_message_or_leaves_it(&cluster)),
        run_with_timeout(a_storage_limit_holds_a_commit_but_no_receiver(&cluster)),
        run_with_timeout(sections_and_scheduled_messages_survive_a_restore(&cluster)),
        run_with_timeout(credit_survives_the_loss_of_the_leader(&mut cluster)),
    );
}

fn ctl(api: &Api, arguments: &[&str]) {
    let output = leveretctl(api, arguments);
    assert_eq!(output.code, 0, "{output:?}");
}

fn declare(cluster: &Cluster, node: usize, queue: &str) {
    cluster.channel(node).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
}

async fn scheduled_messages_are_kept_apart_and_never_dropped(cluster: &Cluster) {
    let mut client = Client::connect(cluster.amqp(1)).await;
    let id = ApplicationProperties::builder().insert("x-delay-id", "shared").build();
    declare(cluster, 0, "soon");
    declare(cluster, 0, "gone");
    for address in ["/queues/soon", "/exchanges/amq.direct/nowhere"] {
        let message = Message { application_properties: Some(id.clone()), ..scheduled("m", 1000) };
        assert!(client.send(address, message).await.is_accepted());
    }
    assert_eq!(take(&mut client.receiver("/queues/soon", 1).await, 1).await, ["m"]);
    assert!(client.send("/queues/gone", scheduled("n", 3_600_000)).await.is_accepted());
    cluster.channel(0).delete_queue(1, "gone").unwrap();
    ctl(&cluster.api(0), &["deliver_delayed_messages", "amq.scheduled", "--all"]);
    await_stored(&cluster.api(2), &["m delayed_unroutable amq.direct", "n no_queue gone"]);
    declare(cluster, 0, "gone");
    cluster.channel(0).bind(1, "gone", "amq.direct", "nowhere", &table! {}).unwrap();
    ctl(&cluster.api(0), &["replay_dead_letters", "amq.set-aside"]);
    cluster.await_depth(0, "gone", 2);
    let error = cluster.channel(0).delete_exchange(1, "amq.scheduled", false).unwrap_err();
    assert_eq!(error.reply().unwrap().0, 403);
}

async fn a_transaction_moves_a_message_or_leaves_it(cluster: &Cluster) {
    let mut client = Client::connect(cluster.amqp(1)).await;
    declare(cluster, 0, "in");
    declare(cluster, 2, "out");
    assert!(client.send("/queues/in", text("job")).await.is_accepted());
    let controller = Controller::attach(&mut client.session, "controller").await.unwrap();
    let mut receiver = client.receiver("/queues/in", 2).await;
    for (address, is_committed) in [("/exchanges/amq.direct/unbound", false), ("/queues/out", true)]
    {
        let mut sender = client.sender(address).await;
        let delivery: Received = receiver.recv().await.unwrap();
        let transaction = Transaction::declare(&controller, None).await.unwrap();
        transaction.post(&mut sender, text("result")).await.unwrap();
        transaction.accept(&mut receiver, &delivery).await.unwrap();
        assert_eq!(transaction.commit().await.is_ok(), is_committed, "{address}");
    }
    cluster.await_depth(0, "out", 1);
    until("the job is settled", || cluster.queue_info(0, "in")["messages"] == 0);
}

async fn a_storage_limit_holds_a_commit_but_no_receiver(cluster: &Cluster) {
    let (mut client, api) = (Client::connect(cluster.amqp(0)).await, cluster.api(0));
    declare(cluster, 0, "large");
    api.put("vhost-limits/%2F/max-storage-bytes", &json!({"value": 1 << 20}));
    let mut sender = client.sender("/queues/large").await;
    assert!(sender.send(text(&"x".repeat(2 << 20))).await.unwrap().is_accepted());
    until("the alarm is reported", || api.get("problems").text().contains("storage_alarm"));
    let controller = Controller::attach(&mut client.session, "controller").await.unwrap();
    let transaction = Transaction::declare(&controller, None).await.unwrap();
    transaction.post(&mut sender, text("held")).await.unwrap();
    let consume = async {
        let wait = move || api.get("connections").text().contains(r#""blocked""#);
        tokio::task::spawn_blocking(move || until("the commit waits", &wait)).await.unwrap();
        let mut receiver = client.receiver("/queues/large", 2).await;
        take(&mut receiver, 2).await
    };
    let (committed, bodies) = tokio::join!(transaction.commit(), consume);
    assert!(committed.is_ok() && bodies[1] == "held");
    cluster.api(0).delete("vhost-limits/%2F/max-storage-bytes");
}

async fn sections_and_scheduled_messages_survive_a_restore(cluster: &Cluster) {
    let mut client = Client::connect(cluster.amqp(1)).await;
    declare(cluster, 2, "saved");
    let message = Message {
        properties: Some(Properties::builder().message_id(7_u64).subject("s").build()),
        application_properties: Some(ApplicationProperties::builder().insert("n", 1_u8).build()),
        footer: Some(Footer::builder().insert("x-opt-sum", 5_u16).build()),
        ..text("now")
    };
    assert!(client.send("/queues/saved", message.clone()).await.is_accepted());
    assert!(client.send("/queues/saved", scheduled("later", 3_600_000)).await.is_accepted());

    let (path, target) = (cluster.nodes[0].temp_dir().join("backup"), Broker::start());
    ctl(&cluster.api(0), &["backup", path.to_str().unwrap()]);
    ctl(&target.api, &["restore", path.to_str().unwrap()]);
    let mut client = Client::connect(target.amqp).await;
    let mut receiver = client.receiver("/queues/saved", 2).await;
    let restored: Received = receiver.recv().await.unwrap();
    let bare = Message { header: None, message_annotations: None, ..restored.into_message() };
    assert_eq!(bare, message);
    ctl(&target.api, &["deliver_delayed_messages", "amq.scheduled", "--all"]);
    assert_eq!(text_of(&receiver.recv().await.unwrap()), "later");
}

async fn credit_survives_the_loss_of_the_leader(cluster: &mut Cluster) {
    declare(cluster, 2, "q");
    cluster.await_replicated(2, "q");
    let leader = cluster.await_leader("q");
    let node = (leader + 1) % 3;
    let mut client = Client::connect(cluster.amqp(node)).await;
    let (mut sender, mut receiver) = (client.sender("q").await, client.receiver("q", 3).await);
    assert!(sender.send(text("a")).await.unwrap().is_accepted());
    assert_eq!(take(&mut receiver, 1).await, ["a"]);
    cluster.kill(leader);
    for body in ["b", "c", "d"] {
        assert!(sender.send(text(body)).await.unwrap().is_accepted());
    }
    assert_eq!(take(&mut receiver, 2).await, ["b", "c"]);
    cluster.await_depth(node, "q", 1);
    let api = cluster.api(node);
    until("the link is listed without credit", || {
        let connections = api.get_json("connections");
        connections.as_array().unwrap().iter().any(|it| {
            let path =
                format!("connections/{}/sessions", encode_segment(it["name"].as_str().unwrap()));
            let link = &api.get(&path).json()[0]["outgoing_links"][0];
            link["source_address"] == "q" && link["credit"] == 0 && link["delivery_count"] == 3
        })
    });
    receiver.set_credit(5).await.unwrap();
    assert_eq!(take(&mut receiver, 1).await, ["d"]);
}
