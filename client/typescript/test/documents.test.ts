/** Documents, queries, batches and transactions, without faults. */

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { after, mock, test } from "node:test";
import { and, BatchError, gt, gte, has, lt, ne, noneOf, not, oneOf, or } from "borough-client";
import { containsText, each, endsWith, ilike, isType, like, path, startsWith, type Transaction } from "borough-client";
import { isBoroughError, parseJson, stringifyJson, type BoroughError, type Filter } from "borough-client";
import { startCluster } from "borough-client/testing";
import { fails, faulty, lostReply, noReply, onWrites, pass, refusal, schema, until, type Fault } from "./faults.js";

const cluster = await startCluster({ schema, shards: 4 });
after(() => cluster.stop());
const db = cluster.client;
const [docs, posts] = [db.collection("docs"), db.collection("posts")];
const range = (length: number) => Array.from({ length }, (_, n) => n);

test("a document is written, read under conditions and deleted", async () => {
  const first = await docs.put("a", { n: 1, gone: true }, { ifAbsent: true, ttlMs: 600_000.4 });
  assert.ok(first.created && first.expires);
  await fails(docs.put("a", {}, { ifAbsent: true }), "precondition-failed");
  const second = await docs.patch("a", { gone: null }, { ifMatch: first.etag });
  const { etag, expires } = second;
  assert.deepEqual(await docs.get("a"), { id: "a", etag, expires, data: { id: "a", n: 1 } });
  assert.equal((await docs.get("a", { refreshAheadMs: 700_000 }))?.refresh, true);
  assert.ok(await docs.get("a", { maxStaleMs: 0 }));
  assert.ok((await docs.size({ partition: "a" })).bytes > 0);

  await fails(docs.delete("a", { ifMatch: first.etag }), "precondition-failed");
  assert.deepEqual([await docs.delete("a"), await docs.delete("a")], [true, false]);
  assert.equal(await docs.get("a"), null);
  await fails(docs.patch("a", {}), "document-not-found");
  await fails(db.collection("nothing").get("a"), "collection-not-found");
});

test("create reports its key, and errors name their field and index", async () => {
  const users = db.collection("users");
  const made = await users.create({ email: "ada@example.com", sort: "a field" });
  assert.deepEqual([made.data.id, made.sort], [made.id, undefined]);
  assert.equal((await posts.create({ id: "made", sort: "x/y" })).sort, "x/y");
  await fails(users.create({ id: made.id }), "already-exists");
  const taken = await fails(users.create({ email: "ada@example.com" }), "unique-violation");
  assert.deepEqual([taken.field, taken.index, taken.status], ["email", "byEmail", 409]);
});

test("odd keys reach their own document or are refused", async () => {
  for (const key of ["a/b", "a:update", "?x=1#y", "%2e", "...", " + ", "é😀", "\\", "\n"]) {
    await posts.put([key, key], { key });
    assert.equal((await posts.get([key, key]))?.data.key, key);
    const items = await posts.list({ partition: key, start: key }).toArray();
    assert.deepEqual(items, [{ id: key, sort: key, data: { id: key, sort: key, key } }]);
  }
  const offline = faulty(cluster.url, () => assert.fail("a request was sent"));
  const collection = offline.collection("posts");
  for (const key of [".", "..", "", "\ud800", undefined, 7, {}] as string[]) {
    await fails(collection.get(key), "invalid-argument");
    await fails(collection.delete(["a", key]), "invalid-argument");
    await fails(collection.deleteAll(key), "invalid-argument");
    await fails(offline.watchPartition(key), "invalid-argument");
    assert.throws(() => collection.list({ partition: key }), { code: "invalid-argument" });
  }
  for (const name of [".", "..", "", "partitions", "a/b", "a:count", "a\n"]) {
    assert.throws(() => offline.collection(name), { code: "invalid-argument" });
  }
  await fails(posts.get("a/b"), "invalid-argument");
  await db.transact([docs.op.put(".", { dot: 1 })]);
  assert.equal((await docs.batchGet([".", ".."]))[0]?.data.dot, 1);
});

