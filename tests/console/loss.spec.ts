import type { ConfirmChannel } from "amqplib";
import { expect, QUORUM, test } from "./fixtures";

async function publish(amqp: ConfirmChannel, queue: string, count: number, body = "job") {
  for (let n = 0; n < count; n++)
    amqp.sendToQueue(queue, Buffer.from(body), { headers: { tenant: "ada" } });
  await amqp.waitForConfirms();
}

const depth = async (amqp: ConfirmChannel, queue: string) =>
  (await amqp.checkQueue(queue)).messageCount;

const limit = (queue: string, length: number, priority = 0) => ({
  pattern: `^${queue}$`,
  "apply-to": "queues",
  priority,
  definition: { "max-length": length },
});

test.beforeEach(({ ui }) => ui.logIn());

test("a purge counts the messages that wait for a retry, and removes no others", async ({
  ui,
  amqp,
  cluster,
}) => {
  const retry = { "x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000 };
  await amqp.assertQueue("retrying", { arguments: { ...QUORUM.arguments, ...retry } });
  await publish(amqp, "retrying", 40);
  await amqp.consume("retrying", (message) => message && amqp.nack(message), {
    consumerTag: "failing",
  });
  const queue = () => cluster.api("GET", "queues/%2F/retrying");
  await expect.poll(queue).toMatchObject({ messages_delayed: 40 });
  await amqp.cancel("failing");

  await ui.open("queues?q=retrying");
  await expect(ui.rows("queues")).toContainText("+40 delayed");
  await ui.open("queues/%2F/retrying");
  await ui.click("Purge");
  await expect(ui.dialog).toContainText("40 messages will be permanently removed");
  await ui.audit();
  await publish(amqp, "retrying", 2);
  await ui.click("Purge", ui.dialog);
  await expect(ui.dialog).toContainText(/42 messages will be.*nothing was done/);
  expect(await queue()).toMatchObject({ messages: 42 });

  await ui.dialog.getByLabel("Proceed even if more messages arrive").check();
  await publish(amqp, "retrying", 1);
  await ui.submit("Purge");
  expect(await queue()).toMatchObject({ messages: 0 });
  await amqp.deleteQueue("retrying");
});

for (const type of ["classic", "quorum"])
  test(`a stale row deletes nothing from a ${type} queue that was declared again`, async ({
    ui,
    amqp,
  }) => {
    const name = `redeclared.${type}`;
    const declare = async (body: string) => {
      await amqp.assertQueue(name, { arguments: { "x-queue-type": type } });
      await publish(amqp, name, 1, body);
    };
    await declare("first");
    await ui.open(`queues/%2F/${name}?tab=messages`);
    await ui.rows("messages").getByRole("checkbox").check();
    await amqp.deleteQueue(name);
    await declare("second");

    await ui.click("Delete selected");
    await ui.click("Delete selected", ui.dialog);
    await expect(ui.dialog.getByRole("alert")).toContainText("declared again");
    await ui.submit("Cancel");
    await ui.click("Reload list");
    await expect(ui.rows("messages")).toHaveText([/second/]);
    await expect(ui.rows("messages").getByRole("checkbox")).not.toBeChecked();
    await amqp.deleteQueue(name);
  });

test("a stale row deletes nothing after a classic queue has restarted", async ({
  ui,
  amqp,
  cluster,
}) => {
  const node = cluster.nodes[2];
  const args = { "x-queue-leader-locator": "client-local" };
  await cluster.keepOneCopy("restarted");
  await cluster.api("PUT", "queues/%2F/restarted", { durable: true, arguments: args }, node);
  const send = async (body: string) => {
    amqp.sendToQueue("restarted", Buffer.from(body), { persistent: false });
    await amqp.waitForConfirms();
  };
  await send("first");
  await ui.open("queues/%2F/restarted?tab=messages");
  await ui.rows("messages").getByRole("checkbox").check();
  await node.start();
  await cluster.waitUntilHealthy();
  await send("second");

  await ui.click("Delete selected");
  await ui.click("Delete selected", ui.dialog);
  await expect(ui.dialog.getByRole("alert")).toContainText("restarted");
  expect(await depth(amqp, "restarted")).toBe(1);
  await amqp.deleteQueue("restarted");
});

for (const kind of ["policies", "operator-policies"])
  test(`deleting one of two ${kind} shows what the other drops`, async ({ ui, amqp, cluster }) => {
    await cluster.api("PUT", `${kind}/%2F/strict`, limit(kind, 5));
    await cluster.api("PUT", `${kind}/%2F/generous`, limit(kind, 1000, 1));
    await amqp.assertQueue(kind);
    await publish(amqp, kind, 200);

    await ui.open(`policies?tab=${kind}`);
    await ui.click("Delete", ui.main.getByRole("row", { name: /generous/ }));
    await expect(ui.dialog).toContainText("About 195 messages would be dropped");
    await expect(ui.rows("queues that lose messages")).toHaveText([`${kind}/195`]);
    await ui.audit();
    await ui.submit("Delete");
    await expect.poll(() => depth(amqp, kind)).toBe(5);
    await amqp.deleteQueue(kind);
    await cluster.api("DELETE", `${kind}/%2F/strict`);
  });

test("an edited policy drops no more than was accepted", async ({ ui, amqp, cluster }) => {
  await cluster.api("PUT", "policies/%2F/edited", limit("edited", 1000));
  await amqp.assertQueue("edited");
  await publish(amqp, "edited", 10);

  await ui.open("policies");
  await ui.click("Edit", ui.main.getByRole("row", { name: /edited/ }));
  await ui.fill({ "Definition 1 value": "3" }, ui.dialog);
  await expect(ui.dialog).toContainText("About 7 messages");
  await ui.dialog.getByLabel("Accept the loss of messages").check();
  await publish(amqp, "edited", 90);
  await ui.click("Save", ui.dialog);
  await expect(ui.dialog).toContainText(/About 97 messages.*nothing was done/);
  expect(await depth(amqp, "edited")).toBe(100);
  await ui.submit("Save");
  await expect.poll(() => depth(amqp, "edited")).toBe(3);
  await amqp.deleteQueue("edited");
  await cluster.api("DELETE", "policies/%2F/edited");
});

test("an import shows what its policies drop", async ({ ui, page, amqp, cluster }) => {
  await amqp.assertQueue("capped");
  await publish(amqp, "capped", 100);
  const policies = [{ vhost: "/", name: "cap", ...limit("capped", 3) }];

  await ui.open("definitions");
  await page.getByLabel("Definitions file").setInputFiles({
    name: "definitions.json",
    mimeType: "application/json",
    buffer: Buffer.from(JSON.stringify({ policies })),
  });
  await ui.click("Preview import");
  await expect(ui.main).toContainText("About 97 messages would be dropped");
  await ui.click("Import");
  await expect(ui.dialog).toContainText("About 97 messages would be dropped");
  await publish(amqp, "capped", 1);
  await ui.click("Import", ui.dialog);
  await expect(ui.dialog).toContainText(/About 98 messages.*nothing was done/);
  expect(await depth(amqp, "capped")).toBe(101);
  await ui.submit("Import");
  await expect.poll(() => depth(amqp, "capped")).toBe(3);
  await amqp.deleteQueue("capped");
  await cluster.api("DELETE", "policies/%2F/cap");
});

test("a group's purge counts afresh, and spares later arrivals", async ({ ui, page, amqp }) => {
  await amqp.assertQueue("tenants", {
    arguments: { ...QUORUM.arguments, "x-group-by": "header:tenant" },
  });
  await publish(amqp, "tenants", 7);
  await ui.open("queues/%2F/tenants?tab=groups");
  await expect(ui.rows("groups")).toHaveText([/^ada\s*7/]);
  await expect(ui.main).toContainText("does not refresh by itself");

  await publish(amqp, "tenants", 20);
  await ui.click("Purge", ui.rows("groups"));
  await expect(ui.dialog).toContainText("27 messages will be permanently removed");
  await publish(amqp, "tenants", 5);
  await ui.submit("Purge");
  await expect(page.getByText("27 messages deleted")).toBeVisible();
  await expect(ui.rows("groups")).toHaveText([/^ada\s*5/]);
  await amqp.deleteQueue("tenants");
});

test("deleting a virtual host lists its queues, also those that are down", async ({
  ui,
  cluster,
}) => {
  await cluster.api("PUT", "vhosts/doomed", {});
  const queue = { durable: true, arguments: { "x-queue-leader-locator": "client-local" } };
  await cluster.api("PUT", "queues/doomed/up", queue);
  await cluster.keepOneCopy("down", "doomed");
  await cluster.api("PUT", "queues/doomed/down", queue, cluster.nodes[2]);
  const message = { routing_key: "up", properties: {}, payload: "job", payload_encoding: "string" };
  await cluster.api("POST", "exchanges/doomed/amq.default/publish", message);
  await cluster.nodes[2].kill();
  await ui.open("queues/doomed/up");
  await expect(ui.main.getByText("2 of 3", { exact: true })).toBeVisible();

  await ui.open("vhosts/doomed");
  await ui.click("Delete");
  await expect(ui.rows("queues that lose messages")).toHaveText([/^down.*Unknown/, /^up.*1$/]);
  await ui.submit("Cancel");
  await cluster.nodes[2].start();
  await cluster.waitUntilHealthy();
  await ui.click("Delete");
  await expect(ui.rows("queues that lose messages")).toHaveText([/^up.*1$/]);
  await ui.submit("Delete", { "Type its name to confirm": "doomed" });
  await expect(cluster.api("GET", "vhosts/doomed")).rejects.toThrow("404");
});

test("deleting a shovel counts the backlog of its exchange", async ({ ui, amqp, cluster }) => {
  await amqp.assertExchange("copied", "fanout");
  // No binding matches at the destination, so the messages wait.
  const value = {
    "src-uri": "amqp://",
    "src-exchange": "copied",
    "dest-uri": "amqp://",
    "dest-exchange": "amq.direct",
  };
  await cluster.api("PUT", "parameters/shovel/%2F/copier", { value });
  const bindings = () => cluster.api("GET", "exchanges/%2F/copied/bindings/source");
  await expect.poll(bindings).toHaveLength(1);
  for (let n = 0; n < 4; n++) amqp.publish("copied", "unbound", Buffer.from("job"));
  await amqp.waitForConfirms();

  await ui.open("shovels?vhost=%2F");
  await ui.click("Delete");
  await expect(ui.rows("queues that lose messages")).toHaveText([/^shovel\.copier.*4$/]);
  await ui.submit("Delete");
  await expect.poll(bindings).toEqual([]);
  await amqp.deleteExchange("copied");
});
