/** What calls report, and what they do, when requests and responses are lost or damaged. */

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { createServer, type AddressInfo } from "node:net";
import { after, test } from "node:test";
import { inspect } from "node:util";
import { Borough, type BatchError, type BoroughError } from "borough-client";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";
import { fails, faulty, lostReply, noReply, onWrites, pass, problem } from "./faults.js";
import { proxyError, refusal, rewritten, schema, type Fault } from "./faults.js";

const cluster = await startCluster({ schema });
after(() => cluster.stop());
const docs = cluster.client.collection<{ n: number }>("docs");
const count = async (id: string) => (await docs.get(id))?.data.n;
const client = (...faults: Fault[]) => faulty(cluster.url, onWrites(...faults));
const through = (...faults: Fault[]) => client(...faults).collection<{ n: number }>("docs");
const one = { add: { n: 1 }, orCreate: {} };
const down = refusal("unavailable", 503, true);

test("keys begin with the time and end at random", async () => {
  const keys: string[] = [];
  const noted: Fault = (forward, { headers }) => {
    keys.push(String(headers["idempotency-key"]).replace("borough-random-", ""));
    return forward();
  };
  const before = Date.now();
  await through(noted).put("keyed", { n: 0 });
  await through(noted).put("keyed", { n: 0 });
  for (const key of keys) {
    assert.match(key, /^[0-9a-f]{32}$/);
    const time = parseInt(key.slice(0, 12), 16);
    assert.ok(before <= time && time <= Date.now(), key);
  }
  assert.equal(new Set(keys.map((key) => key.slice(12))).size, 2);
});

test("with `return: false`, a write gets no document, and a retry gets its first result", async () => {
  const bodies: string[] = [];
  const noted = rewritten((text) => (bodies.push(text), text), { "content-type": "text/plain" });
  const ignored: Fault = (forward, { headers }) => (delete headers.prefer, forward());
  for (const [id, fault] of Object.entries({ noted, ignored })) {
    const put = await through(lostReply, fault).put(id, { n: 0 }, { return: false, ttlMs: 600_000 });
    const patched = await through(fault).patch(id, { n: 1 }, { return: false, ifMatch: put.etag });
    const updated = await through(lostReply, fault).update(id, one, { return: false });
    const { etag, expires, data } = (await docs.get(id)) ?? assert.fail();
    assert.deepEqual([put.created, updated, data.n], [true, { id, etag, expires, created: false }, 2]);
    // @ts-expect-error It has no `data`.
    assert.throws(() => patched.data, { code: "body-dropped", outcome: "applied" });

    const posts = client(fault, fault).collection("posts");
    const made = await posts.create({ id: `${id}/é`, sort: 7 as never }, { return: false });
    assert.deepEqual([made.id, made.sort, made.created], [`${id}/é`, "7", true]);
    assert.ok((await posts.partition(made.id).patch("7", {}, { return: false })).etag);
    assert.equal((await posts.create({ id, sort: ".." }, { return: false })).sort, "..");
  }
  assert.deepEqual(bodies, ["", "", "", "", ""]);
});

test("a large document is parsed when it is read, and behaves like any other", async () => {
  let revived = 0;
  const large = (...faults: Fault[]) =>
    client(...faults).collection<{ n: number; text: string }>("docs", { revive: { n: (n) => (revived++, n) } });
  const text = "x".repeat(100_000);
  await large().put("large", { n: 0, text });
  const patch = () => large(rewritten((text) => text.slice(0, -3))).patch("large", { n: 1 });
  const [compared, spread, written, printed, assigned] = [await patch(), await patch(), await patch(), await patch(), await patch()];
  assert.equal(revived, 0);
  const plain = ({ etag }: { etag: string }) => ({ id: "large", etag, created: false, data: { id: "large", n: 1, text } });
  assert.deepEqual(compared, plain(compared));
  assert.equal(compared.data, compared.data);
  assert.equal(revived, 1);
  assert.deepEqual({ ...spread }, plain(spread));
  assert.deepEqual(JSON.parse(JSON.stringify(written)), plain(written));
  assert.equal(inspect(printed), inspect({ ...printed }));
  assigned.data = { n: 2, text: "" };
  assert.equal(assigned.data.n, 2);
});

test("a write applies once, whatever happens to its responses", async () => {
  const damage = [
    lostReply,
    rewritten((text) => text.slice(0, -3)),
    rewritten(() => ""),
    rewritten(() => "[]"),
    rewritten((text) => Buffer.from(text.replace("d", "\xff"), "latin1")),
    ...[200, 302, 404, 502, 503].map(proxyError),
    refusal("unavailable", 503),
  ];
  for (const [n, fault] of damage.entries()) {
    assert.equal((await through(fault).update("once", one)).data.n, 3 * n + 1);
    await client(fault).transact([docs.op.update("once", one), docs.op.update("other", one)]);
    await client(fault).batchWrite([docs.op.update("once", one)]);
  }
  assert.equal(await count("once"), 3 * damage.length);
  const made = await client(lostReply).collection("cache").create({});
  assert.deepEqual((await cluster.client.collection("cache").list().toArray())[0]?.id, made.id);
  assert.equal(await cluster.client.collection("cache").count(), 1);
  assert.equal(await through(lostReply).delete("once"), true);
});