test("large numbers and odd members survive, also through an update", async () => {
  const text =
    '{"id":"big","__proto__":{"admin":-9007199254740993},"safe":9007199254740991,"float":1e+21,' +
    '"list":[123456789012345678901234567890,0.1234567890123456],"text":"\\":12345678901234567890\\\\"}';
  const data = parseJson(text) as Record<string, unknown>;
  assert.deepEqual(data.list, [123456789012345678901234567890n, 0.1234567890123456]);
  assert.equal(data.admin, undefined);
  assert.equal(stringifyJson(data), text);
  await docs.put("big", data);
  await docs.update("big", (current) => current);
  assert.equal((await cluster.run("get", "docs", "big")).trim(), text);

  await docs.put("sum", { n: 2n ** 63n, double: 2 ** 60, escapes: '"'.repeat(400_000) });
  const sum = await docs.update("sum", { add: { n: 1n }, if: { n: 2n ** 63n } });
  assert.deepEqual([sum.data.n, sum.data.double], [2n ** 63n + 1n, 2 ** 60]);
  await fails(docs.update("sum", { if: { n: 2n ** 63n } }), "precondition-failed");
  for (const lost of [NaN, Infinity, new Map(), new Date(NaN)]) {
    await fails(docs.patch("sum", { n: lost }), "invalid-argument");
  }
});

test("concurrent updates with a function all count, and keep the expiry time", async () => {
  const cache = db.collection<{ n: number }>("cache");
  const increment = ({ n }: { n: number }) => ({ n: n + 1 });
  await fails(cache.update("n", increment), "document-not-found");
  await Promise.all(range(8).map(() => cache.update("n", increment, { orCreate: { n: 0 } })));
  const before = await cache.get("n");
  assert.equal(before?.data.n, 8);
  const updated = await cache.update("n", increment);
  assert.deepEqual(await cache.get("n"), { ...before, etag: updated.etag, data: { id: "n", n: 9 } });
  assert.notDeepEqual((await cache.update("n", increment, { ttlMs: 9e6 })).expires, before.expires);
  const never = () => new Promise<never>(() => undefined);
  await fails(cache.update("n", never, { signal: AbortSignal.timeout(200) }), "aborted");
});

test("versions still match behind a proxy that weakens ETags or adds the coding to them", async () => {
  const weakening: Fault = async (forward) => {
    const response = await forward();
    const [headers, etag] = [new Headers(response.headers), response.headers.get("etag")];
    if (etag) headers.set("etag", `W/${etag.slice(0, -1)}-gzip"`);
    return new Response(response.body, { status: response.status, headers });
  };
  const client = faulty(cluster.url, () => weakening);
  const counters = client.collection<{ n: number }>("docs");
  const { etag } = await counters.put("weak", { n: 0 });
  await counters.patch("weak", { n: 1 }, { ifMatch: etag });
  await counters.update("weak", ({ n }) => ({ n: n + 1 }));
  await client.transaction(async (tx) => tx.put(counters, "weak", { n: ((await tx.get(counters, "weak"))?.data.n ?? 0) + 1 }));
  assert.deepEqual(await counters.get("weak"), await docs.get("weak"));
  assert.equal((await docs.get("weak"))?.data.n, 3);
});

test("updates apply their changes within bounds", async () => {
  const hit = { add: { hits: 1 }, atMost: { hits: 1 }, addToSet: { tags: ["a"] } };
  const first = await docs.update("limit", { ...hit, orCreate: { ttlMs: 600_000 } });
  assert.deepEqual(first.data, { id: "limit", hits: 1, tags: ["a"] });
  assert.ok(first.created && first.expires);
  assert.equal((await fails(docs.update("limit", hit), "out-of-bounds")).field, "hits");
  await fails(docs.update("limit", { hits: 5 } as object), "malformed-json");
  await fails(docs.update("limit", { if: undefined }), "invalid-argument");
  await fails(docs.delete("limit", { if: { hits: 2 } } as object), "invalid-argument");
  await fails(docs.deleteAll("limit", { where: { hits: 2 } } as object), "invalid-argument");
  await docs.deleteAll("limit", { ifMatch: undefined } as object);
});

