// A router without tokens refuses other sites' pages. In this browser, names that end in .test lead to 127.0.0.1.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { browser, serveEmptyPage, setUp } from "../browser.js";

const [allowed, foreign] = [await serveEmptyPage(), await serveEmptyPage()];
const cluster = setUp({ shards: 1, env: { BOROUGH_CORS__ORIGINS: allowed, BOROUGH_ALLOWED_HOSTS: "listed.test" } });
const ERASE = "/v1/partitions/1:deleteAll";

/** @param {string} url @param {string} name */
const named = (url, name) => url.replace("127.0.0.1", name);

/**
 * The status of a request that the page at `from` sends.
 * @param {string} from @param {string} url @param {Omit<RequestInit, "body"> & { body?: string }} init
 */
async function send(from, url, init = {}) {
  const page = await browser.newPage();
  await page.goto(from);
  const status = await page.evaluate(async ({ url, init }) => (await fetch(url, init)).status, { url, init });
  await page.close();
  return status;
}

test("a page of another origin deletes nothing", async () => {
  await cluster.call("PUT", "/v1/users/1", { name: "Ada" });
  // Browsers send the Sec-Fetch headers to 127.0.0.1, but not to a name without HTTPS.
  for (const router of [cluster.url, named(cluster.url, "listed.test")]) {
    for (const from of [foreign, named(foreign, "other.test")]) {
      await send(from, router + ERASE, { method: "POST", mode: "no-cors" });
      const page = await browser.newPage();
      await page.goto(from);
      await page.setContent(`<form method="post" action="${router}${ERASE}"><button>Send</button></form>`);
      const [response] = await Promise.all([page.waitForResponse(router + ERASE), page.getByRole("button").click()]);
      assert.equal(response.status(), 403);
      await page.close();
    }
  }
  await cluster.call("GET", "/v1/users/1");
});

test("a page whose name leads to the router reads nothing", async () => {
  const rebound = named(cluster.url, "other.test");
  assert.equal(await send(`${rebound}/livez`, "/v1/users"), 403);
  assert.equal(await send(`${rebound}/livez`, ERASE, { method: "POST" }), 403);
  const { admin } = JSON.parse(readFileSync(`${cluster.processes.nodes[0].dataDir}/runtime.json`, "utf8"));
  assert.equal(await send(`http://${named(admin, "other.test")}/livez`, "/debug/replicas"), 403);
  assert.equal(await send(`http://${admin}/livez`, "/debug/replicas"), 200);
});

test("the router's own pages and listed origins can write", async () => {
  const put = { method: "PUT", headers: { "content-type": "application/json" }, body: "{}" };
  await cluster.call("PUT", "/v1/users/2", {});
  for (const router of [cluster.url, named(cluster.url, "listed.test")]) {
    for (const from of [`${router}/console`, allowed]) {
      assert.equal(await send(from, `${router}/v1/users/2`, put), 200, from);
    }
  }
});
