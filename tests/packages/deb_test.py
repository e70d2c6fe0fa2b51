"""Builds and lints the Debian package, then installs, runs, upgrades and purges it in a minimal root.

systemd does not run there: the test starts the unit's commands with its user and environment.
"""

import shlex
import socket
import subprocess
from pathlib import Path

from common import REPOSITORY, TIMEOUT, run, wait_until
from sandbox import BINARIES, Container, can_log_in, debian_root, expect_message, http_user, publish, workspace

ADMIN = ("shop", "only-for-this-test")
FILES = """
    usr/share/man/man1/leveret.1.gz usr/share/man/man1/leveretctl.1.gz usr/share/doc/leveret/leveret.toml
    usr/share/bash-completion/completions/leveretctl usr/share/zsh/vendor-completions/_leveretctl
    usr/share/fish/vendor_completions.d/leveretctl.fish etc/systemd/system/multi-user.target.wants/leveret.service
""".split()


def dpkg(*arguments):
    container = Container(root, ["dpkg", *arguments], mounts={"/mnt": package.parent})
    assert container.process.wait(TIMEOUT) == 0, "dpkg failed"
    return container.log()


def launch():
    env = dict([unit["Environment"].split("=", 1)], NOTIFY_SOCKET="/run/notify")
    user, cwd = f"{unit['User']}:{unit['Group']}", unit["WorkingDirectory"]
    # Like ProtectSystem=strict, this leaves only the state directory writable.
    state = f"var/lib/{unit['StateDirectory']}"
    return Container(root, shlex.split(unit["ExecStart"]), env, {state: root / state}, user, cwd, read_only=True)


def start():
    path = root / "run/notify"
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.bind(str(path))
        path.chmod(0o666)
        notifications.settimeout(TIMEOUT)
        node = launch()
        while b"READY=1" not in notifications.recv(4096):
            pass
    node.exec("leveretctl", "check_running", user="0:0")
    return node


def reload(node):
    return node.exec(*shlex.split(unit["ExecReload"]), env={"MAINPID": "1"}, check=False).returncode


with workspace() as work:
    print("build and lintian")
    built = run(REPOSITORY / "crates/xtask/scripts/deb.sh", BINARIES, work / "deb", stderr=subprocess.PIPE)
    package = Path(built.stdout.strip())
    run("lintian", "--allow-root", "--fail-on", "error,warning", package)

    print("install")
    root = debian_root(work)
    dpkg("--install", f"/mnt/{package.name}")
    for file in FILES:
        assert (root / file).is_symlink() or (root / file).stat().st_size > 0, file
    assert (root / "etc/leveret").stat().st_mode & 0o007 == 0

    print("systemd-analyze")
    unit_file = root / "lib/systemd/system/leveret.service"
    unit = dict(line.split("=", 1) for line in unit_file.read_text().splitlines() if "=" in line and line[0] != "#")
    # The minimal root lacks the standard targets.
    run("sh", "-c", f"cp -an /lib/systemd/system/*.target {unit_file.parent}")
    findings = run("systemd-analyze", "verify", "--man=no", f"--root={root}", unit_file).stdout
    assert not findings, findings
    run("systemd-analyze", "security", "--offline=yes", "--threshold=20", unit_file)

    print("serve and reload")
    node = start()
    node.exec("leveretctl", "add_user", *ADMIN)
    node.exec("leveretctl", "set_permissions", ADMIN[0], ".*", ".*", ".*")
    assert not can_log_in(node.address, ("guest", "guest"))
    node.exec("leveretctl", "set_user_tags", ADMIN[0], "management")
    assert http_user(node.address, ADMIN) == ADMIN[0]
    publish(node.address, ADMIN)
    config = root / "etc/leveret/leveret.toml"
    edited = config.read_text() + "heartbeat = 17\n"
    config.write_text(edited)
    offset = len(node.log())
    assert reload(node) == 0
    wait_until("the node reports the changed key", lambda: "heartbeat" in node.log()[offset:])

    print("invalid configuration")
    config.write_text(edited + "no_such_key = 1\n")
    assert reload(node) != 0
    node.stop()
    assert launch().process.wait(TIMEOUT) == int(unit["RestartPreventExitStatus"])
    config.write_text(edited)

    print("upgrade keeps the configuration, and purge keeps the messages")
    dpkg("--install", f"/mnt/{package.name}")
    assert config.read_text() == edited
    assert "Keeping /var/lib/leveret" in dpkg("--purge", "leveret")
    assert not config.parent.exists()
    dpkg("--install", f"/mnt/{package.name}")
    node = start()
    expect_message(node.address, ADMIN)
    node.stop()
print("passed; the unit was analysed, but its commands ran without systemd")
