//! Interoperability of the protocol extensions with third-party clients: lapin, and pika through a
//! script. Also runs the examples of `docs/developers.md` and `docs/work-queues.md`.

#[expect(unreachable_pub, reason = "the manual shows this file")]
mod example;

use std::process::Command;
use std::time::Duration;

use e2e::broker::Broker;
use e2e::node::{NodeBuilder, free_port};
use e2e::wait;
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicNackOptions, BasicPublishOptions,
    BasicQosOptions, ConfirmSelectOptions, ExchangeBindOptions, ExchangeDeclareOptions,
    QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions, QueuePurgeOptions,
};
use lapin::types::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, Consumer,
    ExchangeKind,
};

/// Runs `future` on a new runtime with a timeout of one minute.
pub(crate) fn run_with_timeout<F: Future<Output = ()>>(future: F) {
    let runtime = tokio::runtime::Runtime::new().expect("failed to create a runtime");
    runtime.block_on(async {
        tokio::time::timeout(Duration::from_mins(1), future).await.expect("the test timed out");
    });
}

fn uri(broker: &Broker) -> String {
    format!("amqp://guest:guest@{}/{}", broker.amqp, broker.vhost_segment())
}

async fn connect(broker: &Broker) -> Connection {
    Connection::connect(&uri(broker), ConnectionProperties::default())
        .await
        .expect("lapin connects")
}

fn table(pairs: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in pairs {
        table.insert(ShortString::from(*name), value.clone());
    }
    table
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(value))
}

async fn declare_queue(channel: &Channel, name: &str, arguments: FieldTable) -> String {
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let queue = channel.queue_declare(name.into(), options, arguments).await.expect("declared");
    queue.name().to_string()
}

async fn publish(
    channel: &Channel,
    exchange: &str,
    key: &str,
    properties: BasicProperties,
    body: &str,
) -> Confirmation {
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    channel
        .basic_publish(exchange.into(), key.into(), options, body.as_bytes(), properties)
        .await
        .expect("published")
        .await
        .expect("confirmed")
}

async fn consume(channel: &Channel, queue: &str, tag: &str, arguments: FieldTable) -> Consumer {
    channel
        .basic_consume(queue.into(), tag.into(), BasicConsumeOptions::default(), arguments)
        .await
        .expect("consuming")
}

async fn next_delivery(consumer: &mut Consumer) -> Delivery {
    consumer.next().await.expect("the consumer is not cancelled").expect("a delivery")
}

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

fn body(delivery: &Delivery) -> &str {
    std::str::from_utf8(&delivery.data).expect("text")
}

/// Runs the publisher and the worker in `language` of `docs/developers.md`. The script starts and
/// kills its own node.
fn check_manual_worker(language: &str) {
    let status = Command::new(e2e::node::python())
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../python/workers.py"))
        .arg(e2e::node::binary())
        .arg(language)
        .args([free_port(), free_port(), free_port()].map(|port| port.to_string()))
        .status()
        .expect("failed to run python");
    assert!(status.success(), "the script failed; see its output");
}

#[test]
fn pika_worker_of_the_manual_reconnects() {
    check_manual_worker("python");
}

#[test]
fn amqplib_worker_of_the_manual_reconnects() {
    check_manual_worker("js");
}

