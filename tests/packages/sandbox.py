"""Runs programs in a minimal Debian root and their own namespaces, without a container engine.

crates/tools/xtask/scripts/package-test.sh starts each test in a private network namespace. Containers
are attached to a bridge there, so they use the standard ports and see the test as a remote client.
"""

import base64
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from pathlib import Path

import pika
from common import REPOSITORY, TIMEOUT, run, wait_until

BINARIES = Path(os.environ["LEVERET_BIN_DIR"])
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

_numbers = itertools.count(2)
_containers = []


@contextlib.contextmanager
def workspace():
    """Yields a temporary directory. Kills the containers afterwards, and prints logs on failure."""
    os.umask(0o022)
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "name", "br0", "up", "type", "bridge")
    # An explicit address keeps the bridge from taking that of a container.
    run("ip", "link", "set", "br0", "address", "02:00:00:00:00:01")
    run("ip", "address", "add", "192.0.2.1/24", "dev", "br0")
    with tempfile.TemporaryDirectory(prefix="leveret-packages-") as directory:
        try:
            yield Path(directory)
        except BaseException:
            for container in _containers[-4:]:
                print(f"--- log of {container.address}", *container.log().splitlines()[-30:], sep="\n")
            raise
        finally:
            for container in _containers:
                container.kill()


def debian_root(work):
    root = work / "rootfs"
    run("cp", "-a", os.environ["DEBIAN_ROOT"], root)
    return root


