"""Builds and lints the Debian package, then installs, runs, upgrades and purges it under systemd.

systemd-nspawn boots a minimal root in the network namespace of the test.
"""

import contextlib
import os
import subprocess
from pathlib import Path

from common import REPOSITORY, TIMEOUT, run, wait_until
from sandbox import (
    BINARIES,
    PATH,
    can_log_in,
    debian_root,
    expect_message,
    http_user,
    publish,
    workspace,
)

# The address of the bridge, so that the node sees a remote client.
ADDRESS = "192.0.2.1"
ADMIN = ("shop", "only-for-this-test")
FILES = [
    "usr/share/man/man1/leveret.1.gz",
    "usr/share/man/man1/leveretctl.1.gz",
    "usr/share/doc/leveret/leveret.toml",
    "usr/share/bash-completion/completions/leveretctl",
    "usr/share/zsh/vendor-completions/_leveretctl",
    "usr/share/fish/vendor_completions.d/leveretctl.fish",
    "etc/systemd/system/multi-user.target.wants/leveret.service",
]


def create_cgroups():
    """Creates a child of the test's cgroup in each hierarchy that systemd-nspawn reorganises."""
    own = dict(
        line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines()
    )
    mounts = {"": "", "unified": "", "systemd": "name=systemd"}
    parents = [
        Path("/sys/fs/cgroup", mount, own[key].lstrip("/"))
        for mount, key in mounts.items()
        if key in own
    ]
    groups = [
        parent / f"leveret-test-{os.getpid()}"
        for parent in parents
        if (parent / "cgroup.procs").exists()
    ]
    for group in groups:
        group.mkdir()
    return groups


@contextlib.contextmanager
def boot(root):
    """Yields a function that runs a command in the booted root. Prints the journal on failure."""

    def shell(*command, check=True):
        return run(
            "nsenter",
            "--all",
            "--target",
            init(),
            "env",
            "-i",
            f"PATH={PATH}",
            *command,
            check=check,
        )

    def init():
        assert nspawn.poll() is None, f"systemd-nspawn exited:\n{console.read_text()}"
        return run("pgrep", "-x", "-P", nspawn.pid, "systemd", check=False).stdout.strip()

    def join_cgroups():
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    def has_booted():
        return shell("systemctl", "is-active", "multi-user.target", check=False).returncode == 0

    groups, console = create_cgroups(), root.with_name("console.log")
    options = ["--boot", "--register=no", "--keep-unit", "--console=read-only"]
    options += ["--link-journal=no", "--resolv-conf=off"]
    with console.open("w") as log:
        command = ["systemd-nspawn", "--directory", root, *options]
        nspawn = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            preexec_fn=join_cgroups,  # noqa: PLW1509 (this test starts no threads)
        )
    try:
        wait_until("systemd has booted", lambda: init() and has_booted())
        yield shell
    except Exception:
        if nspawn.poll() is None:
            print(shell("journalctl", "--lines=60", check=False).stdout)
        raise
    finally:
        nspawn.terminate()
        nspawn.wait(TIMEOUT)
        run("find", *groups, "-type", "d", "-delete", check=False)


def unit(name):
    return shell("systemctl", "show", "--value", f"--property={name}", "leveret").stdout.strip()


def install():
    shell("dpkg", "--install", f"/mnt/{package.name}")
    # The unit is active only once the node has reported that it is ready.
    assert unit("ActiveState") == "active"
    shell("leveretctl", "check_running")


with workspace() as work, boot(root := debian_root(work)) as shell:
    print("build and lintian")
    built = run(REPOSITORY / "scripts/deb.sh", BINARIES, root / "mnt", stderr=subprocess.PIPE)
    package = Path(built.stdout.strip())
    run("lintian", "--allow-root", "--fail-on", "error,warning", package)

    print("installation starts the node with its restrictions")
    install()
    for file in FILES:
        assert (root / file).is_symlink() or (root / file).stat().st_size > 0, file
    assert (root / "etc/leveret").stat().st_mode & 0o007 == 0
    findings = shell("systemd-analyze", "verify", "--man=no", "leveret.service").stdout
    assert not findings, findings
    shell("systemd-analyze", "security", "--offline=yes", "--threshold=20", "leveret.service")
    status = shell("cat", f"/proc/{unit('MainPID')}/status").stdout
    assert (
        "NoNewPrivs:\t1" in status and f"CapBnd:\t{0:016}" in status and "Uid:\t0\t" not in status
    ), status

    print("serve and reload")
    shell("leveretctl", "add_user", *ADMIN)
    shell("leveretctl", "set_permissions", ADMIN[0], ".*", ".*", ".*")
    assert not can_log_in(ADDRESS, ("guest", "guest"))
    shell("leveretctl", "set_user_tags", ADMIN[0], "management")
    assert http_user(ADDRESS, ADMIN) == ADMIN[0]
    publish(ADDRESS, ADMIN)
    config = root / "etc/leveret/leveret.toml"
    edited = config.read_text() + "heartbeat = 17\n"
    config.write_text(edited)
    journal = ["journalctl", "--unit=leveret", "--cursor-file=/run/cursor"]
    shell(*journal)
    shell("systemctl", "reload", "leveret")
    wait_until("the node reports the changed key", lambda: "heartbeat" in shell(*journal).stdout)

    print("a killed node is restarted")
    shell("systemctl", "kill", "--signal=KILL", "leveret")
    wait_until(
        "the node has restarted",
        lambda: unit("NRestarts") == "1" and unit("ActiveState") == "active",
    )

    print("invalid configuration fails a reload, and causes no restart loop")
    config.write_text(edited + "no_such_key = 1\n")
    assert shell("systemctl", "reload", "leveret", check=False).returncode != 0
    shell("leveretctl", "check_running")
    shell("systemctl", "stop", "leveret")
    assert unit("Result") == "success"
    assert shell("systemctl", "start", "leveret", check=False).returncode != 0
    wait_until("the unit has failed", lambda: unit("ActiveState") == "failed")
    assert (unit("ExecMainStatus"), unit("NRestarts")) == ("78", "0")
    config.write_text(edited)
    shell("systemctl", "start", "leveret")

    print("upgrade keeps the configuration, and purge keeps the messages")
    install()
    assert config.read_text() == edited
    assert "Keeping /var/lib/leveret" in shell("dpkg", "--purge", "leveret").stdout
    assert not config.parent.exists() and unit("ActiveState") == "inactive"
    install()
    expect_message(ADDRESS, ADMIN)
print("passed")
