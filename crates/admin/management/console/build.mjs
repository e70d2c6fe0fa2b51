// Bundles the console into dist/. With --dev, rebuilds on changes and serves it from memory.
import * as esbuild from "esbuild";
import { mkdir, readFile, rm, writeFile } from "node:fs/promises";
import http from "node:http";
import { basename, extname } from "node:path";
import { renderManual } from "./manual.mjs";

const options = {
  entryPoints: { console: "src/main.tsx", icon: "src/icon.svg", manual: "src/styles/manual.css" },
  entryNames: "[name]-[hash]",
  chunkNames: "chunk-[hash]",
  loader: { ".svg": "copy" },
  outdir: "dist",
  target: "es2022",
  bundle: true,
  format: "esm",
  splitting: true,
  write: false,
  logLevel: "warning",
};

/** Returns the contents of dist/ by file name. index.html refers to a file as `{{.extension}}`. */
async function assemble(outputs) {
  const files = new Map(outputs.map((file) => [basename(file.path), file.contents]));
  const entries = [...files.keys()].filter((name) => /^(console|icon)-/.test(name));
  const stylesheet = [...files.keys()].find((name) => name.startsWith("manual-"));
  for (const [name, page] of renderManual(stylesheet)) files.set(name, page);
  const find = (_, extension) => entries.find((name) => extname(name) === extension);
  const page = await readFile("src/index.html", "utf8");
  return files.set("index.html", page.replace(/\{\{(\.\w+)\}\}/g, find));
}

async function build() {
  const files = await assemble((await esbuild.build({ ...options, minify: true })).outputFiles);
  await rm("dist", { recursive: true, force: true });
  await mkdir("dist/docs/runbooks", { recursive: true });
  for (const [name, contents] of files) await writeFile(`dist/${name}`, contents);
}

async function develop({ BROKER = "http://127.0.0.1:15672", PORT = "8000" }) {
  const types = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
  };
  let files = new Map();
  const keep = async ({ errors, outputFiles }) => {
    if (errors.length === 0) files = await assemble(outputFiles);
  };
  const plugins = [{ name: "keep", setup: (build) => build.onEnd(keep) }];
  await (await esbuild.context({ ...options, sourcemap: "inline", plugins })).watch();

  const server = http.createServer((request, response) => {
    const { url: path, method, headers } = request;
    if (path.startsWith("/api/")) {
      const upstream = http.request(BROKER, { path, method, headers }, (reply) =>
        reply.pipe(response.writeHead(reply.statusCode, reply.headers)),
      );
      request.pipe(upstream.on("error", () => response.destroy()));
      return;
    }
    const name = path.slice(1) || "index.html";
    if (!files.has(name)) response.writeHead(404).end();
    else response.writeHead(200, { "content-type": types[extname(name)] }).end(files.get(name));
  });
  server.listen(PORT, "127.0.0.1", () => console.log(`http://127.0.0.1:${PORT}/ uses ${BROKER}`));
}

await (process.argv.includes("--dev") ? develop(process.env) : build());
