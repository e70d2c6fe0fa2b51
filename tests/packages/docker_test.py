"""Tests leveret:latest and both Compose files with a container engine.

Run it with `make package-test SUITE=docker`.

Clients run in containers too, so only the engine's socket must be reachable. The engine must be
able to mount this machine's file system, and to publish the ports of the Compose files.
"""

import json
import os
import re
import resource
import secrets
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from common import REPOSITORY, definitions, run, wait_until, write

IMAGE = "leveret:latest"
# The name of the Compose project and of the volume, and the label of the other containers.
NAME = f"leveret-test-{secrets.token_hex(4)}"
ADMIN = ("admin", secrets.token_hex(16))
IMPORTED = ("imported", "only-for-this-test")
GUEST = ("guest", "guest")
ADMIN_ENV = {"RABBITMQ_DEFAULT_USER": ADMIN[0], "RABBITMQ_DEFAULT_PASS": ADMIN[1]}
GUEST_ENV = {"RABBITMQ_DEFAULT_USER": "guest", "RABBITMQ_DEFAULT_PASS": "guest"}
GUEST_WARNING = "default_pass is not set"
STARTED = "Server startup complete"


def docker(*arguments):
    return run("docker", *arguments, stderr=subprocess.PIPE).stdout.strip()


def run_client(*arguments, check=True):
    """Runs a container in the network of the engine's host, so nodes see a remote client."""
    return run("docker", "run", "--rm", "--label", NAME, "--network=host", *arguments, check=check)


def perf(address, login, *options, check=True):
    uri = "amqp://{}:{}@{}/%2f".format(*login, address)
    common = ["--uri", uri, "--quiet", "--queue", "orders", "--keep", "--persistent"]
    return run_client("leveret:perf", *common, *options, check=check)


def publish(address, login, count=1, queue_type="classic"):
    arguments = json.dumps({"x-queue-type": queue_type})
    perf(
        address,
        login,
        "--queue-args",
        arguments,
        "--consumers",
        0,
        "--confirms",
        1000,
        "--messages",
        count,
    )


def is_refused(address, login):
    return "ACCESS_REFUSED" in perf(address, login, "--messages", 1, check=False).stdout


def check_http_login(address, login):
    user, password = login
    env = [
        f"--env=LEVERET_URL=http://{address}",
        f"--env=LEVERET_USER={user}",
        f"--env=LEVERET_PASSWORD={password}",
    ]
    assert user in run_client(*env, IMAGE, "leveretctl", "list_users").stdout


class Container:
    def __init__(self, container_id):
        self.id = container_id

    def inspect(self, field):
        return docker("inspect", "--format", "{{" + field + "}}", self.id)

    def address(self, port=5672):
        return f"{self.inspect('.NetworkSettings.Networks.bridge.IPAddress')}:{port}"

    def exec(self, *command, user="", check=True):
        return run("docker", "exec", f"--user={user}", self.id, *command, check=check)

    def log(self):
        """Returns the output since the container's last start."""
        return run("docker", "logs", "--since", self.inspect(".State.StartedAt"), self.id).stdout

    def await_startup(self):
        def has_started():
            assert self.inspect(".State.Status") == "running", "the container has exited"
            return STARTED in self.log()

        wait_until(f"the log contains {STARTED!r}", has_started)
        # Like the users of Testcontainers, the tests do not retry from here on.
        self.exec("leveretctl", "check_running")
        return self

    def await_health(self, status):
        wait_until(
            f"the container is {status}", lambda: self.inspect(".State.Health.Status") == status
        )

    def await_messages(self, count):
        def has_messages():
            rows = self.exec("leveretctl", "list_queues", "name", "messages", check=False).stdout
            return re.search(rf"^orders\s+{count}$", rows, re.MULTILINE)

        wait_until(f"the queue has {count} messages", has_messages)

    def stop(self):
        docker("stop", "--time=30", self.id)
        assert self.inspect(".State.ExitCode") == "0", "the node did not stop cleanly"


def create(*options, command=(), env=None, mounts=None):
    """Starts a container with a read-only root. `mounts` maps paths to volumes or local paths."""
    options += tuple(f"--env={name}={value}" for name, value in (env or {}).items())
    options += tuple(f"--volume={source}:{target}" for target, source in (mounts or {}).items())
    return Container(
        docker("run", "--detach", "--read-only", "--label", NAME, *options, IMAGE, *command)
    )


def check_persistence(login, *options, **service):
    """Checks that a message survives the replacement of the container, and returns the new one."""
    node = create(*options, **service).await_startup()
    publish(node.address(), login)
    node.stop()
    node = create(*options, **service).await_startup()
    node.await_messages(1)
    return node


