import { expect, test } from "./fixtures";

test("declare a deduplicating queue and see its keys and duplicates", async ({ ui, amqp }) => {
  const fact = (name: string) => ui.main.locator(`dt:text-is("${name}") + dd`);

  await ui.logIn();
  await ui.open("queues?vhost=%2F");
  await ui.click("Declare queue");
  await ui.dialog.getByLabel("Type").selectOption("quorum");
  await expect(ui.dialog.getByLabel("Virtual host")).toHaveValue("/");
  await ui.click("x-message-deduplication", ui.dialog);
  await ui.submit("Declare", { Name: "unique-jobs", "Arguments 1 value": "true" });
  await ui.main.getByRole("link", { name: "unique-jobs", exact: true }).click();
  await expect(fact("Deduplication keys")).toHaveText("0");

  await amqp.checkQueue("unique-jobs");
  for (const key of ["a", "b", "a"]) {
    const headers = { "x-deduplication-header": key };
    amqp.sendToQueue("unique-jobs", Buffer.from("job"), { headers });
  }
  await amqp.waitForConfirms();
  await expect(fact("Deduplication keys")).toHaveText("2");
  await expect(fact("Duplicates dropped")).toHaveText("1");

  // A remaining quorum queue would affect the tests that stop nodes.
  await amqp.deleteQueue("unique-jobs");
});
