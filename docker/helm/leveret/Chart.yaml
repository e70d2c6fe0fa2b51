apiVersion: v2
name: leveret
description: A RabbitMQ-compatible AMQP message broker
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.25.0-0"
