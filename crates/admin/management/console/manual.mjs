// Renders the manual, so that a node can serve the pages that its problems link to.
import { Marked } from "marked";
import { readFileSync, readdirSync } from "node:fs";
import { posix } from "node:path";

const DOCS = "../../../../docs";

/** The anchor that mdBook and GitHub give a heading. */
const anchor = (heading) =>
  heading
    .toLowerCase()
    .replace(/[^\w\- ]/g, "")
    .replaceAll(" ", "-");

/** Returns the pages by their names in dist/. `stylesheet` is the name of a file in dist/. */
export function renderManual(stylesheet) {
  const pages = [".", "runbooks"].flatMap((directory) =>
    readdirSync(posix.join(DOCS, directory))
      .filter((name) => name.endsWith(".md"))
      .map((name) => posix.join(directory, name)),
  );
  return pages.map((page) => [
    `docs/${page.replace(/md$/, "html")}`,
    render(page, pages, stylesheet),
  ]);
}

function render(page, pages, stylesheet) {
  const directory = posix.dirname(page);
  const read = (name) => readFileSync(posix.join(DOCS, directory, name), "utf8");
  const source = read(posix.basename(page)).replace(/\{\{#include (.*)\}\}/g, (_, name) =>
    read(name),
  );
  const renderer = {
    heading({ tokens, text, depth }) {
      return `<h${depth} id="${anchor(text)}">${this.parser.parseInline(tokens)}</h${depth}>\n`;
    },
    // Files of the repository that are not served become plain text.
    link({ href, tokens }) {
      const [file] = href.split("#");
      const label = this.parser.parseInline(tokens);
      if (/^https?:/.test(href)) return false;
      if (file && !pages.includes(posix.join(directory, file))) return label;
      return `<a href="${href.replace(/\.md\b/, ".html")}">${label}</a>`;
    },
    // Drawings are embedded in the page. Screenshots are left out, because they would enlarge the
    // binary only to show the console that the reader already has.
    image({ href, text }) {
      if (!href.endsWith(".svg")) return "";
      const data = Buffer.from(read(href)).toString("base64");
      return `<img src="data:image/svg+xml;base64,${data}" alt="${text.replaceAll('"', "&quot;")}">`;
    },
  };
  const root = posix.relative(posix.join("/docs", directory), "/");
  return `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>${source.match(/^# (.*)/)[1]} · Leveret</title>
<link rel="stylesheet" href="${root}/${stylesheet}">
<nav><a href="${root}/">Console</a> · <a href="${root}/docs/README.html">Manual</a> · <a href="${root}/docs/SUMMARY.html">All pages</a></nav>
<main>${new Marked({ renderer }).parse(source)}</main>
`;
}
