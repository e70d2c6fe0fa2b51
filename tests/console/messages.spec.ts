import { expect, QUORUM, test } from "./fixtures";

test.beforeEach(({ ui }) => ui.logIn());

test("create, bind, test a route, publish, and browse without redelivering", async ({
  ui,
  page,
  amqp,
}) => {
  await ui.open("queues?vhost=%2F");
  await ui.click("Declare queue");
  await ui.dialog.getByLabel("Type").selectOption("quorum");
  await expect(ui.dialog.getByLabel("Virtual host")).toHaveValue("/");
  await ui.submit("Declare", { Name: "orders" });
  await ui.open("exchanges?vhost=%2F");
  await ui.click("Declare exchange");
  await ui.dialog.getByLabel("Type").selectOption("topic");
  await expect(ui.dialog.getByLabel("Virtual host")).toHaveValue("/");
  await ui.submit("Declare", { Name: "shop" });
  await page.getByRole("link", { name: "shop", exact: true }).click();
  await ui.click("Add binding");
  await ui.submit("Bind", { Destination: "orders", "Routing key": "order.*" });

  await page.getByRole("link", { name: "Test routing" }).click();
  await ui.fill({ "Routing key": "invoice.paid" });
  await ui.click("Test");
  await expect(ui.main).toContainText("Reaches no queue");
  await ui.fill({ "Routing key": "order.paid" });
  await ui.click("Test");
  await expect(ui.rows("routing steps")).toHaveText([/shop.*order\.\*.*orders/]);
  await expect(page.locator(".diagram .taken")).toContainText("orders");
  await ui.audit();

  const body = `{"id":9007199254740993,"note":"${"x".repeat(2000)}","last":true}`;
  await ui.click("Publish");
  await ui.submit("Publish", { "Routing key": "order.paid", Payload: body });
  await ui.open("queues/%2F/orders?tab=messages");
  await expect(ui.rows("messages")).toHaveCount(1);
  await page.getByRole("button", { name: /^Message \d+/ }).click();
  await ui.click("Load full body");
  await expect(page.locator("pre")).toContainText(/"id": 9007199254740993,.*"last": true/s);

  const message = await amqp.get("orders", { noAck: true });
  expect(message && message.fields).toMatchObject({ redelivered: false, messageCount: 0 });
});

test("page through, search and move messages", async ({ ui, page, amqp }) => {
  await amqp.assertQueue("events");
  await amqp.assertQueue("parked", QUORUM);
  for (let n = 0; n < 60; n++) {
    const headers = { company: n % 20 ? "other" : "acme" };
    amqp.sendToQueue("events", Buffer.from(`event ${n}.`), { headers });
  }
  await amqp.waitForConfirms();

  await ui.open("queues/%2F/events?tab=messages");
  await expect(ui.rows("messages")).toHaveCount(50);
  await ui.click("Next");
  await expect(ui.rows("messages")).toHaveCount(10);
  await ui.click("Previous");
  await expect(ui.rows("messages")).toHaveCount(50);

  const found = ui.rows("matching messages");
  await ui.fill({ "Routing key pattern": "events" });
  await ui.click("Search");
  await ui.click("Continue search");
  await expect(ui.main).toContainText("Scanned 10 more messages and found 10. Reached the end");
  await ui.fill({ "Body contains": "event 57." });
  await ui.click("Search");
  await expect(found).toHaveText([/event 57\./]);
  await page.getByLabel("State").selectOption("unacknowledged");
  await ui.click("Search");
  await expect(ui.main).toContainText("Scanned 60 messages and found 0.");
  await ui.click("Reset");
  await expect(ui.rows("messages")).toHaveCount(50);
  await ui.fill({ "Header name": "company", "Header contains": "acme" });
  await ui.click("Search");
  await page.reload();
  await expect(found).toHaveText([/event 0\./, /event 20\./, /event 40\./]);

  await page.getByLabel("Select page").check();
  await ui.click("Move selected");
  await expect(ui.dialog).toContainText("3 selected messages will leave events");
  await ui.audit();
  await ui.submit("Move", { "Destination queue": "parked" });
  await expect(page.getByLabel("Move progress")).toContainText(/Completed.*3 of 3 moved/);
  await expect(ui.main).toContainText("No matching messages");
  expect((await amqp.checkQueue("parked")).messageCount).toBe(3);
});

test("replay selected dead letters, then all", async ({ ui, page, amqp }) => {
  const depth = async (queue: string) => (await amqp.checkQueue(queue)).messageCount;
  await amqp.assertQueue("jobs.dead", QUORUM);
  await amqp.assertQueue("jobs", {
    ...QUORUM,
    deadLetterExchange: "",
    deadLetterRoutingKey: "jobs.dead",
  });
  for (let n = 0; n < 5; n++) amqp.sendToQueue("jobs", Buffer.from(`job ${n}`));
  await amqp.waitForConfirms();
  for (let n = 0; n < 5; n++) {
    const message = await amqp.get("jobs");
    if (message) amqp.reject(message, false);
  }
  await expect.poll(() => depth("jobs.dead")).toBe(5);
  amqp.sendToQueue("jobs.dead", Buffer.from("published directly"));
  await amqp.waitForConfirms();

  await ui.open("queues/%2F/jobs.dead?tab=messages");
  const second = ui.rows("messages").filter({ hasText: "job 1" }).first();
  await second.getByRole("button").click();
  await expect(ui.rows("dead-letter history")).toHaveText([/^jobsrejected/]);
  await second.getByRole("checkbox").check();
  await ui.click("Replay selected");
  await ui.submit("Replay");
  const progress = page.getByLabel("Move progress");
  await expect(progress).toContainText(/Completed.*1 of 1 moved/);
  await expect(ui.rows("messages")).toHaveCount(5);
  const replayed = await amqp.get("jobs", { noAck: true });
  expect(replayed && String(replayed.content)).toBe("job 1");

  await ui.click("Replay all");
  await ui.submit("Replay");
  await expect(progress).toContainText(/Completed.*4 of 5 moved.*1 skipped: not dead-lettered/);
  await expect(ui.rows("messages")).toHaveText([/published directly/]);
  expect(await depth("jobs")).toBe(4);
  await ui.open("moves");
  await expect(ui.rows("moves").filter({ hasText: "jobs.dead" })).toHaveCount(2);
  await ui.audit();
});

test("an import is previewed before it changes anything", async ({ ui, page, cluster }) => {
  const queues = [
    { vhost: "/", name: "imported", durable: true, auto_delete: false, arguments: {} },
  ];
  await ui.open("definitions");
  await page.getByLabel("Definitions file").setInputFiles({
    name: "definitions.json",
    mimeType: "application/json",
    buffer: Buffer.from(JSON.stringify({ queues })),
  });
  await ui.click("Preview import");
  await expect(ui.rows("changes")).toHaveText([/queue 'imported'.*Created/]);
  await ui.audit();
  await expect(cluster.api("GET", "queues/%2F/imported")).rejects.toThrow("404");
  await ui.click("Import");
  await ui.submit("Import");
  await cluster.api("GET", "queues/%2F/imported");
});
