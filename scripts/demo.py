"""Simulates a web shop on the cluster of config/three-node, for `make demo`."""

import base64
import itertools
import json
import math
import random
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import pika

CONSOLE = "http://127.0.0.1:15672/"
AMQP_PORTS = itertools.cycle([5672, 5673, 5674])
QUORUM = {"x-queue-type": "quorum"}
DEAD_LETTERING = {**QUORUM, "x-dead-letter-exchange": "dead-letters"}
FAIR = {**QUORUM, "x-group-by": "header:company", "x-group-mode": "fair", "x-group-concurrency": 2}
# Name, arguments, and the exchange and keys to bind.
QUEUES: list[tuple[str, dict[str, Any], str, list[str]]] = [
    ("orders.fulfilment", QUORUM, "shop", ["order.created.*"]),
    ("payments.capture", DEAD_LETTERING, "shop", ["payment.*"]),
    ("payments.dead", QUORUM, "dead-letters", ["#"]),
    ("invoices.render", {"x-journal": "billing"}, "shop", ["order.created.eu"]),
    ("emails.outbound", QUORUM, "notifications", ["#"]),
    ("search.index", {"x-message-ttl": 600_000}, "shop", ["product.*", "stock.*"]),
    ("webhooks.send", QUORUM, "shop", ["order.created.us"]),
    ("reports.export", FAIR, "shop", ["report.requested"]),
    ("orders.history", {"x-queue-type": "stream", "x-max-age": "1h"}, "shop", ["order.#"]),
]


def put(path: str, body: object) -> None:
    headers = {
        "Authorization": "Basic " + base64.b64encode(b"guest:guest").decode(),
        "Content-Type": "application/json",
    }
    data = json.dumps(body).encode()
    request = urllib.request.Request(f"{CONSOLE}api/{path}", data, headers, method="PUT")
    # Ignores proxy settings, which do not apply to a local cluster.
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).close()


def connect(name: str, port: int) -> pika.BlockingConnection:
    parameters = pika.ConnectionParameters(
        "127.0.0.1", port, client_properties={"connection_name": name}
    )
    return pika.BlockingConnection(parameters)


def declare() -> None:
    put("cluster-name", {"name": "shop-demo"})
    put("journals/billing", {"node": "a", "backup": "b"})
    limit = {"pattern": ".*", "apply-to": "queues", "definition": {"max-length": 50_000}}
    put("policies/%2F/length-limit", limit)
    put("users/support", {"password": "support", "tags": "management"})
    put("permissions/%2F/support", {"configure": "^$", "write": "^$", "read": r"\.dead$"})
    with connect("setup", 5672) as connection:
        channel = connection.channel()
        for exchange in ["shop", "notifications", "dead-letters"]:
            channel.exchange_declare(exchange, "topic", durable=True)
        channel.exchange_bind("notifications", "shop", "order.#")
    for queue, arguments, exchange, keys in QUEUES:
        # The node that declares a queue becomes its leader.
        with connect("setup", next(AMQP_PORTS)) as connection:
            channel = connection.channel()
            channel.queue_declare(queue, durable=True, arguments=arguments)
            for key in keys:
                channel.queue_bind(queue, exchange, key)
    with connect("setup", 5672) as connection:
        channel = connection.channel()
        channel.basic_publish("", "webhooks.send", "not JSON")
        delayed = {"x-delayed-type": "fanout"}
        channel.exchange_declare("reminders", "x-delayed-message", durable=True, arguments=delayed)
        channel.queue_bind("emails.outbound", "reminders")
        for minutes in range(1, 61):
            properties = pika.BasicProperties(
                delivery_mode=2, headers={"x-delay": minutes * 60_000}
            )
            channel.basic_publish("reminders", "", json.dumps(event()), properties)
    source = {"src-uri": "amqp://", "src-exchange": "shop", "src-exchange-key": "stock.*"}
    destination = {"dest-uri": "amqp://", "dest-queue": "orders.history"}
    put("parameters/shovel/%2F/stock-history", {"value": {**source, **destination}})


