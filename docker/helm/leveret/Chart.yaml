apiVersion: v2
name: leveret
description: A RabbitMQ-compatible AMQP 0.9.1 message broker
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.25.0-0"
