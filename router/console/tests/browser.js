// Drives Chromium as a user would. Every test fails on a script error, a CSP violation or a request to another host.
/** @import { Browser, Locator, Page } from "playwright-core" */
import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, before } from "node:test";
import { chromium } from "playwright-core";
import { Cluster, TARGET, TOKEN } from "./cluster.js";

/** @type {Browser} */
export let browser;

/** Starts a cluster and a browser for the tests of one file. @param {Parameters<Cluster["start"]>[0]} options */
export function setUp(options) {
  const cluster = new Cluster();
  before(async () => {
    const executablePath = process.env.CHROMIUM ?? execSync("command -v chromium").toString().trim();
    const hosts = "MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
    const args = ["--disable-gpu", "--disable-quic", `--host-resolver-rules=${hosts}`];
    browser = await chromium.launch({ executablePath, args });
    await cluster.start(options);
  });
  after(() => Promise.all([browser?.close(), cluster.stop()]));
  return cluster;
}

/** Starts another site, and returns its origin. */
export async function serveEmptyPage() {
  const server = createServer((_, response) => response.end("<!doctype html><title>App</title>")).unref();
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
}

/** Opens the console. @param {import("node:test").TestContext} test @param {Cluster} cluster */
export async function visit(test, cluster, { hash = "", keyboard = false } = {}) {
  const permissions = ["clipboard-read"];
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 }, reducedMotion: "reduce", permissions });
  page.setDefaultTimeout(60_000);
  /** @type {string[]} */
  const errors = [];
  page.on("pageerror", (error) => errors.push(String(error.stack)));
  page.on("request", (request) => request.url().startsWith(`${cluster.url}/`) || errors.push(request.url()));
  page.on("console", (message) => {
    const isApiError = /^Failed to load resource/.test(message.text()) && /\/(v1|metrics)/.test(message.location().url);
    if (message.type() === "error" && !isApiError) errors.push(message.text());
  });
  if (process.env.FROM_DISK) {
    await page.route(/\/console(\/.*)?$/, (route) =>
      route.fulfill({ path: `${import.meta.dirname}/../src/${route.request().url().split("/")[4] ?? "index.html"}` }));
  }
  const user = new User(page, keyboard);
  test.after(async () => {
    await user.screenshot(test.name);
    await page.close();
    assert.deepEqual(errors, []);
  });
  await page.goto(`${cluster.url}/console${hash}`);
  return user;
}

export class User {
  /** @param {Page} page @param {boolean} keyboard Reach controls with Tab instead of the mouse. */
  constructor(page, keyboard) {
    this.page = page;
    this.keyboard = keyboard;
    /** The topmost dialog, or else the page. */
    this.top = page.locator("body, dialog[open]").last();
  }

  /** @param {Locator} target */
  async tabTo(target) {
    for (let presses = 0; !(await target.evaluate((element) => element === document.activeElement)); presses++) {
      assert.ok(presses < 150, `Tab does not reach ${target}`);
      await this.page.keyboard.press("Tab");
    }
  }

  /** @param {string} name @param {"button" | "link" | "checkbox"} role */
  async press(name, role = "button") {
    const target = this.top.getByRole(role, { name, exact: true });
    if (!this.keyboard) return target.click();
    await this.tabTo(target);
    await this.page.keyboard.press(role === "checkbox" ? "Space" : "Enter");
  }

  /** @param {string} label */
  field(label) {
    return this.top.getByLabel(label, { exact: true });
  }

  /** Fills fields by label, then presses a button. @param {Record<string, string>} values @param {string} button */
  async submit(values, button) {
    for (const [label, value] of Object.entries(values)) {
      if (this.keyboard) await this.tabTo(this.field(label));
      await this.field(label).fill(value);
    }
    await this.press(button);
  }

  async signIn(token = TOKEN) {
    await this.submit({ Token: token }, "Sign in");
    await this.sees("Sign out");
  }

  /** @param {string | RegExp} text */
  sees(text) {
    return this.top.getByText(text).first().waitFor();
  }

  /** @param {RegExp} name */
  seesRow(name) {
    return this.top.getByRole("row", { name }).first().waitFor();
  }

  dialogsClosed() {
    return this.page.locator("dialog").first().waitFor({ state: "detached" });
  }

  /** @param {string} name */
  screenshot(name) {
    return this.page.screenshot({ path: `${TARGET}/console/${name.replace(/\W+/g, "-")}.png`, fullPage: true, caret: "initial" });
  }
}
