"""Runs the image's entry point and health check as Compose services written for RabbitMQ would."""

import json
from pathlib import Path

from sandbox import TIMEOUT, Image, can_log_in, definitions, expect_message, http_user, publish, wait_until
from sandbox import workspace, write

ADMIN = ("shop", "only-for-this-test")
IMPORTED = ("imported", "also-only-for-this-test")
GUEST = ("guest", "guest")
ADMIN_ENV = {"RABBITMQ_DEFAULT_USER": ADMIN[0], "RABBITMQ_DEFAULT_PASS": ADMIN[1]}
GUEST_WARNING = "guest may log in from any host"


def start(image, **service):
    node = image.start(**service)
    wait_until("the health check passes", lambda: node.succeeds(*image.health_check))
    return node


def check_persistence(image, login, **service):
    """Checks that a message survives the replacement of the container, and returns the new one."""
    node = start(image, **service)
    publish(node.address, login)
    node.stop()
    node = start(image, **service)
    expect_message(node.address, login)
    return node


def typical_rabbitmq_service(image, work):
    data = work / "data"
    mnesia = write(data / "mnesia/rabbit@old/schema.DAT", "schema")
    data.chmod(0o700)
    config = "heartbeat = 17\nload_definitions = /etc/rabbitmq/definitions.json\n"
    mounts = {
        "/var/lib/rabbitmq": data,
        "/etc/rabbitmq/rabbitmq.conf": write(work / "rabbitmq.conf", config),
        "/etc/rabbitmq/conf.d/20-limits.conf": write(work / "limits.conf", "channel_max = 99\n"),
        "/etc/rabbitmq/definitions.json": write(work / "definitions.json", json.dumps(definitions(IMPORTED))),
        "/etc/rabbitmq/enabled_plugins": write(work / "plugins", "[rabbitmq_management,rabbitmq_mqtt].\n"),
    }
    env = {**ADMIN_ENV, "RABBITMQ_ERLANG_COOKIE": "unused"}
    node = check_persistence(image, ADMIN, command=["rabbitmq-server"], env=env, mounts=mounts)

    assert Path(f"/proc/{node.pid}/status").read_text().split("Uid:")[1].split()[0] == "999"
    for user in ("0:0", "999:999"):
        for check in ("ping", "check_running", "check_port_connectivity", "check_local_alarms"):
            node.exec("rabbitmq-diagnostics", "-q", check, user=user)
        node.exec("rabbitmqctl", "status", user=user)
    node.exec("rabbitmq-queues", "check_if_node_is_quorum_critical")
    node.exec("rabbitmq-upgrade", "await_online_quorum_plus_one")
    assert node.exec("rabbitmqctl", "list_users", user="1234:1234", check=False).returncode != 0
    assert "imported" in node.exec("rabbitmqctl", "list_queues").stdout
    settings = node.exec("docker-entrypoint.sh", "config", "check").stdout
    assert 'heartbeat = "17s"' in settings and "channels_per_connection = 99" in settings, settings
    assert can_log_in(node.address, IMPORTED) and not can_log_in(node.address, GUEST)
    assert http_user(node.address, ADMIN) == ADMIN[0]

    log = node.log()
    assert "enables rabbitmq_mqtt" in log and "enables rabbitmq_management" not in log
    assert "mnesia is not read" in log and GUEST_WARNING not in log and ADMIN[1] not in log
    assert mnesia.read_text() == "schema" and mnesia.stat().st_uid == 0
    node.stop()
    # Mount points stay in the shared root.
    for path in list(mounts)[1:]:
        (image.root / path.lstrip("/")).unlink()


def arbitrary_user_with_named_volume(image, work):
    mounts = {"/var/lib/rabbitmq": image.volume("/var/lib/rabbitmq")}
    node = check_persistence(image, ADMIN, env=ADMIN_ENV, mounts=mounts, user="1234:1234")
    node.exec(*image.health_check, user="0:0")
    node.stop()


def unwritable_volume_is_reported(image, work):
    node = image.start(mounts={"/var/lib/rabbitmq": work}, user="1234:1234")
    assert node.process.wait(TIMEOUT) == 78 and "cannot write to" in node.log()


def volume_at_mnesia_directory(image, work):
    check_persistence(image, GUEST, mounts={"/var/lib/rabbitmq/mnesia": work}).stop()


def remote_guest_is_allowed_with_a_warning(image, work):
    node = check_persistence(image, GUEST, mounts={"/var/lib/leveret": work})
    assert GUEST_WARNING in node.log()
    node.stop()
    node = start(image, env={"LEVERET_LOOPBACK_USERS": "guest"})
    assert not can_log_in(node.address, GUEST) and GUEST_WARNING not in node.log()
    node.stop()


def data_of_earlier_image_is_used_and_guest_stays_local(image, work):
    mounts = {"/var/lib/leveret": image.volume("/var/lib/leveret")}
    env = {"LEVERET_DATA_DIR": "/var/lib/leveret/data"}
    node = start(image, entry_point=["leveret"], env=env, mounts=mounts, user="999:999")
    node.exec("leveretctl", "add_user", *ADMIN)
    node.exec("leveretctl", "set_permissions", ADMIN[0], ".*", ".*", ".*")
    publish(node.address, ADMIN)
    node.stop()
    node = start(image, command=["--set", "heartbeat=30"], mounts={**mounts, "/var/lib/rabbitmq": work})
    expect_message(node.address, ADMIN)
    assert not can_log_in(node.address, GUEST)
    node.stop()


def health_check_fails_without_a_node(image, work):
    container = image.start(command=["sleep", "infinity"])
    assert not container.succeeds(*image.health_check)


with workspace() as work:
    image = Image(work)
    for test in (
        typical_rabbitmq_service,
        arbitrary_user_with_named_volume,
        unwritable_volume_is_reported,
        volume_at_mnesia_directory,
        remote_guest_is_allowed_with_a_warning,
        data_of_earlier_image_is_used_and_guest_stays_local,
        health_check_fails_without_a_node,
    ):
        print(test.__name__)
        (work / test.__name__).mkdir()
        test(image, work / test.__name__)
print("passed; no container engine was used, and the build stage was not run")
