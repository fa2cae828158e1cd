/** A value survives a write and a read or is refused with its path, and no option is dropped. */

import assert from "node:assert/strict";
import { Readable } from "node:stream";
import { after, test } from "node:test";
import { runInNewContext } from "node:vm";
import { and, Borough, not, or, parseJson, setStrictOptions, stringifyJson, type Data, type Op, type Transaction } from "borough-client";
import { startCluster } from "borough-client/testing";
import { fails, faulty, schema } from "./faults.js";
import { bury, digits, forSeeds, object, pick, some } from "./generate.js";

const cluster = await startCluster({ schema });
after(() => cluster.stop());
const db = cluster.client;
const [docs, posts] = [db.collection("docs"), db.collection("posts")];
const offline = faulty(cluster.url, () => assert.fail("a request was sent"));

/** Writes exact bytes, as another program would. */
async function putText(path: string, body: string): Promise<void> {
  const headers = { "content-type": "application/json" };
  const response = await fetch(`${cluster.url}/v1/${path}`, { method: "PUT", headers, body });
  assert.ok(response.ok, await response.text());
}

const storedText = async (path: string) => (await fetch(`${cluster.url}/v1/${path}?view=stored`)).text();

test("generated values come back through every kind of write and read", () =>
  forSeeds(80, async (random, seed) => {
    const [written, read] = object(random);
    const [id, sort] = [`values${seed}`, "s"];
    const key = [id, sort] as const;
    await pick<() => Promise<unknown>>(random, [
      () => posts.put(key, written),
      () => db.batchWrite([posts.op.put(key, written)]),
      () => db.transact([posts.op.put(key, written)]),
      () => posts.update(key, { orCreate: { document: written } }),
      () => posts.update(key, (start) => start, { orCreate: written }),
    ])();
    const text = await storedText(`posts/${id}/s`);
    await posts.update(key, (current) => current);
    assert.equal(await storedText(`posts/${id}/s`), text);
    assert.deepEqual((await posts.get(key, { stored: true }))?.data, read);
    const doc = await pick<() => Promise<{ data: Data } | null | undefined>>(random, [
      () => posts.get(key),
      () => posts.list({ partition: id }).first(),
      () => posts.query({ partition: id }).first(),
      async () => (await posts.batchGet([key]))[0],
      async () => (await db.transact([posts.op.get(key)]))[0],
    ])();
    assert.deepEqual(doc?.data, { id, sort, ...read });
  }));

class Secret {
  readonly #text = "hidden";
  get text() {
    return this.#text;
  }
}

class Sealed {
  readonly #text = "hidden";
  static open(sealed: Sealed) {
    return sealed.#text;
  }
}

const LOST: unknown[] = [
  new Sealed(),
  ...[NaN, -Infinity, Object(NaN) as unknown, new Date(NaN), Symbol(), new Secret()],
  ...[new ArrayBuffer(1), new DataView(new ArrayBuffer(1)), new Blob(["a"]), Readable.from([]), /a/],
  ...[Promise.resolve(1), { then() {} }, new Error("why"), Object.assign(new Error("why"), { code: 1 })],
  ...[new Map(), new Set(), new WeakMap(), new URLSearchParams("a=1"), new Headers(), [1].values()],
  ...(runInNewContext("[new Map([[1, 2]]), new Error('why'), new Date(NaN)]") as unknown[]),
  { toJSON: () => new Map() },
];

test("a value that JSON would lose is refused with its path, wherever it is", () =>
  forSeeds(LOST.length * 4, async (random, seed) => {
    const [document, path] = bury(random, LOST[seed % LOST.length]);
    const target = offline.collection("docs");
    const writes = {
      "": () => pick(random, [() => target.put("a", document), () => target.create(document)])(),
      "merge.": () => target.update("a", { merge: document }),
      "append.log[0].": () => target.update("a", { append: { log: [document] } }),
    };
    for (const [place, write] of Object.entries(writes)) {
      assert.equal((await fails(write(), "invalid-argument")).field, place + path);
    }
    assert.throws(() => target.op.put("a", document), { code: "invalid-argument", field: path });
    const unsaved = docs.update("absent", (start) => ({ ...start, ...document }), { orCreate: {} });
    assert.equal((await fails(unsaved, "invalid-argument")).field, path);
  }));