#[test]
fn lapin_worker_of_the_manual_reconnects() {
    let code_block = concat!("```rust\n", include_str!("client_interop/example.rs"), "```\n");
    let page = include_str!("../../../docs/developers.md");
    assert!(page.contains(code_block), "docs/developers.md differs from example.rs");

    let Some(mut broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let runtime = tokio::runtime::Runtime::new().expect("failed to create a runtime");
    let (sender, processed) = std::sync::mpsc::channel();
    let check_processes = |broker: &Broker, task: &str| {
        let queue = || broker.api.get(&broker.queue_path("tasks")).json();
        wait::until("the worker consumes", || queue()["consumers"] == 1);
        runtime.block_on(async {
            let connection = connect(broker).await;
            let channel = connection.create_channel().await.unwrap();
            channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
            let confirmation = publish(&channel, "", "tasks", persistent(), task).await;
            assert_eq!(confirmation, Confirmation::Ack(None));
            connection.close(200, "OK".into()).await.unwrap();
        });
        // An earlier task may be redelivered first.
        wait::until("the worker processes the task", || {
            processed.try_iter().any(|body: Vec<u8>| body == task.as_bytes())
        });
        wait::until("the task is acknowledged", || queue()["messages"] == 0);
    };

    broker.node().kill();
    runtime.spawn(example::run_worker(uri(&broker), move |body| {
        sender.send(body.to_vec()).expect("the test has ended");
    }));
    broker.node().start();
    check_processes(&broker, "after a refused connection");

    broker.node().kill_and_restart();
    check_processes(&broker, "after a lost connection");

    broker.api.delete(&broker.queue_path("tasks"));
    check_processes(&broker, "after a cancelled consumer");
    runtime.shutdown_background();
}

/// Runs one part of the script that follows `docs/work-queues.md`.
fn follow_work_queue_guide(part: &str) {
    let Some(broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let binaries = e2e::node::binary().with_file_name("");
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default());
    let status = Command::new(e2e::node::python())
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/../python/work_queues.py"), part])
        .env("PATH", path)
        .env("AMQP_URL", uri(&broker))
        .env("LEVERET_URL", format!("http://{}", broker.api.address))
        .status()
        .expect("failed to run python");
    assert!(status.success(), "the script failed; see its output");
}

#[test]
fn work_queue_guide_orders_shares_limits_and_retries_with_pika() {
    follow_work_queue_guide("tasks");
}

#[test]
fn work_queue_guide_pauses_deletes_and_explains_waits() {
    follow_work_queue_guide("operations");
}

#[test]
fn work_queue_guide_reports_finds_and_retries_jobs() {
    follow_work_queue_guide("jobs");
}

#[test]
fn recipes_print_what_they_promise() {
    follow_work_queue_guide("recipes");
}

#[test]
fn work_queue_guide_keeps_the_order_of_celery_tasks_across_retries() {
    follow_work_queue_guide("celery");
}

#[test]
fn lapin_confirms_returns_and_nacks() {
    let broker = Broker::start();
    run_with_timeout(async {
        let connection = connect(&broker).await;
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        declare_queue(&channel, "q", FieldTable::default()).await;
        let confirmation = publish(&channel, "", "q", persistent(), "one").await;
        assert!(matches!(confirmation, Confirmation::Ack(None)), "{confirmation:?}");
        let returned = publish(&channel, "", "nobody", persistent(), "two").await;
        assert!(matches!(returned, Confirmation::Ack(Some(_))), "{returned:?}");
        let full = table(&[
            ("x-max-length", AMQPValue::LongInt(1)),
            ("x-overflow", text("reject-publish")),
        ]);
        declare_queue(&channel, "full", full).await;
        let mut nacked = false;
        for _ in 0..5 {
            let confirmation = publish(&channel, "", "full", persistent(), "m").await;
            nacked |= matches!(confirmation, Confirmation::Nack(_));
        }
        assert!(nacked);
        let mut consumer = consume(&channel, "q", "c", FieldTable::default()).await;
        let first = next_delivery(&mut consumer).await;
        let nack = BasicNackOptions { requeue: true, ..BasicNackOptions::default() };
        first.acker.nack(nack).await.unwrap();
        let redelivery = next_delivery(&mut consumer).await;
        assert!(redelivery.redelivered);
        assert_eq!(body(&redelivery), "one");
        redelivery.acker.ack(BasicAckOptions::default()).await.unwrap();
        connection.close(200, "bye".into()).await.unwrap();
    });
}

#[test]
fn lapin_routing_extensions() {
    let broker = Broker::start();
    run_with_timeout(async {
        let connection = connect(&broker).await;
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        let ae = table(&[("alternate-exchange", text("rest"))]);
        for (name, kind, arguments) in [
            ("rest", ExchangeKind::Fanout, FieldTable::default()),
            ("front", ExchangeKind::Topic, ae),
            ("back", ExchangeKind::Headers, FieldTable::default()),
        ] {
            channel.exchange_declare(name.into(), kind, durable, arguments).await.unwrap();
        }
        for name in ["matched", "rest", "copy", "blind"] {
            declare_queue(&channel, name, FieldTable::default()).await;
        }
        // Exchange to exchange, headers, alternate exchange.
        channel
            .exchange_bind(
                "back".into(),
                "front".into(),
                "log.#".into(),
                ExchangeBindOptions::default(),
                FieldTable::default(),
            )
            .await
            .unwrap();
        let criteria = table(&[("x-match", text("any")), ("level", text("error"))]);
        let bind = QueueBindOptions::default();
        channel
            .queue_bind("matched".into(), "back".into(), "".into(), bind, criteria)
            .await
            .unwrap();
        channel
            .queue_bind("rest".into(), "rest".into(), "".into(), bind, FieldTable::default())
            .await
            .unwrap();
        let headers = table(&[("level", text("error"))]);
        publish(&channel, "front", "log.a.b", persistent().with_headers(headers), "m").await;
        publish(&channel, "front", "other", persistent(), "r").await;
        // Sender-selected distribution.
        let list = |name: &str| AMQPValue::FieldArray(FieldArray::from(vec![text(name)]));
        let headers = table(&[("CC", list("copy")), ("BCC", list("blind"))]);
        publish(&channel, "", "matched", persistent().with_headers(headers), "cc").await;
        for (name, count) in [("matched", 2), ("rest", 1), ("copy", 1), ("blind", 1)] {
            let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
            let declared =
                channel.queue_declare(name.into(), passive, FieldTable::default()).await.unwrap();
            assert_eq!(declared.message_count(), count, "{name}");
        }
        let message = channel.basic_get("blind".into(), BasicGetOptions::default()).await.unwrap();
        let message = message.expect("a message");
        let headers = message.properties.headers().clone().unwrap();
        assert!(headers.inner().get("CC").is_some() && headers.inner().get("BCC").is_none());
        let purged = channel.queue_purge("rest".into(), QueuePurgeOptions::default()).await;
        assert_eq!(purged.unwrap(), 1);
    });
}

#[test]
fn lapin_queue_extensions() {
    let broker = Broker::start();
    run_with_timeout(async {
        let connection = connect(&broker).await;
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        declare_queue(&channel, "dead", FieldTable::default()).await;
        let arguments = table(&[
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text("dead")),
            ("x-message-ttl", AMQPValue::LongInt(60_000)),
            ("x-max-priority", AMQPValue::LongInt(5)),
            ("x-single-active-consumer", AMQPValue::Boolean(true)),
        ]);
        declare_queue(&channel, "work", arguments).await;
        for (priority, name) in [(5, "b"), (1, "c"), (3, "d")] {
            publish(&channel, "", "work", persistent().with_priority(priority), name).await;
        }
        let mut dead = consume(&channel, "dead", "dead", FieldTable::default()).await;
        let mut work = consume(&channel, "work", "work", FieldTable::default()).await;
        for expected in ["b", "d", "c"] {
            let message = next_delivery(&mut work).await;
            assert_eq!(body(&message), expected);
            let nack = BasicNackOptions { requeue: false, ..BasicNackOptions::default() };
            message.acker.nack(nack).await.unwrap();
            assert_eq!(body(&next_delivery(&mut dead).await), expected);
        }
        // Deleting the queue cancels its consumer.
        channel.queue_delete("work".into(), QueueDeleteOptions::default()).await.unwrap();
        assert!(work.next().await.is_none());
        // Server-named and exclusive.
        let options = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
        let exclusive =
            channel.queue_declare("".into(), options, FieldTable::default()).await.unwrap();
        assert!(exclusive.name().as_str().starts_with("amq.gen-"));
    });
}

