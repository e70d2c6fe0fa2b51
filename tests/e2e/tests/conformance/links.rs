//! The rules for links of AMQP 1.0.

use e2e::amqp10::{Client, take, text};
use e2e::cluster::Cluster;
use e2e::wait::until_equal;
use fe2o3_amqp::types::messaging::Source;
use fe2o3_amqp::types::primitives::Value;

use super::{NAME, Store, await_messages};

/// Starts at the first message.
fn source<S: Store>() -> Source {
    let name = "rabbitmq:stream-offset-spec";
    let filter = S::IS_STREAM.then(|| [(name.into(), Value::from("first"))].into_iter().collect());
    Source { filter, ..Source::from(NAME) }
}

/// Uses the last node, which does not store a queue with one copy if there are several.
pub(super) async fn links_follow_their_credit_and_only_senders_wait<S: Store>(
    cluster: &mut Cluster,
) {
    S::recreate(cluster);
    let mut client = Client::connect(cluster.amqp(S::NODES - 1)).await;
    let mut sender = client.sender(NAME).await;
    for body in ["a", "b", "c"] {
        assert!(sender.send(text(body)).await.unwrap().is_accepted());
    }
    await_messages::<S>(cluster, 3);
    let mut receiver = client.receiver(source::<S>(), 2).await;
    assert_eq!(take(&mut receiver, 2).await, ["a", "b"]);

    let api = cluster.api(S::NODES - 1);
    cluster.node(S::NODES - 1).write_config("memory.limit = \"1B\"");
    cluster.node(S::NODES - 1).reload();
    until_equal("the alarm is raised", &503, || api.get("health/checks/local-alarms").status);
    let outcome = sender.send_batchable(text("d")).await.unwrap();
    receiver.set_credit(1).await.unwrap();
    assert_eq!(take(&mut receiver, 1).await, ["c"]);
    until_equal("the sender waits", &true, || {
        api.get("connections").text().contains("\"blocked\"")
    });

    cluster.node(S::NODES - 1).write_config("");
    cluster.node(S::NODES - 1).reload();
    assert!(outcome.await.unwrap().is_accepted());
    receiver.set_credit(1).await.unwrap();
    assert_eq!(take(&mut receiver, 1).await, ["d"]);
}