test("only what holds no data is left out", async () => {
  class Empty {
    declare theme?: string;
    static #shade = "a #fff";
    #colour() {
      return Empty.#shade;
    }
    paint() {
      return this.#colour();
    }
  }
  const kept = { empty: new Empty(), method() {}, boxed: Object("a") as unknown, url: new URL("http://a/") };
  assert.equal(stringifyJson(kept), '{"empty":{},"boxed":"a","url":"http://a/"}');
  assert.equal(stringifyJson({ tags: ["a", undefined], save: () => 1 }), '{"tags":["a",null]}');
  const halved = await fails(docs.put("half", { a: ["😀".slice(0, 1)] }), "malformed-json");
  assert.deepEqual([halved.field, /half a character/.test(halved.message)], ["a[0]", true]);
});

test("an update keeps the digits of generated numbers, also in elements that it moves or changes", () =>
  forSeeds(40, async (random, seed) => {
    // Those of the first form are all the same double.
    const number = () =>
      pick(random, [
        `1.00000000000000000${digits(random, 9)}`,
        `${digits(random, 25)}.${digits(random, 9)}0`,
        pick(random, ["1.0", "1", "-0", "1E3"]),
      ]);
    const lines = some(random, 6, (n) => ({ sku: `s${n}`, count: random(3), price: number() }));
    const [total, rates, gone] = [number(), ["0.10", `0.2${"0".repeat(20)}1`, "3e0"], `s${random(6)}`];
    const text = (all: typeof lines, rates: string[], n: number) =>
      `{"total":${total},"n":${n},"rates":[${rates.join()}],"lines":` +
      `${JSON.stringify(all).replace(/"price":"([^"]+)"/g, '"price":$1')}}`;
    const edit = <L extends { sku: string; count: number }>(all: L[]) =>
      all.filter(({ sku }) => sku !== gone).map((line) => ({ ...line, count: line.count + (seed % 2) })).reverse();
    await putText(`docs/order${seed}`, text(lines, rates, 1));
    const orders = db.collection<{ n: number; rates: number[]; lines: { sku: string; count: number }[] }>("docs");
    await orders.update(
      `order${seed}`,
      (order) => ({ ...order, n: 2, rates: order.rates.slice(1), lines: edit(order.lines) }),
      { ttlMs: pick(random, [undefined, 600_000]) },
    );
    assert.equal(await storedText(`docs/order${seed}`), text(edit(lines), rates.slice(1), 2));
  }));

test("an update keeps each element's own digits when elements come to look alike", async () => {
  type Line = { q: number; p: number };
  const orders = db.collection<{ a: Line[]; b?: Line[] }>("docs");
  const [one, two, seven] = ["0.10000000000000000001", "0.10000000000000000002", "7.50000000000000000002"];
  const lines = (...all: [number, string][]) => `[${all.map(([q, p]) => `{"q":${q},"p":${p}}`).join()}]`;
  async function updated(second: string, change: (a: Line[]) => { a: Line[]; b?: Line[] }) {
    await putText("docs/alike", `{"a":${lines([1, one], [2, second])}}`);
    await orders.update("alike", ({ a }) => change(a));
    return storedText("docs/alike");
  }
  const raised = await updated(two, (a) => (a.forEach((line) => line.q++), { a }));
  assert.equal(raised, `{"a":${lines([2, one], [3, two])}}`);
  for (const copy of [false, true]) {
    const swap = (line: Line) => Object.assign(copy ? { ...line } : line, { q: 3 - line.q });
    assert.equal(await updated(seven, (a) => ({ a: a.map(swap) })), `{"a":${lines([2, one], [1, seven])}}`);
  }
  const grown = updated(two, (a) => ({ a: [{ q: 1, p: a[0]?.p ?? 0 }, ...a] }));
  assert.equal((await fails(grown, "invalid-argument")).field, "a[0].p");
  const moved = await updated(two, (a) => ({ a: a.slice(1), b: a.slice(0, 1) }));
  assert.equal(moved, `{"a":${lines([2, two])},"b":${lines([1, one])}}`);
});