interface Product {
  shop: string;
  price: number;
  tags: string[];
  maker?: { city: string };
}

test("queries filter, order, project, count and page", async () => {
  const products = db.collection<Product>("products");
  const product = (n: number) => ({ shop: "ab"[n % 2] ?? "", price: n, tags: [`t${n % 10}`] });
  await db.batchWrite(range(250).map((n) => products.op.put(`p${n}`, product(n))));
  const prices = async (where: Filter<Product>) => {
    const found = await products.query({ where, scan: true }).toArray();
    return found.map(({ data }) => data.price).sort((a, b) => a - b);
  };
  assert.deepEqual(await prices(and({ price: gte(3) }, { price: lt(8), shop: ne("a") })), [3, 5, 7]);
  assert.deepEqual(await prices(or({ price: 1 }, { price: gt(247), shop: "a" })), [1, 248]);
  assert.deepEqual(await prices(and({ price: lt(3) }, not({ price: 1, shop: "b" }))), [0, 2]);
  assert.deepEqual(await prices({ price: lt(2), shop: noneOf(["a"]), "maker.city": null }), [1]);
  assert.deepEqual([await prices(or()), await prices({ shop: oneOf([]) })], [[], []]);
  assert.equal((await prices(or({}, { price: 1 }))).length, 250);
  assert.equal(await products.count({ tags: has("t3") }), 25);
  assert.equal(await products.count({ shop: "a", price: ne(0) }), 124);
  const tooLongForUrl = noneOf(range(999).map((n) => 2 * n + 2));
  assert.equal(await products.count({ shop: "a", price: tooLongForUrl }), 1);
  const cheap = or({ price: 1 }, { price: lt(4), shop: "a" });
  assert.equal(await products.count(and({ shop: oneOf(["a", "b"]) }, cheap)), 3);
  assert.equal(await products.count(and({ shop: oneOf(["a"]) }, { price: lt(10) })), 5);

  const ordered = { where: { shop: oneOf(["a", "b"]) }, orderBy: { price: "desc" } } as const;
  const options = { ...ordered, fields: ["price"], skip: 2, pageSize: 2, totalSize: true } as const;
  const page = await products.query({ ...options, limit: 3, explain: true }).page();
  const shown = page.items.map(({ data }) => data);
  assert.deepEqual(shown, [{ price: 247 }, { price: 246 }, { price: 245 }]);
  assert.deepEqual([page.totalSize, page.plan?.index], [250, "byPrice"]);
  const next = await products.query({ ...options, pageToken: page.nextPageToken }).first();
  assert.deepEqual(next?.data, { price: 244 });
  const none = await products.query({ ...options, limit: 0 }).page();
  assert.deepEqual(none, { items: [], totalSize: 250 });
  assert.equal((await products.list().toArray()).length, 250);
  await fails(products.query({ where: { price: 1 } }).page(), "no-index");
});

test("no field name or value can change a filter", async () => {
  const attacks = ['" OR id != "', "a OR b", "NOT", "x:y", "(", "\\", "__proto__", "'", "\u2028"];
  const partition = "attacks";
  await db.batchWrite(attacks.map((text) => posts.op.put([partition, text], { [text]: text })));
  for (const text of attacks) {
    const found = await posts.query({ partition, where: { [text]: text } }).toArray();
    assert.deepEqual([found.length, found[0]?.sort], [1, text]);
  }
  const bad = [{ a: undefined }, { a: { text: " != 1" } }, { a: [] }, { a: NaN }, "a != 1", [], null];
  for (const where of [...bad, new Map(), { terms: ["a != 1"] }] as Filter<object>[]) {
    assert.throws(() => posts.query({ where }), { code: "invalid-argument" });
  }
  await fails(posts.query({ partition, where: { a: "\ud800" } }).page(), "bad-parameter");
});

