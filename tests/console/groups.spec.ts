import { expect, HOSTILE, QUORUM, test } from "./fixtures";

test("find a blocked group, purge it, and delete a single message", async ({ ui, page, amqp }) => {
  await amqp.assertQueue("grouped", {
    arguments: { ...QUORUM.arguments, "x-group-by": "header:tenant" },
  });
  for (const tenant of [HOSTILE, HOSTILE, HOSTILE, "quiet", "k".repeat(300)])
    amqp.sendToQueue("grouped", Buffer.from("job"), { headers: { tenant } });
  await amqp.waitForConfirms();
  await amqp.get("grouped");

  await ui.logIn();
  await ui.open("queues/%2F/grouped?tab=groups");
  await expect(ui.rows("groups")).toHaveCount(3);
  await expect(ui.rows("groups").filter({ hasText: "kkk" })).toContainText("truncated");
  await ui.audit();
  await ui.fill({ "Exact key": "quiet" });
  await ui.click("Search");
  await expect(ui.rows("matching groups")).toHaveText([/quiet/]);
  await ui.main.getByLabel("Show", { exact: true }).selectOption("blocked");
  await expect(ui.rows("blocked groups")).toHaveText([/onerror.*basic\.get/]);
  await ui.click("Purge", ui.rows("blocked groups"));
  await ui.submit("Purge");
  await expect(page.getByText("2 messages deleted")).toBeVisible();
  await expect(ui.main).toContainText("No blocked groups");

  await ui.open("queues/%2F/grouped?tab=messages");
  await expect(ui.rows("messages")).toHaveCount(3);
  await ui.rows("messages").last().getByRole("checkbox").check();
  await ui.click("Delete selected");
  await ui.submit("Delete selected");
  await expect(ui.rows("messages")).toHaveCount(2);
});

test("retry and skip the messages of parked groups", async ({ ui, page, amqp }) => {
  await amqp.assertQueue("parking", {
    arguments: { ...QUORUM.arguments, "x-group-by": "header:tenant", "x-delivery-limit": 0 },
  });
  for (const tenant of ["ada", "bob", "eve", "bob"])
    amqp.sendToQueue("parking", Buffer.from("job"), { headers: { tenant } });
  await amqp.waitForConfirms();
  for (let job; (job = await amqp.get("parking"));) amqp.reject(job, true);

  await ui.logIn();
  await ui.open("queues/%2F/parking?tab=groups&show=parked");
  const rows = ui.rows("parked groups");
  await expect(rows).toHaveCount(3);
  await expect(ui.main).toContainText("3 groups parked");
  await ui.audit();
  await ui.click("Retry", rows.filter({ hasText: "ada" }));
  await ui.submit("Retry");
  await expect(rows).toHaveCount(2);
  await ui.click("Skip", rows.filter({ hasText: "bob" }));
  await ui.submit("Skip");
  await expect(page.getByText("1 parked message skipped")).toBeVisible();
  await ui.click("Retry all");
  await ui.submit("Retry all");
  await expect(ui.main).toContainText("No parked groups");
  expect((await amqp.checkQueue("parking")).messageCount).toBe(3);
});

test("change a queue, pause and retry a group, and find a settled job", async ({
  ui,
  page,
  amqp,
}) => {
  await amqp.assertQueue("hooks", {
    arguments: { ...QUORUM.arguments, "x-group-by": "header:tenant", "x-max-unacked": 5 },
  });
  await ui.logIn();
  await ui.open("queues/%2F/hooks?tab=settings");
  await ui.click("Change settings");
  await ui.click("max-unacked", ui.dialog);
  await ui.click("history-length", ui.dialog);
  await ui.submit("Change", { "Overrides 1 value": "none", "Overrides 2 value": "100" });
  await expect(ui.rows("settings").filter({ hasText: "max-unacked" })).toHaveText(
    /none.*override.*argument: 5/,
  );
  await ui.audit();

  amqp.sendToQueue("hooks", Buffer.from("job"), {
    messageId: "hook-1",
    headers: { tenant: HOSTILE },
  });
  await amqp.waitForConfirms();
  const job = await amqp.get("hooks");
  const headers = { "x-delivery-tag": job && job.fields.deliveryTag, "x-delay": 3_600_000 };
  amqp.publish("amq.jobs", "retry", Buffer.from(HOSTILE), { headers });
  await amqp.waitForConfirms();
  await amqp.checkQueue("hooks");
  await ui.open("queues/%2F/hooks?tab=groups");
  await ui.click("Pause", ui.rows("groups"));
  await ui.submit("Pause");
  await ui.click("Retry now", ui.rows("groups"));
  await ui.submit("Retry now");
  await expect(page.getByText("Ended the wait of 1 message")).toBeVisible();
  expect(await amqp.get("hooks")).toBe(false);
  await ui.audit();
  await ui.click("Resume", ui.rows("groups"));
  await ui.submit("Resume");
  const retried = await amqp.get("hooks");
  if (retried) amqp.ack(retried);
  await amqp.checkQueue("hooks");

  await ui.open("find?term=hook-1");
  await expect(page.getByRole("article", { name: "Settled message" })).toContainText(
    /Acknowledged in queue hooks.*Last error.*onerror.*guest/,
  );
  await ui.audit();
});