test("an update refuses to guess which of two numbers that read alike it was given", async () => {
  type Order = { bare: number[]; lines: { q: number; p: number }[] };
  const orders = db.collection<Order>("docs");
  const [one, two] = ["0.10000000000000000001", "0.10000000000000000002"];
  const text = (bare: string, first = 1) => `{"bare":[${bare}],"lines":[{"q":${first},"p":${one}},{"q":2,"p":${two}}]}`;
  const rebuilt = ({ q, p }: Order["lines"][0]) => ({ q: q + 1, p });
  const refused: [stored: string, change: (order: Order) => unknown, field: string][] = [
    [`${one},${two}`, (order) => order.bare.reverse(), "bare[0]"],
    [`${one},${two}`, (order) => order.bare.shift(), "bare[0]"],
    [`0.1,${two}`, (order) => (order.bare = order.bare.slice(1)), "bare[0]"],
    [one, (order) => order.bare.unshift(0.1), "bare[1]"],
    ["", (order) => (order.lines = order.lines.map(rebuilt)), "lines[0].p"],
    ["", (order) => (order.lines = structuredClone(order.lines).reverse()), "lines[0].p"],
    ["", (order) => order.lines.splice(1, 1, ...order.lines.slice(0, 1).map(rebuilt)), "lines[1].p"],
  ];
  for (const [bare, change, field] of refused) {
    await putText("docs/doubt", text(bare));
    const updated = orders.update("doubt", (order) => (change(order), order));
    assert.equal((await fails(updated, "invalid-argument")).field, field);
    assert.equal(await storedText("docs/doubt"), text(bare));
  }
  await putText("docs/doubt", text(`${one},${two}`));
  await orders.update("doubt", ({ bare, lines }) => {
    bare.push(5);
    return { bare, lines: lines.map((line, n) => ({ ...line, q: n ? line.q : 2 })) };
  });
  assert.equal(await storedText("docs/doubt"), text(`${one},${two},5`, 2));
  await putText("docs/doubt", text("1.0,1,10e-1"));
  await orders.update("doubt", (order) => ({ ...order, bare: [...order.bare, 1] }));
  assert.equal(await storedText("docs/doubt"), text("1.0,1,10e-1,1"));
});

test("an update keeps the digits of a number that it moves or copies, or refuses with the path", async () => {
  type Start = { o: { p: number }; a: number[]; n: number };
  const cases: [change: (start: Start) => object, result: string, field: string][] = [
    [({ o }) => ({ q: { ...o, z: 2 } }), '{"q":{"p":#,"z":2}}', "q.p"],
    [({ o }) => ({ list: [{ ...o }] }), '{"list":[{"p":#}]}', "list[0].p"],
    [({ o }) => ({ renamed: o.p }), '{"renamed":#}', "renamed"],
    [({ o }) => ({ o, copy: o.p }), '{"o":{"p":#},"copy":#}', "copy"],
    [({ a }) => ({ a, b: [...a] }), '{"a":[#],"b":[#]}', "b[0]"],
    [({ a }) => ({ a: [...a, ...a] }), '{"a":[#,#]}', "a[1]"],
  ];
  const long = "0.12345678901234567890123";
  // The others read as 0.1 and 1, which the function may have written itself.
  for (const number of [long, "0.10000000000000000001", "1.00000000000000000001"]) {
    for (const [change, result, field] of cases) {
      await putText("docs/copied", `{"o":{"p":${number}},"a":[${number}],"n":0}`);
      const updated = docs.update("copied", (start) => change(start as Start) as Data);
      if (number === long) assert.equal(await updated.then(() => storedText("docs/copied")), result.replaceAll("#", long));
      else assert.equal((await fails(updated, "invalid-argument")).field, field);
    }
  }
  await docs.update("copied", (start) => ({ ...start, n: 1 }));
  await putText("docs/copied", `{"a":${long},"b":${long}4}`);
  assert.equal((await fails(docs.update("copied", ({ a }) => ({ c: a })), "invalid-argument")).field, "c");
});

