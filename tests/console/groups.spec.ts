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
  await ui.main.getByLabel("Show", { exact: true }).selectOption("true");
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
