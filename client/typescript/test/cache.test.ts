/** The cache's clocks, limits and tokens. The shared scenarios cover what every client's cache does. */

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { Borough, type ClientOptions, type Fetch } from "borough-client";

const WALL = Date.UTC(2030, 0, 1);

/** A client whose clocks stand still, and whose router has every document. */
function setUp(t: TestContext, options: ClientOptions = {}) {
  const state = { steady: 0, wall: WALL, delayMs: 0, headers: {}, asked: [] as Record<string, string>[] };
  t.mock.method(performance, "now", () => state.steady);
  t.mock.method(Date, "now", () => state.wall);
  const fetch: Fetch = (url, init) => {
    state.asked.push(init.headers);
    state.steady += state.delayMs;
    const text = "x".repeat(url.endsWith("large") ? 4000 : 1000);
    const headers = { "borough-node": "1", etag: '"1"', ...state.headers };
    return Promise.resolve(Response.json({ tags: [], text }, { headers }));
  };
  const client = new Borough({ url: "http://127.0.0.1", fetch, cacheBytes: 2 ** 20, ...options });
  const docs = client.collection<{ tags: string[] }>("docs");
  /** Reads a document, and returns the `Cache-Control` of the request if there was one. */
  async function asks(id: string, maxStaleMs = 3_600_000) {
    state.asked = [];
    await docs.get(id, { maxStaleMs });
    return state.asked[0]?.["cache-control"];
  }
  return { state, client, docs, asks };
}

test("its age and the replica's stay within the bound", async (t) => {
  const { state, docs, asks } = setUp(t);
  await docs.put("a", { tags: [] });
  state.steady = 7500;
  assert.equal(await asks("a", 100_000), "max-stale=7");
  Object.assign(state, { steady: 1_000_000, delayMs: 5000 });
  assert.equal(await asks("a", 100_000), "max-stale=50");
  Object.assign(state, { steady: 1_049_000, delayMs: 0 });
  assert.equal(await asks("a", 100_000), undefined);
  assert.equal(await asks("a", 98_000), "max-stale=49");
  assert.equal(await asks("a", 98_000), undefined);
  state.wall += 50_000;
  assert.equal(await asks("a", 98_000), "max-stale=49");
  assert.deepEqual([await asks("b", Infinity), await asks("b", Infinity)], ["max-stale=4294968", undefined]);
});

test("a slow clock does not outlast the expiry", async (t) => {
  const { state, asks } = setUp(t);
  const expires = WALL + 3_600_000;
  state.headers = { "borough-expires": new Date(expires).toISOString(), date: new Date(expires - 100_000).toUTCString() };
  assert.ok(await asks("a"));
  state.steady += 98_000;
  assert.ok(!(await asks("a")));
  state.steady += 1000;
  assert.ok(await asks("a"));
});

for (const limits of [{ cacheBytes: 6000 }, { cacheEntries: 2 }]) {
  test(`the least recently used go first, with ${JSON.stringify(limits)}`, async (t) => {
    const { asks } = setUp(t, limits);
    const hits = [];
    for (const id of ["a", "b", "a", "c", "a", "b", "large", "large"]) hits.push(!(await asks(id)));
    assert.deepEqual(hits, [false, false, true, false, true, false, false, "cacheEntries" in limits]);
  });
}

test("each token has its own entries, and a write outdates them all", async (t) => {
  let token = "";
  const { state, docs, asks } = setUp(t, { token: () => token });
  const hits = [];
  for (token of ["ada", "bob", "ada", "bob"]) hits.push(!(await asks("a")));
  await docs.put("a", { tags: [] });
  [token, state.steady] = ["ada", 1];
  assert.deepEqual([...hits, await asks("a")], [false, false, true, true, "no-cache"]);
});

test("callers get copies, and refreshAheadMs asks the cluster", async (t) => {
  const { state, docs } = setUp(t);
  const expires = new Date(WALL + 60_000);
  state.headers = { "borough-expires": expires.toISOString() };
  for (let n = 0; n < 3; n++) {
    const doc = await docs.get("a", { maxStaleMs: 1000 });
    assert.deepEqual([doc?.data.tags, doc?.etag, doc?.expires], [[], '"1"', expires]);
    doc?.data.tags.push("mine");
    doc?.expires?.setTime(0);
  }
  await docs.get("a", { maxStaleMs: 1000, refreshAheadMs: 1000 });
  assert.equal(state.asked.length, 2);
});

test("a delete outdates all of its id, because it may have cascaded", async (t) => {
  const { state, client, asks } = setUp(t);
  const owners = client.collection("owners");
  for (const id of ["a", "b", "c"]) await asks(id);
  await owners.delete("a");
  await owners.put("b", {});
  // A transaction counts however it ends, and this router never answers one properly.
  await assert.rejects(client.transact([owners.op.delete("c")], { timeoutMs: 2 }));
  state.steady = 1;
  assert.deepEqual([await asks("a"), await asks("b"), await asks("c")], ["no-cache", undefined, "no-cache"]);
});
