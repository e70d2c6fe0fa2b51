import { expect, HOSTILE, test } from "./fixtures";

test("add a shovel, see why it is blocked, then restart and delete it", async ({
  ui,
  amqp,
  cluster,
}) => {
  const rows = ui.rows("shovels");
  const select = (label: string, option: string) =>
    ui.dialog.getByLabel(label, { exact: true }).selectOption({ label: option });
  await amqp.assertQueue("outbox");
  await amqp.assertQueue("inbox");
  amqp.sendToQueue("outbox", Buffer.from("order"));
  await amqp.waitForConfirms();

  await ui.logIn();
  await ui.open("shovels?vhost=%2F");
  await ui.click("Add shovel");
  await expect(ui.dialog.getByLabel("Virtual host", { exact: true })).toHaveValue("/");
  await select("Destination", "URI");
  await select("Destination type", "Exchange");
  await select("Delete after", "A number of messages");
  await ui.audit();
  const address = `127.0.0.1:${cluster.nodes[2].ports.amqp}`;
  await ui.submit("Add", {
    Name: HOSTILE,
    "Source queue": "outbox",
    "Destination URI": `amqp://guest:guest@${address}`,
    "Destination exchange": "amq.direct",
    "Routing key": "shovelled",
    Messages: "5",
  });

  // No binding matches yet, so the destination returns the message.
  await expect(rows).toContainText(["Blocked"]);
  for (const text of [HOSTILE, "outbox", "amq.direct", address, "leveret@"])
    await expect(rows).toContainText(text);
  await expect(rows).not.toContainText("guest:guest");
  await ui.audit();

  await amqp.bindQueue("inbox", "amq.direct", "shovelled");
  await expect(rows).toContainText("Running");
  await expect(rows.locator(".number")).toHaveText([/^1\s*4 remain$/, "0"]);

  const definition = () =>
    cluster.api("GET", `parameters/shovel/%2F/${encodeURIComponent(HOSTILE)}`);
  const before = (await definition()).value;
  await ui.click("Edit");
  await ui.submit("Save", { Prefetch: "7" });
  expect((await definition()).value).toEqual({ ...before, "src-prefetch-count": 7 });

  await ui.click("Restart");
  await ui.submit("Restart");
  await expect(rows.locator(".number").first()).toHaveText(/^0/);

  await ui.click("Delete");
  await expect(ui.dialog).toContainText("Unconfirmed messages return to the source queue");
  await ui.submit("Delete");
  await expect(ui.main).toContainText("No shovels");

  // Remaining classic queues would affect the tests that stop nodes.
  for (const queue of ["outbox", "inbox"]) await amqp.deleteQueue(queue);
});
