"""Operates the Helm chart under confirmed load, in a new namespace of the cluster in KUBECONFIG.

Usage: chart_test.py [STEP]... IMAGE names the image as REPOSITORY:TAG, which must include BusyBox.
Procedures are read from the runbook, so that the test fails if the runbook is wrong.
"""

import base64
import contextlib
import itertools
import json
import os
import re
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from datetime import datetime
from pathlib import Path

import pika
import yaml

from common import REPOSITORY, run, wait_until, write

CHART = REPOSITORY / "docker/helm/leveret"
RUNBOOK = (REPOSITORY / "docs/runbooks/kubernetes.md").read_text()
VERSION = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
IMAGE = os.environ.get("IMAGE", f"leveret:{VERSION}")
NODES = "--selector=app.kubernetes.io/name=leveret"
# The longest time without a confirm, in seconds, that is not an outage.
MAX_PAUSE = 20
CLIENT_ERRORS = (
    pika.exceptions.AMQPError,
    pika.adapters.utils.connection_workflow.AMQPConnectorException,
)
VALUES = {
    "image": dict(zip(("repository", "tag"), IMAGE.rsplit(":", 1))),
    "resources": {"requests": {"cpu": "50m", "memory": "256Mi"}},
    "config": {"limits.connections": 1000000, "loopback_users": ["guest", "ops"]},
    "definitions": {"inline": {"vhosts": [{"name": "imported"}]}},
    "protocols": {"mqtt": True, "webMqtt": True, "stomp": True, "webStomp": True},
    "tls": {"enabled": True, "existingSecret": "certificate", "allowPlaintext": True},
    "backup": {"keep": 2, "volume": {"persistentVolumeClaim": {"claimName": "backups"}}},
    "networkPolicy": {"enabled": True, "metrics": [{"podSelector": {}}]},
    "serviceAccount": {"create": True},
}
OTHER_VALUES = {
    "nameOverride": "broker",
    "auth": {"existingSecret": "credentials"},
    "definitions": {"existingSecret": "definitions"},
    "tls": {"enabled": True, "existingSecret": "certificate", "verify": "required"},
    "image": {"pullSecrets": [{"name": "registry"}], "digest": "sha256:" + "0" * 64},
    "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
    "ingress": {
        "enabled": True,
        "host": "mq.example.com",
        "className": "edge",
        "tlsSecret": "edge",
    },
    "serviceAccount": {"name": "default"},
    "backup": {"schedule": "0 3 * * *", "reader": True, "volume": {"emptyDir": {}}},
    "jobs": {"podLabels": {"a": "b"}, "podAnnotations": {"a": "b"}},
    "persistence": {"storageClass": "fast"},
    "antiAffinity": "required",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "podLabels": {"a": "b"},
    "podAnnotations": {"a": "b"},
    "extraEnv": [{"name": "A", "value": "b"}],
    "extraVolumes": [{"name": "extra", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
    "extraContainers": [{"name": "beside", "image": IMAGE}],
    "initContainers": [{"name": "before", "image": IMAGE}],
}


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, stderr=subprocess.PIPE, **options).stdout


def get(*arguments):
    return json.loads(kubectl("get", *arguments, "-o", "json"))


def execute(pod, *command, **options):
    return run("kubectl", "exec", pod, "--", *command, **options)


def ctl(*arguments, pod="leveret-0", **options):
    return execute(pod, "leveretctl", *arguments, **options)


def helm(command, *arguments, values=None, release="leveret", check=True):
    file = write(work / "values.json", json.dumps(values or {}))
    return run("helm", command, release, CHART, "--values", file, *arguments, check=check)


def upgrade(values, check=True):
    return helm("upgrade", "--reuse-values", values=values, check=check)


def follow(heading, **variables):
    """Runs the commands below a heading of the runbook, and retries only if it says "Repeat"."""
    (section,) = (
        text
        for text in RUNBOOK.split("\n##")
        if text.split("\n")[0].lstrip("#0123456789. ") == heading
    )
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    env = {
        **os.environ,
        "CHART": str(CHART),
        **{name: str(value) for name, value in variables.items()},
    }
    deadline = time.monotonic() + (120 if "Repeat " in section else 0)
    while (result := run("bash", "-euxc", script, env=env, check=False)).returncode != 0:
        assert time.monotonic() < deadline, f"{heading}:\n{result.stdout}"
    return result.stdout


def secret(key):
    return base64.b64decode(get("secret", "leveret")["data"][key]).decode()


def containers():
    """Returns the IDs of the nodes' containers, which change with every restart."""
    return {
        pod["status"]["containerStatuses"][0]["containerID"] for pod in get("pods", NODES)["items"]
    }


def await_cluster(size=3):
    kubectl("rollout", "status", "statefulset/leveret", "--timeout=10m")
    checks = "check_running check_for_quorum_queues_with_lost_members"
    checks += " check_if_new_quorum_queue_replicas_have_finished_initial_sync"
    script = f"for check in {checks}; do leveretctl $check; done; leveretctl cluster_status"

    def is_complete(pod):
        running = re.findall(
            r"^leveret@\S+\t(\w+)",
            execute(pod, "sh", "-ec", script, check=False).stdout,
            re.MULTILINE,
        )
        return running == ["true"] * size

    for ordinal in range(size):
        wait_until(
            f"leveret-{ordinal} is one of {size} running nodes",
            lambda ordinal=ordinal: is_complete(f"leveret-{ordinal}"),
        )


def connect(password):
    login = pika.PlainCredentials("admin", password)
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, credentials=login))