test("batches of any length keep their order and report each item", async () => {
  assert.deepEqual([await db.batchWrite([]), await db.batchGet([]), await db.transact([])], [[], [], []]);
  const sort = (n: number) => ["many", `${1000 + n}`] as const;
  await db.batchWrite(range(1100).map((n) => posts.op.put(sort(n), { n })));
  const read = await posts.batchGet(range(1101).map(sort), { fields: ["n"] });
  const numbers = read.map((doc) => doc?.data.n);
  assert.deepEqual(numbers, [...range(1100), undefined]);
  assert.equal((await posts.list({ partition: "many", reverse: true }).first())?.sort, "2099");
  assert.equal(await posts.deleteAll("many"), 1100);

  const text = "é".repeat(500_000);
  await db.batchWrite(range(9).map((n) => docs.op.put(`large${n}`, { text })));

  const error = await fails(
    db.batchWrite([
      docs.op.put("order", { log: [] }),
      docs.op.put("order", {}, { ifAbsent: true }),
      posts.op.put(["order", "1"], {}),
      docs.op.update("order", { append: { log: [1] } }),
      docs.op.delete("absent"),
    ]),
    "batch-failed",
    "partial",
  );
  assert.ok(isBoroughError(error, "batch-failed"));
  assert.equal((error.results[1] as BoroughError).code, "precondition-failed");
  assert.ok(error instanceof BatchError && !error.retryable);
  assert.equal(error.results[4], null);
  const [doc, post] = await db.batchGet([docs.op.get("order"), posts.op.get(["order", "1"])]);
  assert.deepEqual([doc?.data.log, post?.sort], [[1], "1"]);
  await fails(db.batchWrite([docs.op.delete("order", { if: { log: 1 } })]), "invalid-argument");
  const long = { idempotencyKey: "k".repeat(256) };
  const deletes = [docs.op.delete("order"), posts.op.delete(["order", "1"])];
  await fails(db.batchWrite(deletes, long), "invalid-argument");
  assert.equal(await db.deleteAll("order"), 2);
});

test("a transaction applies all its operations or none", async () => {
  const accounts = db.collection<{ balance: number }>("docs");
  await db.transact([accounts.op.put("x", { balance: 10 }), accounts.op.put("y", { balance: 0 })]);
  const transfer = () =>
    db.transact([
      accounts.op.update("y", { add: { balance: 10 } }, { return: true }),
      accounts.op.update("x", { add: { balance: -10 }, atLeast: { balance: 0 } }),
      accounts.op.patch("z", {}, { ifExists: true }),
      accounts.op.check("w", { ifAbsent: true }),
    ]);
  const [credited, debited, skipped] = await transfer();
  assert.deepEqual([credited.data.balance, debited.created, skipped], [10, false, null]);
  assert.equal((await fails(transfer(), "out-of-bounds")).op, 1);
  const [y, z] = await db.transact([accounts.op.get("y"), accounts.op.get("z")]);
  assert.deepEqual([y?.data.balance, z], [10, null]);
  const [gone] = await db.transact([accounts.op.delete("y", { if: { balance: 10 }, return: true })]);
  assert.equal(gone?.data.balance, 10);
});

test("a session merges concurrent responses into the token that a router would make", async () => {
  const session = db.session();
  const ids = range(20).map((n) => `session${n}`);
  await Promise.all(ids.map((id) => session.collection("docs").put(id, {})));
  const token = session.sessionToken ?? "";
  const read = await fetch(`${cluster.url}/v1/docs/session0`, { headers: { "borough-session": token } });
  assert.equal(read.status, 200);
  const all = db.session();
  await all.collection("docs").batchGet(ids);
  assert.equal(all.sessionToken?.length, token.length);
  for (const given of [token, "not a token\n"]) {
    assert.ok((await db.session(given).collection("docs").batchGet(ids)).every(Boolean));
  }
  assert.equal(db.sessionToken, undefined);
});

