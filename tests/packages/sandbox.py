"""Helpers for tests in a minimal Debian root.

scripts/package-test.sh starts the test in a private network namespace, so the node
uses the standard ports, and sees a client of 192.0.2.1 as remote.
"""

import base64
import contextlib
import json
import os
import tempfile
import urllib.request
from pathlib import Path

import pika

from common import run

BINARIES = Path(os.environ["LEVERET_BIN_DIR"])
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@contextlib.contextmanager
def workspace():
    """Yields a temporary directory."""
    os.umask(0o022)
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "name", "br0", "up", "type", "bridge")
    run("ip", "address", "add", "192.0.2.1/24", "dev", "br0")
    with tempfile.TemporaryDirectory(prefix="leveret-packages-") as directory:
        yield Path(directory)


def debian_root(work):
    root = work / "rootfs"
    run("cp", "-a", os.environ["DEBIAN_ROOT"], root)
    return root


def connect(host, login):
    credentials = pika.PlainCredentials(*login)
    return pika.BlockingConnection(pika.ConnectionParameters(host, credentials=credentials))


def can_log_in(host, login):
    """Returns False if the broker refuses the login. Raises if it cannot be reached."""
    try:
        connect(host, login).close()
    except pika.exceptions.ProbableAuthenticationError:
        return False
    return True


def http_user(host, login):
    """Logs in to the HTTP API and returns the user name that it reports."""
    headers = {"Authorization": "Basic " + base64.b64encode(":".join(login).encode()).decode()}
    request = urllib.request.Request(f"http://{host}:15672/api/whoami", headers=headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        request, timeout=30
    ) as response:
        return json.load(response)["name"]


def publish(host, login):
    with connect(host, login) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        channel.confirm_delivery()
        channel.basic_publish("", "orders", b"order 1", pika.BasicProperties(delivery_mode=2))


def expect_message(host, login):
    with connect(host, login) as connection:
        _, _, body = connection.channel().basic_get("orders", auto_ack=True)
        assert body == b"order 1", f"expected the published message, got {body}"
