"""Helpers for all package tests. They need only the standard library."""

import shlex
import subprocess
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
TIMEOUT = 120


def run(*command, check=True, **options):
    """Runs a command. The result's `stdout` includes standard error unless that is redirected."""
    command = [str(word) for word in command]
    options.setdefault("stderr", subprocess.STDOUT)
    result = subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=900, check=False, **options
    )
    if check and result.returncode != 0:
        output = result.stdout + (result.stderr or "")
        raise AssertionError(f"{shlex.join(command)} exited with {result.returncode}:\n{output}")
    return result


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.1)


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def definitions(login):
    """A RabbitMQ definitions document with an administrator and the queue `imported`."""
    user, password = login
    return {
        "vhosts": [{"name": "/"}],
        "users": [{"name": user, "password": password, "tags": ["administrator"]}],
        "permissions": [
            {"user": user, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
        ],
        "queues": [
            {
                "name": "imported",
                "vhost": "/",
                "durable": True,
                "auto_delete": False,
                "arguments": {},
            }
        ],
    }
