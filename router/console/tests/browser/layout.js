// Every page at three widths in light and dark: no sideways scrolling, and no violation that axe-core can find.
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import axe from "axe-core";
import { setUp, visit } from "../browser.js";
import { AUTH } from "../cluster.js";

const cluster = setUp({ nodes: 3, shards: 8, env: AUTH });
const USERS = `${import.meta.dirname}/../../../../jepsen-tests/data/jsonplaceholder/users.ndjson`;

/** @param {import("../browser.js").User} user @param {string} name */
async function inspect(user, name) {
  for (const colorScheme of /** @type {const} */ (["light", "dark"])) {
    await user.page.emulateMedia({ colorScheme });
    for (const width of [360, 800, 1600]) {
      await user.page.setViewportSize({ width, height: 900 });
      await user.screenshot(`${name} ${width} ${colorScheme}`);
      const overflowing = await user.page.locator("html, nav a, .card, dialog").evaluateAll((all) =>
        all.filter((element) => element.scrollWidth > element.clientWidth).map((element) => element.textContent));
      assert.deepEqual(overflowing, [], `${name} at ${width} px`);
    }
    /** @type {axe.Result[]} */
    const violations = await user.page.evaluate("axe.run({ preload: false }).then((result) => result.violations)");
    assert.deepEqual(violations.flatMap(({ nodes }) => nodes.map((node) => `${node.html}: ${node.failureSummary}`)), []);
  }
}

test("pages fit and are accessible", async (t) => {
  assert.deepEqual(await once(cluster.run("import", "users", USERS, `--router=${cluster.url}`), "exit"), [0, null]);
  await cluster.call("POST", "/admin/v1/tokens", { name: "shop", rights: ["read", "write"], collections: ["users"], ttl: "90d" });
  await cluster.call("PUT", "/admin/v1/subscriptions/mailer", { collection: "users" });
  const user = await visit(t, cluster);
  await user.page.evaluate(axe.source);
  await user.field("Token").waitFor();
  await inspect(user, "login");
  await user.signIn();

  const load = cluster.run("bench", `--router=${cluster.url}`, "--rate=150", "--seconds=120", "--connections=4", "--keys=4");
  await user.seesRow(/bench\//);
  await user.page.locator(".reads").getByText(/^[1-9].*\/s$/).waitFor();
  await user.page.locator(".p99").getByText(/\d m?s$/).waitFor();
  await inspect(user, "overview");
  load.kill();

  for (const link of ["Documents", "users"]) await user.press(link, "link");
  await user.sees("10 documents");
  await user.seesRow(/Leanne/);
  await inspect(user, "documents");
  await user.press("1");
  await user.sees("never expires");
  await inspect(user, "editor");
  await user.press("Close");
  await user.press("Requests", "link");
  await user.press("Send");
  await user.sees("200 OK");
  await inspect(user, "requests");
  for (const [page, text] of [["Health", "leads the meta group"], ["Subscriptions", "mailer"], ["Operations", "Recent operations"], ["Tokens", "shop"]]) {
    await user.press(page, "link");
    await user.sees(text);
    await inspect(user, page.toLowerCase());
  }
});

test("large text breaks no word of the navigation", async (t) => {
  const user = await visit(t, cluster);
  await user.signIn();
  await user.page.locator("nav a").evaluateAll((links) => links.forEach((link) => (link.style.fontSize = "28px")));
  for (const width of [360, 800, 1600]) {
    await user.page.setViewportSize({ width, height: 900 });
    const broken = await user.page.locator("nav a").evaluateAll((links) => links.filter((link) => {
      const range = new Range();
      range.selectNode(link.childNodes[1]);
      return range.getClientRects().length > 1 || link.scrollWidth > link.clientWidth;
    }).map((link) => link.textContent));
    assert.deepEqual(broken, [], `at ${width} px`);
  }
});

test("a node's name lists its shards", async (t) => {
  const user = await visit(t, cluster, { keyboard: true });
  await user.signIn();
  await user.press("Node 2");
  await user.seesRow(/Shard \d+ (Leader|Follower)/);
  assert.equal(await user.top.getByRole("button", { name: /^Shard/ }).count(), 8);
});

test("the theme switch survives a reload", async (t) => {
  const user = await visit(t, cluster);
  const background = () => user.page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await user.press("Switch between light and dark");
  await user.page.reload();
  assert.notEqual(await background(), light);
});
