"""One benchmark for each protocol and feature that leveret-perf does not cover."""

import json
import types
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pika
import stomp
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from bench_client import BODY, HEADERS, HOST, Counter, Session, Table, wait_until

MESSAGES = 10_000
QUEUES = 1000
QUORUM = {"x-queue-type": "quorum"}
DEAD_LETTERING = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


@dataclass
class Case:
    title: str
    run: Callable[[Session], None]
    is_leveret_only: bool = False


def flow(
    session: Session,
    arguments: Table | None = None,
    exchange: str = "",
    headers: Callable[[int], Table] = lambda _: {},
) -> None:
    session.declare("q", arguments)
    with session.timed(MESSAGES):
        session.publish(MESSAGES, exchange, headers)
        session.consume(MESSAGES)


def headers_exchange(session: Session) -> None:
    session.declare("q")
    for number in range(100):
        session.channel.queue_bind("q", "amq.headers", "", {"x-match": "all", "shop": f"s{number}"})
    flow(session, None, "amq.headers", lambda number: {"shop": f"s{number % 100}"})


def delayed(session: Session) -> None:
    session.declare("q")
    arguments = {"x-delayed-type": "direct"}
    session.channel.exchange_declare("x", "x-delayed-message", durable=True, arguments=arguments)
    session.channel.queue_bind("q", "x", "q")
    flow(session, None, "x", lambda number: {"x-delay": 100 + number % 400})


def consistent_hash(session: Session) -> None:
    def is_done() -> bool:
        queues = (session.channel.queue_declare(name, passive=True) for name in names)
        return bool(sum(queue.method.message_count for queue in queues) == MESSAGES)

    names = [f"q{number}" for number in range(10)]
    arguments = {"hash-property": "message_id"}
    session.channel.exchange_declare("x", "x-consistent-hash", durable=True, arguments=arguments)
    for name in names:
        session.declare(name)
        session.channel.queue_bind(name, "x", "1")
    with session.timed(MESSAGES):
        session.publish(MESSAGES, "x")
        wait_until("all messages have arrived", is_done)


def transaction(session: Session) -> None:
    def commit() -> None:
        session.publish(1)
        session.channel.tx_commit()

    session.declare("q")
    session.channel.tx_select()
    session.repeat(1000, commit)


def fill(session: Session, arguments: Table | None = None) -> None:
    session.declare("q", arguments)
    session.publish(MESSAGES)
    session.await_depth("q", MESSAGES)


def dead_letters(session: Session) -> None:
    session.declare("dead")
    fill(session, DEAD_LETTERING)
    with session.timed(MESSAGES):
        session.consume(MESSAGES, settle=partial(session.channel.basic_reject, requeue=False))
        session.await_depth("dead", MESSAGES)


def set_aside(session: Session) -> None:
    def fail(tag: int) -> None:
        properties = pika.BasicProperties(headers={"x-delivery-tag": tag})
        session.channel.basic_publish("amq.jobs", "fail", b"no such customer", properties)

    def is_done() -> bool:
        queue = session.broker.call("GET", f"queues/{session.vhost}/amq.set-aside")
        return bool(json.loads(queue).get("messages") == MESSAGES)

    fill(session, QUORUM)
    with session.timed(MESSAGES):
        session.consume(MESSAGES, settle=fail)
        wait_until("all messages are set aside", is_done)


def filtered_stream(session: Session) -> None:
    session.declare("q", {"x-queue-type": "stream"})
    session.publish(MESSAGES, headers=lambda number: {"x-stream-filter-value": f"v{number % 100}"})
    session.publish(1, headers=lambda _: {"x-stream-filter-value": "last"})
    with session.timed(MESSAGES):
        arguments = {"x-stream-offset": "first", "x-stream-filter": "last"}
        # RabbitMQ filters whole chunks, and may deliver other values too.
        for method, properties, _ in session.channel.consume("q", arguments=arguments):
            session.channel.basic_ack(method.delivery_tag)
            if properties.headers["x-stream-filter-value"] == "last":
                return


def shovel(session: Session) -> None:
    session.declare("to")
    fill(session)
    uri = f"amqp:///{session.vhost}"
    value = {"src-uri": uri, "src-queue": "q", "dest-uri": uri, "dest-queue": "to"}
    with session.timed(MESSAGES):
        session.broker.call("PUT", f"parameters/shovel/{session.vhost}/s", {"value": value})
        session.await_depth("to", MESSAGES)


def federation(session: Session) -> None:
    with session.broker.session() as upstream:
        fill(upstream)
        uri = f"amqp://guest:guest@{HOST}:{session.broker.amqp}/{upstream.vhost}"
        path = f"parameters/federation-upstream/{session.vhost}/main"
        session.broker.call("PUT", path, {"value": {"uri": uri}})
        policy = {"pattern": "^q$", "definition": {"federation-upstream": "main"}}
        session.broker.call("PUT", f"policies/{session.vhost}/follow", policy)
        session.declare("q")
        with session.timed(MESSAGES):
            session.consume(MESSAGES)


