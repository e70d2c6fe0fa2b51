#!/usr/bin/env python3
"""Runs every check of a release and prints a table. Usage: release-check.py DIRECTORY [--table]

DIRECTORY keeps a result and a log for each check. Parts of a check that have passed on this commit
are not repeated. A check that lacks a prerequisite, such as internet access, is reported as not
run. The exit status is 0 only if all other selected checks have passed on this commit.
With --table, nothing is run.

  ONLY            a regular expression that selects checks by name
  REVISION        the commit, for a copy of the sources without Git
  FROM, OLD_BIN   the tag or binary from which to test an upgrade

scripts/install-test.sh describes the variables of the check `install`.
"""

import json
import os
import re
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TextIO

ROOT = Path(__file__).resolve().parents[1]
# These variables would make a check test less, or test other binaries.
OVERRIDES = re.compile(
    r"MAKE.*|MFLAGS|ONLY|ARGS|CRATE|SEED|SCALE|STAGE|MINUTES|SIM_.*|LEVERET_BIN.*|E2E_BROKER_.*"
)

# A prerequisite is a command that must succeed, and the reason to report if it fails.
Prerequisite = tuple[str, str]
AS_ROOT = ("[ $(id -u) = 0 ] && unshare --mount --net true", "needs root and namespaces")
APT = (
    "apt-get --version && { [ $(id -u) = 0 ] || sudo -n true; }",
    "needs apt-get, and root or sudo",
)
GIT = ("git rev-parse HEAD", "needs a Git repository")
DOCKER = ("docker version", "needs a Docker engine")
REGISTRY = ("docker pull debian:bookworm-slim", "cannot pull base images")
MICROMAMBA = ("micromamba --version", "needs micromamba")
DENY = ("cargo deny --version", "needs cargo-deny")
ADVISORIES = ("cargo deny --locked fetch db", "cannot fetch the advisory database")


def checks(revision: str) -> Iterator[tuple[str, list[Prerequisite], list[str]]]:
    """Yields the name, the prerequisites and the parts of each check. A part is a shell command."""
    yield "check", [], ["make check"]
    yield "deny", [DENY], ["cargo deny --locked check licenses bans sources"]
    yield "advisories", [DENY, ADVISORIES], ["cargo deny --locked check advisories"]
    yield "book", [], ["make book"]
    for target in ("test", "build", "api-fuzz"):
        yield target, [], [f"make {target}"]
    for suite in names("Makefile", r"^test-full\.suites := (.*)")[0].split():
        yield f"test-full/{suite}", [], [f"make test-full SUITE={suite}"]
    yield "examples-test", [APT], ["make examples-test"]
    package = "make package-test SUITE="
    yield "package-test/deb", [AS_ROOT], [f"{package}deb"]
    yield "package-test/chart", [AS_ROOT, MICROMAMBA], [f"{package}chart KUBECONFIG="]
    binaries = "LEVERET_BIN_DIR=${CARGO_TARGET_DIR:-target}/release"
    yield "package-test/docker", [DOCKER], [f"make build && {package}docker {binaries}"]
    yield "install", [GIT], ["make build-deps && scripts/install-test.sh"]
    yield "image-from-source", [DOCKER, REGISTRY], ["make image"]

    # Each commit gets its own seeds, and the same ones when it resumes.
    first = zlib.crc32(revision.encode()) * 2000
    seeds = range(first, first + 2000, 100)
    yield "sim", [], [f"make sim FIRST={seed} SEEDS=100" for seed in seeds]
    for target in names("tests/fuzz/Cargo.toml", r'^\[\[bin\]\]\nname = "(.*)"'):
        yield f"fuzz/{target}", [], [f"make fuzz TARGET={target} SECONDS_EACH=300"]

    ordinary = "make acceptance SCENARIO=ordinary-failures ARGS="
    special = {
        "ordinary-failures": [ordinary, f"{ordinary}--quarter-core"],
        "soak": ["make acceptance SCENARIO=soak ARGS=60"],
        "upgrade": ["make upgrade-test"],
    }
    as_root = {"containment", "fill-disks", "ordinary-failures", "pair-failover", "resource-limits"}
    for name in names("tests/e2e/src/bin/acceptance/main.rs", r'^ +"([a-z-]+)" =>'):
        parts = special.get(name, [f"make acceptance SCENARIO={name}"])
        yield f"acceptance/{name}", [AS_ROOT] if name in as_root else [], parts

    # Mutations come last, because they touch the sources and so invalidate every build.
    yield "mutations", [], ["make mutations"]


def names(path: str, pattern: str) -> list[str]:
    found = re.findall(pattern, (ROOT / path).read_text(), re.MULTILINE)
    return found or sys.exit(f"cannot find the checks in {path}; update {__file__}")


def succeeds(command: str, log: TextIO) -> bool:
    log.write(f"\n$ {command}\n")
    log.flush()
    env = {name: value for name, value in os.environ.items() if not OVERRIDES.fullmatch(name)}
    status = subprocess.call(
        ["bash", "-c", command], cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
    )
    return status == 0