test("a transaction takes each value at the call, and moves a document in its stored form", async () => {
  const text = '{"price":0.12345678901234567890123}';
  await Promise.all([putText("docs/source", text), docs.put("row2", {}), docs.put("row3", {})]);
  await db.transaction(async (tx) => {
    const row = { inner: { n: 1 } };
    tx.put(docs, "row1", row);
    row.inner.n++;
    tx.patch(docs, "row2", row);
    row.inner.n++;
    tx.update(docs, "row3", { set: row });
    row.inner.n++;
    const [plain, stored] = [await tx.get(docs, "source"), await tx.get(docs, "source", { stored: true })];
    assert.deepEqual([plain?.data.id, stored?.data.id], ["source", undefined]);
    tx.put(docs, "target", stored?.data ?? {});
    tx.delete(docs, "source");
  });
  const inner = { n: 4 };
  const updated = docs.updateMany({ id: "row1" }, { set: { other: inner } });
  inner.n++;
  await updated;
  const texts = await Promise.all(["row1", "row2", "row3", "target"].map((id) => storedText(`docs/${id}`)));
  assert.deepEqual(texts, ['{"inner":{"n":1},"other":{"n":4}}', '{"inner":{"n":2}}', '{"inner":{"n":3}}', text]);
});

test("an operation takes its values when it is built", async () => {
  const [row, ops] = [{ inner: { n: 0 } }, [] as Op[]];
  for (const build of [() => docs.op.put("built", row), () => docs.op.patch("built", { a: row }), () => docs.op.update("built", { set: { b: row } })]) {
    ops.push(build());
    row.inner.n++;
  }
  await db.batchWrite(ops);
  assert.equal(await storedText("docs/built"), '{"inner":{"n":0},"a":{"inner":{"n":1}},"b":{"inner":{"n":2}}}');
});

test("a transaction's methods refuse the options that they cannot apply", async () => {
  for (const name of ["ifMatch", "ifAbsent", "return", "maxStaleMs", "idempotencyKey"]) {
    const options = { [name]: 1 } as never;
    const calls: ((tx: Transaction) => unknown)[] = [
      (tx) => tx.get(docs, "a", options),
      (tx) => tx.put(docs, "a", {}, options),
      (tx) => tx.patch(docs, "a", {}, options),
      (tx) => tx.update(docs, "a", {}, options),
      (tx) => tx.delete(docs, "a", options),
    ];
    for (const call of calls) assert.equal((await fails(offline.transaction(call), "invalid-argument")).field, name);
  }
});

test("a write by filter needs a filter, `scan` or `partition`, and nothing in it or in `set` may be undefined", async () => {
  const all = offline.collection("docs");
  for (const where of [{}, and(), and({}), { a: undefined }, { a: 1, b: undefined }]) {
    await fails(all.deleteMany(where), "invalid-argument");
    await fails(all.updateMany(where, { set: { a: 1 } }, { scan: false }), "invalid-argument");
  }
  for (const where of [or({}), not(or())]) await fails(docs.deleteMany(where), "no-index");
  await fails(all.deleteMany({ a: undefined }, { scan: true }), "invalid-argument");
  await fails(all.deleteMany({}, { partition: undefined }), "invalid-argument");
  assert.equal(await posts.deleteMany({}, { partition: "nobody" }), 0);
  assert.equal((await fails(all.update("a", { set: { token: undefined } }), "invalid-argument")).field, "set.token");
});