test("a refusal after a lost response is unknown, unless the cluster stored it", async () => {
  await fails(through(down).update("a", one), "unavailable");
  await fails(through(lostReply, down).update("a", one), "unavailable", "unknown");
  const refusals = { unauthorized: 401, "collection-not-found": 404, "from-the-future": 400 };
  for (const [name, status] of Object.entries(refusals)) {
    await fails(through(refusal(name, status)).update("a", one), name);
    await fails(through(lostReply, refusal(name, status)).update("a", one), name, "unknown");
  }
  await fails(through(lostReply).put("a", { n: 0 }, { ifAbsent: true }), "precondition-failed");
  await fails(through(proxyError(403)).update("a", one), "not-borough", "unknown");
});

test("repeating an unknown write under its key settles it, and a refusal does not", async () => {
  const faulted = through(lostReply, down, down);
  const { idempotencyKey } = await fails(faulted.update("b", one), "unavailable", "unknown");
  await fails(faulted.update("b", one, { idempotencyKey }), "unavailable", "unknown");
  assert.equal((await faulted.update("b", one, { idempotencyKey })).data.n, 1);
  await fails(docs.update("b", { add: { n: 2 } }, { idempotencyKey }), "idempotency-key-reused");
  await fails(docs.update("b", one, { idempotencyKey: "a\nb" }), "invalid-argument");
});

test("a proxy's 404 is not a missing document", async () => {
  const behind = faulty(cluster.url, () => proxyError(404)).collection("docs");
  await fails(behind.get("a"), "not-borough");
  await fails(behind.delete("c"), "not-borough", "unknown");
  await fails(new Borough({ url: `${cluster.url}/x` }).collection("docs").get("a"), "not-found");
});

test("an update with a function never runs again after an unknown outcome", async () => {
  await docs.put("cas", { n: 0 });
  let runs = 0;
  const increment = ({ n }: { n: number }) => (runs++, { n: n + 1 });
  await through(lostReply).update("cas", increment);
  await fails(through(lostReply, down).update("cas", increment), "unavailable", "unknown");
  assert.deepEqual([runs, await count("cas")], [2, 2]);

  const overtaken: Fault = async (forward, init) => {
    await docs.update("cas", one);
    return lostReply(forward, init);
  };
  await through(overtaken).update("cas", increment);
  assert.deepEqual([runs, await count("cas")], [4, 4]);
});

test("a deadline or a signal ends a call with the right outcome", async () => {
  const timeoutMs = 300;
  await fails(through(noReply).put("d", { n: 1 }, { timeoutMs }), "timeout", "unknown");
  const silent = faulty(cluster.url, () => noReply).collection("docs");
  await fails(silent.get("d", { timeoutMs }), "timeout");
  await fails(docs.put("d", { n: 1 }, { signal: AbortSignal.abort() }), "aborted");
  const controller = new AbortController();
  const { signal } = controller;
  await docs.update("other", (current) => current, { signal });
  assert.equal(getEventListeners(signal, "abort").length, 0);
  const sent = silent.put("d", {}, { signal });
  controller.abort();
  await fails(sent, "aborted", "unknown");
  const token = () => new Promise<string>(() => undefined);
  const waiting = new Borough({ url: cluster.url, token, timeoutMs });
  await fails(waiting.collection("docs").put("d", {}), "timeout");
  assert.equal(await count("d"), undefined);
});

test("calls pass over routers that refuse or break their connections", async () => {
  const breaking = createServer((socket) => {
    socket.once("data", () => socket.end("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{"));
  });
  await once(breaking.listen(0, "127.0.0.1"), "listening");
  const { port } = breaking.address() as AddressInfo;
  const broken = `http://127.0.0.1:${port}`;
  const refused: Fault = () => {
    const cause = Object.assign(new Error("connect"), { code: "ECONNREFUSED" });
    return Promise.reject(new TypeError("fetch failed", { cause }));
  };
  await fails(through(refused, down).put("e", { n: 0 }), "unavailable");
  for (const fetch of [undefined, nodeFetch()]) {
    const db = new Borough({ url: [broken, cluster.url], fetch, timeoutMs: 60_000 });
    for (let n = 0; n < 3; n++) await db.collection("docs").update("routers", one);
  }
  assert.equal(await count("routers"), 6);
  breaking.close();
});