def can_log_in(password):
    try:
        connect(password).close()
    except CLIENT_ERRORS:
        return False
    return True


class Publisher(threading.Thread):
    """Publishes numbers to a new queue through a binding, and records when each is confirmed."""

    names = itertools.count()

    def __init__(self, queue_type, pod, passwords=()):
        super().__init__(daemon=True)
        self.queue, self.passwords = (
            f"{queue_type}-{next(self.names)}",
            [secret("password"), *passwords],
        )
        self.confirmed, self.returned, self.stopping = {}, 0, threading.Event()
        ctl("declare_queue", self.queue, "--type", queue_type, pod=pod)
        with connect(self.passwords[0]) as connection:
            connection.channel().queue_bind(self.queue, "amq.direct")
        self.start()
        self.await_confirms()

    def run(self):
        numbers, persistent = itertools.count(), pika.BasicProperties(delivery_mode=2)
        for password in itertools.cycle(self.passwords):
            try:
                with connect(password) as connection:
                    channel = connection.channel()
                    channel.confirm_delivery()
                    while not self.stopping.wait(0.02):
                        number = next(numbers)
                        channel.basic_publish(
                            "amq.direct", self.queue, str(number), persistent, mandatory=True
                        )
                        self.confirmed[number] = time.monotonic()
            except CLIENT_ERRORS as error:
                self.returned += isinstance(error, pika.exceptions.UnroutableError)
            if self.stopping.wait(0.2):
                return

    def await_confirms(self):
        target = len(self.confirmed) + 20
        wait_until(f"{self.queue} confirms messages", lambda: len(self.confirmed) >= target)

    def stop(self):
        self.await_confirms()
        self.stopping.set()
        self.join()

    def longest_pause(self):
        return max(
            later - earlier for earlier, later in itertools.pairwise(self.confirmed.values())
        )

    def verify(self, may_be_lost=lambda confirmed_at: False):
        """Consumes and deletes the queue. It must have each confirmed message."""
        with connect(secret("password")) as connection:
            channel, received = connection.channel(), set()
            for _, _, body in channel.consume(self.queue, auto_ack=True, inactivity_timeout=5):
                if body is None:
                    break
                received.add(int(body))
                if int(body) >= max(self.confirmed):
                    break
            channel.queue_delete(self.queue)
        missing = self.confirmed.keys() - received
        lost = sorted(number for number in missing if not may_be_lost(self.confirmed[number]))
        assert not lost, (
            f"{self.queue} lost {len(lost)} of {len(self.confirmed)} confirmed messages: "
            f"{lost[:20]}"
        )
        assert not self.returned, f"{self.returned} messages for {self.queue} were unroutable"
        counts = f"{len(self.confirmed)} confirmed, {len(missing)} missing"
        print(f"  {self.queue}: {counts}, longest pause {self.longest_pause():.1f} s")