test("an update keeps or replaces a revived value that JSON cannot hold, and refuses a change inside it", async () => {
  const revive = {
    tags: (tags: unknown) => new Set(tags as string[]),
    at: (text: unknown) => new Date(text as string),
    odd: () => assert.fail(),
  };
  const entries = db.collection<Data>("docs", { revive });
  await putText("docs/unfit", '{"tags":["a"],"at":"infinity","odd":1}');
  await entries.update("unfit", (entry) => Object.assign(entry, { n: 1 }));
  assert.equal(await storedText("docs/unfit"), '{"tags":["a"],"at":"infinity","odd":1,"n":1}');
  const grown = entries.update("unfit", (entry) => ((entry.tags as Set<string>).add("b"), entry));
  assert.equal((await fails(grown, "invalid-argument")).field, "tags");
  await entries.update("unfit", (entry) => Object.assign(entry, { tags: ["b"], at: null, odd: 2 }));
  assert.equal(await storedText("docs/unfit"), '{"tags":["b"],"at":null,"odd":2,"n":1}');

  const hidden = db.collection<Data>("docs", { revive: { n: () => new Secret() } });
  assert.equal((await fails(hidden.update("unfit", (entry) => entry), "invalid-argument")).field, "n");
  await hidden.update("unfit", (entry) => ({ ...entry, n: 2 }));
});

test("an update's function cannot change the caller's `orCreate`", async () => {
  const orCreate = { list: [0], at: new Date(0), bytes: Buffer.from([0]) };
  const change = (start: typeof orCreate) => {
    start.list.push(start.at.setTime(1), start.bytes.writeUInt8(1));
    return start;
  };
  await db.collection<typeof orCreate>("docs").update("fresh", change, { orCreate });
  assert.deepEqual(orCreate, { list: [0], at: new Date(0), bytes: Buffer.from([0]) });
});

test("a document in its stored form moves to another key unchanged", async () => {
  const text = (n: number) => `{"price":0.12345678901234567890123,"n":${n}}`;
  await putText("posts/from/1", text(1));
  await posts.update(["from", "1"], (post) => ({ ...post, n: post.id === "from" && post.sort === "1" ? 2 : 0 }));
  const one = (await posts.get(["from", "1"], { stored: true })) ?? assert.fail();
  const listed = (await posts.list({ partition: "from", stored: true }).first()) ?? assert.fail();
  listed.data.n = 3;
  await docs.put("moved", one.data);
  await db.transact([posts.op.put(["to", "2"], listed.data)]);
  assert.deepEqual([await storedText("docs/moved"), await storedText("posts/to/2")], [text(2), text(3)]);
  assert.equal((await posts.query({ partition: "to", where: { sort: "2" } }).first())?.data.id, "to");
});

test("a patch never mixes a typed array with a longer one", async () => {
  const files = db.collection<{ file: { bytes: Uint8Array } }>("docs");
  const having = (...bytes: number[]) => ({ file: { bytes: Uint8Array.from(bytes) } });
  await files.put("bytes", having(1));
  await files.patch("bytes", having(2, 3));
  await db.batchWrite([files.op.patch("bytes", having(4, 0))]);
  assert.equal((await fails(files.patch("bytes", having(9)), "invalid-argument")).field, "file.bytes");
  await fails(files.update("bytes", { merge: having() }), "invalid-argument");
  await fails(files.patch("bytes", having(8, 8), { ifMatch: '"1"' }), "precondition-failed");
  await fails(db.transact([files.op.patch("bytes", having(9))]), "precondition-failed");
  assert.equal(await storedText("docs/bytes"), '{"file":{"bytes":{"0":4,"1":0}}}');

  const ifFirstIs = (first: number, bytes: number[]) =>
    db.transact([docs.op.patch("bytes", having(...bytes), { if: { "file.bytes.0": first } })]);
  await ifFirstIs(4, [5, 6]);
  await fails(ifFirstIs(4, [7, 7]), "precondition-failed");
  await fails(ifFirstIs(5, [7]), "precondition-failed");
  assert.equal(await storedText("docs/bytes"), '{"file":{"bytes":{"0":5,"1":6}}}');

  const arrays = (names: string[]) => Object.fromEntries(names.map((name) => [name, Uint8Array.of(1)]));
  const many = Array.from({ length: 17 }, (_, n) => `n${n}`);
  await docs.patch("bytes", arrays(many.slice(1)));
  for (const names of [["n".repeat(200)], ["a\nb"], ["a.b"], many]) await fails(docs.patch("bytes", arrays(names)), "invalid-argument");
});

