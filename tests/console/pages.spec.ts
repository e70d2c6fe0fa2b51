import { expect, HOSTILE, QUORUM, test } from "./fixtures";

test("every page shows hostile text literally and is accessible", async ({
  ui,
  page,
  cluster,
  amqp,
}) => {
  const name = encodeURIComponent(HOSTILE);
  await cluster.api("PUT", `vhosts/${name}`, { description: HOSTILE });
  await cluster.api("PUT", `users/${name}`, { password: "unused", tags: "" });
  await cluster.api("PUT", `policies/%2F/${name}`, {
    pattern: "<img",
    definition: { "max-length": 99 },
  });
  await cluster.api("PUT", "journals/pair", { node: "a", backup: "b" });
  await amqp.assertExchange(HOSTILE, "topic");
  await amqp.assertQueue(HOSTILE, QUORUM);
  // Its target exceeds the size of the cluster, so the reconciler always lists it.
  await amqp.assertQueue("undersized", {
    arguments: { ...QUORUM.arguments, "x-quorum-target-group-size": 5 },
  });
  await amqp.bindQueue(HOSTILE, HOSTILE, HOSTILE, { [HOSTILE]: HOSTILE });
  // This key is unroutable, and nearly matches the binding.
  amqp.publish(HOSTILE, `${HOSTILE}x`, Buffer.from(HOSTILE), { messageId: HOSTILE });
  amqp.publish(HOSTILE, HOSTILE, Buffer.from(HOSTILE), {
    messageId: HOSTILE,
    headers: {
      [HOSTILE]: HOSTILE,
      "x-death": [{ queue: HOSTILE, reason: HOSTILE, time: HOSTILE }],
    },
  });
  await new Promise((delivered) => amqp.consume(HOSTILE, delivered, { consumerTag: HOSTILE }));
  const [{ channel_details: client }] = await cluster.api("GET", "consumers");
  const queue = `queues/%2F/${name}`;
  const exchange = `exchanges/%2F/${name}`;

  await ui.logIn();
  const visit = async (view: string, text: string) => {
    await ui.open(view);
    await expect(ui.main, view).toContainText(text);
    await ui.audit();
  };
  const hostileViews = [
    ...[
      "queues",
      "exchanges",
      "bindings",
      "connections",
      "consumers",
      "discards",
      "vhosts",
      "users",
      "policies",
    ],
    ...[queue, exchange, `vhosts/${name}`, `users/${name}`],
    `connections/${encodeURIComponent(client.connection_name)}`,
    `channels/${encodeURIComponent(client.name)}`,
  ];
  for (const view of hostileViews) await visit(view, HOSTILE);
  for (const [view, text] of [
    [`${queue}?tab=unacknowledged`, "Held for"],
    [`${queue}?tab=members`, "Target size"],
    [`${queue}?tab=get`, "Afterwards"],
    [`${queue}?tab=live`, "Not watching"],
    [`${exchange}?tab=test&routing_key=${name}x`, `instead of '${HOSTILE}'`],
    ["channels", "Prefetch"],
    ["nodes", "Quorum queue replicas"],
    ["nodes/leveret%40a", "Data directory"],
    ["nodes/leveret%40a?tab=links", "Receiving"],
    ["nodes/leveret%40a?tab=memory", "Category"],
    ["journals", "Healthy"],
    ["find", "Look in"],
    [`find?field=message_id&term=${name}`, "and found 2."],
    ["limits", "Limits"],
    ["warnings", "latest warnings"],
    ["shovels", "No shovels"],
    ["api?q=moves", "/moves/{vhost}"],
  ])
    await visit(view, text);

  await ui.open("reconciliation");
  await ui.click("Plan");
  await expect(ui.main).toContainText("5 members");
  await ui.audit();
  await cluster.api("DELETE", "queues/%2F/undersized");

  await ui.open(`${queue}?tab=unacknowledged`);
  await expect(ui.rows("unacknowledged messages")).toContainText([HOSTILE]);
  for (const theme of ["light", "dark"]) {
    await page.getByLabel("Theme").selectOption(theme);
    await visit("", "Queued messages");
    await ui.open(`${queue}?tab=messages`);
    await page.getByRole("button", { name: /^Message \d+/ }).click();
    await expect(page.locator("pre")).toHaveText(HOSTILE);
    await expect(page.locator(".pairs").last()).toContainText(`${HOSTILE}: ${HOSTILE}`);
    await ui.audit();
  }
  await ui.click("Delete");
  await ui.audit();
  await ui.submit("Delete");
});
