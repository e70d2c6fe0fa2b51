import { expect } from "@playwright/test";
import { spawn, type ChildProcess } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import http from "node:http";
import net, { type AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

const BINARY = process.env.LEVERET_BIN ?? "../../target/debug/leveret";
const HOST = "127.0.0.1";
const PREFIX = "/leveret";
const LISTENERS = ["amqp", "http", "metrics", "peer"] as const;

const usedPorts = new Set([15672, 15692, 25672]);

/** Ports are below the ephemeral range, so that no client takes one while its node is down. */
async function freePort(): Promise<number> {
  const port = randomInt(10_000, 30_000);
  if (usedPorts.has(port)) return freePort();
  usedPorts.add(port);
  const server = net.createServer().listen(port, HOST);
  try {
    await once(server, "listening");
  } catch {
    return freePort();
  }
  await once(server.close(), "close");
  return port;
}

class Node {
  readonly ports = { amqp: 0, http: 0, metrics: 0, peer: 0 };
  log = "";
  private process?: ChildProcess;

  constructor(
    readonly name: string,
    private cluster: Cluster,
  ) {}

  get url() {
    return `http://${HOST}:${this.ports.http}${PREFIX}/`;
  }

  /** Starts the node, or restarts it with other `settings`. */
  async start(...settings: string[]) {
    await this.kill();
    const peers = this.cluster.nodes.map(({ name, ports }) => `${name}@${HOST}:${ports.peer}`);
    const all = [
      `node.name=${this.name}`,
      "node.shards=1",
      `data_dir=${join(this.cluster.directory, this.name)}`,
      ...LISTENERS.map((listener) => `listeners.${listener}=${HOST}:${this.ports[listener]}`),
      `cluster.peers=${JSON.stringify(peers)}`,
      "cluster.secret=secret-of-the-console-tests",
      // A busy machine must not look like a failed node.
      "cluster.silence_timeout=10s",
      `management.path_prefix=${PREFIX}`,
      "journal.segment_size=4MiB",
      ...settings,
    ].flatMap((setting) => ["--set", setting]);
    // The node must end even if the test runner is killed.
    const child = (this.process = spawn("setpriv", ["--pdeathsig", "KILL", BINARY, ...all]));
    for (const stream of [child.stdout, child.stderr])
      stream.on("data", (text) => (this.log += text));
    child.on("exit", () => (this.process = undefined));
    const isReady = () =>
      fetch(`${this.url}api/health/checks/ready-to-serve-clients`).then(
        ({ ok }) => ok,
        () => false,
      );
    await expect.poll(async () => !this.process || isReady(), { timeout: 90_000 }).toBe(true);
    if (!this.process) throw new Error(`node ${this.name} exited:\n${this.log}`);
  }

  async kill() {
    if (this.process?.kill("SIGKILL")) await once(this.process, "exit");
  }
}

/** Three broker processes, and a load balancer that sends each request to the next one. */
export class Cluster {
  readonly directory = mkdtempSync(join(tmpdir(), "leveret-console-"));
  readonly nodes = ["a", "b", "c"].map((name) => new Node(name, this));
  private requests = 0;
  private balancer = http.createServer((request, response) => {
    const { url: path, method, headers } = request;
    const port = this.nodes[this.requests++ % this.nodes.length].ports.http;
    const upstream = http.request({ host: HOST, port, path, method, headers }, (reply) =>
      reply.pipe(response.writeHead(reply.statusCode!, reply.headers)),
    );
    request.pipe(upstream.on("error", () => response.destroy()));
  });

  get balancerUrl() {
    return `http://${HOST}:${(this.balancer.address() as AddressInfo).port}${PREFIX}/`;
  }

  async start() {
    for (const { ports } of this.nodes)
      for (const listener of LISTENERS) ports[listener] = await freePort();
    await Promise.all(this.nodes.map((node) => node.start()));
    await once(this.balancer.listen(0, HOST), "listening");
    await this.waitUntilHealthy();
  }

  /** Keeps the classic queue `name` on its home node alone, once it is declared. */
  async keepOneCopy(name: string, vhost = "%2F") {
    const definition = { "ha-mode": "exactly", "ha-params": 1 };
    await this.api("PUT", `policies/${vhost}/${name}`, { pattern: `^${name}$`, definition });
  }

  /** Waits until no problems remain, except the backlogs and discards of earlier tests. */
  async waitUntilHealthy() {
    const isRelevant = ({ summary }: { summary: string }) =>
      !/^(Growing backlog|Consumers are too slow|Dead letters)|are dropped/.test(summary);
    const problems = async () => (await this.api("GET", "problems")).problems.filter(isRelevant);
    await expect.poll(problems).toEqual([]);
  }

  async stop() {
    this.balancer.close();
    this.balancer.closeAllConnections();
    await Promise.all(this.nodes.map((node) => node.kill()));
    rmSync(this.directory, { recursive: true, force: true });
  }

  /** Calls the API of `node` as `guest`. */
  async api(method: string, path: string, body?: object, node = this.nodes[0]) {
    const response = await fetch(`${node.url}api/${path}`, {
      method,
      headers: {
        authorization: `Basic ${btoa("guest:guest")}`,
        "content-type": "application/json",
      },
      body: JSON.stringify(body),
    });
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
    return text && JSON.parse(text);
  }
}
