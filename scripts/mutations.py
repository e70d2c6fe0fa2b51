#!/usr/bin/env python3
"""Checks that the tests detect each bug in tests/mutations.

    mutations.py [NAME]...           build the patches, and run the tests of each
    mutations.py --check [NAME]...   only verify that the patches apply

NAME selects the patch with that name or, if there is none, all whose names contain it.

A patch starts with a description and one or more lines `Test: PACKAGE FILTER...`. Each may be
followed by a line `Env: NAME=value ...`, which applies to it alone. Every Test line must detect the
bug: its tests pass without the patch, and at least one fails with it.

A build takes minutes, so all patches share one. A patched function contains each version of its
body, and the variable MUTATION selects one at run time. A patch may therefore change only the
bodies of functions that are not `const`.

The build uses the work tree, for its cache. Commit your work first, and do not edit or build
meanwhile: if this script is killed while it builds, `git restore crates` must remove the patches.
The binaries in target/debug obey MUTATION until the next build.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# rustfmt ends a signature with a brace, and closes the body at the indentation of the signature.
FUNCTION = re.compile(
    r"^(?P<indent> *)(?:pub\S* )?(?:async )?fn (?:.*[^;{}\n]\n)*?.*\{\n"
    r"(?P<body>(?:.*\n)*?)(?P=indent)\}\n",
    re.MULTILINE,
)
# nextest exits with this status only if tests ran and failed.
TESTS_FAILED = 100


@dataclass(frozen=True)
class Test:
    package: str
    filters: list[str]
    variables: dict[str, str]


@dataclass(frozen=True)
class Mutation:
    name: str
    tests: list[Test]
    # The new bodies, by file and by the index in the result of `split`.
    bodies: dict[tuple[str, int], str]


def split(source: str) -> list[str]:
    """Cuts Rust source into parts, of which those with odd indices are the bodies of functions."""
    cuts = [0, *(cut for it in FUNCTION.finditer(source) for cut in it.span("body")), len(source)]
    return [source[start:end] for start, end in pairwise(cuts)]


def load(patch: Path) -> Mutation:
    text = patch.read_text()
    tests = [
        Test(package, filters.split(), dict(it.split("=", 1) for it in variables.split()))
        for package, filters, variables in re.findall(
            r"^Test: (\S+) (.+)(?:\nEnv: (.+))?", text, re.MULTILINE
        )
    ]
    if not tests:
        raise ValueError("has no line `Test: PACKAGE FILTER...`")
    files = re.findall(r"^\+\+\+ b/(\S+)", text, re.MULTILINE)
    bodies: dict[tuple[str, int], str] = {}
    with tempfile.TemporaryDirectory() as work:
        for file in files:
            Path(work, file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, Path(work, file))
        if subprocess.run(["git", "apply", patch], cwd=work, check=False).returncode:
            raise ValueError("does not apply; update it")
        for file in files:
            old, new = split((ROOT / file).read_text()), split(Path(work, file).read_text())
            if old[::2] != new[::2]:
                raise ValueError(f"changes {file} outside a function body; move that change")
            bodies |= {(file, index): it for index, it in enumerate(new) if it != old[index]}
    return Mutation(patch.stem, tests, bodies)


def combine(mutations: list[Mutation]) -> dict[str, str]:
    """Returns the files in which MUTATION selects the bodies."""
    branches: dict[str, dict[int, str]] = defaultdict(lambda: defaultdict(str))
    for mutation in mutations:
        read = f'std::env::var("MUTATION").as_deref() == Ok("{mutation.name}")'
        cached = f"static ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {read});"
        for (file, index), body in mutation.bodies.items():
            branches[file][index] += f"if {{ {cached} *ON }} {{\n{body}}} else "
    return {
        file: "".join(
            f"{chosen[index]}{{\n{part}}}\n" if index in chosen else part
            for index, part in enumerate(split((ROOT / file).read_text()))
        )
        for file, chosen in branches.items()
    }


def build(mutations: list[Mutation], work: Path) -> list[str]:
    """Builds the broker and the tests, and returns a command that runs them without Cargo."""
    packages = sorted({test.package for it in mutations for test in it.tests})
    # `features` gives the dependencies the features with which `make test` has built them.
    selection = " ".join(f"-p {it}" for it in ["features", *packages])
    listing = "nextest list --locked --tests --list-type binaries-only --message-format json"
    steps = {"cargo": "metadata --locked --format-version 1", "binaries": f"{listing} {selection}"}
    combined = combine(mutations)
    originals = {file: (ROOT / file).read_text() for file in combined}
    try:
        for file, text in combined.items():
            (ROOT / file).write_text(text)
        if "e2e" in packages:
            broker = "cargo build --locked --workspace --bin leveret --bin leveretctl"
            subprocess.run(broker.split(), check=True)
        for name, step in steps.items():
            (work / name).write_bytes(subprocess.check_output(["cargo", *step.split()]))
    except subprocess.CalledProcessError:
        sys.exit("the patches do not compile; update the one in the function that is named above")
    finally:
        for file, text in originals.items():
            (ROOT / file).write_text(text)
    # The `full` profile has a timeout that is long enough for hundreds of simulation seeds.
    command = "cargo nextest run --profile full --no-tests=fail --fail-fast"
    return [*command.split(), *(f"--{name}-metadata={work / name}" for name in steps)]


def run(nextest: list[str], test: Test, **variables: str) -> subprocess.CompletedProcess[str]:
    broker = Path(os.environ.get("CARGO_TARGET_DIR", "target"), "debug/leveret").resolve()
    common = {"SIM_FAIL_FAST": "true", "LEVERET_BIN": str(broker)}
    return subprocess.run(
        [*nextest, "-E", f"package({test.package})", *test.filters],
        env=os.environ | common | test.variables | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def detects(nextest: list[str], name: str, test: Test) -> bool:
    started = time.monotonic()
    result = run(nextest, test, MUTATION=name)
    if result.returncode != TESTS_FAILED:
        print(f"{name}: NOT DETECTED by {test.filters}\n{result.stdout[-1000:]}")
        return False
    seed = re.search(r"^ *seed (\d+) failed", result.stdout, re.MULTILINE)
    control = run(nextest, test, **({"SIM_FIRST": seed[1], "SIM_SEEDS": "1"} if seed else {}))
    if control.returncode:
        print(f"{name}: {test.filters} ALSO FAILS WITHOUT IT\n{control.stdout[-3000:]}")
        return False
    # Shows whether the test failed for the intended reason.
    reason = re.search(r"(?:seed \d+ failed|panicked at).{,150}.*\n.{,200}", result.stdout)
    print(f"{name}: detected in {time.monotonic() - started:.0f} s\n    {reason and reason[0]}")
    return True


def select(name: str) -> list[Path]:
    directory = ROOT / "tests/mutations"
    found = list(directory.glob(f"{name}.patch")) or sorted(
        it for it in directory.glob("*.patch") if name in it.stem
    )
    return found or sys.exit(f"no patch in tests/mutations matches '{name}'")


def main() -> int:
    os.chdir(ROOT)
    names = [it for it in sys.argv[1:] if it != "--check"]
    patches = list(dict.fromkeys(patch for name in names or [""] for patch in select(name)))
    mutations = []
    for patch in patches:
        try:
            mutations.append(load(patch))
        except (ValueError, FileNotFoundError) as error:
            print(f"{patch.name}: {error}", file=sys.stderr)
    if len(mutations) < len(patches):
        return 1
    if "--check" in sys.argv:
        print(f"all {len(patches)} patches apply")
        return 0
    with tempfile.TemporaryDirectory() as work:
        nextest = build(mutations, Path(work))
        detected = sum(
            all(detects(nextest, it.name, test) for test in it.tests) for it in mutations
        )
    print(f"{detected} of {len(mutations)} mutations detected")
    return int(detected < len(mutations))


if __name__ == "__main__":
    sys.exit(main())
