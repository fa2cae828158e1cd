/** References, word search, and groups by an array's elements. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { and, Borough, each, matches, not, path, type Collection, type Doc, type Fetch, type Partition } from "borough-client";
import { startCluster } from "borough-client/testing";
import { fails, failure } from "./faults.js";

interface Person {
  name: string;
  "a,b.c"?: number;
  joined?: Date;
}
interface Tag {
  colour: string;
}
interface Ticket {
  subject: string;
  body?: string;
  open?: boolean;
}
interface Comment {
  text: string;
  author?: string;
  ticket?: string;
  tags?: string[];
}

/** Compiles only if both types are the same. */
function sameType<A, B>(proof: (<V>() => V extends A ? 1 : 2) extends <V>() => V extends B ? 1 : 2 ? true : false): boolean {
  return proof;
}

const cluster = await startCluster({ schema: new URL("references.toml", import.meta.url) });
after(() => cluster.stop());
const db = cluster.client;
const people = db.collection<Person>("people");
const tags = db.collection<Tag>("tags");
const tickets = db.collection<Ticket>("tickets");
const comments = db.collection<Comment, { author: Person; ticket: Ticket; tags: Tag[] }>("comments");

async function fill(id: string): Promise<void> {
  await people.put(`${id}-ada`, { name: "Ada", "a,b.c": 1, joined: new Date(0) });
  await db.transact([
    tags.op.put([id, "bug"], { colour: "red" }),
    tags.op.put([id, "idea"], { colour: "blue" }),
    tickets.op.put([id, "t"], { subject: "Login" }),
    comments.op.put([id, "a"], { text: "first", author: `${id}-ada`, ticket: "t", tags: ["idea", "bug"] }),
    comments.op.put([id, "b"], { text: "second", author: "nobody", tags: ["bug", "bug"] }),
    comments.op.put([id, "c"], { text: "third" }),
  ]);
}

test("gets, batches and queries expand references, with the types of the chosen fields", async () => {
  await fill("read");
  const own = comments.partition("read");
  const items = await own.query({ fields: ["text"], expand: { author: ["name"], tags: ["colour"] }, pageSize: 2 }).toArray();
  assert.deepEqual(items.map(({ data }) => data), [{ text: "first" }, { text: "second" }, { text: "third" }]);
  const expanded = items.map((item) => item.expanded);
  sameType<typeof expanded, { author: { name: string } | null; tags: ({ colour: string } | null)[] | null }[]>(true);
  assert.deepEqual(expanded, [
    { author: { name: "Ada" }, tags: [{ colour: "blue" }, { colour: "red" }] },
    { author: null, tags: [{ colour: "red" }, { colour: "red" }] },
    { author: null, tags: null },
  ]);

  const one = await own.get("a", { expand: { author: true, ticket: true } });
  const plain = await own.get("a");
  assert.ok(one && plain);
  const { expanded: targets, ...doc } = one;
  assert.deepEqual(doc, plain);
  const joined = targets.author?.joined;
  sameType<typeof joined, string | undefined>(true);
  assert.deepEqual([joined, targets.ticket?.subject], [new Date(0).toJSON(), "Login"]);
  const odd = await comments.get(["read", "a"], { expand: { author: [path("a,b.c")] } });
  assert.deepEqual(odd?.expanded, { author: { "a,b.c": 1 } });
  assert.equal(await own.get("missing", { expand: { author: true } }), null);

  const batch = await comments.batchGet([["read", "a"], ["read", "missing"]], { expand: { ticket: ["subject"] } });
  assert.deepEqual(batch.map((item) => item && item.expanded), [{ ticket: { subject: "Login" } }, null]);
  const [comment, tag] = await db.batchGet([comments.op.get(["read", "a"], { expand: { author: ["name"] } }), tags.op.get(["read", "bug"])]);
  assert.deepEqual([comment?.expanded.author?.name, tag && "expanded" in tag], ["Ada", false]);

  const unknown = await failure(db.collection("comments").get(["read", "a"], { expand: { nobody: true } }));
  assert.equal(unknown.status, 400);
  const stored = { expand: { author: true }, stored: true } as const;
  await fails(own.get("a", stored), "invalid-argument");
});

test("types follow the references, and a collection that has them still fits older signatures", async () => {
  await fill("typed");
  const older: [Collection<Comment>, Partition<Comment>] = [comments, comments.partition("typed")];
  const plain = await comments.get(["typed", "a"]);
  sameType<typeof plain, (Doc<Comment> & { refresh?: true }) | null>(true);
  const first = await comments.partition("typed").query().first();
  sameType<typeof first, Doc<Comment> | null>(true);
  assert.deepEqual(first, plain);
  const untyped = await older[1].query({ expand: { author: ["name"] } }).first();
  assert.equal(untyped?.expanded.author?.name, "Ada");
  const unsure = await comments.get(["typed", "a"], { expand: plain ? undefined : { author: true } });
  // @ts-expect-error Nothing may have been expanded.
  assert.throws(() => unsure?.expanded.author, TypeError);
  assert.deepEqual(await db.transaction(async (tx) => (await tx.get(comments, ["typed", "a"]))?.data.text), "first");
  // @ts-expect-error There is no such reference.
  comments.query({ expand: { autor: true } });
  // @ts-expect-error The target has no such field.
  comments.op.get(["a", "b"], { expand: { tags: ["name"] } });
  // @ts-expect-error There is no such field.
  tickets.query({ where: matches(["title"], "a") });
  // @ts-expect-error The text is a string.
  assert.throws(() => matches(["subject"], undefined), { code: "invalid-argument" });
});