test("nodeFetch ends a request without hiding its outcome, and also works as a plain fetch", async (t) => {
  const [fetch, stop] = [nodeFetch(), new AbortController()];
  const silent = createServer((socket) => {
    socket.on("error", () => undefined);
    socket.on("data", () => stop.abort(Object.assign(new Error("elsewhere"), { code: "ECONNREFUSED" })));
  });
  await once(silent.listen(0, "127.0.0.1"), "listening");
  t.after(() => silent.close());
  const url = `http://127.0.0.1:${(silent.address() as AddressInfo).port}`;
  const stuck = new Borough({ url, fetch, timeoutMs: 60_000 }).collection("docs");
  await fails(stuck.put("plain", {}, { signal: stop.signal }), "aborted", "unknown");
  assert.equal(getEventListeners(stop.signal, "abort").length, 0);

  const wrapped = new Borough({ url: cluster.url, fetch: (...all) => fetch(...all), timeoutMs: 60_000 });
  assert.equal((await wrapped.collection("docs").update("plain", one)).data.n, 1);
});

/** Reports an item of a batch as timed out, although it was applied. */
function itemTimesOut(position: number): Fault {
  return rewritten((text) => {
    const { items } = JSON.parse(text) as { items: object[] };
    const timedOut = problem("deadline-exceeded", 504, "unknown");
    items[position] = { ...items[position], status: 504, problem: timedOut };
    return JSON.stringify({ items });
  });
}

test("a batch retries its failed items, and applies none twice", async () => {
  const ids = Array.from({ length: 150 }, (_, n) => `item${n}`);
  const ops = ids.map((id) => docs.op.update(id, one));
  const total = async () => (await docs.batchGet(ids)).reduce((sum, doc) => sum + (doc?.data.n ?? 0), 0);
  await client(itemTimesOut(3), itemTimesOut(4), itemTimesOut(0), lostReply).batchWrite(ops);
  assert.equal(await total(), 150);

  const db = client(itemTimesOut(1), down);
  const error = (await fails(db.batchWrite(ops), "batch-failed", "unknown")) as BatchError;
  const states = (error.results as Partial<BoroughError>[]).map(({ outcome }) => outcome ?? "done");
  assert.deepEqual([states[0], states[1], states[100]], ["done", "unknown", "not-applied"]);
  await db.batchWrite(ops, { idempotencyKey: error.idempotencyKey });
  assert.equal(await total(), 300);

  await fails(client(pass, down).batchWrite(ops), "batch-failed", "partial");
  await fails(client(down).batchWrite(ops), "batch-failed");
  const faults = [itemTimesOut(1), rewritten(() => '{"items":[]}')];
  const reader = faulty(cluster.url, () => faults.shift()).collection("docs");
  assert.ok((await reader.batchGet(ids.slice(0, 2))).every(Boolean));
});

test("an item's refusal that the cluster does not store is unknown once it was sent again", async () => {
  const small = cluster.client.collection("small");
  const ops = [small.op.put("full", { text: "x".repeat(200) }), small.op.put("fits", {})];
  const plain = await fails(cluster.client.batchWrite(ops), "batch-failed", "partial");
  assert.equal((plain.cause as BoroughError).code, "partition-quota-exceeded");
  await fails(client(itemTimesOut(1), lostReply, down).batchWrite(ops), "batch-failed", "unknown");
});

test("a write whose stored document was dropped succeeds, and only its data fails", async () => {
  const dropped: Fault = async (forward) => {
    const { status, headers } = await forward();
    const kept = [...headers].filter(([name]) => !name.startsWith("content-"));
    return new Response(null, { status, headers: [...kept, ["borough-body", "dropped"]] });
  };
  const result = await through(dropped).update("dropped", one);
  assert.equal(result.etag, (await docs.get("dropped"))?.etag);
  assert.throws(() => result.data, { code: "body-dropped", outcome: "applied" });
});

test("a refused repeat of a partial call does not say that nothing changed", async () => {
  const ops = Array.from({ length: 101 }, (_, n) => docs.op.update(`half${n}`, one));
  const db = client(pass, down, down);
  const { idempotencyKey } = await fails(db.batchWrite(ops), "batch-failed", "partial");
  await fails(db.batchWrite(ops, { idempotencyKey }), "batch-failed", "unknown");

  const unfinished = rewritten(() => '{"deleted":1000,"done":false}');
  const posts = client(unfinished, down, down).collection("posts");
  const options = { idempotencyKey: "half-deleted" };
  await fails(posts.deleteAll("half", options), "unavailable", "partial");
  await fails(posts.deleteAll("half", options), "unavailable", "unknown");
});

test("a repeat finishes a batch in which one write is always refused", async () => {
  const db = client(pass, lostReply, down);
  const refused = db.collection("small").op.put("full", { text: "x".repeat(200) });
  const ops = [refused, docs.op.update("rest", one), docs.op.update("rest", one)];
  const { idempotencyKey } = await fails(db.batchWrite(ops), "batch-failed", "unknown");
  await fails(db.batchWrite(ops, { idempotencyKey }), "batch-failed", "unknown");
  assert.equal(await count("rest"), 2);

  const small = db.collection("small");
  await fails(client(lostReply).batchWrite([refused, small.op.put("full", {})]), "batch-failed", "unknown");
  assert.equal(await small.get("full"), null);
});
