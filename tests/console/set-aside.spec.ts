import { expect, test } from "./fixtures";

test("find a message that was set aside, and replay it", async ({ ui, amqp }) => {
  amqp.sendToQueue("declared-late", Buffer.from("early"));
  amqp.sendToQueue("never-declared", Buffer.from("lost"));
  await amqp.waitForConfirms();
  await amqp.assertQueue("declared-late");

  await ui.logIn();
  await expect(ui.main).toContainText("1 for 'declared-late' (no_queue)");
  await ui.open("queues/%2F/amq.set-aside?tab=messages");
  const row = ui.rows("messages").filter({ hasText: "declared-late" });
  await expect(row).toContainText("no_queue");
  await expect(ui.main.getByRole("button", { name: /^(Pause|Delete|Publish)/ })).toHaveCount(0);
  await ui.audit();
  await ui.click("Replay all");
  await ui.submit("Replay");
  await expect(row).toHaveCount(0);
  expect((await amqp.checkQueue("declared-late")).messageCount).toBe(1);

  await ui.click("Purge");
  await ui.submit("Purge");
  await expect(ui.rows("messages").filter({ hasText: "never-declared" })).toHaveCount(0);
});
