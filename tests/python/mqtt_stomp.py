"""Passes messages between paho-mqtt, stomp.py and pika over each transport.

Usage: mqtt_stomp.py PORTS, in a directory that contains ca.pem, client.pem and client.key. PORTS is
a JSON object with the port of each listener.
"""

import json
import sys
from queue import Queue

import pika
import stomp
from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from stomp.adapter.ws import WSStompConnection

PORTS = json.loads(sys.argv[1])
HOST = "127.0.0.1"
TIMEOUT = 30
# Larger than a TLS record and than a WebSocket frame with a 16-bit length. STOMP must count the
# null characters, and escape the colon.
BODY = "é\0\n".encode() * 20_000
CONTENT_TYPE, CORRELATION_ID, HEADER = "text/plain", "request-7", "a:b"


class Mqtt:
    def __init__(self, listener, certificate=False, version=paho.MQTTv5):
        self.events = events = Queue()
        self.client = client = paho.Client(
            paho.CallbackAPIVersion.VERSION2,
            client_id=f"paho-{listener}",
            protocol=version,
            transport="websockets" if listener.startswith("web_") else "tcp",
        )
        client.ws_set_options(path="/ws")
        if listener.endswith("s"):
            client.tls_set("ca.pem", *(["client.pem", "client.key"] if certificate else []))
        if not certificate:
            client.username_pw_set("guest", "guest")
        client.on_connect = lambda _client, _data, _flags, reason, _props: events.put(reason)
        client.on_subscribe = lambda _client, _data, _id, reasons, _props: events.put(reasons[0])
        client.on_message = lambda _client, _data, message: events.put(message)
        client.connect(HOST, PORTS[listener])
        client.loop_start()
        assert self.next_event() == "Success"
        client.subscribe("interop/+", qos=2)
        assert self.next_event() == "Granted QoS 2"

    def next_event(self):
        return self.events.get(timeout=TIMEOUT)

    def publish(self):
        properties = Properties(PacketTypes.PUBLISH)
        properties.ContentType = CONTENT_TYPE
        properties.CorrelationData = CORRELATION_ID.encode()
        properties.UserProperty = ("custom", HEADER)
        self.client.publish("interop/x", BODY, qos=1, properties=properties)

    def receive(self):
        message = self.next_event()
        assert (message.topic, message.qos) == ("interop/x", 1)
        properties = message.properties
        custom = dict(properties.UserProperty)["custom"]
        return message.payload, properties.ContentType, properties.CorrelationData.decode(), custom

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()


class Stomp(stomp.ConnectionListener):
    def __init__(self, listener, certificate=False, version=stomp.Connection12):
        self.frames = Queue()
        self.on_connected = self.on_receipt = self.on_message = self.on_error = self.frames.put
        hosts = [(HOST, PORTS[listener])]
        # By default, stomp.py asks for a virtual host with the name of the server.
        options = {"auto_decode": False} | ({} if version is stomp.Connection10 else {"vhost": "/"})
        if listener.startswith("web_"):
            self.connection = WSStompConnection(hosts, ws_path="/ws", **options)
        else:
            self.connection = version(hosts, **options)
        if listener.endswith("s"):
            files = {"cert_file": "client.pem", "key_file": "client.key"} if certificate else {}
            self.connection.set_ssl(hosts, ca_certs="ca.pem", **files)
        self.connection.set_listener("", self)
        self.connection.connect(*([] if certificate else ["guest", "guest"]))
        self.expect("CONNECTED")
        self.connection.subscribe("/topic/interop.*", id="1", receipt="subscribed")
        self.expect("RECEIPT")

    def expect(self, command):
        frame = self.frames.get(timeout=TIMEOUT)
        assert frame.cmd == command, frame
        return frame

    def publish(self, **headers):
        headers |= {"correlation-id": CORRELATION_ID, "custom": HEADER, "persistent": "true"}
        self.connection.send("/topic/interop.x", BODY, CONTENT_TYPE, headers)

    def receive(self):
        frame = self.expect("MESSAGE")
        headers = frame.headers
        assert (headers["destination"], headers["persistent"]) == ("/topic/interop.x", "true")
        return frame.body, headers["content-type"], headers["correlation-id"], headers["custom"]

    def close(self):
        self.connection.disconnect()


class Amqp:
    def __init__(self):
        self.connection = pika.BlockingConnection(pika.ConnectionParameters(HOST, PORTS["amqp"]))
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()
        queue = self.channel.queue_declare("", exclusive=True).method.queue
        self.channel.queue_bind(queue, "amq.topic", "interop.*")
        self.messages = self.channel.consume(queue, auto_ack=True, inactivity_timeout=TIMEOUT)

    def publish(self):
        properties = pika.BasicProperties(
            content_type=CONTENT_TYPE,
            correlation_id=CORRELATION_ID,
            headers={"custom": HEADER},
            delivery_mode=2,
        )
        self.channel.basic_publish("amq.topic", "interop.x", BODY, properties)

    def receive(self):
        method, properties, body = next(self.messages)
        assert (method.routing_key, properties.delivery_mode) == ("interop.x", 2)
        custom = properties.headers["custom"]
        return body, properties.content_type, properties.correlation_id, custom

    def close(self):
        self.connection.close()


def exchange(*clients):
    """Checks that each client receives the message of each client."""
    for publisher in clients:
        publisher.publish()
        for consumer in clients:
            body, *properties = consumer.receive()
            assert body == BODY, (publisher, consumer)
            assert properties == [CONTENT_TYPE, CORRELATION_ID, HEADER], (publisher, properties)
    for client in clients:
        client.close()


for pattern in ["{}", "{}s", "web_{}", "web_{}s"]:
    print("listeners", pattern, flush=True)
    exchange(Mqtt(pattern.format("mqtt")), Stomp(pattern.format("stomp")), Amqp())

print("certificates", flush=True)
by_certificate = Stomp("stomps", certificate=True)
# The broker validates user-id, which confirms the authenticated user name.
by_certificate.publish(**{"user-id": "alice"})
by_certificate.receive()
exchange(Mqtt("mqtts", certificate=True), Mqtt("web_mqtts", certificate=True), by_certificate)

print("earlier versions", flush=True)
for mqtt_version, stomp_version in [
    (paho.MQTTv31, stomp.Connection10),
    (paho.MQTTv311, stomp.Connection11),
]:
    mqtt_client = Mqtt("mqtt", version=mqtt_version)
    stomp_client = Stomp("stomp", version=stomp_version)
    mqtt_client.client.publish("interop/x", b"from MQTT", qos=2)
    assert mqtt_client.next_event().payload == stomp_client.expect("MESSAGE").body == b"from MQTT"
    stomp_client.connection.send("/topic/interop.x", b"from STOMP")
    assert mqtt_client.next_event().payload == stomp_client.expect("MESSAGE").body == b"from STOMP"
    mqtt_client.close()
    stomp_client.close()
