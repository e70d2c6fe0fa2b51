import { AxeBuilder } from "@axe-core/playwright";
import { test as base, expect, type Locator, type Page } from "@playwright/test";
import { connect, type ConfirmChannel } from "amqplib";
import { writeFile } from "node:fs/promises";
import { Cluster } from "./cluster";

export { expect };

/** Text that runs a script if it is treated as HTML, and breaks a URL if it is not encoded. */
export const HOSTILE = `"'><img src=x onerror=alert(1)><script>alert(2)</script>/%2F?#`;
export const QUORUM = { arguments: { "x-queue-type": "quorum" } };

/** The console in a browser tab. */
export class Console {
  /** The URL of an identity provider, to which the console may send requests. */
  providerUrl?: string;

  constructor(
    readonly page: Page,
    public url: string,
  ) {}

  get main() {
    return this.page.getByRole("main");
  }

  get dialog() {
    return this.page.getByRole("dialog");
  }

  async logIn(username = "guest", password = username) {
    await this.page.goto(this.url);
    await this.fill({ Username: username, Password: password });
    await this.click("Log in");
    await expect(this.page.getByRole("heading", { name: "Overview" })).toBeVisible();
  }

  async open(view: string) {
    await this.page.goto(`${this.url}#/${view}`);
  }

  button(name: string, within: Page | Locator = this.page) {
    return within.getByRole("button", { name, exact: true });
  }

  async click(name: string, within?: Locator) {
    await this.button(name, within).click();
  }

  async fill(fields: Record<string, string>, within: Locator = this.main) {
    for (const [label, value] of Object.entries(fields))
      await within.getByLabel(label, { exact: true }).fill(value);
  }

  /** Completes the open dialog. */
  async submit(button: string, fields: Record<string, string> = {}) {
    await this.fill(fields, this.dialog);
    await this.click(button, this.dialog);
    await expect(this.dialog).toBeHidden();
  }

  rows(table: string) {
    return this.page
      .getByRole("group", { name: table, exact: true })
      .locator("> table > tbody > tr");
  }

  /** Waits until the view has loaded, then checks it for errors, injected markup and accessibility. */
  async audit() {
    await expect(this.page.locator("h1")).toBeVisible();
    await expect(this.page.locator(".loading")).toHaveCount(0);
    const view = this.page.url();
    const failures = this.page.getByText(/^(Failed to load\.|Not found|Page not found)$/);
    expect.soft(await failures.count(), view).toBe(0);
    expect.soft(await this.page.locator("img, script:not([src])").count(), view).toBe(0);
    const { violations } = await new AxeBuilder({ page: this.page })
      .options({ resultTypes: ["violations"], preload: false })
      .setLegacyMode()
      .analyze();
    const serious = violations
      .filter(({ impact }) => impact === "serious" || impact === "critical")
      .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}`));
    expect.soft(serious, view).toEqual([]);
  }
}

export const test = base.extend<{ ui: Console; amqp: ConfirmChannel }, { cluster: Cluster }>({
  cluster: [
    async ({}, use) => {
      const cluster = new Cluster();
      try {
        await cluster.start();
        await use(cluster);
      } finally {
        await cluster.stop();
      }
    },
    { scope: "worker", timeout: 180_000 },
  ],

  amqp: async ({ cluster }, use) => {
    const connection = await connect(`amqp://127.0.0.1:${cluster.nodes[1].ports.amqp}`, {
      clientProperties: { connection_name: HOSTILE, product: HOSTILE, [HOSTILE]: HOSTILE },
    });
    await use(await connection.createConfirmChannel());
    await connection.close();
  },

  // Fails the test on a policy violation, a script error, a native dialog or an external request.
  ui: async ({ page, cluster }, use, info) => {
    const ui = new Console(page, cluster.nodes[0].url);
    const faults: string[] = [];
    await page.addInitScript(() =>
      addEventListener("securitypolicyviolation", (event) =>
        console.error(`${event.violatedDirective} blocked ${event.blockedURI}`),
      ),
    );
    page.on("console", (message) => {
      const isHttpStatus = message.text().startsWith("Failed to load resource");
      if (message.type() === "error" && !isHttpStatus) faults.push(message.text());
    });
    page.on("pageerror", (error) => faults.push(String(error.stack)));
    page.on("dialog", (dialog) => {
      faults.push(`dialog: ${dialog.message()}`);
      void dialog.dismiss();
    });
    page.on("request", (request) => {
      const isAllowed = [ui.url, ui.providerUrl].some(
        (url) => url && request.url().startsWith(url),
      );
      if (!isAllowed) faults.push(`external request: ${request.url()}`);
    });
    await use(ui);
    if (info.status !== "passed")
      for (const { name, log } of cluster.nodes)
        await writeFile(info.outputPath(`${name}.log`), log);
    expect(faults).toEqual([]);
  },
});
