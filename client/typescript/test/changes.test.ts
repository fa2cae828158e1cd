/** Watches and workers. */

import assert from "node:assert/strict";
import { Duplex, PassThrough, Readable, Writable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { after, test } from "node:test";
import { format } from "node:util";
import type { Change, Job, Watch } from "borough-client";
import { startCluster } from "borough-client/testing";
import { fails, faulty, lostReply, noReply, pass, refusal, rewritten, schema, until, type Fault } from "./faults.js";

const cluster = await startCluster({ schema });
after(() => cluster.stop());
const db = cluster.client;
const [posts, jobs] = [db.collection("posts"), db.collection<{ n: number }>("jobs")];
const work = db.subscription<{ n: number }>("work");

async function take<T>(watch: AsyncIterable<Change<T>>, count: number): Promise<Change<T>[]> {
  const changes = [];
  for await (const change of watch) if (changes.push(change) === count) break;
  return changes;
}

test("a watch misses nothing through faults, and resumes at its token", async () => {
  const faults = [pass, lostReply, rewritten(() => "{}"), refusal("overloaded", 503, false), pass];
  const watch = await faulty(cluster.url, () => faults.shift())
    .collection("posts")
    .watch({ pageSize: 2 });
  for (let n = 0; n < 6; n++) await posts.put(["a", "1"], { n });
  const changes = [...(await take(watch, 3)), ...(await take(watch, 3))];
  const numbers = changes.map(({ data }) => data?.n);
  assert.deepEqual(numbers, [0, 1, 2, 3, 4, 5]);

  await posts.delete(["a", "1"]);
  const [last] = await take(await posts.watch({ token: watch.token }), 1);
  const { type, collection, id, sort, data, previous } = last ?? assert.fail();
  assert.deepEqual([type, collection, id, sort, data], ["deleted", "posts", "a", "1", null]);
  assert.equal(previous?.n, 5);
  assert.equal(last?.restored, false);

  const marks = rewritten((body) => body.replaceAll('"datacontenttype"', '"restored":true,"datacontenttype"'));
  const marked = await faulty(cluster.url, () => marks)
    .collection("posts")
    .watch({ from: "oldest" });
  assert.equal((await take(marked, 1))[0]?.restored, true);
});

test("a watch can start with the documents, follow one id, and be stopped", async () => {
  const controller = new AbortController();
  const own = await db.watchPartition("b", { signal: controller.signal });
  await db.batchWrite([posts.op.put(["c", "1"], {}), posts.op.put(["b", "1"], { big: 2n ** 64n })]);
  const copy = await take(await posts.watch({ from: "documents" }), 3);
  const types = copy.map(({ type }) => type);
  assert.deepEqual(types, ["current", "current", "complete"]);

  const seen = [];
  for await (const batch of own.batches()) {
    seen.push(...batch.map(({ data }) => data?.big));
    if (batch.length > 0) setTimeout(() => controller.abort(), 50);
  }
  assert.deepEqual(seen, [2n ** 64n]);
  await fails(db.collection("docs").watch(), "changes-not-recorded");
});

test("a watch ends with its consumer, and can be read again", async () => {
  let polls: AbortSignal[] | undefined = undefined;
  const options = { timeoutMs: 600_000 };
  const silent = faulty(cluster.url, ({ signal }) => (polls?.push(signal) ? noReply : pass), options);
  const watch = await silent.collection("posts").watch();
  for (const error of [undefined, new Error("the reader has left")]) {
    for (const source of [watch, watch.batches()]) {
      const sent: AbortSignal[] = (polls = []);
      const stream = Readable.from(source).on("error", () => undefined);
      stream.resume();
      await until(() => sent.length > 0);
      stream.destroy(error);
      await until(() => stream.closed);
      assert.ok(sent.length === 1 && sent[0]?.aborted);
    }
  }
  polls = undefined;
  await posts.put(["d", "1"], {});
  assert.equal((await take(watch, 1))[0]?.id, "d");
});

const through = () => new PassThrough({ objectMode: true });

test("a pipeline ends its watch when its destination is destroyed", async () => {
  const forms: ((watch: Watch<unknown>, response: PassThrough, left: AbortController) => Promise<void>)[] = [
    (watch, response) => pipeline(watch, response),
    (watch, response) => pipeline(watch, response, { end: false }),
    (watch, response) => pipeline(watch, through(), response),
    (watch, response) => pipeline(Duplex.from(watch), response),
    (watch, response) => pipeline(Readable.from(watch), through(), response),
    // Node.js passes nothing back through `map`.
    (watch, response, left) => pipeline(Readable.from(watch).map(String), response.on("close", () => left.abort())),
  ];
  const left = new AbortController();
  let polls: AbortSignal[] | undefined = undefined;
  const silent = faulty(cluster.url, ({ signal }) => (polls?.push(signal) ? noReply : pass), { timeoutMs: 600_000 });
  const watch = await silent.collection("posts").watch({ signal: left.signal });
  for (const form of forms) {
    const [response, sent] = [through(), (polls = [] as AbortSignal[])];
    const piped = form(watch, response, left);
    await until(() => sent.length > 0);
    response.destroy();
    await assert.rejects(piped);
    await until(() => sent.every(({ aborted }) => aborted));
    assert.equal(sent.length, 1);
  }
});

test("a piped watch waits for its destination, and passes on its end and its error", async () => {
  for (const asDuplex of [false, true]) {
    const [stop, seen] = [new AbortController(), [] as unknown[]];
    const watch = await posts.watch({ signal: stop.signal, pageSize: 1 });
    for (const n of [1, 2, 3]) await posts.put(["piped", "1"], { n });
    const write = (change: Change<{ n: number }>, _: unknown, done: () => void) => {
      const { token } = watch;
      setTimeout(() => {
        if (seen.push([change.data?.n, asDuplex || token === watch.token]) === 3) stop.abort();
        done();
      }, 20);
    };
    await pipeline(asDuplex ? Duplex.from(watch) : watch, new Writable({ objectMode: true, highWaterMark: 1, write }));
    assert.deepEqual(seen, [[1, true], [2, true], [3, true]]);
  }
  const faults = [pass, refusal("position-expired", 410)];
  const expiring = await faulty(cluster.url, () => faults.shift()).collection("posts").watch();
  await fails(pipeline(expiring, through()), "position-expired");
});

test("leases are released, extended and acknowledged", async () => {
  const pull = async () => {
    for (;;) for (const delivery of await work.pull({ waitMs: 1000, leaseMs: 600_000 })) return delivery;
  };
  await jobs.put("manual", { n: 1 });
  assert.deepEqual(await work.release([(await pull()).ackId], { unstarted: true }), ["ok"]);
  const first = await pull();
  assert.deepEqual(await work.release([first.ackId], { delayMs: 1 }), ["ok"]);
  const second = await pull();
  assert.deepEqual([second.attempt, second.eventId, second.data?.n], [2, first.eventId, 1]);
  const both = [first.ackId, second.ackId];
  assert.deepEqual(await work.extendLease(both, 600_000), ["expired", "ok"]);
  const faults = [lostReply];
  const unlucky = faulty(cluster.url, () => faults.shift()).subscription("work");
  assert.deepEqual(await unlucky.acknowledge([second.ackId]), ["unknown"]);
  assert.deepEqual(await work.acknowledge([second.ackId]), ["expired"]);
  await fails(db.subscription("nothing").run(() => undefined), "not-found");
});

test("a worker keeps the order of each id, retries failures and bounds its concurrency", async () => {
  for (let n = 0; n < 3; n++) {
    await db.batchWrite(["a", "b", "c", "d", "e"].map((id) => jobs.op.put(id, { n })));
  }
  const done = new Map<string, unknown[]>();
  const [stop, errors] = [new AbortController(), [] as unknown[]];
  let [running, most] = [0, 0];
  const handler = async (job: Job<{ n: number }>) => {
    most = Math.max(most, ++running);
    await jobs.get(job.id);
    running--;
    if (job.id === "a") job.retryAfter(1);
    if (job.data?.n === 1 && job.attempt === 1) throw new Error("first attempt");
    done.set(job.id, [...(done.get(job.id) ?? []), job.data?.n]);
  };
  const onError = (error: unknown) => void errors.push(error);
  const worker = work.run(handler, { concurrency: 3, signal: stop.signal, onError });
  await until(() => [...done.values()].flat().length === 15);
  stop.abort();
  await worker;
  assert.deepEqual([...done.values()], Array(5).fill([0, 1, 2]));
  assert.ok(most <= 3 && errors.length >= 5, `${most} at once, ${errors.length} errors`);
  assert.match(await cluster.run("subscription", "show", "work"), /"events":0/);
});

test("a worker logs no value that it cannot revive", async (context) => {
  const [stop, lines] = [new AbortController(), [] as string[]];
  context.mock.method(console, "error", (...parts: unknown[]) => void lines.push(format(...parts)));
  await db.collection("jobs").put("odd", { n: "MARKER" });
  const handler = (job: Job<{ n: bigint }>) => (job.attempt === 1 ? job.data?.n : stop.abort());
  const revive = { n: (stored: unknown) => BigInt(stored as string) };
  await db.subscription<{ n: bigint }>("work", { revive }).run(handler, { signal: stop.signal });
  assert.match(lines.join(), /cannot revive the field n/);
  assert.doesNotMatch(lines.join(), /MARKER/);
});

test("a worker that is stopped finishes the jobs of its pull in flight", async () => {
  const [stop, seen] = [new AbortController(), [] as unknown[]];
  const stopping: Fault = async (forward, { signal }) => {
    const response = await forward();
    if ((await response.clone().text()).includes("ackId")) stop.abort();
    signal.throwIfAborted();
    return response;
  };
  await jobs.put("last", { n: 1 });
  const worker = faulty(cluster.url, () => stopping).subscription("work");
  await worker.run((job) => seen.push([job.id, job.attempt]), { signal: stop.signal, leaseMs: 600_000 });
  assert.deepEqual(seen, [["last", 1]]);
  assert.match(await cluster.run("subscription", "show", "work"), /"events":0/);
});

test("a worker extends its leases, learns of a lost one, and finishes its jobs when stopped", async () => {
  let extensions = 0;
  const counting = faulty(cluster.url, (_, url) => void (url.endsWith(":extendLease") && extensions++));
  const stop = new AbortController();
  const attempts: number[] = [];
  const handler = async (job: Job<object>) => {
    if (attempts.push(job.attempt) === 1) {
      await work.release([job.ackId]);
      await until(() => job.signal.aborted);
      return;
    }
    const before = extensions;
    await until(() => extensions >= before + 4 || job.signal.aborted);
    stop.abort();
    await jobs.get(job.id);
    attempts.push(0);
  };
  await jobs.put("slow", { n: 1 });
  const options = { concurrency: 1, leaseMs: 1500, signal: stop.signal, onError: () => undefined };
  await counting.subscription("work").run(handler, options);
  assert.ok(extensions > 0);
  assert.equal(attempts.at(-1), 0);
});
