/** The references of Better Auth's models. `suites` has large cascades and races. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import type { Where } from "better-auth/adapters";
import type { DBFieldAttribute } from "better-auth/db";
import type { BetterAuthOptions } from "better-auth/types";
import { boroughAdapter, migrate, removeOrphans } from "borough-client/better-auth";
import { startCluster } from "borough-client/testing";
import { fails, faulty } from "./faults.js";

const cluster = await startCluster();
after(() => cluster.stop());
const { client } = cluster;

type Action = NonNullable<DBFieldAttribute["references"]>["onDelete"];
const to = (model: string, onDelete?: Action, field = "id") =>
  ({ type: "string", required: false, references: { model, field, onDelete } }) as const;
const schema = {
  club: { modelName: "clubs", fields: { code: { type: "string", required: false, unique: true, fieldName: "club_code" } } },
  post: { fields: { club: { ...to("club"), fieldName: "club_id" }, reply: to("post"), text: { type: "string" } } },
  note: {
    fields: {
      byCode: to("club", "cascade", "code"),
      optional: to("clubs", "set null"),
      required: { ...to("club", "set null"), required: true },
      fallback: { ...to("club", "set default"), defaultValue: "lobby" },
      pinned: to("post", "restrict"),
      quoted: to("post", "no action"),
    },
  },
} as const;
const options: BetterAuthOptions = { plugins: [{ id: "clubs", schema }] };
await migrate(options, { client });
const adapter = boroughAdapter({ client })(options);

const byId = (model: string, value: string) => ({ model, where: [{ field: "id", value }] as Where[] });
const create = (model: string, id: string, data: object = {}, db: Pick<typeof adapter, "create"> = adapter) =>
  db.create({ model, data: { id, ...data }, forceAllowId: true });
const ids = async (model: string) => (await adapter.findMany<{ id: string }>({ model })).map(({ id }) => id).sort();
await create("club", "lobby");

test("a delete cascades through any key and depth, and resets optional references", async () => {
  await create("club", "chess", { code: "C" });
  await create("post", "first", { club: "chess" });
  await create("post", "second", { reply: "first" });
  await adapter.update({ ...byId("post", "first"), update: { reply: "second" } });
  await create("note", "coded", { byCode: "C", quoted: "second" });
  await create("note", "kept", { optional: "chess", fallback: "chess" });
  await adapter.delete(byId("club", "chess"));
  assert.deepEqual([await ids("club"), await ids("post"), await ids("note")], [["lobby"], [], ["kept"]]);
  assert.deepEqual((await client.collection("auth-note").get("kept"))?.data, { id: "kept", optional: null, fallback: "lobby" });
  await fails(adapter.delete(byId("club", "lobby")), "conflict");
  await adapter.delete(byId("note", "kept"));
});

test("a restriction refuses the whole delete, and a reference needs its row", async () => {
  await create("club", "go", { code: "G" });
  await create("post", "rules", { club: "go" });
  for (const data of [{ pinned: "rules" }, { quoted: "rules" }, { required: "go" }]) {
    await create("note", "blocker", data);
    assert.equal((await fails(adapter.deleteMany(byId("club", "go")), "conflict")).field, Object.keys(data)[0]);
    await fails(adapter.transaction((tx) => tx.delete(byId("club", "go")).catch(() => undefined)), "conflict");
    assert.deepEqual([await ids("club"), await ids("post")], [["go", "lobby"], ["rules"]]);
    await adapter.delete(byId("note", "blocker"));
  }
  await create("note", "coded", { byCode: "G" });
  await fails(adapter.update({ ...byId("club", "go"), update: { code: "H" } }), "conflict");
  await fails(create("note", "stray", { byCode: "H" }), "conflict");
  await fails(create("post", "stray", { club: "none" }), "conflict");
  await fails(adapter.updateMany({ ...byId("post", "rules"), update: { club: "none" } }), "conflict");
  assert.ok(await adapter.consumeOne(byId("club", "go")));
  assert.deepEqual([await ids("post"), await ids("note")], [[], []]);
});

test("a transaction sees its cascades, which take its own rows too and are undone with it", async () => {
  await create("club", "golf");
  await create("post", "stored", { club: "golf" });
  const run = (end: () => void) =>
    adapter.transaction(async (tx) => {
      await create("post", "pending", { reply: "stored" }, tx);
      await tx.delete(byId("club", "golf"));
      assert.deepEqual([await tx.count({ model: "post" }), await tx.findMany({ model: "post" }), await ids("post")], [0, [], ["stored"]]);
      end();
    });
  await assert.rejects(run(() => assert.fail("undo")), /undo/);
  await run(() => undefined);
  assert.deepEqual([await ids("club"), await ids("post")], [["lobby"], []]);
});

test("a child that appears just before its parent's delete commits is deleted, or restricts it", async () => {
  const deleteAfter = (write: () => Promise<unknown>) => {
    const writes = [write];
    const late = faulty(cluster.url, (_, url) => async (forward) => {
      if (url.endsWith(":transact")) await writes.pop()?.();
      return forward();
    });
    return boroughAdapter({ client: late })(options).delete(byId("club", "polo"));
  };
  await create("club", "polo");
  await create("post", "busy", { club: "polo" });
  await fails(deleteAfter(() => create("note", "late", { pinned: "busy" })), "conflict");
  await adapter.delete(byId("note", "late"));
  await deleteAfter(() => create("post", "late", { club: "polo" }));
  assert.deepEqual([await ids("club"), await ids("post")], [["lobby"], []]);
});

test("a model without a collection has no rows", async () => {
  const more = { plugins: [{ id: "clubs", schema: { ...schema, unmigrated: { fields: { club: to("club"), other: to("unknown") } } } }] };
  await create("club", "darts");
  assert.equal(await boroughAdapter({ client })(more).deleteMany(byId("club", "darts")), 1);
  assert.equal(await removeOrphans(more, { client }), 0);
});

test("orphans of earlier releases can be changed, and are removed on request", async () => {
  const [posts, notes] = [client.collection("auth-post").op, client.collection("auth-note").op];
  await client.batchWrite([
    posts.put("orphan", { club_id: "gone" }),
    posts.put("reply", { reply: "orphan" }),
    posts.put("sound", { club_id: "lobby", reply: null }),
    notes.put("note", { optional: "gone", pinned: "gone" }),
  ]);
  assert.ok(await adapter.update({ ...byId("post", "orphan"), update: { text: "edited" } }));
  assert.deepEqual([await removeOrphans(options, { client }), await removeOrphans(options, { client })], [2, 0]);
  assert.deepEqual(await ids("post"), ["sound"]);
  assert.deepEqual((await client.collection("auth-note").get("note"))?.data, { id: "note", optional: null, pinned: "gone" });
});

test("a migration fails while documents repeat a unique value, and names them", async () => {
  const badges = (unique: boolean): BetterAuthOptions => ({
    plugins: [{ id: "badges", schema: { badge: { fields: { code: { type: "string", unique } } } } }],
  });
  await migrate(badges(false), { client });
  for (const id of ["one", "two"]) await client.collection("auth-badge").put(id, { code: "same" });
  await assert.rejects(migrate(badges(true), { client }), /does not hold: .*badge\/(one|two)/);
});
