// Ten causes of a missing message, each of which a user must find within three clicks.
import { connect, type ConfirmChannel, type Options } from "amqplib";
import type { Cluster } from "./cluster";
import { expect, QUORUM, test as base, type Console } from "./fixtures";

const VHOST = "missing";
const QUEUE_COUNT = 1000;
const MAX_CLICKS = 3;

interface Queue {
  name: string;
  /** The index of the node that hosts or leads the queue. */
  node: number;
  arguments?: object;
  exchange?: { name: string; type: string; arguments?: object };
  bindingKey?: string;
}

const quorum = (others: object = {}) => ({ ...QUORUM.arguments, ...others });

/** No two tests use the same queue or exchange. */
const QUEUES: Queue[] = [
  {
    name: "orders",
    node: 0,
    exchange: { name: "shop", type: "topic" },
    bindingKey: "order.created",
  },
  { name: "payments", node: 1, arguments: quorum({ "x-delivery-limit": 2 }) },
  {
    name: "invoices",
    node: 2,
    arguments: { "x-message-ttl": 1, "x-dead-letter-exchange": "invoices.dlx" },
  },
  { name: "quotes", node: 2, arguments: quorum({ "x-message-ttl": 1 }) },
  { name: "positions", node: 0, arguments: quorum({ "x-max-length": 1 }) },
  { name: "uploads", node: 1, arguments: { "x-max-length": 1, "x-overflow": "reject-publish" } },
  {
    name: "refunds",
    node: 0,
    arguments: { "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "parking" },
  },
  { name: "parking", node: 1, arguments: quorum() },
  { name: "shipments", node: 2 },
  {
    name: "reminders",
    node: 1,
    exchange: {
      name: "scheduler",
      type: "x-delayed-message",
      arguments: { "x-delayed-type": "fanout" },
    },
  },
  { name: "newsletters", node: 2, arguments: quorum() },
  { name: "analytics", node: 1, exchange: { name: "site", type: "topic" }, bindingKey: "page.*" },
  {
    name: "stock",
    node: 2,
    arguments: quorum({ "x-message-deduplication": true }),
    exchange: { name: "warehouse", type: "fanout" },
  },
];

const OTHER_QUEUES = Array.from({ length: QUEUE_COUNT - QUEUES.length }, (_, n): Queue => ({
  name: `service-${n}`,
  node: n % 3,
  arguments: n % 10 ? {} : quorum(),
}));

const definitions = (queues: Queue[]) => ({
  queues: queues.map((queue) => ({ name: queue.name, arguments: queue.arguments })),
  exchanges: queues.flatMap(({ exchange }) => exchange ?? []),
  bindings: queues.flatMap(({ name, exchange, bindingKey }) =>
    exchange ? { source: exchange.name, destination: name, routing_key: bindingKey } : [],
  ),
});

const connectTo = (node: Cluster["nodes"][number]) =>
  connect(`amqp://127.0.0.1:${node.ports.amqp}/${VHOST}`);

/** Returns whether the broker has confirmed the message. Its body is its ID. */
const publish = (
  channel: ConfirmChannel,
  exchange: string,
  key: string,
  messageId: string,
  options?: Options.Publish,
) =>
  new Promise<boolean>((resolve) => {
    const properties = { persistent: true, messageId, ...options };
    channel.publish(exchange, key, Buffer.from(messageId), properties, (error) => resolve(!error));
  });

/** Waits until a message has reached `SOURCE: REASON`, because the console searches only once. */
async function waitForOutcome(cluster: Cluster, id: string, expected: string) {
  const search = async () => {
    const found: { source: string; reason?: string; state?: string }[] = [];
    for (let cursor: string | null = ""; cursor !== null;) {
      const query: string = `message_id=${id}${cursor && `&cursor=${cursor}`}`;
      const step = await cluster.api("GET", `find/${VHOST}?${query}`);
      found.push(...step.items, ...step.discards);
      cursor = step.next ?? null;
    }
    return found.map(({ source, reason, state }) => `${source}: ${reason ?? state}`);
  };
  await expect.poll(search).toEqual([expected]);
}

/** Runs `steps` on the overview, and counts the clicks that the page receives meanwhile. */
async function solve(ui: Console, steps: () => Promise<void>) {
  await ui.logIn();
  const counter = await ui.page.evaluateHandle(() => {
    const counter = { clicks: 0 };
    addEventListener("click", () => counter.clicks++, { capture: true });
    return counter;
  });
  await steps();
  expect(await counter.evaluate(({ clicks }) => clicks), "clicks").toBeLessThanOrEqual(MAX_CLICKS);
}

/** Searches all virtual hosts with two clicks, and returns the only result. */
async function find(ui: Console, term: string) {
  const field = ui.main.getByRole("searchbox", { name: "Find a message" });
  await field.click();
  await field.fill(term);
  await ui.click("Find");
  await expect(ui.main.getByRole("status", { name: "Search progress" })).toContainText(
    /Finished\. Searched (1,\d{3}) of \1 queues .* found 1\./,
  );
  return ui.main.getByRole("article");
}

const problem = (ui: Console, title: string) =>
  ui.main.getByRole("article").filter({ hasText: title });

const test = base.extend<{ channels: ConfirmChannel[] }>({
  // One for each node. The tests publish through a node other than that of the queue.
  channels: async ({ cluster }, use) => {
    const connections = await Promise.all(cluster.nodes.map(connectTo));
    await use(await Promise.all(connections.map((it) => it.createConfirmChannel())));
    await Promise.all(connections.map((it) => it.close()));
  },
});

test.beforeAll(async ({ cluster }) => {
  await cluster.api("POST", "definitions", {
    vhosts: [{ name: VHOST }],
    permissions: [{ vhost: VHOST, user: "guest", configure: ".*", write: ".*", read: ".*" }],
  });
  // A queue is placed on the node that imports it.
  const imports = cluster.nodes.map((node, index) => {
    const queues = [...OTHER_QUEUES, ...QUEUES].filter((queue) => queue.node === index);
    return cluster.api("POST", `definitions/${VHOST}`, definitions(queues), node);
  });
  expect(await Promise.all(imports), "skipped definitions").toEqual(["", "", ""]);

  // A search skips empty queues, so some must have messages.
  const connection = await connectTo(cluster.nodes[0]);
  const channel = await connection.createConfirmChannel();
  for (const { name } of OTHER_QUEUES.filter((_, n) => n % 25 === 0))
    for (let n = 0; n < 5; n++)
      channel.sendToQueue(name, Buffer.from("job"), { messageId: `${name}-${n}` });
  await channel.waitForConfirms();
  await connection.close();
  await cluster.waitUntilHealthy();
});

test.afterAll(async ({ cluster }) => {
  await cluster.api("DELETE", `vhosts/${VHOST}`);
  await cluster.waitUntilHealthy();
});

test("a misspelt routing key leads to the binding that nearly matches", async ({
  ui,
  channels,
}) => {
  await publish(channels[1], "shop", "order.creatd", "order-1");

  await solve(ui, async () => {
    const unroutable = problem(ui, "Unroutable messages are dropped");
    await expect(unroutable).toContainText("order.creatd nearly matches 'order.created'");
    await ui.audit();
    await unroutable.getByRole("link", { name: "order.creatd" }).click();
    await expect(ui.main).toContainText("Reaches no queue");
    await expect(ui.rows("near matches")).toHaveText([
      /order\.created.*orders.*the key has 'creatd' instead of 'created'/,
    ]);
  });
  await ui.audit();
});

test("a message was dropped at the delivery limit", async ({ ui, channels }) => {
  await publish(channels[2], "", "payments", "payment-1");
  await channels[0].consume("payments", (message) => channels[0].reject(message!, true));

  await solve(ui, async () => {
    const limit = problem(ui, "Messages are dropped at the delivery limit");
    await expect(limit).toContainText(/the queue has no dead letter exchange.*limit 2; 1 dropped/);
    await limit.getByRole("link", { name: "payments" }).click();
    await expect(ui.rows("recent discards")).toContainText([
      "Over the delivery limit",
      "payment-1",
    ]);
  });
});

test("the dead letter exchange of a message does not exist", async ({ ui, channels }) => {
  await publish(channels[1], "", "invoices", "invoice-1");

  await solve(ui, async () => {
    const undeliverable = problem(ui, "Dead letters cannot be delivered");
    await expect(undeliverable).toContainText(
      /The dead letter exchange does not exist.*exchange 'invoices\.dlx'/,
    );
    const kept = problem(ui, "1 for 'invoices' (dead_letter_unroutable)");
    await kept.getByRole("link", { name: "amq.set-aside" }).click();
    await expect(ui.rows("messages")).toContainText(["invoice-1"]);
  });
});

test("a message has expired", async ({ ui, cluster, channels }) => {
  await publish(channels[1], "", "quotes", "quote-1");
  await waitForOutcome(cluster, "quote-1", "quotes: expired");

  await solve(ui, async () => {
    const result = await find(ui, "quote-1");
    await expect(result).toContainText(/Discarded by queue quotes.*Its TTL ran out/);
  });
  await ui.audit();
});

test("a length limit has dropped a message with a correlation ID", async ({
  ui,
  cluster,
  channels,
}) => {
  await publish(channels[2], "", "positions", "position-1", { correlationId: "trip-7" });
  await publish(channels[2], "", "positions", "position-2");
  await waitForOutcome(cluster, "position-1", "positions: maxlen");

  await solve(ui, async () => {
    await expect(await find(ui, "trip-7")).toContainText(
      /Discarded by queue positions.*was full and dropped its oldest message.*position-1/,
    );
  });
});

test("a full queue has refused a message with a header value", async ({
  ui,
  cluster,
  channels,
}) => {
  const headers = { customer: "customer-42" };
  expect(await publish(channels[2], "", "uploads", "upload-1")).toBe(true);
  expect(await publish(channels[2], "", "uploads", "upload-2", { headers })).toBe(false);
  await waitForOutcome(cluster, "upload-2", "uploads: publish_refused");

  await solve(ui, async () => {
    await expect(await find(ui, "customer-42")).toContainText(
      /Discarded by queue uploads.*at its length limit and refused the message.*upload-2/,
    );
  });
});

test("a rejected message is in a dead letter queue", async ({ ui, cluster, channels }) => {
  await publish(channels[2], "", "refunds", "refund-1");
  await channels[1].consume("refunds", (message) => channels[1].reject(message!, false));
  await waitForOutcome(cluster, "refund-1", "parking: no_consumers");

  await solve(ui, async () => {
    const result = await find(ui, "refund-1");
    await expect(result).toContainText(
      /Waiting in queue parking.*dead-lettered from queue refunds because a consumer rejected it/,
    );
    await result.getByRole("link", { name: "Show message" }).click();
    await expect(ui.main.locator("pre")).toHaveText("refund-1");
  });
});

test("a consumer holds a message", async ({ ui, cluster, channels }) => {
  await publish(channels[0], "", "shipments", "shipment-1");
  await channels[1].consume("shipments", () => {}, { consumerTag: "label-printer" });
  await waitForOutcome(cluster, "shipment-1", "shipments: unacknowledged");

  await solve(ui, async () => {
    await expect(await find(ui, "shipment-1")).toContainText(
      /Unacknowledged in queue shipments.*A consumer holds it.*label-printer/,
    );
  });
  await ui.audit();
});

test("a message waits in a delayed exchange", async ({ ui, cluster, channels }) => {
  await publish(channels[2], "scheduler", "", "reminder-1", { headers: { "x-delay": 3_600_000 } });
  await waitForOutcome(cluster, "reminder-1", "scheduler: delayed");

  await solve(ui, async () => {
    const result = await find(ui, "reminder-1");
    await expect(result).toContainText(/Delayed in exchange scheduler.*Its delay has not elapsed/);
    await result.getByRole("link", { name: "Show message" }).click();
    await expect(ui.rows("pending messages")).toHaveText([/reminder-1/]);
  });
});

test("a message waits in a paused queue", async ({ ui, cluster, channels }) => {
  await cluster.api("PUT", `queues/${VHOST}/newsletters/pause`, {});
  try {
    await publish(channels[1], "", "newsletters", "newsletter-1");
    await waitForOutcome(cluster, "newsletter-1", "newsletters: paused");

    await solve(ui, async () => {
      const result = await find(ui, "newsletter-1");
      await expect(result).toContainText(/Waiting in queue newsletters.*the queue is paused/);
      await result.getByRole("link", { name: "newsletters" }).click();
      await expect(ui.button("Resume")).toBeVisible();
    });
  } finally {
    await cluster.api("PUT", `queues/${VHOST}/newsletters/resume`, {});
  }
});

test("the Live tab shows the messages of other nodes without consuming them", async ({
  ui,
  page,
  channels,
}) => {
  await ui.logIn();
  await ui.open(`exchanges/${VHOST}/site?tab=live`);
  await ui.fill({ "Routing key pattern": "*.viewed" });
  await ui.click("Start");
  await expect(ui.main.getByText("Watching", { exact: true })).toBeVisible();

  for (const key of ["page.viewed", "page.closed", "video.viewed"])
    await publish(channels[2], "site", key, `event ${key}`);
  await expect(ui.rows("live messages")).toHaveText([
    /video\.viewed.*Unroutable/,
    /page\.viewed.*analytics/,
  ]);
  await ui.click("Message 1");
  await expect(page.locator("pre")).toHaveText("event page.viewed");
  await expect(ui.main).toContainText("Not watching");
  await ui.audit();
  expect((await channels[2].checkQueue("analytics")).messageCount).toBe(2);
});

test("the counts of where messages went add up, and the discards are listed", async ({
  ui,
  channels,
}) => {
  const equations = ui.main.getByRole("group", { name: "message balance" }).getByRole("paragraph");
  for (const [n, key] of ["a", "b", "c", "a"].entries()) {
    const headers = { "x-deduplication-header": key };
    await publish(channels[1], "warehouse", "", `stock-${n}`, { headers });
  }
  await channels[1].get("stock", { noAck: true });
  await channels[1].purgeQueue("stock");

  await ui.logIn();
  await ui.open(`exchanges/${VHOST}/warehouse`);
  await expect(equations).toHaveText([
    "4 Published = 4 Routed",
    "4 Copies for queues = 3 Passed on + 1 Discarded: duplicate",
  ]);
  await ui.audit();
  await ui.open(`queues/${VHOST}/stock`);
  await expect(equations).toHaveText([
    "3 Entered = 0 Still here + 1 Acknowledged + 2 Discarded: purged",
  ]);
  await ui.audit();

  await ui.open(`discards?vhost=${VHOST}&q=stock`);
  await ui.click("Duplicate");
  await expect(ui.rows("discarded messages")).toHaveText([/stock-3/]);
  await ui.audit();
});
