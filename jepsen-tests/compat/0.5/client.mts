/** A program written against the TypeScript client of release 0.5. It must work unchanged with every later release. */

import assert from "node:assert/strict";
import { Borough, gte, ilike, isBoroughError, ne, path, setStrictOptions } from "borough-client";
import type { BoroughError, Collection } from "borough-client";
import { migrate, removeOrphans } from "borough-client/better-auth";
import { BoroughKeyvStore } from "borough-client/keyv";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";

type Loose = Collection<Record<string, unknown>>;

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

async function mistakes(people: Loose) {
  await people.put("ada", { age: 36, credit: 0, tip: 2 });
  await people.put("bob", { age: 17, credit: 5, tip: "3" });
  const mistaken = { where: { age: "36" }, scan: true };
  const empty = await people.query(mistaken).page();
  assert.ok(empty.items.length === 0 && empty.warnings?.length);
  assert.equal((await refusal(() => people.query({ ...mistaken, strict: true }).page())).status, 400);
  const page = await people.query({ where: { age: 36 }, scan: true, strict: true, explain: true }).page();
  assert.deepEqual(ids(page.items), ["ada"]);
  assert.ok(page.plan && !page.plan.stricterThanIf);

  const select = { tips: { sum: "tip" } } as const;
  const [group] = await people.aggregate({ select, scan: true });
  assert.deepEqual([group?.values.tips, group?.skipped?.tips], [2, 1]);
  assert.equal((await refusal(() => people.aggregate({ ...mistaken, select, strict: true }))).status, 400);
}

async function many(people: Loose) {
  const broke = await refusal(() => people.updateMany({ age: 36 }, { add: { credit: -1 } }, { scan: true }));
  assert.deepEqual([broke.code, broke.stoppedAt?.id, broke.count], ["rule-violation", "ada", 0]);
  assert.equal((await refusal(() => people.deleteMany({ _id: ne("ada") }, { scan: true }))).status, 400);
  assert.equal(await people.deleteMany({ _id: ne("ada") }, { scan: true, strict: false }), 2);
}

async function paths(carts: Loose) {
  await carts.put("a", { items: [{ qty: 1 }] });
  const misread = await refusal(() => carts.update("a", { add: { "items[0].qty": 1 } }));
  assert.ok(!isBoroughError(misread, "write-too-costly"));
  await carts.update("a", { add: { [path("items", 0, "qty")]: 1 } });
  assert.deepEqual((await carts.get("a", { stored: true }))?.data, { items: [{ qty: 2 }] });
}

async function spellings(trips: Loose) {
  await trips.put("1", { id: 1, to: "İzmir", at: "2020-01-01 03:00:00 +0300 +03" });
  assert.deepEqual(ids(await trips.query({ where: { at: gte(new Date("2020-01-01T00:00:00Z")) } }).toArray()), ["1"]);
  assert.deepEqual(ids(await trips.query({ where: { id: "1", to: ilike("izmir") }, scan: true }).toArray()), ["1"]);
}

async function stores(db: Borough) {
  const keyv = new BoroughKeyvStore({ client: db, collection: "keyv" });
  await keyv.set("page", "old");
  await assert.rejects(keyv.set("page", "x".repeat(1_100_000)));
  assert.equal(await keyv.get("page"), undefined);

  await migrate({}, { client: db });
  assert.equal(await removeOrphans({}, { client: db }), 0);
}

setStrictOptions(true);
const cluster = await startCluster({ schema: "schema.toml" });
try {
  const db = new Borough({ url: cluster.url, fetch: nodeFetch(), timeoutMs: 30_000 });
  await mistakes(db.collection("people"));
  await many(db.collection("people"));
  await paths(db.collection("carts"));
  await spellings(db.collection("trips"));
  await stores(new Borough({ url: cluster.url, fetch: nodeFetch({ maxSockets: 4 }), timeoutMs: 30_000 }));
} finally {
  await cluster.stop();
}
console.log("passes");
