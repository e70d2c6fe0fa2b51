"""Runs the publisher and one worker of docs/developers.md against a node that fails.

Usage: workers.py LEVERET_BINARY python|js|java|go [AMQP_PORT HTTP_PORT METRICS_PORT]

Java and Go need the Debian packages that `make examples-test` installs.
"""

import base64
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_SECONDS = 30


def examples(language):
    page = (ROOT / "docs/developers.md").read_text()
    return re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


def build_worker(language, directory):
    """Returns the command that runs the worker in `directory`."""
    name = {"python": "worker.py", "js": "worker.mjs", "java": "Worker.java", "go": "worker.go"}[
        language
    ]
    (directory / name).write_text(examples(language)[-1])
    if language == "python":
        return [sys.executable, name]
    if language == "js":
        # `make test` installs amqplib with the packages of the console tests.
        (directory / "node_modules").symlink_to(ROOT / "tests/console/node_modules")
        return ["node", name]
    if language == "java":
        jars = [f"/usr/share/java/{jar}.jar" for jar in ("amqp-client", "slf4j-api", "slf4j-nop")]
        classpath = ["-cp", ":".join([".", *jars])]
        subprocess.run(["javac", *classpath, name], cwd=directory, check=True)
        return ["java", *classpath, "Worker"]
    debian_libraries = {**os.environ, "GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
    subprocess.run(["go", "build", name], cwd=directory, env=debian_libraries, check=True)
    return ["./worker"]


def free_ports(count):
    with contextlib.ExitStack() as stack:
        listeners = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [listener.getsockname()[1] for listener in listeners]


def wait_until(condition, probe):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        # Requests fail while the node is starting or the queue is absent.
        with contextlib.suppress(OSError):
            if probe():
                return
        time.sleep(0.05)
    raise TimeoutError(f"timed out waiting until {condition}")


def check_worker(binary, language, ports, directory, cleanup):
    amqp, http, metrics = (f"127.0.0.1:{port}" for port in ports)
    environment = {**os.environ, "AMQP_URL": f"amqp://guest:guest@{amqp}/%2F"}
    settings = ["data_dir=data", "journal.segment_size=4MiB"]
    settings += [f"listeners.amqp={amqp}", f"listeners.http={http}", f"listeners.metrics={metrics}"]
    node_command = [binary, *(f"--set={setting}" for setting in settings)]
    worker_log = directory / "worker.log"

    def start(command, log_path):
        with log_path.open("a") as log:
            process = subprocess.Popen(
                command, cwd=directory, env=environment, stdout=log, stderr=log
            )
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        return process

    def request_queue(method):
        headers = {"Authorization": "Basic " + base64.b64encode(b"guest:guest").decode()}
        request = urllib.request.Request(
            f"http://{http}/api/queues/%2F/tasks", headers=headers, method=method
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=10
        ) as response:
            return json.loads(response.read() or "{}")

    def check_processes(task):
        wait_until("the worker consumes", lambda: request_queue("GET").get("consumers") == 1)
        publisher = [sys.executable, "-c", examples("python")[0], task]
        subprocess.run(publisher, env=environment, check=True, timeout=TIMEOUT_SECONDS)
        wait_until(
            f"the worker prints {task!r}", lambda: task in worker_log.read_text().splitlines()
        )
        wait_until(f"{task!r} is acknowledged", lambda: request_queue("GET").get("messages") == 0)

    start(build_worker(language, directory), worker_log)
    wait_until("the first connection is refused", lambda: "reconnecting" in worker_log.read_text())
    node = start(node_command, directory / "node.log")
    check_processes("after a refused connection")

    node.kill()
    node.wait()
    start(node_command, directory / "node.log")
    check_processes("after a lost connection")

    request_queue("DELETE")
    check_processes("after a cancelled consumer")


def main(binary, language, *ports):
    with (
        tempfile.TemporaryDirectory(prefix="leveret-workers-") as name,
        contextlib.ExitStack() as cleanup,
    ):
        try:
            check_worker(
                os.path.abspath(binary), language, ports or free_ports(3), Path(name), cleanup
            )
        except Exception:
            for log in Path(name).glob("*.log"):
                print(f"--- {log.name} ---\n{log.read_text()}", file=sys.stderr)
            raise
    print(f"the {language} worker passed")


if __name__ == "__main__":
    if len(sys.argv) not in (3, 6):
        sys.exit(__doc__)
    main(*sys.argv[1:])