test("calls that share a signal share one listener, and all end with it", async () => {
  const stop = new AbortController();
  let sent = 0;
  const hanging = faulty(cluster.url, () => (sent++, noReply)).collection("docs");
  const calls = range(20).map(() => fails(hanging.get("a", { signal: stop.signal }), "aborted"));
  await until(() => sent >= 20);
  assert.equal(getEventListeners(stop.signal, "abort").length, 1);
  stop.abort();
  await Promise.all(calls);
  assert.equal(getEventListeners(stop.signal, "abort").length, 0);
});

test("create takes each member of a union type", async () => {
  type Shape = { kind: "circle"; radius: number } | { kind: "square"; side: number };
  const { data } = await db.collection<Shape>("docs").create({ kind: "circle", radius: 2 });
  assert.equal(data.kind === "circle" && data.radius, 2);
});

test("types reject wrong fields and values", () => {
  const products = db.collection<Product>("products");
  // @ts-expect-error There is no such field.
  products.query({ where: { prize: 1 } });
  // @ts-expect-error The field is a number.
  products.query({ where: or({ price: gt("1") }) });
  // @ts-expect-error The field is no array.
  products.query({ where: { shop: has("a") } });
  // @ts-expect-error Only numbers can be added to.
  products.op.update("a", { add: { shop: 1 } });
  // @ts-expect-error A document must be complete.
  products.op.put("a", { shop: "a" });
  // @ts-expect-error A patch is an object.
  assert.throws(() => products.op.patch("a", 1));
});

interface Happening {
  title: string;
  at: Date | string;
  open?: boolean;
  cost?: number;
  hits?: Record<string, number>;
  items?: { sku: string }[];
}

