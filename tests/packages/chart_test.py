"""Validates the Helm chart, and runs the rendered pods in the image's root without Kubernetes."""

import base64
import json
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import urllib.parse
import urllib.request
from pathlib import Path

import pika
import yaml
from common import REPOSITORY, definitions, run, wait_until, write
from sandbox import Image, can_log_in, expect_message, publish, workspace

CHART = REPOSITORY / "docker/helm/leveret"
ADMIN = ("admin", "only-for-this-test")
VALUES = {
    "auth": {"password": ADMIN[1]},
    "config": {"limits.connections": 1000000, "loopback_users": ["guest", "ops"]},
    "definitions": {"inline": definitions(ADMIN)},
    "protocols": {"mqtt": True, "webMqtt": True, "stomp": True, "webStomp": True},
    "tls": {"enabled": True, "existingSecret": "certificate", "allowPlaintext": True},
    "metrics": {"serviceMonitor": {"enabled": True}},
}
OTHER_OPTIONS = {
    "auth": {"existingSecret": "credentials"},
    "definitions": {"existingSecret": "definitions"},
    "tls": {"enabled": True, "existingSecret": "certificate", "verify": "required"},
    "metrics": {"serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}}},
    "image": {"pullSecrets": [{"name": "registry"}]},
    "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
    "persistence": {"storageClass": "fast"},
    "antiAffinity": "required",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
    "podLabels": {"a": "b"},
    "podAnnotations": {"a": "b"},
    "extraEnv": [{"name": "A", "value": "b"}],
    "extraVolumes": [{"name": "extra", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}


def helm(*arguments, values, check=True):
    file = write(work / "values.json", json.dumps(values))
    return run("helm", *arguments, CHART, "--values", file, check=check, stderr=subprocess.PIPE)


def render(values, release="shop"):
    objects = yaml.safe_load_all(helm("template", release, values=values).stdout)
    return {(item["kind"], item["metadata"]["name"]): item for item in objects if item}


def validate():
    version = re.search(r'^version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text(), re.M)[1]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version
    for values in ({}, VALUES, OTHER_OPTIONS):
        helm("lint", "--strict", values=values)
        # The validator has no schema for the Prometheus Operator's resources.
        objects = [item for item in render(values).values() if item["kind"] != "ServiceMonitor"]
        manifest = write(work / "manifest.yaml", yaml.safe_dump_all(objects))
        run(Path(sys.executable).with_name("kubernetes-validate"), "--strict", manifest)
    for values in ({"replica": 3}, {"replicas": 0}, {"protocols": {"amqp": False}}, {"tls": {"enabled": True}}):
        assert helm("template", values=values, check=False).returncode != 0, f"{values} was accepted"


def service_ports(objects):
    return {port["name"]: port["port"] for port in objects["Service", "shop-leveret"]["spec"]["ports"]}


def validate_ports():
    assert service_ports(render({})) == {"amqp": 5672, "http": 15672}
    values = {"protocols": {"webMqtt": True}, "tls": {"enabled": True, "existingSecret": "certificate"}}
    assert service_ports(render(values)) == {"amqps": 5671, "https": 15671, "web-mqtts": 15676}


def scrape_jobs(objects):
    """Returns the ServiceMonitor's endpoints by job name."""
    (monitor,) = (item for (kind, _), item in objects.items() if kind == "ServiceMonitor")
    return {endpoint["relabelings"][0]["replacement"]: endpoint for endpoint in monitor["spec"]["endpoints"]}


def validate_job_names():
    selectors = set(re.findall(r'job=~"(.*?)"', (REPOSITORY / "config/monitoring/alerts.yml").read_text()))
    assert selectors
    seen = set()
    for release in ("leveret", "shop", "leveret-shop", "leveret-queues"):
        jobs = scrape_jobs(render(VALUES, release))
        for selector in selectors:
            assert sum(bool(re.fullmatch(selector, job)) for job in jobs) == 1, (selector, list(jobs))
        assert seen.isdisjoint(jobs), "two releases share a job"
        seen.update(jobs)
    without_queues = {"metrics": {"serviceMonitor": {"enabled": True, "perQueue": False}}}
    assert list(scrape_jobs(render(without_queues))) == ["shop-leveret"]


class Release:
    """Does the work of the kubelet and of cluster DNS for the rendered StatefulSet."""

    def __init__(self, values, secrets):
        self.directory = Path(tempfile.mkdtemp(dir=work))
        self.hosts = write(self.directory / "hosts", "")
        self.secrets, self.pods = dict(secrets), {}
        self.apply(values)

    def apply(self, values):
        self.objects = render(values)
        self.spec = self.objects["StatefulSet", "shop-leveret"]["spec"]
        self.pod = self.spec["template"]["spec"]
        (self.container,) = self.pod["containers"]
        # `helm template` cannot look up the existing Secret, so keep the first one.
        for (kind, name), item in self.objects.items():
            if kind == "Secret":
                files = {key: base64.b64decode(value).decode() for key, value in item["data"].items()}
                self.secrets.setdefault(name, files)

    def variable(self, entry, name):
        if "value" in entry:
            return entry["value"]
        if reference := entry["valueFrom"].get("configMapKeyRef"):
            return self.objects["ConfigMap", reference["name"]]["data"][reference["key"]]
        return {"metadata.name": name}[entry["valueFrom"]["fieldRef"]["fieldPath"]]

    def volumes(self, name):
        directory = self.directory / name
        for claim in self.spec["volumeClaimTemplates"]:
            (directory / claim["metadata"]["name"]).mkdir(0o770, parents=True, exist_ok=True)
            (directory / claim["metadata"]["name"]).chmod(0o2770)
        for volume in self.pod["volumes"]:
            if source := volume.get("secret"):
                files, mode = self.secrets[source["secretName"]], source["defaultMode"]
            else:
                files, mode = self.objects["ConfigMap", volume["configMap"]["name"]]["data"], 0o644
            for file, text in files.items():
                write(directory / volume["name"] / file, text).chmod(mode)
        run("chgrp", "-R", self.pod["securityContext"]["fsGroup"], directory)
        return {mount["mountPath"]: directory / mount["name"] for mount in self.container["volumeMounts"]}

    def start(self, index):
        """Starts a pod with a new address, and waits for its startup probe."""
        name = f"shop-leveret-{index}"
        pod = self.pods[index] = image.start(
            command=self.container["command"],
            env={entry["name"]: self.variable(entry, name) for entry in self.container["env"]},
            mounts={**self.volumes(name), "/etc/hosts": self.hosts},
            user="{runAsUser}:{runAsGroup}".format(**self.pod["securityContext"]),
        )
        service = self.spec["serviceName"]
        assert self.objects["Service", service]["spec"]["publishNotReadyAddresses"]
        line = "{} shop-leveret-{}.{}.default.svc.cluster.local\n"
        self.hosts.write_text("".join(line.format(p.address, i, service) for i, p in self.pods.items()))
        wait_until(f"{name} passes its startup probe", lambda: self.probe(index, "startup"))
        return pod

    def probe(self, index, kind):
        return self.pods[index].succeeds(*self.container[f"{kind}Probe"]["exec"]["command"])

    def await_ready(self):
        for index in self.pods:
            wait_until(f"pod {index} is ready", lambda: self.probe(index, "readiness"))

    def await_cluster(self, size):
        def running():
            status = self.pods[0].exec("leveretctl", "cluster_status").stdout
            return len(re.findall(r"^leveret@\S+\s+true", status, re.M))

        self.await_ready()
        wait_until(f"{size} nodes are running", lambda: running() == size)

    def scrape(self, job):
        """Returns the metrics of all pods, from the port and path that the ServiceMonitor selects."""
        endpoint = scrape_jobs(self.objects)[job]
        selector = self.objects["ServiceMonitor", "shop-leveret"]["spec"]["selector"]["matchLabels"]
        services = [item for (kind, _), item in self.objects.items() if kind == "Service"]
        (service,) = (item for item in services if selector.items() <= item["metadata"]["labels"].items())
        (target,) = (port["targetPort"] for port in service["spec"]["ports"] if port["name"] == endpoint["port"])
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == target)
        path = endpoint.get("path", "/metrics") + "?" + urllib.parse.urlencode(endpoint.get("params", {}), doseq=True)
        http = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        urls = [f"http://{pod.address}:{port}{path}" for pod in self.pods.values()]
        return "".join(http.open(url, timeout=30).read().decode() for url in urls)

    def stop(self):
        for pod in self.pods.values():
            pod.stop()


def three_replicas():
    key, certificate = work / "tls.key", work / "tls.crt"
    request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=leveret -addext basicConstraints=CA:FALSE"
    run("openssl", *request.split(), "-keyout", key, "-out", certificate)
    release = Release(VALUES, {"certificate": {file.name: file.read_text() for file in (key, certificate)}})
    pods = release.pods

    print("a node that waits for the others is alive but not ready")
    assert release.spec["podManagementPolicy"] == "Parallel"
    release.start(0)
    assert release.probe(0, "liveness") and not release.probe(0, "readiness")

    print("three pods form a cluster with TLS, metrics and definitions")
    release.start(1)
    release.start(2)
    release.await_cluster(3)
    wait_until("the definitions are imported", lambda: "imported" in pods[1].exec("leveretctl", "list_queues").stdout)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.load_verify_locations(certificate)
    assert can_log_in(pods[1].address, ADMIN, port=5671, ssl_options=pika.SSLOptions(tls))
    http = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    http.open(f"https://{pods[1].address}:15671/api/health/checks/is-in-service", timeout=30).close()
    ports = service_ports(release.objects)
    assert len(ports) == 12
    assert ports.items() <= {port["name"]: port["containerPort"] for port in release.container["ports"]}.items()
    for port in ports.values():
        socket.create_connection((pods[1].address, port), timeout=30).close()
    publish(pods[0].address, ADMIN, "quorum")
    assert "rabbitmq_identity_info{" in release.scrape("shop-leveret")
    backlog = re.compile(r'^rabbitmq_detailed_queue_messages_ready{.*queue="orders".*} 1$', re.M)
    wait_until("the queue's backlog is scraped", lambda: backlog.search(release.scrape("shop-leveret-queues")))

    print("a rolling restart drains each node, which then returns to service")
    for index in (2, 1, 0):
        pods[index].exec(*release.container["lifecycle"]["preStop"]["exec"]["command"])
        assert release.probe(index, "liveness") and not release.probe(index, "readiness")
        pods[index].stop()
        release.start(index)
        release.await_cluster(3)

    print("after a full stop, the first node is alive without a majority")
    release.stop()
    release.start(0)
    assert release.probe(0, "liveness")
    release.start(1)
    release.start(2)
    release.await_cluster(3)
    expect_message(pods[2].address, ADMIN)
    release.stop()


def scale_up():
    print("one pod grows to three without a restart")
    release = Release({"replicas": 1}, {})
    login = ("admin", release.secrets["shop-leveret"]["password"])
    release.start(0)
    release.await_ready()
    publish(release.pods[0].address, login, "quorum")
    template = release.spec["template"]
    release.apply({"replicas": 3})
    assert release.spec["template"] == template
    release.start(1)
    release.start(2)
    release.await_cluster(3)

    print("a pod that is not in the peer list joins, as after `kubectl scale`")
    pod = release.start(3)
    release.await_cluster(4)
    expect_message(pod.address, login)
    release.stop()


with workspace() as work:
    print("helm lint and schema validation")
    validate()
    validate_ports()
    validate_job_names()
    image = Image(work)
    three_replicas()
    scale_up()
print("passed; no Kubernetes cluster or container engine was used")
