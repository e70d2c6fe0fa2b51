import { expect, HOSTILE, test } from "./fixtures";

const HOUR_MS = 3_600_000;

test("declare a delayed exchange, then list, cancel and purge its messages", async ({
  ui,
  amqp,
}) => {
  const link = (name: string) => ui.main.getByRole("link", { name, exact: true });
  const pendingCount = ui.main.locator(".stats dd").first();
  const rows = ui.rows("pending messages");

  await ui.logIn();
  await ui.open("exchanges?vhost=%2F");
  await ui.click("Declare exchange");
  await ui.dialog.getByLabel("Type").selectOption("x-delayed-message");
  await ui.dialog.getByLabel("Route as").selectOption("topic");
  await expect(ui.dialog.getByLabel("Virtual host")).toHaveValue("/");
  await ui.submit("Declare", { Name: "reminders" });
  await link("reminders").click();
  await expect(ui.main).toContainText("x-delayed-type: topic");

  // The first message is due last, so it is alone on the second page.
  await ui.click("Publish");
  await ui.submit("Publish", { "Routing key": "latest", "Delay (ms)": String(2 * HOUR_MS) });
  for (let n = 0; n < 50; n++) {
    const headers = { "x-delay": HOUR_MS, "x-delay-id": `${HOSTILE}${n}` };
    amqp.publish("reminders", HOSTILE, Buffer.from("reminder"), { messageId: HOSTILE, headers });
  }
  await amqp.waitForConfirms();
  await expect(pendingCount).toHaveText("51");

  await link("amq.delayed.reminders").click();
  await expect(ui.main).toContainText("stores the messages of the delayed exchange");
  await expect(pendingCount).toHaveText("51");
  await expect(ui.main.locator(".tabs a")).toHaveText(["Overview", "Members"]);
  await expect(ui.main.locator(".page-header button")).toHaveCount(0);
  await ui.audit();

  await link("reminders").click();
  await link("Pending messages").click();
  await expect(rows).toHaveCount(50);
  await expect(rows.first()).toContainText(HOSTILE);
  await ui.click("Next");
  await expect(rows).toHaveText([/latest/]);
  await ui.audit();
  await ui.click("Cancel message");
  await ui.submit("Cancel message");
  await expect(ui.main).toContainText("No pending messages");
  await ui.click("Previous");
  await expect(rows).toHaveCount(50);

  await ui.click("Purge");
  await expect(ui.dialog).toContainText("50 messages will be permanently removed");
  await ui.submit("Purge");
  await expect(ui.main).toContainText("No pending messages");
  await link("Overview").click();
  await expect(pendingCount).toHaveText("0");

  // A remaining delay queue would affect the tests that stop nodes.
  await ui.click("Delete");
  await expect(ui.dialog).toContainText("Its delay queue will be permanently deleted");
  await ui.submit("Delete");
});
