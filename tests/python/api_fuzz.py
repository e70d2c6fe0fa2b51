"""Runs Schemathesis against each node of a temporary three-node cluster.

Usage: api_fuzz.py LEVERET_BINARY MINUTES

Fails on a server error other than 503, a response that violates /api/openapi.json, a panic, an
unexpected exit, or a cluster that does not serve after a restart. Logs and data are then kept.

Only the shutdown endpoint is excluded. The script keeps undoing other damage while Schemathesis
runs, and the hooks in api_fuzz_hooks.py direct most requests to objects that exist.
"""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pika
import requests

from api_fuzz_hooks import NODES, PASSWORD, QUEUES, USER

CONFIG = """
continue-on-failure = true
request-timeout = 120
suppress-health-check = ["all"]
warnings = false

[generation]
max-examples = 10 # per operation and cycle; cycles repeat until the time is up
no-shrink = true
database = "none"
with-security-parameters = false

[checks]
enabled = false
not_a_server_error = { enabled = true, expected-statuses = ["2xx", "3xx", "4xx", "503"] }
status_code_conformance.enabled = true
content_type_conformance.enabled = true
response_schema_conformance.enabled = true

[[operations]]
include-path = "/nodes/{node}/shutdown"
enabled = false
"""

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
POLICY = {"pattern": "^orders", "definition": {"max-length": 1000}}
LIMITS = {"max-connections": 1000, "max-queues": 100_000}
DEFINITIONS = {
    "vhosts": [{"name": "/", "limits": LIMITS}],
    "users": [{"name": "app", "password": "secret", "tags": [], "limits": {"max-connections": 9}}],
    "permissions": [{"vhost": "/", "user": user, **ALL} for user in (USER, "app")],
    "topic_permissions": [{"vhost": "/", "user": "app", "exchange": "events", **ALL}],
    "global_parameters": [{"name": "cluster_tags", "value": {"region": "eu"}}],
    "parameters": [
        {"vhost": "/", "component": "operator_policy", "name": "max-length", "value": POLICY}
    ],
    "policies": [{"vhost": "/", "name": "max-length", **POLICY}],
    "exchanges": [{"vhost": "/", "name": "events", "type": "topic"}],
    "queues": [
        {"vhost": "/", "name": name, "arguments": arguments} for name, arguments in QUEUES.items()
    ],
    "bindings": [
        {"vhost": "/", "source": "amq.topic", "routing_key": "created"}
        | {"destination": name, "destination_type": "queue" if name in QUEUES else "exchange"}
        for name in [*QUEUES, "events"]
    ],
}
MESSAGE = {"properties": {"delivery_mode": 2}, "payload": "hello", "payload_encoding": "string"}
# What a node logs when it exits because it was forgotten.
FORGOTTEN = b"no longer belongs to the cluster"


class Node:
    """A broker process on loopback, with a client that consumes from it."""

    def __init__(self, binary, directory, name):
        self.binary, self.name = binary, name.removeprefix("leveret@")
        self.data, self.log = directory / self.name, directory / f"{self.name}.log"
        self.process = self.client = self.channel = None
        # Bound sockets keep other programs from being assigned the ports. The broker can still
        # listen on them, because both sides set SO_REUSEADDR and these sockets do not listen.
        self.sockets = {name: socket.socket() for name in ("amqp", "http", "metrics", "peer")}
        for reserved in self.sockets.values():
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
        self.url = f"http://{self.address('http')}/api"

    def address(self, listener):
        host, port = self.sockets[listener].getsockname()
        return f"{host}:{port}"

    def start(self, nodes):
        settings = {
            "node.name": self.name,
            "data_dir": str(self.data),
            "default_user": USER,
            "default_pass": PASSWORD,
            "cluster.name": "api-fuzz",
            "cluster.secret": PASSWORD,
            "cluster.peers": [f"{node.name}@{node.address('peer')}" for node in nodes],
        } | {f"listeners.{listener}": self.address(listener) for listener in self.sockets}
        config = self.log.with_suffix(".toml")
        config.write_text("".join(f"{key} = {json.dumps(settings[key])}\n" for key in settings))
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen([self.binary, "--config", config], stderr=log)

    def request(self, method, path, body=None):
        url = f"{self.url}/{path}"
        response = requests.request(method, url, json=body, auth=(USER, PASSWORD), timeout=30)
        if response.status_code == 500:
            sys.exit(f"{method} {url} returned 500: {response.text}")
        response.raise_for_status()
        return response

    def consume(self):
        if not (self.client and self.client.is_open):
            url = f"amqp://{USER}:{PASSWORD}@{self.address('amqp')}/%2F?heartbeat=0"
            self.client = pika.BlockingConnection(pika.URLParameters(url))
        self.client.process_data_events()
        if not (self.channel and self.channel.is_open and self.channel.consumer_tags):
            self.channel = self.client.channel()
            self.channel.basic_qos(prefetch_count=1)
            self.channel.basic_consume("orders", lambda *delivery: None)


def check_processes(nodes):
    """Fails if a node has exited, unless it was forgotten. Such a node rejoins without its data."""
    for node in nodes:
        if node.process.poll() is None:
            continue
        if FORGOTTEN not in node.log.read_bytes()[node.log_start :]:
            sys.exit(f"node {node.name} exited with status {node.process.returncode}")
        shutil.rmtree(node.data)
        node.start(nodes)


