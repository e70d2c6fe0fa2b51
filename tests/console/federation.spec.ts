import { expect, HOSTILE, test } from "./fixtures";

test("add an upstream, see why its link fails, then correct and delete it", async ({
  ui,
  amqp,
  cluster,
}) => {
  const uri = (password: string) =>
    `amqp://guest:${password}@127.0.0.1:${cluster.nodes[2].ports.amqp}/origin`;
  await cluster.api("PUT", "vhosts/origin", {});
  await amqp.assertQueue("followed");
  await cluster.api("PUT", "policies/%2F/follow", {
    pattern: "^followed$",
    definition: { "federation-upstream-set": "all" },
  });

  await ui.logIn();
  await ui.open("upstreams?vhost=%2F");
  await ui.click("Add upstream");
  await ui.audit();
  await ui.submit("Add", { Name: HOSTILE, URI: uri("mistyped") });
  await expect(ui.rows("upstreams")).toContainText([HOSTILE]);
  await expect(ui.main).not.toContainText("mistyped");

  await ui.open("federation");
  await expect(ui.rows("links")).toContainText(["ACCESS_REFUSED"]);
  await expect(ui.main).not.toContainText("mistyped");
  await ui.audit();

  await ui.open("upstreams");
  await ui.click("Change URI");
  await ui.submit("Save", { URI: uri("guest") });
  await ui.open("federation");
  await expect(ui.rows("links")).toContainText(["Running"]);
  await ui.click("Restart");
  await ui.submit("Restart");

  await ui.open("upstreams");
  await ui.click("Delete");
  await ui.submit("Delete");
  await expect(ui.main).toContainText("No upstreams");
  await cluster.api("DELETE", "policies/%2F/follow");
  await cluster.api("DELETE", "vhosts/origin");
});