test("patterns, times, types and paths select, sort and group, and users' text stays text", async () => {
  const events = db.collection<Happening>("events");
  const odd = 'a.b"]\u007f';
  await db.batchWrite([
    events.op.put("a", { title: "50%_\\ Été", at: "2026-03-01T10:00:00+02:00", open: true, cost: 0.1, hits: { [odd]: 1 } }),
    events.op.put("b", { title: "50 more", at: new Date("2026-03-01T09:00Z"), open: true, cost: 0.2, items: [{ sku: "x" }] }),
    events.op.put("c", { title: "later", at: "never" }),
  ]);
  const noon = new Date("2026-03-01T08:30Z");
  const inItems = and({ [path("items", each, "sku")]: has("x"), [path("items", 0, "sku")]: "x" });
  const cases: [Filter<Happening>, string][] = [
    [{ title: like("50%") }, "ba"],
    [{ title: ilike("%éTÉ") }, "a"],
    [{ title: containsText("%_\\") }, "a"],
    [{ title: startsWith("50_") }, ""],
    [{ title: endsWith("MORE", { ignoreCase: true }) }, "b"],
    [{ at: gt(noon) }, "b"],
    [{ at: new Date("2026-03-01T08:00Z") }, "a"],
    [not({ at: isType("timestamp") }), "c"],
    [{ [path("hits", odd)]: 1 }, "a"],
    [inItems, "b"],
  ];
  for (const [where, ids] of cases) {
    const { items, plan } = await events.query({ where, orderBy: { title: "asc" }, scan: true, explain: true }).page();
    assert.deepEqual([items.map(({ id }) => id).join(""), plan?.scanned, plan?.sorted], [ids, true, true]);
  }
  assert.equal(await events.count({ open: true, at: lt(noon) }), 1);
  assert.deepEqual((await events.batchGet(["a"], { fields: [path("hits", odd)] }))[0]?.data.hits, { [odd]: 1 });
  const groups = await events.aggregate({ groupBy: ["open"], select: { n: { count: true }, cost: { sum: "cost" } }, scan: true });
  const rows = groups.map(({ group, values }): [boolean | null, number, unknown] => [group.open, values.n, values.cost]);
  assert.deepEqual(rows, [[null, 1, null], [true, 2, 0.3]]);
  assert.ok(groups.every(({ skipped }) => !skipped));
  const first = await events.aggregate({ groupBy: ["open"], select: { sku: { max: ".items[].sku" } }, orderBy: { sku: "desc" }, limit: 1 });
  assert.deepEqual(first, [{ group: { open: true }, values: { sku: "x" } }]);
  // @ts-expect-error: the order has a name that the groups lack.
  await assert.rejects(events.aggregate({ groupBy: ["open"], orderBy: { cost: "asc" } }), /neither a name in select/);
  const [titles] = await events.aggregate({ select: { title: { sum: "title" } }, scan: true });
  assert.deepEqual([titles?.values.title, titles?.skipped?.title], [null, 3]);
  await events.put("text", { title: "1250.50" } as never);
  await assert.rejects(events.aggregate({ select: { title: { sum: "title" } } }), /document "text" .* title IS NUMBER/);
  await events.delete("text");

  const warned = mock.method(console, "warn", () => {});
  const quoted = { where: { open: "true" as never }, scan: true };
  assert.deepEqual(await events.query({ ...quoted, strict: false }).toArray(), []);
  await events.aggregate({ ...quoted, strict: false, select: { n: { count: true } } });
  await events.query({ where: { open: true }, scan: true }).toArray();
  warned.mock.restore();
  assert.deepEqual(warned.mock.calls.map((call) => /write the value as true/.test(String(call.arguments[0]))), [true, true]);
  await assert.rejects(events.query(quoted).page(), /write the value as true/);
  await assert.rejects(events.deleteMany(not(quoted.where), { scan: true }), /write the value as true/);
  const [untyped, all] = [db.collection("events"), { scan: true }];
  const unset = { merge: { plan: { name: null }, old: null } };
  await assert.rejects(untyped.deleteMany(not({ stauts: "paid" }), all), /no document was found with "stauts"/);
  await assert.rejects(untyped.updateMany({ "plan.nme": null }, unset, all), /no document was found with "plan.nme"/);
  assert.equal(await untyped.updateMany({ "plan.name": null, old: null, "é, &": null }, { ...unset, set: { "é, &": null } }, all), 3);
  assert.equal(await untyped.updateMany({ stauts: null }, { merge: { plan: null } }, { ...all, strict: false }), 3);
  // The index makes `at` a time. As text, this would match.
  assert.equal(await events.deleteMany({ id: "a", at: lt("2026/02/01") }, { scan: true }), 0);

  assert.ok((await events.update("a", { add: { [path("hits", odd)]: 1 } }, { ttlMs: 600_000 })).expires);
  const { data, expires } = await events.update("a", { set: { hits: { b: 1 } } }, { ttlMs: Infinity });
  assert.deepEqual([data.hits, expires], [{ b: 1 }, undefined]);
  assert.throws(() => path("items", -1), { code: "invalid-argument" });
  assert.throws(() => gt(new Date(NaN)), { code: "invalid-argument" });
});

const accounts = db.collection<{ balance: number }>("accounts");

test("writes by filter change each match once, skip what no longer matches, and count what they did", async () => {
  await db.transact(range(120).map((n) => accounts.op.put(`n${n}`, { balance: n })));
  assert.equal(await accounts.updateMany({ balance: gte(0) }, { add: { balance: 1000 } }), 120);
  const broken = await fails(accounts.updateMany({ balance: gte(0) }, { add: { balance: -1001 } }), "rule-violation", "unknown");
  assert.deepEqual([broken.rule, broken.stoppedAt], ["solvent", { id: "n0" }]);
  assert.match(broken.message, new RegExp(`; stopped at n0 after changing ${broken.count} documents$`));
  assert.ok(broken.count && broken.count === (await accounts.count({ balance: lt(1000) })));
  assert.equal((await fails(accounts.updateMany({ id: "n0" }, { set: { balance: -1 } }), "rule-violation")).count, 0);

  const meddle: Fault = async (forward) => {
    await db.transact([accounts.op.put("n0", { balance: 5000 }), accounts.op.put("n1", { balance: 7 })]);
    return forward();
  };
  const meddled = faulty(cluster.url, onWrites(pass, meddle)).collection("accounts");
  assert.equal(await meddled.deleteMany({ balance: lt(2000) }), 119);
  assert.equal(await accounts.deleteMany({}, { scan: true }), 1);
  await fails(accounts.deleteMany(undefined as never), "invalid-argument");
});