test("enforcement refuses with its own codes, and the cache hides neither targets nor cascades", async () => {
  await fill("cached");
  const cached = new Borough({ url: cluster.url, cacheBytes: 2 ** 20, timeoutMs: 30_000 });
  const own = cached.collection<Comment, { author: Person }>("comments").partition("cached");
  const stale = { maxStaleMs: 3_600_000 };
  // After a write of its own, the client asks for no older state.
  const before = await own.patch("a", { text: "cached" }).then(() => own.get("a", stale));
  assert.equal((await own.get("a", { ...stale, expand: { author: true } }))?.expanded.author?.name, "Ada");
  assert.deepEqual(await own.get("a", stale), before);

  await fails(own.put("d", { text: "", ticket: "missing" }), "missing-reference");
  await fails(tags.delete(["cached", "bug"]), "still-referenced");
  await cached.collection("tickets").delete(["cached", "t"]);
  assert.equal(await own.get("a", stale), null);

  await tickets.put(["large", "t"], { subject: "Busy" });
  await db.batchWrite(Array.from({ length: 1001 }, (_, n) => comments.op.put(["large", `${n}`], { text: "", ticket: "t" })));
  await fails(tickets.delete(["large", "t"]), "cascade-too-large");
});

test("a function can move a document before it deletes the old target", async () => {
  await fill("moved");
  await db.transaction(async (tx) => {
    await tx.get(tickets, ["moved", "t"]);
    await tx.get(comments, ["moved", "a"]);
    tx.put(tickets, ["moved", "u"], { subject: "New" });
    tx.patch(comments, ["moved", "a"], { ticket: "u" });
    tx.delete(tickets, ["moved", "t"]);
  });
  assert.equal((await comments.get(["moved", "a"]))?.data.ticket, "u");
});

test("a search takes any text, combines with filters, and orders by match", async () => {
  const own = tickets.partition("searched");
  await own.put("a", { subject: "Slow", body: "The café logs nothing", open: true });
  await own.put("b", { subject: "Cafe log", open: false });
  await own.put("c", { subject: "Tea", open: true });
  const search = (text: string) => matches<Ticket>(["subject", "body"], text);
  const found = async (text: string) =>
    (await tickets.query({ where: search(text), orderBy: { MATCH: "desc", subject: "asc" } }).toArray()).map(({ sort }) => sort);
  for (const text of ["cafe log", '"CAFÉ" \\ (log', "cafe\n\u0000\u007f% log\ud83d"]) assert.deepEqual(await found(text), ["b", "a"], text);
  for (const text of ["", "\\", 'tea" OR subject != "']) assert.deepEqual(await found(text), [], text);
  assert.equal(await tickets.count(search("caf")), 2);
  assert.deepEqual([await own.count(and({ open: true }, search("caf"))), await own.count(not(search("caf")))], [1, 1]);
});

test("an aggregate groups by an array's elements", async () => {
  await fill("grouped");
  const own = comments.partition("grouped");
  const groups = await own.aggregate({ groupBy: [".tags[]"], select: { n: { count: true } } });
  const names = groups.map(({ group }) => group[".tags[]"]);
  sameType<typeof names, (string | null)[]>(true);
  assert.deepEqual([names, groups.map(({ values }) => values.n)], [[null, "bug", "idea"], [1, 2, 1]]);
  const built = path("tags", each);
  assert.deepEqual((await own.aggregate({ groupBy: [built] })).map(({ group }) => group[built]), names);
});

test("a deletion in steps has a cascade of any size, and reports how far it came", async () => {
  const [id, timeoutMs] = ["steps", 60_000];
  const { etag } = await tickets.put([id, "1"], { subject: "" });
  await db.batchWrite(Array.from({ length: 2001 }, (_, n) => comments.op.put([id, `${n}`], { text: "", ticket: "1" })), { timeoutMs });
  await fails(tickets.delete([id, "1"]), "cascade-too-large");
  await fails(tickets.deleteInSteps([id, "1"], { ifMatch: '"1"' }), "precondition-failed");

  let steps = 0;
  const spoilLater: Fetch = (url, init) => fetch(url, init.method === "POST" && steps++ ? { ...init, body: "{" } : init);
  const spoiled = new Borough({ url: cluster.url, fetch: spoilLater }).collection("tickets");
  await assert.rejects(spoiled.deleteInSteps([id, "1"], { timeoutMs }), { outcome: "partial", deleted: 1000, unset: 0 });
  assert.deepEqual(await tickets.partition(id).deleteInSteps("1", { ifMatch: etag, timeoutMs }), { deleted: 1002, unset: 0 });
  assert.deepEqual(await tickets.deleteInSteps([id, "1"]), { deleted: 0, unset: 0 });
});