def seed(nodes, node):
    """Revives the nodes and recreates the objects through `node`. Returns the errors."""
    check_processes(nodes)
    grow, message = {"count": 3, "queue_pattern": "^orders$"}, MESSAGE | {"routing_key": "created"}
    steps = [
        *[(node.request, "POST", f"nodes/{name}/revive") for name in NODES],
        *[(node.request, "POST", f"nodes/{name}/config/reload") for name in NODES],
        (node.request, "PUT", "journals/payments", {"node": NODES[0], "backup": NODES[1]}),
        (node.request, "PUT", "journals/payments/backup", {"node": NODES[1]}),
        (node.request, "POST", "definitions", DEFINITIONS),
        (node.request, "POST", "queues/quorum/replicas/grow", grow),
        (node.request, "POST", "exchanges/%2F/amq.topic/publish", message),
        (node.consume,),
    ]
    errors = []
    for function, *arguments in steps:
        try:
            function(*arguments)
        except (requests.RequestException, pika.exceptions.AMQPError) as error:
            errors.append(error)
    return errors


def wait_until(what, find_errors):
    deadline = time.monotonic() + 120
    while True:
        try:
            errors = find_errors()
        except requests.RequestException as error:
            errors = [error]
        if not errors:
            return
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}: {errors}")
        time.sleep(0.5)


def wait_until_ready(nodes, node):
    def find_errors():
        seed(nodes, node)
        for other in nodes:
            other.request("GET", "health/checks/ready-to-serve-clients")

    wait_until("all nodes are ready", find_errors)


def fetch_description(node, with_columns):
    def make_optional(schema):
        is_field_list = isinstance(schema.get("required"), list)
        return schema | {"required": []} if is_field_list and with_columns else schema

    # The `columns` parameter can remove any field.
    description = node.request("GET", "openapi.json").json(object_hook=make_optional)
    for item in description["paths"].values():
        for operation in item.values():
            # The description states these statuses once, in its introduction.
            for status in ["414", "431"]:
                operation["responses"][status] = {"description": "Too long"}
            parameters = operation["parameters"]
            parameters[:] = [p for p in parameters if with_columns or p["name"] != "columns"]
    return description


def fuzz(nodes, node, directory, seconds):
    """Runs one round against `node`. Returns whether it passed."""
    is_first = node is nodes[0]
    description = fetch_description(node, with_columns=node is nodes[-1])
    (directory / "openapi.json").write_text(json.dumps(description))
    (directory / "schemathesis.toml").write_text(CONFIG)
    command = [sys.executable, "-m", "schemathesis.cli", "run", "openapi.json", "--url", node.url]
    command += ["--auth", f"{USER}:{PASSWORD}", "--max-time", str(seconds)]
    # The other phases are deterministic, so they run once.
    command += ["--phases", "examples,coverage,fuzzing" if is_first else "fuzzing"]
    hooks = {"SCHEMATHESIS_HOOKS": "api_fuzz_hooks", "PYTHONPATH": str(Path(__file__).parent)}
    hooks["FUZZED_NODE"] = f"leveret@{node.name}"
    with subprocess.Popen(command, cwd=directory, env=os.environ | hooks) as process:
        try:
            while process.poll() is None:
                seed(nodes, node)
                time.sleep(1)
        finally:
            process.kill()
    return process.returncode == 0


def stop(nodes):
    """Stops the nodes. Returns whether all of them shut down cleanly."""
    processes = [node.process for node in nodes if node.process]
    for process in processes:
        process.terminate()
    for process in processes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(60)
        process.kill()
    return all(process.wait() == 0 for process in processes)


def check_restart(nodes):
    """Restarts the cluster, and fetches through each node a message that was published before."""
    queue = "queues/restart/restart"
    nodes[0].request("PUT", "vhosts/restart")
    nodes[0].request("PUT", queue, {"durable": True, "queue_type": "quorum"})
    for _ in nodes:
        message = MESSAGE | {"routing_key": "restart"}
        nodes[0].request("POST", "exchanges/restart/amq.default/publish", message)
    check_processes(nodes)
    if not stop(nodes):
        sys.exit("a node did not shut down cleanly")
    for node in nodes:
        node.start(nodes)
    wait_until_ready(nodes, nodes[0])
    get = {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}
    for node in nodes:
        wait_until(
            f"node {node.name} returns a message",
            lambda node=node: (
                None if node.request("POST", f"{queue}/get", get).json() else "queue is empty"
            ),
        )


def main(binary, minutes):
    directory = Path(tempfile.mkdtemp(prefix="leveret-api-fuzz-"))
    print(f"logs and data are in {directory}", flush=True)
    nodes = [Node(binary, directory, name) for name in NODES]
    failures = []
    try:
        for node in nodes:
            node.start(nodes)
        wait_until("the objects are created", lambda: seed(nodes, nodes[0]))
        for node in nodes:
            if not fuzz(nodes, node, directory, max(1, round(minutes * 60 / len(nodes)))):
                failures.append(f"Schemathesis failed on node {node.name}")
            wait_until_ready(nodes, node)
        check_restart(nodes)
    finally:
        stop(nodes)
    for node in nodes:
        if b"panic: " in node.log.read_bytes():
            failures.append(f"node {node.name} panicked; see {node.log}")
    if failures:
        sys.exit("\n".join(failures))
    shutil.rmtree(directory)
    print("no failures, and the cluster serves after a restart")


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
