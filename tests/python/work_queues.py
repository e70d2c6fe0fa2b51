"""Runs the examples of docs/work-queues.md and docs/recipes.md, and checks what they promise.

    work_queues.py tasks|operations|jobs|recipes|celery

Needs AMQP_URL and LEVERET_URL of an empty node, and the binaries in PATH. Times are checked only
against lower bounds, which a slow machine cannot break.
"""

import base64
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import pika

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = "".join((DOCS / name).read_text("utf-8") for name in ["work-queues.md", "recipes.md"])
TIMEOUT = 60
SECONDS = re.compile(r"\d+\.\d")
# The page calls `python` and `celery`.
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


def blocks(heading, language):
    """Returns the code blocks in `language` of one section."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def run(*command, **options):
    return subprocess.check_output(command, text=True, timeout=TIMEOUT, **options)


def shell(script, **options):
    return run("sh", "-euc", script, **options)


def wait_for(description, probe):
    deadline = time.monotonic() + TIMEOUT
    while not (value := probe()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)
    return value


def await_queue(name, condition):
    """Waits until the queue's object in the HTTP API satisfies `condition`."""
    login = {"Authorization": "Basic " + base64.b64encode(b"guest:guest").decode()}
    url = f"{os.environ['LEVERET_URL']}/api/queues/%2F/{name}"

    def probe():
        with urllib.request.urlopen(urllib.request.Request(url, headers=login)) as response:
            return condition(json.load(response))

    wait_for(f"the state of queue {name}", probe)


def connect():
    channel = pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])).channel()
    channel.confirm_delivery()
    return channel


def run_example(heading, normalise=str):
    """Checks that a program prints what the page shows, apart from times. Returns those."""
    [program], [expected] = blocks(heading, "python"), blocks(heading, "text")
    output, expected = normalise(run(sys.executable, "-c", program)), normalise(expected)
    assert SECONDS.sub("_", output) == SECONDS.sub("_", expected), f"{heading}:\n{output}"
    return [float(seconds) for seconds in SECONDS.findall(output)]


def assert_at_least(times, bounds):
    # The examples round to a tenth of a second.
    assert all(time >= bound - 0.05 for time, bound in zip(times, bounds, strict=True)), times


def by_customer(output):
    """On a slow machine, Ada's retry can be due before Bob has finished."""
    return "\n".join(sorted(output.splitlines(), key=lambda line: line.split()[0]))


def tasks():
    run_example("Process each customer's events in order", by_customer)

    heading = "Stop one tenant from starving the others"
    run_example(heading)
    connect().queue_declare("reports", durable=True, arguments={"x-queue-type": "quorum"})
    shell(*blocks(heading, "sh"))
    await_queue("reports", lambda queue: (queue.get("message_groups") or {}).get("mode") == "fair")

    heading = "Respect another service's rate limit"
    assert_at_least(run_example(heading), [0, 0.2, 0.4, 0.6, 0.8])
    shell(*blocks(heading, "sh"))
    await_queue("emails", lambda queue: queue.get("delivery_rate") == "1000/d")

    # A linear back-off would wait only 0.8 s before the last attempt.
    with_jitter = [0.8 * delay for delay in [0, 0.2, 0.4, 0.8, 1.6]]
    assert_at_least(run_example("Retry with back-off"), with_jitter)

    for name in ["events", "jobs", "emails", "webhooks", "webhooks.failed"]:
        await_queue(name, lambda queue: queue.get("messages") == 0)


def operations():
    run_example("Process each customer's events in order", by_customer)
    channel = connect()
    for customer in ["ada"] * 3 + ["bob"] * 50:
        properties = pika.BasicProperties(headers={"customer": customer})
        channel.basic_publish("", "events", customer, properties)
    pause, resume = blocks("Pause a queue or a group", "sh")
    list_queues, list_groups = blocks("Find out why messages wait", "sh")

    shell(pause)
    wait_for("the pause", lambda: re.search(r"events\s+53\s+paused", shell(list_queues)))
    assert channel.basic_get("events")[0] is None

    # Messages 17 and 42 are Bob's.
    shell(*blocks("Delete messages", "sh"))
    await_queue("events", lambda queue: queue.get("messages") == 48)

    shell(resume)
    assert wait_for("a message", lambda: channel.basic_get("events")[2]) == b"bob"
    wait_for("the reason", lambda: re.search(r"events\s+47\s+groups", shell(list_queues)))
    for command in list_groups.splitlines():
        assert "bob" in shell(command), command
    channel.connection.close()
    parked_groups()