class Container:
    """A process with PID 1 in `root`. `mounts` maps paths in the container to paths outside."""

    def __init__(self, root, command, env=None, mounts=None, user="0:0", cwd="/", read_only=False):
        number = next(_numbers)
        self.address = f"192.0.2.{number}"
        self.root, self.user, self.cwd, self.pid = root, user, cwd, None
        self.env = {"PATH": PATH, **(env or {})}
        self.log_file = root.parent / f"{number}.log"
        started = root.parent / f"{number}.started"
        steps = [
            f"ip link add name eth0 up type veth peer name veth{number} netns {os.getpid()}",
            f"ip address add {self.address}/24 dev eth0",
            "ip link set lo up",
            f"mount --bind {root} {root}",
            f"mount -t proc proc {root}/proc",
            f"mount -t tmpfs -o mode=1777 shm {root}/dev/shm",
        ]
        devices = {f"/dev/{name}": Path("/dev", name) for name in ("null", "random", "urandom")}
        for target, source in {**devices, **(mounts or {})}.items():
            point = root / target.lstrip("/")
            create = "mkdir -p" if source.is_dir() else "touch"
            steps += [f"[ -e {point} ] || {create} {point}", f"mount --bind {source} {point}"]
        if read_only:
            steps.append(f"mount -o remount,bind,ro {root}")
        steps += [f"touch {started}", 'exec "$@"']
        namespaces = ["unshare", "--mount", "--net", "--uts", "--"]
        # The test's PID is only valid outside the new PID namespace, so the link is created first.
        arguments = [*namespaces, "sh", "-ec", steps[0] + '\nexec "$@"', "sh"]
        arguments += ["unshare", "--pid", "--kill-child", "sh", "-ec", "\n".join(steps[1:]), "sh"]
        with self.log_file.open("w") as log:
            self.process = subprocess.Popen(
                arguments + self._in_root(command, user), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        _containers.append(self)
        wait_until("the container has started", lambda: started.exists() or self.process.poll() is not None)
        assert started.exists(), self.log()
        children = run("pgrep", "-P", self.process.pid, check=False).stdout.split()
        self.pid = int(children[0]) if children else None
        run("ip", "link", "set", f"veth{number}", "master", "br0", "up", check=False)

    def _in_root(self, command, user, env=None):
        variables = [f"{name}={value}" for name, value in {**self.env, **(env or {})}.items()]
        chroot = ["chroot", f"--userspec={user}", "--groups=", str(self.root)]
        return [*chroot, "/usr/bin/env", "-i", "-C", self.cwd, *variables, *command]

    def exec(self, *command, user=None, env=None, check=True):
        """Runs a command like `docker exec`: with the container's environment and no entry point."""
        assert self.process.poll() is None, f"the container exited with {self.process.returncode}"
        enter = ["nsenter", "--target", self.pid, "--mount", "--net", "--uts", "--pid"]
        return run(*enter, *self._in_root(command, user or self.user, env), check=check)

    def succeeds(self, *command):
        return self.exec(*command, check=False).returncode == 0

    def log(self):
        return self.log_file.read_text()

    def kill(self):
        # unshare's --kill-child does not reach a process that has changed its user.
        if self.process.poll() is None and self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()

    def stop(self):
        os.kill(self.pid, signal.SIGTERM)
        status = self.process.wait(TIMEOUT)
        assert status == 0, f"the container exited with {status} after SIGTERM"


class Image:
    """The last stage of docker/Dockerfile with the binaries under test, as a root for pods."""

    def __init__(self, work):
        self.root, self.env, self.cwd = debian_root(work), {}, "/"
        text = (REPOSITORY / "docker/Dockerfile").read_text().replace("\\\n", "")
        for line in text.rsplit("\nFROM ", 1)[1].splitlines()[1:]:
            if line and not line.startswith("#"):
                self._apply(*line.split(" ", 1))

    def _apply(self, instruction, argument):
        if instruction == "COPY":
            *sources, target = argument.removeprefix("--from=binaries ").split()
            directory = self.root / target.lstrip("/")
            directory.mkdir(parents=True, exist_ok=True)
            for source in map(Path, sources):
                if not source.is_absolute():
                    shutil.copy(REPOSITORY / source, directory)
                elif source.suffix == ".crt":
                    shutil.copy(Path("/etc/ssl/certs", source.name), directory)
                elif source.name != "busybox*":
                    run("strip", "-o", directory / source.name, BINARIES / source.name)
        elif instruction == "RUN":
            run("chroot", self.root, "sh", "-c", argument, env={"PATH": PATH})
        elif instruction == "ENV":
            self.env.update(pair.split("=", 1) for pair in argument.split())
        elif instruction == "WORKDIR":
            self.cwd = argument
        else:
            ignored = ("ENTRYPOINT", "EXPOSE", "HEALTHCHECK", "STOPSIGNAL", "VOLUME")
            assert instruction in ignored, f"unsupported instruction {instruction}"

    def start(self, command, env, mounts, user):
        """Starts a container. The root is read-only, so containers can share it."""
        return Container(self.root, command, {**self.env, **env}, mounts, user, self.cwd, read_only=True)


def connect(host, login, **options):
    credentials = pika.PlainCredentials(*login)
    return pika.BlockingConnection(pika.ConnectionParameters(host, credentials=credentials, **options))


def can_log_in(host, login, **options):
    """Returns False if the broker refuses the login. Raises if it cannot be reached."""
    try:
        connect(host, login, **options).close()
    except pika.exceptions.ProbableAuthenticationError:
        return False
    return True


def http_user(host, login):
    """Logs in to the HTTP API and returns the user name that it reports."""
    headers = {"Authorization": "Basic " + base64.b64encode(":".join(login).encode()).decode()}
    request = urllib.request.Request(f"http://{host}:15672/api/whoami", headers=headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
        return json.load(response)["name"]


def publish(host, login, queue_type="classic"):
    with connect(host, login) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True, arguments={"x-queue-type": queue_type})
        channel.confirm_delivery()
        channel.basic_publish("", "orders", b"order 1", pika.BasicProperties(delivery_mode=2))


def expect_message(host, login):
    with connect(host, login) as connection:
        _, _, body = connection.channel().basic_get("orders", auto_ack=True)
        assert body == b"order 1", f"expected the published message, got {body}"
