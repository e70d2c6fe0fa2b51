"""Runs the examples of docs/amqp10.md, and passes text from Proton and rhea to other protocols.

Usage: amqp10.py AMQP WEB_AMQP MQTT STOMP, the ports of an empty node. Leaves a message in `kept`.
"""

import os
import re
import subprocess
import sys
from pathlib import Path
from queue import Queue
from uuid import uuid4

import pika
import stomp
from paho.mqtt import client as paho
from proton import Message, ubyte
from proton.utils import BlockingConnection

ROOT = Path(__file__).resolve().parents[2]
AMQP, WEB_AMQP, MQTT, STOMP = map(int, sys.argv[1:])
HOST = "127.0.0.1"
TIMEOUT = 60
URL = f"amqp://guest:guest@{HOST}:{AMQP}/"
ENVIRONMENT = os.environ | {"AMQP_URL": URL, "NODE_PATH": str(ROOT / "tests/console/node_modules")}
OVER_WEBSOCKET = f"""
const rhea = require("rhea");
const connect = rhea.websocket_connect(require("ws"));
const connection_details = connect("ws://{HOST}:{WEB_AMQP}/ws", ["amqp"]);
const connection = rhea.connect({{ connection_details, username: "guest", password: "guest" }});
const sender = connection.open_sender("/topic/news");
sender.once("sendable", () => sender.send({{ body: "from rhea" }}));
sender.on("accepted", () => connection.close());
"""


def run(*command):
    return subprocess.check_output(command, text=True, timeout=TIMEOUT, env=ENVIRONMENT)


def examples_print_what_the_guide_shows():
    page = (ROOT / "docs/amqp10.md").read_text("utf-8")
    for language, command in [("python", [sys.executable, "-c"]), ("js", ["node", "-e"])]:
        pattern = rf"```{language}\n(.*?)```\n\n```text\n(.*?)```"
        [(program, expected)] = re.findall(pattern, page, re.DOTALL)
        assert run(*command, program) == expected, language


def text_reaches_mqtt_and_stomp(proton):
    bodies, ready = Queue(), Queue()
    device = paho.Client(paho.CallbackAPIVersion.VERSION2)
    device.username_pw_set("guest", "guest")
    device.on_subscribe = device.on_connect = lambda *_: ready.put(None)
    device.on_message = lambda _client, _data, message: bodies.put(message.payload.decode())
    device.connect(HOST, MQTT)
    device.loop_start()
    ready.get(timeout=TIMEOUT)
    device.subscribe("news", qos=1)
    listener = stomp.ConnectionListener()
    listener.on_receipt = ready.put
    listener.on_message = lambda frame: bodies.put(frame.body)
    browser = stomp.Connection12([(HOST, STOMP)], vhost="/")
    browser.set_listener("", listener)
    browser.connect("guest", "guest", wait=True)
    browser.subscribe("/topic/news", id="1", receipt="1")
    for _ in range(2):
        ready.get(timeout=TIMEOUT)

    proton.create_sender("/topic/news").send(Message("from Proton"))
    run("node", "-e", OVER_WEBSOCKET)
    received = sorted(bodies.get(timeout=TIMEOUT) for _ in range(4))
    assert received == ["from Proton"] * 2 + ["from rhea"] * 2, received


def pika_answers_a_request_on_a_dynamic_queue(proton):
    channel = pika.BlockingConnection(pika.URLParameters(URL)).channel()
    channel.queue_declare("requests", durable=True)
    replies = proton.create_receiver(None, dynamic=True)
    request = Message(b"ping", inferred=True, id=7, reply_to=replies.remote_source.address)
    proton.create_sender("/queues/requests").send(request)
    _, properties, body = channel.basic_get("requests", auto_ack=True)
    answer = pika.BasicProperties(correlation_id=properties.message_id)
    channel.basic_publish("", properties.reply_to, body + b" pong", answer)
    reply = replies.receive(TIMEOUT)
    assert (bytes(reply.body), reply.correlation_id) == (b"ping pong", "7"), reply


def a_dead_letter_keeps_its_sections(proton):
    channel = pika.BlockingConnection(pika.URLParameters(URL)).channel()
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    channel.queue_declare("jobs", durable=True, arguments=arguments)
    sent = Message({"k": [1.5]}, id=uuid4(), subject="s", properties={"n": ubyte(1)})
    proton.create_sender("jobs").send(sent)
    jobs, dead = proton.create_receiver("jobs"), proton.create_receiver("/queue/dead")
    jobs.receive(TIMEOUT)
    jobs.reject()
    letter = dead.receive(TIMEOUT)
    for field in ["body", "id", "subject", "properties"]:
        assert repr(getattr(letter, field)) == repr(getattr(sent, field)), letter
    assert letter.annotations["x-opt-deaths"].elements[0]["queue"] == "jobs"


def drains_end(proton):
    channel = pika.BlockingConnection(pika.URLParameters(URL)).channel()
    for kind in ["classic", "quorum", "stream"]:
        channel.queue_declare(kind, durable=True, arguments={"x-queue-type": kind})
        receiver = proton.create_receiver(kind, credit=0)
        proton.create_sender(kind).send(Message("m"))
        receiver.drain(5)
        proton.wait(lambda link=receiver: not link.draining(), msg=f"draining the {kind} queue")
        assert receiver.fetcher.has_message == 1, kind


examples_print_what_the_guide_shows()
connection = BlockingConnection(URL, timeout=TIMEOUT, allowed_mechs="PLAIN")
text_reaches_mqtt_and_stomp(connection)
pika_answers_a_request_on_a_dynamic_queue(connection)
a_dead_letter_keeps_its_sections(connection)
drains_end(connection)
connection.create_sender("/queue/kept").send(Message("é", properties={"n": 1}))
connection.close()
