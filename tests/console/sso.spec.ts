import { OAuth2Server, type MutableResponse, type MutableToken } from "oauth2-mock-server";
import { expect, test as base } from "./fixtures";

const SSO = "Use single sign-on";
const CLIENT_ID = "leveret-console";
const PERMISSIONS = "leveret.configure:*/* leveret.write:*/* leveret.read:*/*";

const test = base.extend<{ provider: OAuth2Server }>({
  // An identity provider that logs in an administrator without asking, and a node that trusts it.
  provider: async ({ ui, cluster }, use) => {
    const provider = new OAuth2Server();
    await provider.issuer.keys.generate("RS256");
    await provider.start(0, "127.0.0.1");
    ui.providerUrl = provider.issuer.url = `http://127.0.0.1:${provider.address().port}`;
    let serial = 0;
    grant(provider, () => ({
      jti: String(serial++),
      aud: "leveret",
      scope: `leveret.tag:administrator ${PERMISSIONS}`,
    }));
    const node = cluster.nodes[2];
    ui.url = node.url;
    try {
      await node.start(
        'auth.backends=["internal","oauth2"]',
        "auth.oauth2.resource_server_id=leveret",
        `auth.oauth2.issuer=${provider.issuer.url}`,
        "management.oauth.enabled=true",
        `management.oauth.client_id=${CLIENT_ID}`,
        "management.oauth.scopes=openid profile",
      );
      await use(provider);
    } finally {
      await ui.page.close();
      await node.start();
      await provider.stop();
    }
    await cluster.waitUntilHealthy();
  },
});

/** Overrides claims of all later access tokens. ID tokens have no scope. */
function grant(provider: OAuth2Server, claims: () => object) {
  provider.service.on("beforeTokenSigning", ({ payload }: MutableToken) => {
    if ("scope" in payload) Object.assign(payload, claims());
  });
}

test("single sign-on returns to the requested view, renews its token and ends on logout", async ({
  ui,
  page,
  provider,
}) => {
  const grants: { request: Record<string, string>; tokens: Record<string, unknown> }[] = [];
  provider.service.on("beforeResponse", ({ body }: MutableResponse, request) => {
    if (body) grants.push({ request: request.body, tokens: body });
  });
  const scripts: string[] = [];
  page.on("request", (request) => {
    if (request.resourceType() === "script") scripts.push(request.url());
  });
  const stored = () => page.evaluate(() => JSON.stringify({ ...sessionStorage }));
  const downloadAuthorization = async () => {
    const [request] = await Promise.all([
      page.waitForRequest(/api\/openapi\.json/),
      page.waitForEvent("download"),
      ui.click("Download OpenAPI"),
    ]);
    return request.headerValue("authorization");
  };

  await ui.open("queues?vhost=%2F");
  await expect(ui.button(SSO)).toBeVisible();
  await ui.audit();
  expect(scripts, "the OAuth library is loaded on demand").toHaveLength(1);

  await ui.click(SSO);
  await expect(page.getByRole("heading", { name: "Queues", level: 1 })).toBeVisible();
  expect(page.url()).toBe(`${ui.url}#/queues?vhost=%2F`);
  expect(grants[0].request).toMatchObject({
    client_id: CLIENT_ID,
    redirect_uri: ui.url,
    code_verifier: expect.any(String),
  });

  await ui.open("api");
  await page.reload();
  expect(await downloadAuthorization()).toBe(`Bearer ${grants[0].tokens.access_token}`);
  const shared = JSON.stringify(await page.context().storageState({ indexedDB: true }));
  expect(shared).not.toContain(grants[0].tokens.access_token);

  // Tokens last an hour. The requests of a refresh must share one renewal.
  await page.clock.setFixedTime(Date.now() + 3_550_000);
  await ui.click("Refresh now");
  expect(await downloadAuthorization()).toBe(`Bearer ${grants[1].tokens.access_token}`);
  expect(grants).toHaveLength(2);
  expect(grants[1].request.refresh_token).toBe(grants[0].tokens.refresh_token);

  expect(await stored()).toContain(grants[1].tokens.access_token);
  await ui.click("Log out");
  await expect(ui.button(SSO)).toBeVisible();
  expect(await stored()).not.toContain(grants[1].tokens.access_token);
  await page.reload();
  await expect(ui.button(SSO)).toBeVisible();
});

test("a failed single sign-on shows the reason and keeps no token", async ({
  ui,
  page,
  provider,
}) => {
  const expectFailure = async (reason: string) => {
    await expect(page.getByRole("alert")).toContainText(reason);
    expect(await page.evaluate(() => ({ ...sessionStorage }))).toEqual({});
    expect(new URL(page.url()).search).toBe("");
  };
  const failWith = async (reason: string) => {
    await ui.click(SSO);
    await expectFailure(reason);
  };

  await page.goto(`${ui.url}?code=forged&state=forged`);
  await expectFailure("not started in this tab");

  provider.service.once("beforeAuthorizeRedirect", ({ url }) => {
    url.searchParams.delete("code");
    url.searchParams.set("error", "access_denied");
    url.searchParams.set("error_description", "The account is locked");
  });
  await failWith("access_denied: The account is locked");
  await ui.audit();

  provider.service.once("beforeAuthorizeRedirect", ({ url }) => url.searchParams.set("state", "x"));
  await failWith('unexpected "state"');

  provider.service.once("beforeResponse", (response) =>
    Object.assign(response, { statusCode: 400, body: { error: "invalid_grant" } }),
  );
  await failWith("refused the login: invalid_grant");

  grant(provider, () => ({ scope: PERMISSIONS }));
  await failWith("no management tag");

  grant(provider, () => ({ aud: "another-service" }));
  await failWith("rejected your access token");

  await ui.logIn();
});