def typical_rabbitmq_service(work):
    rabbitmq_data = "/var/lib/rabbitmq/mnesia/rabbit@old"
    volume = {"/var/lib/rabbitmq": NAME}
    prepare = f"mkdir {rabbitmq_data} && echo schema >{rabbitmq_data}/schema.DAT"
    prepare += " && chown 0 /var/lib/rabbitmq && chmod 700 /var/lib/rabbitmq"
    assert docker("wait", create(command=["sh", "-c", prepare], mounts=volume).id) == "0"
    config = "heartbeat = 17\nload_definitions = /etc/rabbitmq/definitions.json\n"
    mounts = {
        **volume,
        "/etc/rabbitmq/rabbitmq.conf": write(work / "rabbitmq.conf", config),
        "/etc/rabbitmq/conf.d/20-limits.conf": write(work / "limits.conf", "channel_max = 99\n"),
        "/etc/rabbitmq/definitions.json": write(
            work / "definitions.json", json.dumps(definitions(IMPORTED))
        ),
        "/etc/rabbitmq/enabled_plugins": write(
            work / "plugins", "[rabbitmq_management,rabbitmq_mqtt,rabbitmq_top].\n"
        ),
    }
    env = {**ADMIN_ENV, "RABBITMQ_ERLANG_COOKIE": "unused"}
    node = check_persistence(ADMIN, command=["rabbitmq-server"], env=env, mounts=mounts)

    assert "Uid:\t999\t" in node.exec("cat", "/proc/1/status").stdout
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
    publish(node.address(), IMPORTED)
    assert is_refused(node.address(), GUEST)
    check_http_login(node.address(15672), ADMIN)
    run_client(IMAGE, "nc", "-z", *node.address(1883).split(":"))
    assert node.exec("nc", "-z", "127.0.0.1", "61613", check=False).returncode != 0

    log = node.log()
    assert re.findall(r"(rabbitmq_\w+) is not supported", log) == ["rabbitmq_top"]
    assert "mnesia is not read" in log and GUEST_WARNING not in log and ADMIN[1] not in log
    assert (
        node.exec("sh", "-c", f"stat -c %u {rabbitmq_data}/*; cat {rabbitmq_data}/*").stdout
        == "0\nschema\n"
    )


def arbitrary_user_without_capabilities(_work):
    options = ["--user=1234:1234", "--cap-drop=ALL", "--health-interval=1s"]
    node = check_persistence(ADMIN, *options, env=ADMIN_ENV, mounts={"/var/lib/rabbitmq": NAME})
    node.await_health("healthy")


def unwritable_volume_is_reported(work):
    node = create("--user=1234:1234", mounts={"/var/lib/rabbitmq": work})
    assert docker("wait", node.id) == "78" and "cannot write to" in node.log()


def volume_at_mnesia_directory(_work):
    check_persistence(GUEST, env=GUEST_ENV, mounts={"/var/lib/rabbitmq/mnesia": NAME})


def volume_at_node_directory(_work):
    check_persistence(GUEST, env=GUEST_ENV, mounts={"/var/lib/rabbitmq/mnesia/rabbit@mq": NAME})


def volume_named_by_a_variable(_work):
    node = check_persistence(
        GUEST, env={**GUEST_ENV, "RABBITMQ_MNESIA_BASE": "/data"}, mounts={"/data": NAME}
    )
    assert "data_dir=/data/leveret" in node.log()


def volume_below_the_directory_named_by_a_variable(_work):
    check_persistence(
        GUEST, env={**GUEST_ENV, "RABBITMQ_MNESIA_BASE": "/data"}, mounts={"/data/rabbit@mq": NAME}
    )


def volume_named_in_a_file(work):
    # The unused TLS files fail `config check`, but not the start.
    text = "data_dir = /data/mq\nssl_options.certfile = /missing\nssl_options.keyfile = /missing\n"
    config = write(work / "rabbitmq.conf", text)
    check_persistence(
        GUEST, env=GUEST_ENV, mounts={"/data": NAME, "/etc/rabbitmq/rabbitmq.conf": config}
    )


def environment_file_with_a_data_directory_is_refused(work):
    file = write(work / "env.conf", "MNESIA_BASE=/data\n")
    node = create(mounts={"/etc/rabbitmq/rabbitmq-env.conf": file})
    assert docker("wait", node.id) == "78" and "not safe to ignore" in node.log()


