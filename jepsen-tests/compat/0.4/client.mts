/** A program written against the TypeScript client of release 0.4. It must work unchanged with every later release. */

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { promisify } from "node:util";
import { Borough, isBoroughError, setStrictOptions } from "borough-client";
import { and, containsText, each, endsWith, gte, has, ilike, isType, like, lt, path, startsWith } from "borough-client";
import type { BoroughError, Collection, Delivery, Filter, Subscription, Transaction } from "borough-client";
import { BoroughSessionStore } from "borough-client/express-session";
import { BoroughKeyvStore } from "borough-client/keyv";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";
import { Cookie } from "express-session";

interface Account {
  name: string;
  credit: number;
  closed?: boolean;
}

interface Order {
  at: Date;
  shop: string;
  total: number;
  items: { sku: string }[];
}

const HOUR_MS = 3_600_000;
const NEW_YEAR = new Date("2020-01-01T00:00:00Z");
const ids = (items: { id: string }[]) => items.map((item) => item.id);

async function refusal(call: () => Promise<unknown>): Promise<BoroughError> {
  try {
    await call();
  } catch (error) {
    assert.ok(isBoroughError(error) && error.outcome === "not-applied");
    return error;
  }
  assert.fail("the call succeeded");
}

async function rules(accounts: Collection<Account>) {
  await accounts.put("old", { name: "Ada", credit: 0, closed: true });
  await accounts.put("ada", { name: "Ada", credit: 100 });
  assert.equal((await refusal(() => accounts.put("eve", { name: "Ada", credit: 0 }))).index, "byName");
  const broke = await refusal(() => accounts.patch("ada", { credit: -1 }));
  assert.deepEqual([broke.code, broke.rule], ["rule-violation", "solvent"]);

  const required = createRequire(import.meta.url)("borough-client") as { isBoroughError: typeof isBoroughError };
  assert.ok(required.isBoroughError(broke, "rule-violation"));
}

async function transactions(db: Borough, accounts: Collection<Account>) {
  const open = async (tx: Transaction) => {
    const ada = await tx.get(accounts, "ada");
    if (!ada || (await tx.get(accounts, "bob"))) return false;
    tx.patch(accounts, "ada", { credit: ada.data.credit - 10 });
    tx.put(accounts, "bob", { name: "Bob", credit: 10 });
    tx.delete(accounts, "old");
    return true;
  };
  assert.deepEqual([await db.transaction(open), await db.transaction(open)], [true, false]);
  const credits = (await accounts.batchGet(["ada", "bob", "old"])).map((found) => found?.data.credit);
  assert.deepEqual(credits, [90, 10, undefined]);

  const drafts = db.collection("drafts");
  const large = await db.transact(Array.from({ length: 101 }, (_, n) => drafts.op.put(String(n), {})));
  assert.equal(large.length, 101);
}

async function queries(db: Borough) {
  const orders = db.collection<Order>("orders", { revive: { at: (text) => new Date(text) } });
  for (const [id, hours, shop, total, sku] of [
    ["a", 7, "North", 30, "pen"],
    ["b", 8, "North", 10, "ink"],
    ["c", -24, "South 100%", 20, "pen"],
  ] as const) {
    await orders.put(id, { at: new Date(NEW_YEAR.getTime() + hours * HOUR_MS), shop, total, items: [{ sku }] });
  }
  const recent = await orders.query({ where: { at: gte(NEW_YEAR) }, orderBy: { at: "desc" } }).toArray();
  assert.deepEqual([ids(recent), recent[0]?.data.at.getUTCHours()], [["b", "a"], 8]);

  const scan = async (where: Filter<Order>) =>
    ids(await orders.query({ where, orderBy: { total: "asc" }, scan: true }).toArray());
  assert.deepEqual(await scan(and<Order>({ shop: like("N_r%") }, { shop: ilike("NORTH") })), ["b", "a"]);
  assert.deepEqual(await scan({ shop: containsText("%") }), ["c"]);
  const south = and<Order>({ shop: startsWith("south", { ignoreCase: true }) }, { shop: endsWith("0%") });
  assert.deepEqual(await scan(south), ["c"]);
  assert.deepEqual(await scan({ at: isType("timestamp") }), ["b", "c", "a"]);

  const select = { n: { count: true }, sum: { sum: "total" } } as const;
  const groups = await orders.aggregate({ groupBy: ["shop"], select, scan: true });
  const totals = groups.map(({ group, values }) => [group.shop, values.n, values.sum]);
  assert.deepEqual(totals, [["North", 2, 40], ["South 100%", 1, 20]]);

  assert.equal(await orders.updateMany({ [path("items", each, "sku")]: has("pen") }, { add: { total: 1 } }), 2);
  assert.equal(await orders.deleteMany({ at: lt(NEW_YEAR) }), 1);
  assert.deepEqual(await scan({ total: gte(31) }), ["a"]);
}

