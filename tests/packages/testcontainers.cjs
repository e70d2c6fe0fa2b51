// Starts an image with the RabbitMQ module of Testcontainers, and exchanges a message without retries.
// Usage: testcontainers.cjs IMAGE LABEL
const assert = require("node:assert");
const { RabbitMQContainer } = require("@testcontainers/rabbitmq");
const amqp = require("amqplib");

async function main(image, label) {
  const container = await new RabbitMQContainer(image).withLabels({ [label]: "" }).start();
  const connection = await amqp.connect(container.getAmqpUrl());
  const channel = await connection.createConfirmChannel();
  await channel.assertQueue("orders");
  channel.sendToQueue("orders", Buffer.from("order 1"));
  await channel.waitForConfirms();
  assert.equal((await channel.get("orders")).content.toString(), "order 1");
  await connection.close();
  await container.stop();
  console.log("received the message");
}

main(...process.argv.slice(2));