def remote_guest_needs_an_explicit_password(_work):
    assert (
        GUEST_WARNING
        not in check_persistence(GUEST, env=GUEST_ENV, mounts={"/var/lib/leveret": NAME}).log()
    )
    node = create().await_startup()
    assert is_refused(node.address(), GUEST) and GUEST_WARNING in node.log()


def data_created_elsewhere_is_used_and_guest_stays_local(work):
    mounts = {"/var/lib/leveret": NAME}
    env = {"LEVERET_DATA_DIR": "/var/lib/leveret/data"}
    node = create("--entrypoint=leveret", "--user=999:999", env=env, mounts=mounts).await_startup()
    node.exec("leveretctl", "add_user", *ADMIN)
    node.exec("leveretctl", "set_permissions", ADMIN[0], ".*", ".*", ".*")
    publish(node.address(), ADMIN)
    node.stop()
    node = create(command=["--set", "heartbeat=30"], mounts={**mounts, "/var/lib/rabbitmq": work})
    node.await_startup().await_messages(1)
    assert is_refused(node.address(), GUEST)


def startup_is_logged_once_in_each_format(_work):
    for log_format in ("text", "json"):
        node = create(env={"LEVERET_LOG__FORMAT": log_format}).await_startup()
        node.exec("leveretctl", "drain")
        node.exec("leveretctl", "revive")
        node.stop()
        (line,) = (line for line in node.log().splitlines() if STARTED in line)
        assert line.startswith("{") == (log_format == "json"), line


def health_check_fails_without_a_node(_work):
    options = ["--health-interval=1s", "--health-start-period=1ms", "--health-retries=1"]
    create(*options, command=["sleep", "infinity"]).await_health("unhealthy")


class Compose:
    """A project that is deleted on exit, after printing its logs if the test has failed."""

    def __init__(self, file):
        self.command = [*COMPOSE, "--file", REPOSITORY / "docker" / file, "--project-name", NAME]

    def __call__(self, *arguments):
        return run(*self.command, *arguments, stderr=subprocess.PIPE).stdout.strip()

    def up(self, *services):
        self("up", "--detach", "--no-build", *services)
        return [Container(self("ps", "--quiet", service)) for service in services]

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        if error:
            print(run(*self.command, "logs", "--tail=30", check=False).stdout)
        run(*self.command, "down", "--volumes", check=not error)


def compose_node_keeps_messages(_work):
    with Compose("compose.yaml") as compose:
        (node,) = compose.up("leveret")
        node.await_startup()
        publish("127.0.0.1:5672", ADMIN)
        check_http_login("127.0.0.1:15672", ADMIN)
        assert is_refused("127.0.0.1:5672", GUEST)
        compose("down")
        (node,) = compose.up("leveret")
        node.await_health("healthy")
        node.await_messages(1)


def compose_cluster_survives_a_failover_and_a_restart(_work):
    addresses = {"a": "127.0.0.1:5672", "b": "127.0.0.1:5673", "c": "127.0.0.1:5674"}
    with Compose("cluster.yaml") as compose:

        def start_all():
            return {
                name: node.await_startup() for name, node in zip(addresses, compose.up(*addresses))
            }

        (first,) = compose.up("a")
        wait_until(
            "the node answers",
            lambda: first.exec("leveretctl", "ping", check=False).returncode == 0,
        )
        assert STARTED not in first.log(), "a node without a cluster cannot serve clients"
        nodes = start_all()
        publish(addresses["a"], ADMIN, 20_000, "quorum")

        status = nodes["a"].exec("leveretctl", "quorum_status", "orders").stdout
        leader = re.search(r"^leveret@(\w+)\s+leader", status, re.MULTILINE)[1]
        survivor = "c" if leader == "b" else "b"
        compose("kill", leader)
        publish(addresses[survivor], ADMIN, 10_000, "quorum")
        nodes[survivor].await_messages(30_000)
        start_all()

        compose("down")
        nodes = start_all()
        nodes["a"].await_messages(30_000)
        options = ["--publishers", 0, "--messages", 30_000, "--ack-every", 10]
        perf(addresses["c"], ADMIN, "--queue-args", '{"x-queue-type": "quorum"}', *options)
        nodes["a"].await_messages(0)


def find_compose():
    if run("docker", "compose", "version", check=False).returncode == 0:
        return ["docker", "compose"]
    return [
        shutil.which("docker-compose")
        or sys.exit("Docker Compose is missing: install it, then try again")
    ]