#[test]
fn lapin_consumer_extensions() {
    let broker = Broker::start();
    run_with_timeout(async {
        let connection = connect(&broker).await;
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        declare_queue(&channel, "q", FieldTable::default()).await;
        channel.basic_qos(1, BasicQosOptions::default()).await.unwrap();
        let high_priority = table(&[("x-priority", AMQPValue::LongInt(10))]);
        let mut high = consume(&channel, "q", "high", high_priority).await;
        let mut low = consume(&channel, "q", "low", FieldTable::default()).await;
        publish(&channel, "", "q", persistent(), "1").await;
        publish(&channel, "", "q", persistent(), "2").await;
        assert_eq!(body(&next_delivery(&mut high).await), "1");
        assert_eq!(body(&next_delivery(&mut low).await), "2");
        // Direct reply-to.
        let requester = connection.create_channel().await.unwrap();
        let no_ack = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let mut replies = requester
            .basic_consume(
                "amq.rabbitmq.reply-to".into(),
                "replies".into(),
                no_ack,
                FieldTable::default(),
            )
            .await
            .unwrap();
        declare_queue(&channel, "requests", FieldTable::default()).await;
        let properties = BasicProperties::default()
            .with_reply_to("amq.rabbitmq.reply-to".into())
            .with_correlation_id("7".into());
        requester
            .basic_publish(
                "".into(),
                "requests".into(),
                BasicPublishOptions::default(),
                b"question",
                properties,
            )
            .await
            .unwrap();
        let mut requests = consume(&channel, "requests", "server", FieldTable::default()).await;
        let request = next_delivery(&mut requests).await;
        let address = request.properties.reply_to().clone().unwrap();
        publish(&channel, "", address.as_str(), BasicProperties::default(), "answer").await;
        assert_eq!(body(&next_delivery(&mut replies).await), "answer");
        // Transactions.
        let tx = connection.create_channel().await.unwrap();
        tx.tx_select().await.unwrap();
        let options = BasicPublishOptions::default();
        tx.basic_publish("".into(), "requests".into(), options, b"tx", persistent()).await.unwrap();
        tx.tx_commit().await.unwrap();
        request.acker.ack(BasicAckOptions::default()).await.unwrap();
        assert_eq!(body(&next_delivery(&mut requests).await), "tx");
    });
}

#[test]
fn pika_protocol_extensions() {
    let python = e2e::node::python();
    let broker = Broker::start();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../python/interop.py");
    let output = Command::new(python)
        .arg(script)
        .arg(broker.amqp.ip().to_string())
        .arg(broker.amqp.port().to_string())
        .arg(&broker.vhost)
        .arg(if broker.is_leveret() { "leveret" } else { "other" })
        .output()
        .expect("failed to run python");
    assert!(
        output.status.success(),
        "{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
