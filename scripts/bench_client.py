"""The clients and the measurement for the cases of bench_cases.py."""

import base64
import contextlib
import http.client
import itertools
import json
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import paho.mqtt.client as paho
import pika

HOST = "127.0.0.1"
BODY = b"x" * 256
HEADERS = {"task": "shop.send_invoice", "tenant": "acme", "origin": "web-3", "trace": "6f1c" * 8}
TIMEOUT_SECONDS = 120
HTTP_HEADERS = {
    "Authorization": "Basic " + base64.b64encode(b"guest:guest").decode(),
    "Content-Type": "application/json",
}

Table = dict[str, Any]


def request(web: http.client.HTTPConnection, method: str, path: str, body: object = None) -> bytes:
    web.request(method, path, None if body is None else json.dumps(body).encode(), HTTP_HEADERS)
    response = web.getresponse()
    content = response.read()
    if response.status >= 300:
        raise RuntimeError(f"{method} {path} failed with {response.status}: {content[:200]!r}")
    return content


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {what}")
        time.sleep(0.05)


class Counter:
    """Counts the calls of a client's thread."""

    def __init__(self) -> None:
        self.calls = threading.Semaphore(0)

    def __call__(self, *_: object) -> None:
        self.calls.release()

    def wait(self, count: int = 1) -> None:
        if not all(self.calls.acquire(timeout=TIMEOUT_SECONDS) for _ in range(count)):
            raise TimeoutError(f"timed out waiting for {count} responses")


@dataclass
class Broker:
    pid: int
    amqp: int
    api: int
    metrics: int
    mqtt: int
    stomp: int
    web_mqtt: int

    def cpu_seconds(self) -> float:
        # Linux encodes the CPU clock of a process like this. /proc has only ticks of 10 ms.
        return time.clock_gettime(~self.pid << 3 | 2)

    def is_idle(self) -> bool:
        before = self.cpu_seconds()
        time.sleep(0.1)
        return self.cpu_seconds() - before < 0.02

    def call(self, method: str, path: str, body: object = None) -> bytes:
        with contextlib.closing(http.client.HTTPConnection(HOST, self.api)) as web:
            return request(web, method, f"/api/{path}", body)

    def product(self) -> str:
        overview = json.loads(self.call("GET", "overview"))
        return f"{overview['product_name']} {overview['product_version']}"

    @contextlib.contextmanager
    def session(self) -> Iterator["Session"]:
        """Provides a new virtual host, and deletes it afterwards."""
        vhost = f"bench-{uuid.uuid4().hex[:8]}"
        with contextlib.ExitStack() as cleanup:
            self.call("PUT", f"vhosts/{vhost}", {})
            cleanup.callback(self.call, "DELETE", f"vhosts/{vhost}")
            rights = dict.fromkeys(["configure", "write", "read"], ".*")
            self.call("PUT", f"permissions/{vhost}/guest", rights)
            parameters = pika.ConnectionParameters(HOST, self.amqp, vhost, heartbeat=0)
            channel = cleanup.enter_context(pika.BlockingConnection(parameters)).channel()
            channel.basic_qos(prefetch_count=500)
            yield Session(self, vhost, channel, cleanup)


@dataclass
class Session:
    """One run of a case."""

    broker: Broker
    vhost: str
    channel: Any
    cleanup: contextlib.ExitStack
    cost_us: float = 0

    @contextlib.contextmanager
    def timed(self, operations: int) -> Iterator[None]:
        wait_until("the broker is idle", self.broker.is_idle)
        before = self.broker.cpu_seconds()
        yield
        self.cost_us = (self.broker.cpu_seconds() - before) * 1e6 / operations

    def repeat(self, count: int, operation: Callable[[], object]) -> None:
        with self.timed(count):
            for _ in range(count):
                operation()

    def declare(self, queue: str, arguments: Table | None = None) -> None:
        self.channel.queue_declare(queue, durable=True, arguments=arguments)

    def await_depth(self, queue: str, count: int) -> None:
        def depth() -> int:
            return int(self.channel.queue_declare(queue, passive=True).method.message_count)

        wait_until(f"queue {queue} has {count} messages", lambda: depth() >= count)

    def publish(
        self, count: int, exchange: str = "", headers: Callable[[int], Table] = lambda _: {}
    ) -> None:
        """Sends persistent messages with the routing key `q`. `headers` gets a scattered number."""
        for number in (index * 7919 % 100_003 for index in range(count)):
            properties = pika.BasicProperties(
                content_type="application/json",
                delivery_mode=2,
                priority=number % 10,
                message_id=str(uuid.uuid4()),
                correlation_id=f"order-{number}",
                headers=HEADERS | headers(number),
            )
            self.channel.basic_publish(exchange, "q", BODY, properties)

    def consume(
        self,
        count: int,
        queue: str = "q",
        settle: Callable[[int], object] | None = None,
        arguments: Table | None = None,
    ) -> None:
        """Passes the delivery tag of each message to `settle`, or else acknowledges it."""
        messages = self.channel.consume(
            queue, arguments=arguments, inactivity_timeout=TIMEOUT_SECONDS
        )
        for method, _, _ in itertools.islice(messages, count):
            if method is None:
                raise TimeoutError(f"timed out waiting for {count} messages from queue {queue}")
            (settle or self.channel.basic_ack)(method.delivery_tag)
        self.channel.cancel()

    def web(self, port: int) -> Callable[..., bytes]:
        """Returns a function that sends requests over one connection."""
        web = http.client.HTTPConnection(HOST, port)
        self.cleanup.callback(web.close)
        return lambda method, path, body=None: request(web, method, path, body)

    def mqtt(self, version: int = 4, transport: str = "tcp") -> Any:
        """Returns a connected client, whose loop the caller runs."""
        client = paho.Client(
            paho.CallbackAPIVersion.VERSION2,
            uuid.uuid4().hex[:20],
            protocol=version,
            transport=transport,
        )
        client.username_pw_set(f"{self.vhost}:guest", "guest")
        client.ws_set_options("/ws")
        client.connect(HOST, self.broker.mqtt if transport == "tcp" else self.broker.web_mqtt)
        while not client.is_connected():
            if error := client.loop():
                raise ConnectionError(f"failed to connect with MQTT: {paho.error_string(error)}")
        return client
