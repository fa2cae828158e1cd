/** A partition's calls reach one id, and a missing id never reaches all of them. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { gt, ne } from "borough-client";
import { startCluster } from "borough-client/testing";
import { fails, schema } from "./faults.js";

const cluster = await startCluster({ schema });
after(() => cluster.stop());
const posts = cluster.client.collection<{ n: number }>("posts");

async function fill(...ids: string[]): Promise<void> {
  await cluster.client.batchWrite(ids.flatMap((id) => [0, 1, 2].map((n) => posts.op.put([id, `${n}`], { n }))));
}

test("count takes a partition", async () => {
  await fill("counted", "uncounted");
  const counts = [undefined, { n: ne(1) }, { n: 7 }].map((where) => posts.count(where, { partition: "counted" }));
  assert.deepEqual(await Promise.all(counts), [3, 2, 0]);
  assert.equal(await posts.count(undefined, { partition: "nobody" }), 0);
  await fails(posts.count(undefined, { partition: "" }), "invalid-argument");
});

test("every call refuses a partition without a value", async () => {
  await fill("kept");
  const calls: ((options: object) => unknown)[] = [
    (options) => posts.list(options),
    (options) => posts.query(options),
    (options) => posts.count(undefined, options),
    (options) => posts.size(options),
    (options) => posts.aggregate(options),
    (options) => posts.watch(options),
    (options) => posts.updateMany({ n: 1 }, { add: { n: 1 } }, options),
    (options) => posts.deleteMany({ n: 1 }, options),
    (options) => posts.partition("kept").deleteAll(options),
  ];
  for (const partition of [undefined, null]) {
    for (const call of calls) await assert.rejects(async () => call({ partition }), { code: "invalid-argument", field: "partition" });
    const id = partition as never;
    await fails(posts.deleteAll(id), "invalid-argument");
    await fails(cluster.client.deleteAll(id), "invalid-argument");
    await fails(cluster.client.watchPartition(id), "invalid-argument");
  }
  assert.equal(await posts.partition("kept").count({ n: 1 }), 1);
});

test("a handle reaches only its id", async () => {
  await fill("mine", "other");
  const [mine, other] = [posts.partition("mine"), posts.partition("other")];
  await mine.put("3", { n: 3 }, { ifAbsent: true });
  await mine.patch("0", { n: 10 }, { ifMatch: (await mine.get("0"))?.etag });
  await mine.update("0", { add: { n: 1 } });
  await mine.update("0", ({ n }) => ({ n: n + 1 }));
  assert.deepEqual((await mine.list({ reverse: true }).toArray()).map(({ data }) => data.n), [3, 2, 1, 12]);
  const found = await mine.query({ where: { n: gt(2) }, orderBy: { n: "asc" }, fields: ["n"] }).toArray();
  assert.deepEqual(found.map(({ data }) => data.n), [3, 12]);
  const [total] = await mine.aggregate({ select: { sum: { sum: "n" } } });
  assert.deepEqual([await mine.count(), total?.values.sum], [4, 18]);
  assert.deepEqual(await mine.size(), await posts.size({ partition: "mine" }));
  const elsewhere: object = { partition: "other" };
  await fails(mine.deleteMany({}, elsewhere), "invalid-argument");
  await fails(mine.deleteAll("other" as never), "invalid-argument");
  assert.deepEqual([await mine.updateMany({}, { add: { n: 1 } }), await mine.deleteMany({ n: 2 })], [4, 1]);
  assert.deepEqual([await mine.delete("2"), await mine.deleteAll(), await mine.query().first()], [true, 2, null]);
  assert.deepEqual((await other.list().toArray()).map(({ data }) => data.n), [0, 1, 2]);
});

test("a handle refuses a missing id", () => {
  for (const id of [undefined, null, "", 0, ["a", "b"]]) {
    assert.throws(() => posts.partition(id as string), { code: "invalid-argument" });
  }
});

test("queries take a range of sort keys, and writes by filter refuse one", async () => {
  await fill("ranged");
  const ranged = posts.partition("ranged");
  const found = await ranged.query({ start: "1", end: "3", pageSize: 1 }).toArray();
  assert.deepEqual(found.map(({ sort }) => sort), ["1", "2"]);
  const [total] = await ranged.aggregate({ select: { sum: { sum: "n" } }, end: "2" });
  assert.deepEqual([total?.values.sum, await ranged.count({ n: ne(2) }, { start: "1" })], [1, 1]);
  const range: object = { start: "1" };
  await fails(posts.count(undefined, range), "invalid-argument");
  await fails(ranged.deleteMany({}, range), "invalid-argument");
});
