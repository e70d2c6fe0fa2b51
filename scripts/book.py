#!/usr/bin/env python3
"""Builds the manual with mdBook, and checks its links and anchors. Usage: book.py OUTPUT

The book is built from a copy that keeps the layout of the repository, so that links which leave
docs/ work in both places.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
# Files outside docs/ that pages include or link to, and that are not chapters.
ATTACHMENTS = ["config/leveret.toml", "docker/helm/leveret/values.yaml"]


def build(output: Path) -> None:
    summary = (ROOT / "docs/SUMMARY.md").read_text("utf-8")
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "src")
        shutil.copytree(ROOT / "docs", source / "docs")
        for path in re.findall(r"\]\(\.\./(.*?)\)", summary) + ATTACHMENTS:
            (source / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, source / path)
        summary = summary.replace("](", "](docs/").replace("](docs/../", "](")
        (source / "SUMMARY.md").write_text(summary, "utf-8")
        (source / "docs/book.toml").rename(source.parent / "book.toml")
        subprocess.run(["mdbook", "build", directory, "--dest-dir", output], check=True)
    # mdBook copies the first chapter to the root, where its relative links would be wrong.
    (output / "index.html").write_text(
        '<!DOCTYPE html><meta http-equiv="refresh" content="0; url=docs/README.html">'
        '<a href="docs/README.html">Leveret manual</a>\n'
    )


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.links: list[str] = []
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value or "")
            elif (tag, name) in [("a", "href"), ("img", "src")]:
                self.links.append(value or "")


def broken_links(output: Path) -> Iterator[str]:
    pages = {path: Page(path) for path in sorted(output.rglob("*.html"))}
    for path, page in pages.items():
        for link in page.links:
            url = urlsplit(link)
            if url.scheme:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            anchors = pages[target].anchors if target in pages else {""}
            exists = target.is_file() and output in target.parents
            if not exists or unquote(url.fragment) not in anchors:
                yield f"{path.relative_to(output)}: broken link {link}"


if __name__ == "__main__":
    book = Path(sys.argv[1]).resolve()
    build(book)
    if errors := list(broken_links(book)):
        sys.exit("\n".join(errors))
    print(f"The manual is at {book / 'index.html'}")
