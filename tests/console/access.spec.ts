import { expect, test } from "./fixtures";

test("a login survives a reload behind a balancer and stores no password", async ({
  ui,
  page,
  cluster,
}) => {
  const password = "correct-horse-battery";
  await cluster.api("PUT", "users/alice", { password, tags: "administrator" });
  const headers = { authorization: `Basic ${btoa(`alice:${password}`)}` };
  for (const { url } of cluster.nodes)
    await expect.poll(async () => (await fetch(`${url}api/whoami`, { headers })).ok).toBe(true);

  ui.url = cluster.balancerUrl;
  await ui.open("");
  await ui.fill({ Username: "alice", Password: "wrong" });
  await ui.click("Log in");
  await expect(page.getByRole("alert")).toBeVisible();
  await ui.audit();

  await ui.logIn("alice", password);
  await ui.open("nodes");
  await page.reload();
  await expect(ui.rows("nodes")).toHaveCount(3);

  const stored = JSON.stringify([
    await page.context().storageState({ indexedDB: true }),
    await page.evaluate(() => ({ ...sessionStorage })),
  ]);
  expect(stored).not.toContain(password);
  expect(stored).not.toContain(btoa(`alice:${password}`));
  expect(await page.evaluate(() => document.cookie)).toBe("");

  await ui.click("Log out");
  await expect(ui.button("Log in")).toBeVisible();
  await page.reload();
  await expect(ui.button("Log in")).toBeVisible();
});

test("a restricted user sees only what tags and permissions allow", async ({
  ui,
  page,
  cluster,
}) => {
  await cluster.api("PUT", "vhosts/team");
  await cluster.api("PUT", "users/bob", { password: "bob", tags: "management" });
  await cluster.api("PUT", "permissions/team/guest", { configure: ".*", write: ".*", read: ".*" });
  await cluster.api("PUT", "permissions/team/bob", {
    configure: "^$",
    write: "^$",
    read: "^open$",
  });
  for (const queue of ["team/open", "team/closed", "%2F/secret"])
    await cluster.api("PUT", `queues/${queue}`, { durable: true });

  await ui.logIn("bob");
  await expect(page.getByRole("link", { name: /^(Users|Nodes|Definitions)$/ })).toHaveCount(0);
  await ui.open("queues");
  await expect(ui.rows("queues")).toHaveText([/^closed/, /^open/]);
  await ui.open("queues/team/closed?tab=messages");
  await expect(ui.main).toContainText("Not permitted");
  await ui.open("queues/team/open?tab=messages");
  await expect(ui.main).toContainText("No messages");
  await ui.click("Delete");
  await ui.click("Delete", ui.dialog);
  await expect(ui.dialog.getByRole("alert")).toContainText(/refused/i);
  await ui.open("queues/%2F/secret");
  await expect(ui.main).toContainText(/Not found|Not permitted/);
  await ui.open("users");
  await expect(ui.main).toContainText("Access denied");
});