def event() -> dict[str, object]:
    return {
        "order_id": f"ord-{random.randrange(100_000, 999_999)}",
        "customer": random.choice(["ada", "grace", "linus", "margaret"]) + "@example.com",
        "total": {"amount": round(random.uniform(5, 400), 2), "currency": "EUR"},
        "items": [{"sku": f"SKU-{random.randrange(9000):04}", "quantity": random.randint(1, 3)}],
    }


def publish(
    connection: pika.BlockingConnection,
    exchange: str,
    keys: Sequence[str],
    rate: Callable[[float], float],
    companies: Sequence[str] = ("acme", "globex", "initech"),
) -> None:
    """Publishes `rate(seconds since the start)` messages per second."""
    channel = connection.channel()
    started = time.monotonic()
    while True:
        for _ in range(round(rate(time.monotonic() - started) * random.uniform(0.9, 1.1))):
            properties = pika.BasicProperties(
                content_type="application/json",
                delivery_mode=2,
                message_id=str(uuid.uuid4()),
                timestamp=int(time.time()),
                headers={"company": random.choice(companies)},
            )
            channel.basic_publish(exchange, random.choice(keys), json.dumps(event()), properties)
        connection.sleep(1)


def consume(
    connection: pika.BlockingConnection, queue: str, seconds_each: float, failure_rate: float
) -> None:
    channel = connection.channel()
    channel.basic_qos(prefetch_count=20)

    def handle(
        _channel: object, delivery: pika.spec.Basic.Deliver, _properties: object, body: bytes
    ) -> None:
        assert delivery.delivery_tag is not None
        time.sleep(seconds_each)
        # A common mistake: the message is requeued, although it can never be processed.
        if not body.startswith(b"{"):
            channel.basic_nack(delivery.delivery_tag, requeue=True)
        elif random.random() < failure_rate:
            channel.basic_reject(delivery.delivery_tag, requeue=False)
        else:
            channel.basic_ack(delivery.delivery_tag)

    channel.basic_consume(queue, handle, consumer_tag=threading.current_thread().name)
    channel.start_consuming()


def run_client(name: str, work: Callable[..., None], *arguments: object) -> None:
    """Reconnects to the next node, so that the traffic continues when a node stops."""
    while True:
        try:
            with connect(name, next(AMQP_PORTS)) as connection:
                work(connection, *arguments)
        except (pika.exceptions.AMQPError, OSError):
            pass
        time.sleep(2)


def wave(mean: float) -> Callable[[float], float]:
    return lambda seconds: mean * (1 + 0.4 * math.sin(seconds / 15))


def bursts(seconds: float) -> float:
    return 60 if seconds % 60 < 10 else 0


# The arguments of `run_client`.
CLIENTS: list[tuple[Any, ...]] = [
    ("storefront", publish, "shop", ["order.created.eu", "order.created.us"], wave(12)),
    ("checkout", publish, "shop", ["payment.authorized"], wave(10)),
    ("catalog-import", publish, "shop", ["product.updated", "stock.changed"], bursts),
    ("warehouse-1", consume, "orders.fulfilment", 0.02, 0),
    ("warehouse-2", consume, "orders.fulfilment", 0.02, 0),
    ("payment-gateway", consume, "payments.capture", 0.02, 0.05),
    ("mailer", consume, "emails.outbound", 0.03, 0),
    ("indexer", consume, "search.index", 0.05, 0),
    ("webhook-sender", consume, "webhooks.send", 0.03, 0),
    # One company floods the fair queue, and the reports of the others still start at once.
    ("report-scheduler", publish, "shop", ["report.requested"], bursts, ["megacorp"]),
    ("report-portal", publish, "shop", ["report.requested"], wave(3)),
    ("report-worker-1", consume, "reports.export", 0.1, 0),
    ("report-worker-2", consume, "reports.export", 0.1, 0),
    # Slower than its publisher, so its queue grows.
    ("pdf-renderer", consume, "invoices.render", 0.5, 0),
]


def main() -> None:
    deadline = time.monotonic() + 120
    while True:
        try:
            declare()
            break
        except (pika.exceptions.AMQPError, OSError):
            # The cluster is still forming.
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
    for client in CLIENTS:
        threading.Thread(target=run_client, name=client[0], args=client, daemon=True).start()
    print(f"The sample traffic is running. Open {CONSOLE} or another node's console.", flush=True)
    threading.Event().wait()


if __name__ == "__main__":
    main()
