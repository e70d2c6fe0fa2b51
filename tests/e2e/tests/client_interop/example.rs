use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Connection, ConnectionProperties};

pub async fn run_worker(url: String, process: impl Fn(&[u8])) {
    loop {
        match consume(&url, &process).await {
            Ok(()) => eprintln!("reconnecting: the consumer was cancelled"),
            Err(error) => eprintln!("reconnecting: {error}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn consume(url: &str, process: impl Fn(&[u8])) -> lapin::Result<()> {
    let connection = Connection::connect(url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    channel.queue_declare("tasks".into(), durable, arguments).await?;
    channel.basic_qos(10, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let mut consumer =
        channel.basic_consume("tasks".into(), "".into(), options, FieldTable::default()).await?;
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery?;
        process(&delivery.data);
        delivery.ack(BasicAckOptions::default()).await?;
    }
    connection.close(200, "OK".into()).await
}