test("`revive` converts fields on every read, and an update keeps their stored form", async () => {
  interface Entry {
    at: Date;
    hash?: Buffer;
  }
  const revive = { at: (text: string) => new Date(text), hash: ({ data }: { data: number[] }) => Buffer.from(data) };
  const cached = new Borough({ url: cluster.url, timeoutMs: 30_000, cacheBytes: 100_000 });
  const entries = cached.collection<Entry>("posts", { revive });
  const [key, entry] = [["revived", "1"] as const, { at: new Date(5), hash: Buffer.from([1]) }];
  const watch = await entries.watch();
  const results: ({ data: Entry | null } | null | undefined)[] = [
    await entries.create({ id: "revived", sort: "1", ...entry }),
    await entries.put(key, entry),
    await entries.get(key, { maxStaleMs: 600_000 }),
    await entries.get(key, { maxStaleMs: 600_000 }),
    await entries.list({ partition: "revived" }).first(),
    await entries.query({ partition: "revived" }).first(),
    ...(await entries.batchGet([key])),
    ...(await db.transact([entries.op.patch(key, {}, { return: true })])),
  ];
  for await (const change of watch) if (results.push(change)) break;
  await db.collection("jobs").put("revived", entry);
  const work = db.subscription<Entry>("work", { revive });
  for (const length = results.length; results.length === length; ) results.push(...(await work.pull({ waitMs: 5000 })));
  for (const result of results) assert.deepEqual([result?.data?.at, result?.data?.hash], [entry.at, entry.hash]);

  const at = '"at":"2026-01-01T10:00:00.123456+02:00"';
  await putText("posts/revived/1", `{${at},"hash":null}`);
  await entries.update(key, (old) => ({ ...old, hash: Buffer.from([old.at.getUTCHours()]) }));
  assert.equal(await storedText("posts/revived/1"), `{${at},"hash":{"type":"Buffer","data":[8]}}`);
  await entries.update(key, (old) => (old.at.setTime(0), { at: old.at }));
  assert.equal(await storedText("posts/revived/1"), '{"at":"1970-01-01T00:00:00.000Z"}');

  await posts.patch(key, { hash: "odd" });
  const { data } = await entries.patch(key, {});
  assert.equal(data.at.getTime(), 0);
  assert.throws(() => data.hash, /cannot revive the field hash/);
});

test("an option that a call does not take, and an undefined bound, are refused", async () => {
  const [target, work] = [offline.collection("docs"), offline.subscription("work")];
  const guards = ["ifMach", "if_match", "IfMatch", "ifNotExists", "etag", "where", "atLeast"];
  const calls: [call: (options: object) => unknown, names: string[]][] = [
    [(options) => target.put("a", {}, options), [...guards, "if", "ttl", "tll", "expiresIn", "idempotenceKey"]],
    [(options) => target.patch("a", {}, options), guards],
    [(options) => target.create({}, options), [...guards, "ifMatch"]],
    [(options) => target.update("a", {}, options), [...guards, "orCreate"]],
    [(options) => target.update("a", { orCreate: options }), ["ttl", "documnet"]],
    [(options) => target.update("a", (old: Data) => old, options), [...guards, "if", "orCreat"]],
    [(options) => target.delete("a", options), guards],
    [(options) => target.get("a", options), ["timeout", "maxStale", "where"]],
    [(options) => target.deleteMany({ a: 1 }, options), ["dryRun", "tenant", "limit"]],
    [(options) => target.deleteAll("a", options), [...guards, "start"]],
    [(options) => target.op.put("a", {}, options), [...guards, "ttl", "retrun"]],
    [(options) => offline.batchWrite([target.op.put("a", {})], options), ["ifMatch", "ttlMs"]],
    [(options) => offline.transact([target.op.put("a", {})], options), ["ifAbsent"]],
    [(options) => target.batchGet([], options), ["feilds", "stored"]],
    [(options) => target.list(options), ["where", "partiton", "edn"]],
    [(options) => target.query(options), ["filter", "wher", "reverse", "offset"]],
    [(options) => target.count(undefined, options), ["partiton", "where"]],
    [(options) => target.watch(options), ["tokne", "where"]],
    [(options) => work.pull(options), ["lease", "where"]],
    [(options) => work.release([], options), ["delay"]],
    [(options) => work.run(() => undefined, options), ["lease", "where", "concurency"]],
    [(options) => new Borough(options), ["urls", "ulr"]],
  ];
  for (const [call, names] of calls) {
    for (const name of names) {
      await assert.rejects(async () => call({ [name]: "1" }), { code: "invalid-argument", field: name });
    }
  }
  await fails(target.put("a", {}, { overwrite: false } as object), "invalid-argument");
  const unbounded = { add: { n: -5 }, atLeast: { n: undefined } };
  assert.equal((await fails(target.update("a", unbounded), "invalid-argument")).field, "atLeast.n");
  assert.throws(() => target.op.update("a", { atMost: { n: undefined } }), { field: "atMost.n" });
});

