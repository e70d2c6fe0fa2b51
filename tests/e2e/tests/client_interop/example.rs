use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Connection, ConnectionProperties};

pub async fn send_and_receive(uri: &str) -> lapin::Result<Vec<u8>> {
    let connection = Connection::connect(uri, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    channel.queue_declare("invoices".into(), durable, FieldTable::default()).await?;

    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let persistent = BasicProperties::default().with_delivery_mode(2);
    let options = BasicPublishOptions::default();
    let sent =
        channel.basic_publish("".into(), "invoices".into(), options, b"invoice 1", persistent);
    assert!(sent.await?.await?.is_ack(), "the broker refused the message");

    let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
    let mut consumer =
        channel.basic_consume("invoices".into(), "".into(), options, arguments).await?;
    let delivery = consumer.next().await.expect("the consumer was cancelled")?;
    delivery.ack(BasicAckOptions::default()).await?;
    connection.close(200, "OK".into()).await?;
    Ok(delivery.data)
}
