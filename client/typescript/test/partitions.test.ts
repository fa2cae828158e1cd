/** A partition's calls reach one id, and a missing id never reaches all of them without a word. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { ne } from "borough-client";
import { startCluster } from "borough-client/testing";
import { fails, schema } from "./faults.js";

const cluster = await startCluster({ schema });
after(() => cluster.stop());
const posts = cluster.client.collection<{ n: number }>("posts");

async function fill(...ids: string[]): Promise<void> {
  await cluster.client.batchWrite(ids.flatMap((id) => [0, 1, 2].map((n) => posts.op.put([id, `${n}`], { n }))));
}

test("count takes a partition, and like size warns of a missing one", async (t) => {
  await fill("counted", "uncounted");
  const counts = [undefined, { n: ne(1) }, { n: 7 }].map((where) => posts.count(where, { partition: "counted" }));
  assert.deepEqual(await Promise.all(counts), [3, 2, 0]);
  assert.equal(await posts.count(undefined, { partition: "nobody" }), 0);
  await fails(posts.count(undefined, { partition: "" }), "invalid-argument");
  const warned = t.mock.method(console, "warn", () => undefined);
  assert.equal(await posts.count(undefined, { partition: undefined }), await posts.count());
  assert.deepEqual(await posts.size({ partition: undefined }).then(Object.keys), ["bytes"]);
  assert.equal(warned.mock.callCount(), 2);
});