@contextlib.contextmanager
def load(home="leveret-0", home_restarts=False, passwords=()):
    """Publishes to a quorum queue and a classic queue on `home`, and allows no loss or outage."""
    quorum, classic = (
        Publisher(queue_type, home, passwords) for queue_type in ("quorum", "classic")
    )
    yield
    for publisher in (quorum, classic):
        publisher.stop()
        publisher.verify()
        if publisher is quorum or not home_restarts:
            assert publisher.longest_pause() < MAX_PAUSE, f"{publisher.queue} was unavailable"


def render(values, release="shop"):
    objects = yaml.safe_load_all(helm("template", values=values, release=release).stdout)
    return {(item["kind"], item["metadata"]["name"]): item for item in objects if item}


def scrape_jobs(release="shop", **options):
    """Returns the ServiceMonitor's endpoints by job name."""
    objects = render({"metrics": {"serviceMonitor": {"enabled": True, **options}}}, release)
    (monitor,) = (item for (kind, _), item in objects.items() if kind == "ServiceMonitor")
    return {
        endpoint["relabelings"][0]["replacement"]: endpoint
        for endpoint in monitor["spec"]["endpoints"]
    }


def templates():
    assert (
        re.search(r'^version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text(), re.MULTILINE)[1]
        == VERSION
    )
    run("helm", "lint", "--strict", CHART)
    for values in ({}, OTHER_VALUES, {**OTHER_VALUES, "fullnameOverride": "x" * 60}):
        kubectl(
            "create",
            "--dry-run=server",
            "-f",
            "-",
            input=yaml.safe_dump_all(render(values).values()),
        )
    for values in (
        {"replica": 3},
        {"replicas": 0},
        {"protocols": {"amqp": False}},
        {"tls": {"enabled": True}},
        {"maintenance": ["leveret-1"]},
        {"backup": {"schedule": "0 3 * * *"}},
    ):
        assert helm("template", values=values, check=False).returncode != 0, (
            f"{values} was accepted"
        )

    assert scrape_jobs()["shop-leveret-queues"]["basicAuth"]["password"]["name"] == "shop-leveret"
    assert (
        scrape_jobs(existingSecret="own")["shop-leveret-queues"]["basicAuth"]["username"]["name"]
        == "own"
    )
    assert '"[::]:25672"' in helm("template", values={"ipFamily": "IPv6"}).stdout

    objects = render(OTHER_VALUES)
    assert [port["port"] for port in objects["Service", "shop-broker"]["spec"]["ports"]] == [
        5671,
        15671,
    ]
    pod = objects["StatefulSet", "shop-broker"]["spec"]["template"]["spec"]
    names = [container["name"] for container in pod["initContainers"] + pod["containers"]]
    assert names == ["before", "leveret", "beside"]
    assert pod["containers"][0]["image"].endswith("@" + OTHER_VALUES["image"]["digest"])

    selectors = set(
        re.findall(r'job=~"(.*?)"', (REPOSITORY / "config/monitoring/alerts.yml").read_text())
    )
    assert selectors
    seen = set()
    for release in ("leveret", "shop", "leveret-shop", "leveret-queues"):
        jobs = scrape_jobs(release)
        for selector in selectors:
            assert sum(bool(re.fullmatch(selector, job)) for job in jobs) == 1, (
                selector,
                list(jobs),
            )
        assert seen.isdisjoint(jobs), "two releases share a job"
        seen.update(jobs)
    assert list(scrape_jobs(perQueue=False)) == ["shop-leveret"]


def stop_nodes():
    """Nodes that stop together wait for each other, unless their first grace period is short."""
    kubectl("delete", "statefulsets", NODES, "--cascade=orphan")
    kubectl("delete", "pods", NODES, "--grace-period=1")


def install(replicas=3):
    """Replaces any release with an empty one."""
    stop_nodes()
    run("helm", "uninstall", "leveret", "--ignore-not-found")
    kubectl("delete", "pvc,secret", NODES)
    helm("install", values={**VALUES, "replicas": replicas})
    await_cluster(replicas)
    wait_until("the service has a node", lambda: can_log_in(secret("password")))


def growth():
    install(replicas=1)
    before = containers()
    with load():
        follow("Scale up", REPLICAS=3)
        await_cluster()
        assert before < containers(), "the first pod restarted"
        ports = [port["port"] for port in get("service", "leveret")["spec"]["ports"]]
        assert len(ports) == 12
        execute("relay", "bash", "-ec", "".join(f":</dev/tcp/leveret/{port};" for port in ports))
        assert "imported" in ctl("list_vhosts").stdout
        endpoint = scrape_jobs()["shop-leveret-queues"]
        query = "&".join(f"family={family}" for family in endpoint["params"]["family"])
        login = f"admin:{secret('password')}"
        urls = [
            f"http://{login}@leveret-{ordinal}.leveret-nodes:15692{endpoint['path']}?{query}"
            for ordinal in range(3)
        ]
        assert (
            "rabbitmq_detailed_queue_messages_ready{"
            in execute("relay", "busybox", "wget", "-qO-", *urls).stdout
        )


def assert_refused(result, reason):
    log = kubectl("logs", "job/leveret-check", check=False)
    assert result.returncode != 0 and reason in result.stdout + log, result.stdout + log


def revision():
    return json.loads(run("helm", "status", "leveret", "-o", "json").stdout)["version"]


def assert_rollback_refused(target, reason):
    deployed = revision()
    assert_refused(run("helm", "rollback", "leveret", target, check=False), reason)
    # Helm leaves the refused rollback pending, which would block upgrades.
    run("helm", "rollback", "leveret", deployed)


def refusals():
    before = containers()
    with load():
        assert_refused(upgrade({"config": {"limits.conections": 1000}}, check=False), "unknown key")
        assert_refused(
            upgrade({"definitions": {"inline": {"queues": "none"}}}, check=False),
            "definitions.json",
        )
        assert_refused(upgrade({"replicas": 2}, check=False), "leveret-2 is a member")
        assert_refused(
            upgrade({"replicas": 2, "jobs": {"url": "http://leveret:5672"}}, check=False),
            "cannot tell",
        )
        assert_refused(
            upgrade({"persistence": {"size": "99Gi"}}, check=False), "Enlarge the volumes"
        )
        upgrade({})
    assert containers() == before


def rollback():
    """A bad configuration that bypasses the check reaches only one pod."""
    with load(home_restarts=True):
        helm(
            "upgrade",
            "--reuse-values",
            "--no-hooks",
            values={"config": {"limits.conections": 1000}},
        )
        wait_until(
            "leveret-2 fails", lambda: "unknown key" in kubectl("logs", "leveret-2", check=False)
        )
        assert "conections" not in execute("leveret-0", "cat", "/etc/leveret/leveret.toml").stdout
        execute("leveret-0", "sh", "-c", "kill 1")
        kubectl(
            "wait",
            "pod/leveret-0",
            "--for=jsonpath={.status.containerStatuses[0].restartCount}=1",
            "--timeout=2m",
        )
        wait_until(
            "leveret-0 runs again", lambda: ctl("check_running", check=False).returncode == 0
        )
        run("helm", "rollback", "leveret")
        await_cluster()


def scale():
    earlier = revision()
    follow("Scale up", REPLICAS=4)
    await_cluster(4)
    with load(home="leveret-3"):
        assert_rollback_refused(earlier, "leveret-3 is a member")
        follow("Retire the node", ORDINAL=3)
        follow("Remove the pod", ORDINAL=3)
        await_cluster()


def volumes():
    def resize():
        """Reports the new size, as a driver would, for volumes that were not provisioned by one."""
        for claim in get("pvc", NODES)["items"]:
            if (
                get("storageclass", claim["spec"]["storageClassName"])["provisioner"]
                == "kubernetes.io/no-provisioner"
            ):
                name = "pvc/" + claim["metadata"]["name"]
                kubectl("wait", name, "--for=jsonpath={.spec.resources.requests.storage}=11Gi")
                kubectl(
                    "patch",
                    name,
                    "--subresource=status",
                    "--patch",
                    "status: {capacity: {storage: 11Gi}}",
                )

    before = containers()
    with load():
        threading.Thread(target=resize, daemon=True).start()
        follow("Enlarge the claims", SIZE="11Gi")
        follow("Recreate the StatefulSet", SIZE="11Gi")
        await_cluster()
    (template,) = get("statefulset", "leveret")["spec"]["volumeClaimTemplates"]
    assert template["spec"]["resources"]["requests"]["storage"] == "11Gi"
    assert containers() == before


def password():
    before, old, new = containers(), secret("password"), secrets.token_hex(8) + ",'$x"
    with load(passwords=[new]):
        follow("Change the administrator's password", PASSWORD=new)
        wait_until("the new password is accepted", lambda: can_log_in(new))
        assert ctl("authenticate_user", "admin", old, check=False).returncode in (65, 67)
        assert secret("password") == new
    assert containers() == before


def rotation():
    old, earlier = secret("cluster-secret"), revision()
    with load(home_restarts=True):
        follow("Introduce the new secret", SECRET="leveret")
        follow("Drop the old secret", SECRET="leveret")
        await_cluster()
        assert_rollback_refused(earlier, "replace the cluster secret")
    assert secret("cluster-secret") != old
    for ordinal in range(3):
        assert (
            old
            not in execute(f"leveret-{ordinal}", "sh", "-c", "env; cat /etc/leveret-auth/*").stdout
        )


def maintenance():
    with load():
        before = containers()
        follow("Start maintenance", ORDINAL=1)
        follow("Work in the pod", ORDINAL=1)
        kubectl(
            "wait", "pod/leveret-1", "--for=jsonpath={.status.containerStatuses[0].started}=true"
        )
        # This command needs the lock that a running node holds.
        execute("leveret-1", "leveret", "reincarnate", "/var/lib/leveret/data", "--force")
        follow("End maintenance", ORDINAL=1)
        await_cluster()
        assert len(before & containers()) == 2, "another pod restarted"


def backup():
    def succeeded():
        return [
            job["metadata"]["name"]
            for job in get("jobs")["items"]
            if job["status"].get("succeeded")
        ]

    publishers = [Publisher(queue_type, "leveret-1") for queue_type in ("quorum", "classic")]
    upgrade({"backup": {"schedule": "* * * * *"}})
    follow("Back up", BACKUP=work / "manual.backup")
    for name in ("first", "second"):
        kubectl("create", "job", name, "--from=cronjob/leveret-backup")
        wait_until(f"the {name} backup succeeds", lambda name=name: name in succeeded())
    earlier = len(succeeded())
    wait_until("a scheduled backup succeeds", lambda: len(succeeded()) > earlier)
    for publisher in publishers:
        publisher.stop()
    install()
    # Keeping two of at least three backups must have deleted the oldest.
    _, file = re.findall(r"^leveret_\w+\.backup$", follow("List the backups"), re.MULTILINE)
    follow("Restore the file", FILE=file)
    # The file is named after the second in which its backup began.
    began = (
        datetime.strptime(file, "leveret_%Y%m%dT%H%M%S%z.backup").timestamp()
        - time.time()
        + time.monotonic()
    )
    for publisher in publishers:
        publisher.confirmed = {
            number: at for number, at in publisher.confirmed.items() if at < began
        }
        publisher.verify()


def recovery():
    quorum, classic = (Publisher(queue_type, "leveret-0") for queue_type in ("quorum", "classic"))
    others = ["leveret-1", "leveret-2"]
    kubectl("delete", "pvc", *(f"data-{pod}" for pod in others), "--wait=false")
    began = time.monotonic()
    kubectl("delete", "pod", *others, "--grace-period=1")
    ended = time.monotonic()
    doctor = ("doctor", "--formatter=json")
    wait_until(
        "doctor names a wiped node", lambda: "node_wiped" in ctl(*doctor, check=False).stdout
    )
    variables = {"SURVIVOR": "leveret-0", "OTHERS": " ".join(others)}
    follow("Stop all nodes", **variables)
    follow("Preview the recovery", **variables)
    follow("Recover and restart", **variables)
    follow("Restore redundancy", **variables)
    await_cluster()
    assert (
        len(re.findall(r"^leveret@", ctl("quorum_status", quorum.queue).stdout, re.MULTILINE)) == 3
    )
    quorum.stop()
    classic.stop()
    # The survivor may lack what only the other two had just confirmed.
    quorum.verify(may_be_lost=lambda confirmed_at: began - 1 < confirmed_at < ended)
    classic.verify()


@contextlib.contextmanager
def namespace():
    """Yields a local port that leads to the release's service. Prints diagnostics on failure."""
    name = "chart-test-" + secrets.token_hex(3)
    os.environ["KUBECONFIG"] = str(
        write(work / "kubeconfig", kubectl("config", "view", "--minify", "--flatten"))
    )
    (work / "kubeconfig").chmod(0o600)
    kubectl("config", "set-context", "--current", "--namespace", name)
    kubectl("create", "namespace", name)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(kubectl, "delete", "namespace", name, "--wait=false")
        cleanup.callback(stop_nodes)
        request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=leveret"
        request += f" -keyout {work}/key -out {work}/crt -addext basicConstraints=CA:FALSE"
        request += f" -addext subjectAltName=DNS:leveret.{name}.svc.cluster.local"
        run("openssl", *request.split())
        files = [f"--from-file={key}={work / key[-3:]}" for key in ("tls.key", "tls.crt", "ca.crt")]
        kubectl("create", "secret", "generic", "certificate", *files)
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        claim = {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "backups"},
            "spec": claim,
        }
        kubectl("create", "-f", "-", input=json.dumps(claim))
        # A forwarded port ends with its pod, so a relay takes each connection on to the service.
        relay = "busybox nc -ll -p 5672 -e busybox nc leveret 5672"
        kubectl("wait", "--for=create", "serviceaccount/default")
        kubectl("run", "relay", "--image", IMAGE, "--command", "--", *relay.split())
        kubectl("wait", "pod/relay", "--for=condition=Ready", "--timeout=5m")
        with socket.create_server(("127.0.0.1", 0)) as unused:
            local = unused.getsockname()[1]
        # kubectl exits whenever a forwarded connection is reset.
        loop = "trap 'kill $!; exit' TERM; "
        loop += f"while :; do kubectl port-forward relay {local}:5672 & wait; done"
        forward = subprocess.Popen(
            ["sh", "-c", loop], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        cleanup.callback(forward.terminate)
        try:
            yield local
        except Exception:
            print(kubectl("get", "pods,pvc"))
            print(
                kubectl(
                    "logs",
                    "--selector=app.kubernetes.io/instance",
                    "--prefix",
                    "--ignore-errors",
                    check=False,
                )
            )
            raise


STEPS = (
    templates,
    growth,
    refusals,
    rollback,
    scale,
    volumes,
    password,
    rotation,
    maintenance,
    backup,
    recovery,
)
selected = [step for step in STEPS if step.__name__ in sys.argv[1:] or not sys.argv[1:]]
if len(selected) < len(sys.argv[1:]):
    sys.exit("unknown step; choose from: " + " ".join(step.__name__ for step in STEPS))
with tempfile.TemporaryDirectory(prefix="leveret-chart-") as directory:
    work = Path(directory)
    with namespace() as port:
        for step in selected:
            start = time.monotonic()
            print(step.__name__)
            if step not in (templates, growth) and not kubectl("get", "statefulsets", "-o", "name"):
                install()
            step()
            print(f"  passed in {time.monotonic() - start:.0f} s")
