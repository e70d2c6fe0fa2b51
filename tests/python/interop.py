"""Exercises AMQP 0.9.1 and its extensions with pika.

    interop.py HOST PORT VHOST leveret|other

Each step is a function. The script stops at the first failure.
"""

import sys
import time

import pika
from pika.exceptions import (
    AMQPConnectionError,
    ChannelClosedByBroker,
    ConnectionClosedByBroker,
    NackError,
    UnroutableError,
)

HOST, PORT, VHOST, BROKER = sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[4]
IS_LEVERET = BROKER == "leveret"
PERSISTENT = pika.BasicProperties(delivery_mode=2)


def connect(**options):
    credentials = options.pop("credentials", pika.PlainCredentials("guest", "guest"))
    return pika.BlockingConnection(
        pika.ConnectionParameters(HOST, PORT, VHOST, credentials, **options)
    )


def wait_for(description, probe, seconds=20):
    """Polls `probe` until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        value = probe()
        if value:
            return value
        assert time.monotonic() < deadline, "timed out waiting for " + description
        time.sleep(0.01)


def get_message(channel, queue):
    def probe():
        method, properties, body = channel.basic_get(queue, auto_ack=True)
        return method and (method, properties, body)

    return wait_for("a message in " + queue, probe)


def expect_close(code, call):
    try:
        call()
    except (ChannelClosedByBroker, ConnectionClosedByBroker) as error:
        assert error.reply_code == code, error
        return error.reply_text
    raise AssertionError(f"expected {code}")


def confirms(connection):
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare("confirms", durable=True)
    channel.basic_publish("", "confirms", b"m", PERSISTENT, mandatory=True)
    try:
        channel.basic_publish("", "unroutable", b"m", PERSISTENT, mandatory=True)
        raise AssertionError("expected basic.return")
    except UnroutableError as error:
        assert error.messages[0].method.reply_code == 312
    channel.queue_declare(
        "full", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"}
    )
    try:
        for _ in range(5):
            channel.basic_publish("", "full", b"m", PERSISTENT)
        raise AssertionError("expected basic.nack")
    except NackError:
        pass
    assert get_message(channel, "confirms")[2] == b"m"
    channel.close()


def consuming(connection):
    channel = connection.channel()
    channel.queue_declare("consuming", durable=True)
    for n in range(10):
        channel.basic_publish("", "consuming", b"%d" % n, PERSISTENT)
    channel.basic_qos(prefetch_count=3)
    seen = []
    for method, _, body in channel.consume("consuming", inactivity_timeout=20):
        assert method is not None, seen
        seen.append(int(body))
        if len(seen) == 1:
            channel.basic_nack(method.delivery_tag, requeue=True)
        else:
            channel.basic_ack(method.delivery_tag)
        if len(seen) == 11:
            break
    assert sorted(seen) == [0] + list(range(10)), seen
    assert channel.cancel() == 0
    channel.basic_recover(requeue=True)
    channel.close()


def queues(connection):
    channel = connection.channel()
    name = channel.queue_declare("", exclusive=True).method.queue
    assert name.startswith("amq.gen-"), name
    channel.queue_declare("dead", durable=True)
    channel.queue_declare(
        "work",
        durable=True,
        arguments={
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "dead",
            "x-message-ttl": 50,
            "x-max-priority": 3,
            "x-expires": 600000,
        },
    )
    channel.basic_publish("", "work", b"expired", PERSISTENT)
    _, properties, body = get_message(channel, "dead")
    assert body == b"expired"
    death = properties.headers["x-death"][0]
    assert (death["queue"], death["reason"], death["count"]) == ("work", "expired", 1), death
    channel.queue_declare("bounded", durable=True, arguments={"x-max-length-bytes": 10})
    for n in range(4):
        channel.basic_publish("", "bounded", b"%d----" % n, PERSISTENT)
    wait_for(
        "two remaining messages",
        lambda: channel.queue_declare("bounded", passive=True).method.message_count == 2,
    )
    assert channel.queue_purge("bounded").method.message_count == 2
    assert channel.queue_delete("bounded").method.message_count == 0
    expect_close(404, lambda: channel.queue_declare("bounded", passive=True))
    channel = connection.channel()
    text = expect_close(
        406, lambda: channel.queue_declare("dead", durable=True, arguments={"x-max-length": 5})
    )
    assert "inequivalent arg 'x-max-length'" in text, text
    channel = connection.channel()
    channel.queue_declare("auto", durable=True, auto_delete=True)
    tag = channel.basic_consume("auto", lambda *_: None)
    channel.basic_cancel(tag)
    expect_close(
        404,
        lambda: wait_for(
            "queue deletion", lambda: channel.queue_declare("auto", passive=True) and None
        ),
    )
    if IS_LEVERET:
        channel = connection.channel()
        channel.queue_declare("transient")
        channel.basic_qos(prefetch_count=5, global_qos=True)
        channel.close()


def routing(connection):
    channel = connection.channel()
    for name, kind in [("front", "topic"), ("middle", "headers"), ("back", "fanout")]:
        channel.exchange_declare(
            name,
            kind,
            durable=True,
            arguments={"alternate-exchange": "back"} if name == "front" else None,
        )
    channel.queue_declare("matched", durable=True)
    channel.queue_declare("fallback", durable=True)
    channel.exchange_bind("middle", "front", "a.*")
    channel.queue_bind("matched", "middle", "", arguments={"x-match": "all", "k": 1})
    channel.queue_bind("fallback", "back")
    channel.basic_publish("front", "a.b", b"headers", pika.BasicProperties(headers={"k": 1}))
    channel.basic_publish("front", "other", b"alternate", PERSISTENT)
    assert get_message(channel, "matched")[2] == b"headers"
    assert get_message(channel, "fallback")[2] == b"alternate"
    channel.basic_publish(
        "",
        "matched",
        b"copies",
        pika.BasicProperties(headers={"CC": ["fallback"], "BCC": ["fallback"]}),
    )
    _, properties, _ = get_message(channel, "fallback")
    assert properties.headers == {"CC": ["fallback"]}, properties.headers
    channel.exchange_unbind("middle", "front", "a.*")
    channel.queue_unbind("fallback", "back")
    channel.exchange_delete("back")
    if IS_LEVERET:
        channel.exchange_declare("ring", "x-consistent-hash", durable=True)
        channel.queue_bind("fallback", "ring", "1")
        channel.basic_publish("ring", "any", b"hashed", PERSISTENT)
        assert get_message(channel, "fallback")[2] == b"hashed"
    channel.close()


def reply_to(connection):
    client, server = connection.channel(), connection.channel()
    server.queue_declare("requests", durable=True)
    replies = []
    client.basic_consume(
        "amq.rabbitmq.reply-to", lambda _, __, ___, body: replies.append(body), auto_ack=True
    )
    client.basic_publish(
        "", "requests", b"q", pika.BasicProperties(reply_to="amq.rabbitmq.reply-to")
    )
    _, properties, _ = get_message(server, "requests")
    server.basic_publish("", properties.reply_to, b"a")
    wait_for("the reply", lambda: connection.process_data_events(0.01) or replies)
    assert replies == [b"a"]
    client.close()
    server.close()


def transactions(connection):
    channel = connection.channel()
    channel.queue_declare("tx", durable=True)
    channel.tx_select()
    channel.basic_publish("", "tx", b"1", PERSISTENT)
    channel.tx_rollback()
    channel.basic_publish("", "tx", b"2", PERSISTENT)
    channel.tx_commit()
    assert get_message(channel, "tx")[2] == b"2"
    channel.tx_commit()
    channel.close()


def cancel_notify(connection):
    channel = connection.channel()
    channel.queue_declare("deleted", durable=True)
    channel.basic_consume("deleted", lambda *_: None, consumer_tag="consumer")
    cancelled = []
    channel.add_on_cancel_callback(lambda frame: cancelled.append(frame.method.consumer_tag))
    other = connection.channel()
    other.queue_delete("deleted")
    wait_for("basic.cancel", lambda: connection.process_data_events(0.01) or cancelled)
    assert cancelled == ["consumer"]


def single_active_consumer(connection):
    channel = connection.channel()
    channel.queue_declare(
        "single-active", durable=True, arguments={"x-single-active-consumer": True}
    )
    seen = []
    channel.basic_consume(
        "single-active",
        lambda _, method, *rest: seen.append(method.consumer_tag),
        consumer_tag="first",
        auto_ack=True,
    )
    channel.basic_consume(
        "single-active",
        lambda _, method, *rest: seen.append(method.consumer_tag),
        consumer_tag="second",
        auto_ack=True,
    )
    for _ in range(3):
        channel.basic_publish("", "single-active", b"m", PERSISTENT)
    wait_for("three messages", lambda: connection.process_data_events(0.01) or len(seen) == 3)
    assert seen == ["first"] * 3, seen
    channel.close()


def errors(connection):
    expect_close(403, lambda: connection.channel().exchange_declare("amq.own", "direct"))
    expect_close(404, lambda: connection.channel().basic_get("missing"))
    channel = connection.channel()
    channel.basic_ack(99)
    expect_close(406, lambda: channel.queue_declare("anything", durable=True))
    other = connect()
    other.channel().queue_declare("locked", exclusive=True)
    expect_close(405, lambda: connection.channel().queue_declare("locked", passive=True))
    other.close()
    connection.channel().queue_declare("locked", exclusive=True)
    try:
        connect(credentials=pika.PlainCredentials("guest", "wrong"))
        raise AssertionError("login succeeded with a wrong password")
    except AMQPConnectionError:
        pass


def negotiation(_):
    small = connect(frame_max=8192, channel_max=10, heartbeat=5)
    channel = small.channel()
    name = channel.queue_declare("", exclusive=True).method.queue
    channel.basic_publish("", name, b"x" * 100000)
    assert len(get_message(channel, name)[2]) == 100000
    small.update_secret("guest", "rotation")
    small.close()


def main():
    for step in [
        confirms,
        consuming,
        queues,
        routing,
        reply_to,
        transactions,
        cancel_notify,
        single_active_consumer,
        errors,
        negotiation,
    ]:
        print(step.__name__)
        # pika raises the channel errors of one step again in a later one.
        with connect() as connection:
            step(connection)


main()
