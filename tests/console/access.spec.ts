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

test("dialogs widen no permission and keep the last administrator", async ({ ui, cluster }) => {
  const narrow = { configure: "^a$", write: "^a$", read: "^a$" };
  await cluster.api("PUT", "users/carol", { password: "carol", tags: "" });
  await cluster.api("PUT", "permissions/%2F/carol", narrow);
  for (const { name, tags } of await cluster.api("GET", "users"))
    if (name !== "guest" && tags.includes("administrator"))
      await cluster.api("DELETE", `users/${encodeURIComponent(name)}`);
  await ui.logIn();
  await ui.open("users/carol");
  await ui.click("Set permissions");
  await expect(ui.dialog.getByLabel("Read")).toHaveValue("");
  await ui.dialog.getByLabel("Virtual host").selectOption("/");
  await ui.click("Save", ui.dialog);
  await expect(ui.dialog).toContainText("already has such an entry");

  await ui.open("users/guest");
  await ui.click("Edit user");
  await ui.dialog.getByLabel(/^administrator/).uncheck();
  await ui.click("Save", ui.dialog);
  await expect(ui.dialog).toContainText("only administrator");
  await ui.click("Cancel", ui.dialog);
  await ui.click("Delete");
  await ui.click("Delete", ui.dialog);
  await expect(ui.dialog).toContainText("only administrator");
});

test("a logout reaches other tabs, and outlasts an unreachable broker", async ({ ui, page }) => {
  await page.setViewportSize({ width: 1280, height: 800 });
  await ui.logIn();
  await ui.open("queues?vhost=%2F");
  const other = await page.context().newPage();
  await other.goto(ui.url);
  await expect(ui.button("Log out", other)).toBeVisible();
  await expect(ui.button("Log out")).toBeInViewport();
  await page.context().route("**/api/login", (route) => route.abort());
  await ui.click("Log out");
  await expect(ui.main).toContainText("has not confirmed it");
  expect(page.url()).not.toContain("vhost");
  await expect(ui.button("Log in", other)).toBeVisible();
  await page.context().unroute("**/api/login");
  await page.reload();
  await expect.poll(() => page.context().cookies()).toEqual([]);
  await expect(ui.button("Log in")).toBeVisible();
});
