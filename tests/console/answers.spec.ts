import { expect, test } from "./fixtures";

test("forms refuse what would be dropped or mistaken, in sentences", async ({ ui, amqp }) => {
  await amqp.assertQueue("answers");
  await ui.logIn();
  await ui.open("queues");
  await ui.click("Declare queue");
  await ui.fill({ Name: "answers " }, ui.dialog);
  await expect(ui.dialog.locator("input:invalid")).toHaveCount(1);
  await ui.submit("Declare", { Name: "answers" });
  await expect(ui.page.getByText("It already exists with these settings")).toBeVisible();

  await ui.open("queues/%2F/answers");
  await ui.click("Publish");
  await ui.click("+ Add", ui.dialog.getByRole("group", { name: "Properties" }));
  for (const [key, error] of [
    ["message-id", "is not one of the properties"],
    ["expiration", "whole number of milliseconds"],
  ] as const) {
    await ui.fill({ "Properties 1 key": key, "Properties 1 value": "1h" }, ui.dialog);
    await ui.click("Publish", ui.dialog);
    await expect(ui.dialog).toContainText(error);
  }
  await ui.click("+ Add", ui.dialog.getByRole("group", { name: "Properties" }));
  await ui.fill({ "Properties 2 key": "expiration" }, ui.dialog);
  await ui.click("Publish", ui.dialog);
  await expect(ui.dialog).toContainText("is given twice");
});

test("an import names what it has skipped", async ({ ui }) => {
  const preview = async (content: object) => {
    const buffer = Buffer.from(`\ufeff${JSON.stringify(content)}`, "utf16le");
    const file = { name: "definitions.json", mimeType: "application/json", buffer };
    await ui.main.getByLabel("Definitions file").setInputFiles(file);
    await ui.click("Preview import");
  };
  await ui.logIn();
  await ui.open("definitions");
  await preview({ hello: 1 });
  await expect(ui.main).toContainText("these are not definitions");
  await preview({ exchanges: [{ vhost: "/", name: "history", type: "x-recent-history" }] });
  await ui.click("Import");
  await ui.click("Import", ui.dialog);
  await expect(ui.dialog).toContainText("except for 1 object");
});

test("links open one message, and any binding can be removed", async ({ ui, amqp }) => {
  const delayed = { arguments: { "x-delayed-type": "direct" } };
  await amqp.assertExchange("answers.later", "x-delayed-message", delayed);
  await amqp.assertQueue("answers.kept");
  await amqp.bindQueue("answers.kept", "answers.later", "..");
  const headers = { "x-delay": 3_600_000 };
  amqp.publish("answers.later", "..", Buffer.from("held body"), { messageId: "held", headers });
  amqp.sendToQueue("answers.kept", Buffer.from("kept body"), { messageId: "kept" });
  amqp.sendToQueue("answers.kept", Buffer.from("x"), { messageId: "stale", expiration: 1 });
  await amqp.waitForConfirms();
  await ui.logIn();
  for (const id of ["held", "kept"]) {
    await ui.open(`find?term=${id}`);
    await ui.main.getByRole("link", { name: "Show message" }).click();
    await expect(ui.main.locator("pre")).toHaveText(`${id} body`);
  }
  await ui.open("find?term=stale");
  await expect(ui.main).toContainText("Its TTL has elapsed");

  await ui.open("queues/%2F/answers.kept?tab=bindings");
  await ui.click("Unbind");
  await ui.submit("Unbind");
  await expect(ui.button("Unbind")).toHaveCount(0);
});