test("an iteration stops before it remembers too many keys, unless it is in the order of the keys", async () => {
  // A million documents would take too long to store.
  const fetch = (_: unknown, { body }: RequestInit = {}) => {
    const page = Number((JSON.parse(body as string) as { pageToken?: string }).pageToken ?? 0);
    const items = Array.from({ length: page < 3 ? 340_000 : 0 }, (_, n) => ({ id: `${page}-${n}`, etag: '"1"', document: {} }));
    return Promise.resolve(Response.json({ items, nextPageToken: page < 3 ? `${page + 1}` : undefined }, { headers: { "borough-node": "1" } }));
  };
  const large = new Borough({ url: "http://127.0.0.1:1", fetch, timeoutMs: 120_000 }).collection("docs");
  const count = async (options: object) => {
    let total = 0;
    for await (const { items } of large.query({ where: { a: 1 }, ...options }).pages()) total += items.length;
    return total;
  };
  assert.match((await fails(count({}), "invalid-argument")).message, /use `scan`/);
  assert.deepEqual([await count({ scan: true }), await count({ orderBy: { id: "desc" } })], [1_020_000, 1_020_000]);
});

test("an `ifMatch` without a value is refused, unless `ifAbsent` guards the write", async () => {
  const target = offline.collection("docs");
  const calls: ((options: object) => unknown)[] = [
    (options) => target.put("a", {}, options),
    (options) => target.patch("a", {}, options),
    (options) => target.update("a", {}, options),
    (options) => target.delete("a", options),
    (options) => target.deleteInSteps("a", options),
    (options) => target.op.put("a", {}, options),
    (options) => target.op.check("a", options),
  ];
  for (const call of calls) {
    for (const ifMatch of [undefined, null]) {
      await assert.rejects(async () => call({ ifMatch, ifAbsent: false }), { code: "invalid-argument", field: "ifMatch" });
    }
  }
  const save = (old: { etag: string } | null) => docs.put("guarded", {}, { ifMatch: old?.etag, ifAbsent: !old });
  await save(await save(null));
  await fails(save(null), "precondition-failed");
});

test("an unknown option is ignored if it has no value, or without strict options", async (context) => {
  const shared = { timeoutMs: 30_000, maxStaleMs: undefined, etag: null };
  await docs.put("shared", {}, shared);
  setStrictOptions(false);
  context.after(() => {
    setStrictOptions(true);
  });
  const request = { timeoutMs: 30_000, user: "ada" };
  assert.ok(await docs.get("shared", request));
  await fails(docs.count(undefined, { partition: undefined }), "invalid-argument");
});

test("ordinary JSON is written and read in one native pass", (t) => {
  const value = { micros: 1_799_428_732_000_000, at: new Date(0), list: [1.5, null, { yes: true, no: undefined }] };
  const [stringify, parse] = [t.mock.method(JSON, "stringify"), t.mock.method(JSON, "parse")];
  const text = stringifyJson(value);
  parseJson(text);
  assert.deepEqual([stringify, parse].map(({ mock }) => mock.calls.map((call) => call.arguments)), [[[value]], [[text]]]);
  const edges = [2 ** 53 - 1, 2n ** 53n, -(2n ** 53n), 10n ** 16n];
  for (const edge of edges) assert.deepEqual(parseJson(`[${edge}]`), [edge]);
});