async function documents(db: Borough) {
  const drafts = db.collection("drafts");
  assert.ok((await drafts.put("a", { style: { bold: true } })).expires);
  const changes = { set: { style: { size: null } }, add: { [path("hits", "example.org")]: 1 } };
  await drafts.update("a", changes, { ttlMs: Infinity });
  const stored = await drafts.get("a", { stored: true });
  assert.deepEqual(stored?.data, { style: { size: null }, hits: { "example.org": 1 } });
  assert.ok(!stored.expires);
  assert.equal((await refusal(() => drafts.put("b", { tags: new Set(["lost"]) }))).field, "tags");

  // The cache keeps no copy of a document that this client has changed.
  for (const n of [1, 2]) {
    await drafts.put("cached", { n });
    assert.equal((await drafts.get("cached", { maxStaleMs: HOUR_MS }))?.data.n, n);
  }
  assert.equal(await db.deleteAll("cached", { erase: true }), 1);
  assert.equal(await drafts.get("cached"), null);
}

async function next(mailer: Subscription<object>): Promise<Delivery<object>> {
  for (;;) {
    const [delivery] = await mailer.pull({ max: 1, leaseMs: HOUR_MS, waitMs: 5000 });
    if (delivery) return delivery;
  }
}

async function jobs(db: Borough) {
  const mailer = db.subscription<object>("mailer");
  await db.collection("jobs").put("mail", {});
  const { ackId, attempt } = await next(mailer);
  assert.deepEqual(await mailer.release([ackId], { unstarted: true }), ["ok"]);
  assert.equal((await next(mailer)).attempt, attempt);
}

async function stores(db: Borough) {
  const keyv = new BoroughKeyvStore({ client: db, collection: "keyv" });
  await keyv.set("greeting", "hello", HOUR_MS);
  assert.equal(await keyv.get("greeting"), "hello");
  await keyv.clear();
  assert.equal(await keyv.get("greeting"), undefined);

  const sessions = new BoroughSessionStore({ client: db, collection: "sessions", userOf: () => "ada" });
  await promisify(sessions.set.bind(sessions))("sid", { cookie: new Cookie() });
  assert.deepEqual((await sessions.findByUser("ada")).map((found) => found.handle), [sessions.handleOf("sid")]);
  assert.equal(await sessions.destroyByUser("ada"), 1);
}

setStrictOptions(true);
const cluster = await startCluster({ schema: "schema.toml" });
try {
  const cache = { cacheBytes: 1_000_000, cacheEntries: 100 };
  const db = new Borough({ url: cluster.url, fetch: nodeFetch(), timeoutMs: 30_000, followLeader: true, ...cache });
  const accounts = db.collection<Account>("accounts");
  await rules(accounts);
  await transactions(db, accounts);
  await queries(db);
  await documents(db);
  await jobs(db);
  await stores(db);
} finally {
  await cluster.stop();
}
console.log("passes");
