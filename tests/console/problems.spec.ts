import { connect } from "amqplib";
import { expect, QUORUM, test } from "./fixtures";

test("a killed node is reported until it returns", async ({ ui, page, cluster, amqp }) => {
  const node = cluster.nodes[2];
  await amqp.assertQueue("replicated", QUORUM);
  await ui.logIn();
  await ui.open("nodes/leveret%40a?tab=stop");
  await expect(async () => {
    await ui.click("Check again");
    await expect(ui.main).toContainText("Safe to stop.", { timeout: 5000 });
  }).toPass();

  await node.kill();
  await ui.click("Drain");
  await expect(ui.dialog).toContainText("Not safe to stop.");
  await ui.audit();
  await ui.click("Cancel");
  await page.getByRole("link", { name: /^\d+ problems?$/ }).click();
  const problem = page
    .getByRole("article")
    .filter({ hasText: "No connection to node 'leveret@c'" });
  await expect(problem).toContainText(/Critical.*Cause.*Remedy.*leveretctl cluster_status/);
  await expect(problem).toContainText("A member is down in");
  // The effects are not listed separately. Earlier tests may have left backlogs.
  await expect(page.getByRole("article").filter({ hasNotText: "Growing backlog" })).toHaveCount(1);
  await ui.audit();
  await problem.getByRole("link", { name: "Read the manual" }).click();
  await expect(page.getByRole("heading", { level: 1 })).toContainText("Monitoring");
  await page.getByRole("link", { name: "Manual", exact: true }).click();
  await page.getByRole("link", { name: "How a message travels" }).click();
  // An image that is missing or that the Content-Security-Policy blocks has no natural width.
  await expect(page.getByRole("img", { name: /exchange/ })).toHaveJSProperty("naturalWidth", 760);
  await ui.open("queues?q=replicated");
  await expect(ui.rows("queues")).toContainText("Degraded");
  await ui.open("warnings?q=lost+connection");
  await expect(ui.rows("warnings").first()).toContainText("node=c");
  await ui.open("");
  await ui.click("Copy", problem);
  await page.context().grantPermissions(["clipboard-read"]);
  expect(await page.evaluate(() => navigator.clipboard.readText())).toBe(
    "leveretctl cluster_status",
  );
  await problem.getByRole("link", { name: "leveret@c" }).click();
  await expect(ui.main).toContainText("This node is stopped");

  await ui.open("");
  await node.start();
  await expect(ui.rows("nodes")).toHaveText([/Running/, /Running/, /Running/]);
  await expect(page.getByRole("article").filter({ hasText: "leveret@c" })).toHaveCount(0);
});

test("an alarm is reported, and moves wait until it clears", async ({
  ui,
  page,
  cluster,
  amqp,
}) => {
  const node = cluster.nodes[2];
  await amqp.assertQueue("waiting");
  await cluster.keepOneCopy("target");
  // An alarm holds only the queues of its node, and a queue is placed where it is declared.
  const connection = await connect(`amqp://127.0.0.1:${node.ports.amqp}`);
  await (await connection.createChannel()).assertQueue("target");
  await connection.close();
  amqp.sendToQueue("waiting", Buffer.from("message"));
  await amqp.waitForConfirms();
  await node.start("disk.free_limit=1000000GiB");
  await ui.logIn();
  const alarm = page.getByRole("article").filter({ hasText: "Disk alarm on node 'leveret@c'" });
  await expect(alarm).toBeVisible();

  const progress = page.getByLabel("Move progress");
  const move = async () => {
    await ui.click("Move all");
    await ui.submit("Move", { "Destination queue": "target" });
    await expect(progress).toContainText(/Waiting.*low on disk/);
  };
  await ui.open("queues/%2F/waiting?tab=messages");
  await move();
  await ui.click("Cancel move");
  await expect(progress).toContainText("Cancelled");

  // The node with the alarm runs the next move, which its restart interrupts.

  await page.goto("about:blank");
  ui.url = node.url;
  await ui.open("queues/%2F/waiting?tab=messages");
  await move();
  await node.start();
  await expect(progress).toContainText("Interrupted");
  await ui.click("Start again");
  await ui.submit("Start again");
  await expect(progress).toContainText(/Completed.*1 of 1 moved/);
  await ui.open("");
  await expect(ui.rows("nodes")).toHaveText([/Running/, /Running/, /Running/]);
  await expect(alarm).toBeHidden();
});

test("the overview leads to a poison message and to a slow consumer", async ({
  ui,
  page,
  amqp,
}) => {
  test.slow();
  for (const queue of ["poisoned", "slow"])
    await amqp.assertQueue(queue, { exclusive: false, autoDelete: true });
  await amqp.prefetch(1);
  amqp.sendToQueue("poisoned", Buffer.from("not JSON"));
  let failures = 0;
  await amqp.consume("poisoned", (message) => ++failures <= 30 && amqp.nack(message!));
  await amqp.consume("slow", () => {}, { consumerTag: "renderer" });
  const publisher = setInterval(() => amqp.sendToQueue("slow", Buffer.from("invoice")), 100);
  try {
    await ui.logIn();
    await page.getByRole("link", { name: "poisoned" }).click();
    await expect(page.getByRole("article")).toContainText("message 1 was requeued 30 times");
    await expect(ui.rows("messages")).toContainText("not JSON");

    await ui.open("");
    const problem = page.getByRole("article").filter({ hasText: "Consumers are too slow" });
    await expect(problem).toContainText(/published .*, consumed .*'renderer' holds 1/, {
      timeout: 100_000,
    });
    await problem.getByRole("link", { name: "slow" }).click();
    await expect(ui.rows("consumers")).toContainText("renderer");
    await ui.audit();
  } finally {
    clearInterval(publisher);
  }
});
