"""TLS tests with pika.

Usage: tls.py PORT STEP, in a directory that contains ca.pem, client.pem and client.key.
"""

import base64
import socket
import ssl
import sys
from http.client import HTTPConnection

import pika
from pika.credentials import ExternalCredentials, PlainCredentials
from pika.exceptions import AMQPError

PORT, STEP = int(sys.argv[1]), sys.argv[2]


def tls_context(certificate=False):
    tls = ssl.create_default_context(cafile="ca.pem")
    if certificate:
        tls.load_cert_chain("client.pem", "client.key")
    return tls


def connect(credentials, certificate=False):
    return pika.BlockingConnection(
        pika.ConnectionParameters(
            "localhost",
            PORT,
            credentials=credentials,
            ssl_options=pika.SSLOptions(tls_context(certificate), "localhost"),
        )
    )


def round_trip(connection, user=None):
    channel = connection.channel()
    queue = channel.queue_declare("", exclusive=True).method.queue
    properties = pika.BasicProperties(user_id=user)
    channel.confirm_delivery()
    channel.basic_publish("", queue, b"x" * 300000, properties, mandatory=True)
    _, _, body = channel.basic_get(queue, auto_ack=True)
    assert body == b"x" * 300000
    connection.close()


if STEP == "plain":
    round_trip(connect(PlainCredentials("guest", "guest")))
elif STEP == "external":
    # The broker validates user-id, which confirms the authenticated user name.
    round_trip(connect(ExternalCredentials(), certificate=True), "alice")
    print("alice")
elif STEP == "external-without-certificate":
    try:
        connect(ExternalCredentials())
    except (AMQPError, OSError):
        sys.exit(0)
    sys.exit("login succeeded without a certificate")
elif STEP == "plaintext-on-the-tls-port":
    plain = socket.create_connection(("localhost", PORT))
    plain.sendall(b"AMQP\x00\x00\x09\x01")
    plain.settimeout(20)
    response = b""
    try:
        while chunk := plain.recv(100):
            response += chunk
    except ConnectionError:
        pass
    assert not response.startswith(b"AMQP"), response
    round_trip(connect(PlainCredentials("guest", "guest")))
elif STEP.startswith("list-connections="):
    with connect(ExternalCredentials(), certificate=True):
        api = HTTPConnection(STEP.partition("=")[2])
        login = "Basic " + base64.b64encode(b"guest:guest").decode()
        api.request("GET", "/api/connections/username/alice", headers={"Authorization": login})
        print(api.getresponse().read().decode())
elif STEP == "resume":
    tls, session = tls_context(certificate=True), None
    for _ in range(2):
        plain = socket.create_connection(("localhost", PORT))
        with tls.wrap_socket(plain, server_hostname="localhost", session=session) as secure:
            secure.sendall(b"AMQP\x00\x00\x09\x01")
            secure.recv(100)
            assert not secure.session_reused, "the certificate was not verified again"
            session = secure.session
else:
    sys.exit("unknown step")