def mqtt_flow(session: Session, version: int, transport: str = "tcp") -> None:
    properties = None
    if version == 5:
        properties = Properties(PacketTypes.PUBLISH)
        properties.UserProperty, properties.ContentType = list(HEADERS.items()), "application/json"
    publisher, subscriber = (session.mqtt(version, transport) for _ in range(2))
    subscriber.on_subscribe = subscriber.on_message = received = Counter()
    for client in publisher, subscriber:
        client.loop_start()
        session.cleanup.callback(client.loop_stop)
        session.cleanup.callback(client.disconnect)
    subscriber.subscribe("devices/+/state", 1)
    received.wait()
    with session.timed(MESSAGES):
        for number in range(MESSAGES):
            publisher.publish(f"devices/{number % 100}/state", BODY, 1, properties=properties)
        received.wait(MESSAGES)


def mqtt_subscriber(session: Session) -> None:
    def read_retained() -> None:
        client = session.mqtt()
        messages: list[Any] = []
        client.on_message = lambda *arguments: messages.append(arguments)
        client.subscribe("config", 1)
        while not messages:
            if client.loop():
                raise ConnectionError("the broker has closed an MQTT connection")
        client.disconnect()

    publisher = session.mqtt()
    retained = publisher.publish("config", BODY, 1, retain=True)
    while not retained.is_published():
        publisher.loop()
    publisher.disconnect()
    session.repeat(200, read_retained)


def stomp_flow(session: Session) -> None:
    received = Counter()
    client = stomp.Connection12([(HOST, session.broker.stomp)], vhost=session.vhost)
    client.set_listener("", types.SimpleNamespace(on_message=received))
    client.connect("guest", "guest", wait=True)
    session.cleanup.callback(client.disconnect)
    client.subscribe("/queue/q", "1")
    with session.timed(MESSAGES):
        for _ in range(MESSAGES):
            client.send("/queue/q", BODY, headers=HEADERS | {"persistent": "true"})
        received.wait(MESSAGES)


def http_publish(session: Session) -> None:
    session.declare("q")
    message = {
        "routing_key": "q",
        "properties": {"delivery_mode": 2, "headers": HEADERS},
        "payload": BODY.decode(),
        "payload_encoding": "string",
    }
    path = f"/api/exchanges/{session.vhost}/amq.default/publish"
    session.repeat(200, partial(session.web(session.broker.api), "POST", path, message))


def http_get(session: Session) -> None:
    fill(session, QUORUM)
    body = {"count": 100, "ackmode": "ack_requeue_false", "encoding": "auto"}
    path = f"/api/queues/{session.vhost}/q/get"
    session.repeat(50, partial(session.web(session.broker.api), "POST", path, body))


def statistics(session: Session, path: str) -> None:
    for number in range(QUEUES):
        session.declare(f"q{number}")
    port = session.broker.api if path.startswith("/api") else session.broker.metrics
    session.repeat(20, partial(session.web(port), "GET", path.format(session.vhost)))


GROUPS = QUORUM | {"x-group-by": "header:customer", "x-group-mode": "fair"}
UNIQUE = QUORUM | {"x-message-deduplication": True, "x-cache-size": MESSAGES}
CASES = [
    Case("Fill and drain a classic queue", flow),
    Case("The same with ten priorities", partial(flow, arguments={"x-max-priority": 9})),
    Case("The same through a headers exchange with 100 bindings", headers_exchange),
    Case("The same with delays", delayed, True),
    Case("Fill and drain a quorum queue", partial(flow, arguments=QUORUM)),
    Case(
        "The same with 1,000 fair groups",
        partial(flow, arguments=GROUPS, headers=lambda number: {"customer": f"c{number % 1000}"}),
        True,
    ),
    Case(
        "The same with deduplication",
        partial(flow, arguments=UNIQUE, headers=lambda it: {"x-deduplication-header": str(it)}),
        True,
    ),
    Case(
        "The same with a history",
        partial(flow, arguments=QUORUM | {"x-history-length": 1000}),
        True,
    ),
    Case("Publish to ten queues by consistent hash", consistent_hash),
    Case("Commit one message", transaction),
    Case("Reject and dead-letter", dead_letters),
    Case("Fail a job, which sets it aside", set_aside, True),
    Case("Skip a message of a stream by its filter value", filtered_stream),
    Case("Shovel", shovel),
    Case("Consume from a federated queue", federation),
    Case("MQTT 3.1.1, QoS 1", partial(mqtt_flow, version=4)),
    Case("MQTT 5, QoS 1", partial(mqtt_flow, version=5)),
    Case("The same over WebSocket", partial(mqtt_flow, version=5, transport="websockets")),
    Case("MQTT: connect, subscribe and get a retained message", mqtt_subscriber),
    Case("STOMP", stomp_flow),
    Case("HTTP: publish", http_publish),
    Case("HTTP: get 100 messages from a quorum queue", http_get),
    Case("HTTP: one of 1,000 queues", partial(statistics, path="/api/queues/{}/q7")),
    Case("HTTP: list them", partial(statistics, path="/api/queues")),
    Case("HTTP: two columns", partial(statistics, path="/api/queues?columns=name,messages")),
    Case("HTTP: export them", partial(statistics, path="/api/definitions")),
    Case("Their total metrics", partial(statistics, path="/metrics")),
    Case("The metrics of each", partial(statistics, path="/metrics/per-object")),
]