class Check:
    def __init__(
        self, directory: Path, name: str, prerequisites: list[Prerequisite], parts: list[str]
    ) -> None:
        self.name, self.prerequisites, self.parts = name, prerequisites, parts
        self.file = directory / f"{name.replace('/', '-')}.json"
        self.log = self.file.with_suffix(".log")
        self.state: dict[str, Any] = json.loads(self.file.read_text()) if self.file.exists() else {}

    def save(self, **changes: object) -> None:
        self.state.update(changes)
        temporary = self.file.with_suffix(".tmp")
        temporary.write_text(json.dumps(self.state, indent=2))
        temporary.replace(self.file)

    def has_passed(self, revision: str) -> bool:
        state = self.state
        return state.get("revision") == revision and set(self.parts) <= set(state["passed"])

    def is_unavailable(self, revision: str) -> bool:
        """Whether a prerequisite was missing on this commit, and no part has failed on it."""
        state = self.state
        is_current = state.get("revision") == revision
        has_failed = is_current and set(state["failed"]) - set(state["passed"])
        return bool(state.get("missing")) and state.get("probed") == revision and not has_failed

    def run(self, revision: str) -> None:
        with self.log.open("a") as log:
            log.write(f"\n=== {revision}, {time.ctime()}\n")
            missing = next(
                (reason for probe, reason in self.prerequisites if not succeeds(probe, log)), None
            )
            self.save(missing=missing, probed=revision)
            if missing:
                return
            if self.state.get("revision") != revision:
                self.save(revision=revision, parts=self.parts, passed=[], failed=[], seconds=0)
            self.save(parts=self.parts)
            for part in (part for part in self.parts if part not in self.state["passed"]):
                print(f"{time.strftime('%T')} {self.name}: {part}", flush=True)
                started = time.monotonic()
                self.state["passed" if succeeds(part, log) else "failed"].append(part)
                self.save(seconds=self.state["seconds"] + round(time.monotonic() - started))

    def row(self, revision: str) -> tuple[str, str, str, str]:
        state = self.state
        not_run = [f"not run: {state['missing']}"] if state.get("missing") else []
        if "revision" not in state:
            return self.name, "".join(not_run) or "not run: not started", "", ""
        is_current = state["revision"] == revision
        parts = set(self.parts if is_current else state["parts"])
        pending = parts - set(state["passed"])
        progress = f"{len(parts - pending)} of {len(parts)} parts passed"
        if pending & set(state["failed"]):
            result = "FAILED" + (f", {progress}" if len(parts) > 1 else "")
        elif pending:
            result = f"not run: unfinished, {progress}"
        else:
            # A retry must not hide a flaky check.
            result = "passed" + (
                f" on a retry (failures: {len(state['failed'])})" if state["failed"] else ""
            )
        result = "; ".join([*not_run, result if is_current else f"earlier commit: {result}"])
        return (
            self.name,
            result,
            "{} min {:02} s".format(*divmod(state["seconds"], 60)),
            state["revision"],
        )


def current_revision() -> str:
    def git(*arguments: str) -> str:
        result = subprocess.run(
            ["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False
        )
        if result.returncode != 0:
            sys.exit(f"cannot find the commit of {ROOT}: set REVISION")
        return result.stdout.strip()

    if revision := os.environ.get("REVISION"):
        return revision[:8] if re.fullmatch("[0-9a-f]+", revision) else revision
    if git("status", "--porcelain"):
        sys.exit(
            "the work tree differs from its commit: commit the changes, or name them with REVISION"
        )
    return git("rev-parse", "HEAD")[:8]


def print_table(rows: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows)]
    for row in (rows[0], ["-" * width for width in widths], *rows[1:]):
        print("|", " | ".join(map(str.ljust, row, widths)), "|")


def main(directory: Path, table_only: bool) -> bool:
    directory.mkdir(parents=True, exist_ok=True)
    revision = current_revision()
    every = [Check(directory, *check) for check in checks(revision)]
    selected = [check for check in every if re.search(os.environ.get("ONLY", ""), check.name)]
    if not selected:
        sys.exit(f"ONLY matches none of these checks: {' '.join(check.name for check in every)}")
    try:
        for check in selected:
            if not table_only and not check.has_passed(revision):
                check.run(revision)
                print(f"{time.strftime('%T')} {check.name}: {check.row(revision)[1]}", flush=True)
    except KeyboardInterrupt:
        print("\ninterrupted; run the same command to resume")
    print_table(
        [("Check", "Result", "Duration", "Commit"), *(check.row(revision) for check in every)]
    )
    passed = sum(check.has_passed(revision) for check in every)
    print(
        f"\n{passed} of {len(every)} checks have passed on {revision}. The logs are in {directory}."
    )
    unavailable = [check for check in selected if check.is_unavailable(revision)]
    if unavailable:
        listed = ", ".join(check.name for check in unavailable)
        print(f"Not run, which does not block a release: {listed}.")
    return all(check.has_passed(revision) or check in unavailable for check in selected)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[2:] not in ([], ["--table"]):
        sys.exit(__doc__)
    sys.exit(0 if main(Path(sys.argv[1]), table_only=len(sys.argv) > 2) else 1)