test("writes that exceed the budget of work together are sent again, and applied once", async () => {
  const lists = db.collection<{ list: unknown[]; n?: number }>("posts");
  const keys = range(4).map((n): [string, string] => ["costly", String(n)]);
  // Commas count as elements, so a request's budget covers only two of these updates.
  await db.batchWrite(keys.map((key) => lists.op.put(key, { list: [",".repeat(200_000)] })));
  const changes = { remove: { list: [1] }, add: { n: 1 } };
  assert.equal(await lists.updateMany({}, changes, { partition: "costly" }), 4);
  const write = () => db.batchWrite(keys.map((key) => lists.op.update(key, changes)), { idempotencyKey: "costly" });
  assert.deepEqual(await write(), await write());
  assert.deepEqual((await lists.batchGet(keys)).map((item) => item?.data.n), [2, 2, 2, 2]);
  await lists.deleteAll("costly");
});

test("a transaction's function runs again after a conflict, and after nothing else", async () => {
  await accounts.put("from", { balance: 10 });
  let runs = 0;
  const moved = await db.transaction(async (tx) => {
    const [from, to] = await Promise.all([tx.get(accounts, "from"), tx.get(accounts, "to")]);
    if (++runs < 3) await accounts.put(runs === 1 ? "to" : "from", { balance: 20 });
    tx.put(accounts, "to", { balance: (from?.data.balance ?? 0) + (to?.data.balance ?? 0) });
    tx.delete(accounts, "never");
    return from?.data.balance;
  });
  assert.deepEqual([runs, moved, (await accounts.get("to"))?.data.balance], [3, 20, 40]);

  const once = (work: (tx: Transaction) => unknown, client = db) => {
    let ran = false;
    return client.transaction(async (tx) => {
      assert.ok(!ran);
      ran = true;
      await Promise.all([tx.get(accounts, "to"), tx.get(accounts, "never")]);
      await work(tx);
    });
  };
  await fails(once((tx) => tx.update(accounts, "to", { if: { balance: 0 } })), "precondition-failed");
  await fails(once((tx) => tx.patch(accounts, "unread", {})), "precondition-failed");
  await fails(once((tx) => tx.patch(accounts, "never", {})), "document-not-found");
  await fails(once((tx) => (tx.delete(accounts, "to"), tx.get(accounts, "to"))), "invalid-argument");
  const unlucky = faulty(cluster.url, onWrites(lostReply, refusal("unavailable", 503, true)));
  await fails(once((tx) => tx.delete(accounts, "to"), unlucky), "unavailable", "unknown");
});

test("a transaction reports a refusal only if its reads are still current", async () => {
  const writes: [(tx: Transaction) => void, string][] = [
    [(tx) => tx.update(accounts, "poor", { add: { balance: -1 }, atLeast: { balance: 0 } }), "out-of-bounds"],
    [(tx) => tx.put(accounts, "poor", { balance: -1 }), "rule-violation"],
    [(tx) => tx.update(accounts, "poor", { if: { balance: 1 } }), "precondition-failed"],
    [(tx) => tx.patch(accounts, "never", {}), "document-not-found"],
  ];
  await accounts.put("poor", { balance: 0 });
  for (const [write, code] of writes) {
    let runs = 0;
    const refused = db.transaction(async (tx) => {
      await tx.get(accounts, "never");
      write(tx);
      await tx.get(docs, "poor");
      if (++runs === 1) await docs.put("poor", { code });
    });
    await fails(refused, code);
    assert.equal(runs, 2);
  }
});