def entry_script_prepares_a_detached_node(_work):
    script = """
        rabbitmq-plugins enable --offline rabbitmq_management rabbitmq_shovel \
            rabbitmq_web_stomp rabbitmq_mqtt
        rabbitmq-plugins disable --offline rabbitmq_mqtt
        rabbitmq-plugins is_enabled rabbitmq_stomp
        rabbitmq-plugins is_enabled rabbitmq_mqtt 2>&1 | grep 'not enabled'
        rabbitmq-plugins enable rabbitmq_sharding 2>&1 | grep 'not provide rabbitmq_sharding'
        echo 'ssl_options.ciphers.1 = TLS_AES_128_GCM_SHA256' >>/etc/rabbitmq/rabbitmq.conf
        /opt/rabbitmq/sbin/rabbitmqctl hash_password secret
        rabbitmq-server -detached
        rabbitmqctl await_startup
        nc -z 127.0.0.1 15674
        nc -z 127.0.0.1 61613
        rabbitmqadmin declare vhost name=shop
        rabbitmqadmin -V shop declare queue name=orders queue_type=quorum
        rabbitmqadmin --vhost shop exchanges declare --name events --type topic
        rabbitmqadmin -V shop declare binding source=events destination=orders 'routing_key=#'
        echo hello | rabbitmqadmin -V shop publish exchange=events routing_key=created
        rabbitmqadmin -V shop get queue=orders | grep hello
        rabbitmqadmin -f tsv -q list queues name type | grep 'orders.quorum'
        rabbitmqctl stop
    """
    docker("run", "--rm", "--label", NAME, "--user=rabbitmq", IMAGE, "sh", "-ec", script)


def testcontainers_starts_the_image(work):
    run(
        "npm",
        "install",
        "--prefix",
        work,
        "--ignore-scripts",
        "@testcontainers/rabbitmq@10.28.0",
        "amqplib@0.10.9",
    )
    engine = docker("context", "inspect", "--format", "{{.Endpoints.docker.Host}}")
    env = [
        f"DOCKER_HOST={os.environ.get('DOCKER_HOST', engine)}",
        f"NODE_PATH={work}/node_modules",
        f"TMPDIR={work}",
    ]
    # The reaper is an image from a registry, and `run_test` removes the containers anyway.
    env += ["TESTCONTAINERS_RYUK_DISABLED=true", "TESTCONTAINERS_HOST_OVERRIDE=127.0.0.1"]
    # This machine's Node.js runs in the engine's network, where the ports are published.
    mounts = ["--volume=/:/host:ro", f"--volume={work}:/host{work}"]
    chroot = [*mounts, "--entrypoint=chroot", IMAGE, "/host", "/usr/bin/env", *env]
    script = [shutil.which("node"), REPOSITORY / "tests/packages/testcontainers.cjs", IMAGE, NAME]
    assert "received the message" in run_client(*chroot, *script).stdout


def run_test(test):
    def containers():
        return docker("ps", "--all", "--quiet", "--filter", f"label={NAME}").split()

    print(test.__name__)
    with tempfile.TemporaryDirectory(prefix=NAME) as work:
        try:
            test(Path(work))
        except Exception:
            for container in containers():
                print(
                    f"--- log of {container}",
                    run("docker", "logs", "--tail=30", container).stdout,
                    sep="\n",
                )
            raise
        finally:
            for container in containers():
                docker("rm", "--force", "--volumes", container)
            docker("volume", "rm", "--force", NAME)


COMPOSE = find_compose()
os.umask(0o022)
os.environ.update(LEVERET_PASSWORD=ADMIN[1], LEVERET_SECRET=secrets.token_hex(16))
# An unprivileged engine cannot give a container more open files than its own hard limit.
if 0 < (limit := resource.getrlimit(resource.RLIMIT_NOFILE)[1]) < 65536:
    os.environ.setdefault("LEVERET_FILES", str(limit))
for test in (
    typical_rabbitmq_service,
    arbitrary_user_without_capabilities,
    unwritable_volume_is_reported,
    volume_at_mnesia_directory,
    volume_at_node_directory,
    volume_named_by_a_variable,
    volume_below_the_directory_named_by_a_variable,
    volume_named_in_a_file,
    environment_file_with_a_data_directory_is_refused,
    remote_guest_needs_an_explicit_password,
    data_created_elsewhere_is_used_and_guest_stays_local,
    entry_script_prepares_a_detached_node,
    testcontainers_starts_the_image,
    startup_is_logged_once_in_each_format,
    health_check_fails_without_a_node,
    compose_node_keeps_messages,
    compose_cluster_survives_a_failover_and_a_restart,
):
    run_test(test)
print("passed; the compile stage was not run" if os.environ.get("LEVERET_BIN_DIR") else "passed")