def parked_groups():
    listing, retry, skip = blocks("Release a parked group", "sh")
    channel = connect()
    channel.queue_delete("events")
    arguments = {"x-queue-type": "quorum", "x-group-by": "header:customer", "x-delivery-limit": 0}
    channel.queue_declare("events", durable=True, arguments=arguments)
    for customer, event in [("ada", "paid"), ("bob", "paid"), ("bob", "shipped")]:
        properties = pika.BasicProperties(headers={"customer": customer})
        channel.basic_publish("", "events", f"{customer} {event}", properties)

    def fail_both():
        for expected in [b"ada paid", b"bob paid"]:
            method, _, body = channel.basic_get("events")
            assert body == expected, body
            channel.basic_reject(method.delivery_tag)
        assert channel.basic_get("events")[0] is None

    fail_both()
    assert re.search("ada.*bob", shell(listing), re.DOTALL)
    shell(retry)
    fail_both()
    shell(skip)
    assert channel.basic_get("events")[2] == b"bob shipped"


def jobs():
    assert_at_least(run_example("Say what happened to a job"), [0, 1])
    [search] = blocks("Find out what became of a job", "sh")
    wait_for("the record", lambda: re.search("settled.*acknowledged.*guest.*429", shell(search)))

    listing = shell(*blocks("Change a running queue", "sh"))
    assert re.search(r"delivery-rate\s+100/10s\s+override", listing), listing
    channel = connect()
    arguments = {"x-queue-type": "quorum", "x-history-length": 100_000}
    channel.queue_declare("calls", durable=True, arguments=arguments)
    for event in ["paid", "shipped"]:
        channel.basic_publish("", "calls", event, pika.BasicProperties(headers={"customer": "ada"}))
    deliveries = channel.consume("calls")
    headers = {"x-delivery-tag": next(deliveries)[0].delivery_tag, "x-delay": 3_600_000}
    channel.basic_publish("amq.jobs", "retry", "", pika.BasicProperties(headers=headers))
    await_queue("calls", lambda queue: queue.get("messages_delayed") == 1)
    shell(*blocks("Retry at once", "sh"))
    assert next(deliveries)[2] == b"paid"


def recipes():
    run_example("Build a pipeline without duplicates")
    run_example("Call a service and wait for its reply")
    run_example("Start a broker for a test")


def celery():
    [program], [commands] = blocks("Use Celery", "python"), blocks("Use Celery", "sh")
    headings = ["Keep the key in a Celery chain", "Retry a Celery task after a given time"]
    additions = "".join(blocks(heading, "python")[0] for heading in headings)
    main = 'if __name__ == "__main__":\n'
    program = program.replace(main, f"{additions}{main}    start_chain()\n    notify.delay()\n")
    publish, work = commands.splitlines()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "tasks.py").write_text(program)
        shell(publish, cwd=directory)
        log = Path(directory, "log")
        with log.open("w") as file:
            worker = subprocess.Popen(
                work.split(), cwd=directory, stdout=file, stderr=file, start_new_session=True
            )

        def processed(customer):
            assert worker.poll() is None, "the worker has exited"
            return re.findall(rf"processed {customer} (\w+)", log.read_text())

        try:
            for customer in ["ada", "bob"]:
                wait_for(
                    f"the tasks of {customer}", lambda name=customer: len(processed(name)) >= 3
                )
                # Without groups, the last event would overtake the retry.
                assert processed(customer) == ["created", "paid", "shipped"]
            for line in ["step second of ada", "notified after 429 Too Many Requests"]:
                wait_for(line, lambda line=line: line in log.read_text())
            await_queue("billing", lambda queue: queue.get("messages") == 0)
        finally:
            print(log.read_text())
            os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()


{part.__name__: part for part in [tasks, operations, jobs, recipes, celery]}[sys.argv[1]]()
