/** How many connections a client opens in Node.js, when it uses one again, and who can see its requests. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import { createServer, type AddressInfo, type Socket } from "node:net";
import { describe, test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { Borough, type BoroughError, type Fetch } from "borough-client";
import { nodeFetch } from "borough-client/node";
import { CONNECTIONS_MAX } from "../src/limits.js";
import { fails, until } from "./faults.js";

const OK = 'HTTP/1.1 200 OK\r\nETag: "1"\r\nBorough-Node:1\r\n';
const BODY = '{"n":"é"}';
const SIZED = `Content-Length: 10\r\n\r\n${BODY}`;

/** A proxy that gives `answer` each request, which must come in one piece. */
async function proxy(t: TestContext, answer: (socket: Socket, request: string) => unknown, fetch?: Fetch) {
  const sockets: Socket[] = [];
  const server = createServer((socket) => {
    sockets.push(socket);
    socket.on("error", () => undefined).on("data", (request) => answer(socket, request.toString()));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/base`;
  const db = new Borough({ url, fetch, timeoutMs: 60_000 });
  return { url, sockets, db, docs: db.collection<{ n: string }>("docs") };
}

const ways = [
  { name: "by default", fetch: () => undefined, code: "undefined", channel: "undici:request:create" },
  { name: "with nodeFetch", fetch: nodeFetch, code: "nodeFetch()", channel: "http.client.request.start" },
];

for (const { name, fetch, code, channel } of ways) {
  void describe(name, () => {
    test("a request keeps the router's prefix, and a tracer sees it", async (t) => {
      let last = "";
      const { docs } = await proxy(t, (socket, request) => socket.write(((last = request), OK + SIZED)), fetch());
      const tracer = t.mock.fn();
      subscribe(channel, tracer);
      assert.deepEqual((await docs.get("a b"))?.data, { n: "é" });
      unsubscribe(channel, tracer);
      assert.match(last, /^GET \/base\/v1\/docs\/a%20b HTTP/);
      assert.equal(tracer.mock.callCount(), 1);
    });

    test("a burst uses a bounded number of connections, which close after a while", async (t) => {
      const { docs, sockets } = await proxy(t, (socket) => socket.write(OK + SIZED), fetch());
      const open = () => sockets.filter((socket) => !socket.closed).length;
      await Promise.all(Array.from({ length: 5 * CONNECTIONS_MAX }, () => docs.delete("a")));
      // A connection is ready for its next request only a moment after its response.
      assert.ok(open() <= 2 * CONNECTIONS_MAX, `${open()} connections`);
      await until(() => open() === 0);
    });

    test("a call that ends while it waits for a connection was not sent, and gives up its turn", async (t) => {
      const held: Socket[] = [];
      const { docs } = await proxy(t, (socket, request) => (request.includes("/held") ? held.push(socket) : socket.write(OK + SIZED)), fetch());
      const holding = Promise.all(Array.from({ length: CONNECTIONS_MAX }, () => docs.delete("held")));
      const stop = new AbortController();
      const stopped = fails(docs.delete("a", { signal: stop.signal }), "aborted");
      await fails(docs.delete("a", { timeoutMs: 50 }), "timeout");
      stop.abort();
      await stopped;
      const waiting = docs.delete("a");
      await until(() => held.length === CONNECTIONS_MAX);
      held.pop()?.write(OK + SIZED);
      await waiting;
      for (const socket of held) socket.write(OK + SIZED);
      await holding;
    });

    test("a deadline closes a used connection, so that no other call gets the late response", async (t) => {
      let silent: Socket | undefined;
      const { docs } = await proxy(t, (socket, request) => (request.startsWith("GET") ? socket.write(OK + SIZED) : (silent = socket)), fetch());
      await docs.get("a");
      // Otherwise undici would open another connection.
      await setImmediate();
      const { cause } = await fails(docs.put("a", { n: "" }, { timeoutMs: 300 }), "timeout", "unknown");
      assert.equal(((cause as BoroughError).cause as Error).name, "AbortError");
      await until(() => silent?.closed);
      assert.ok(await docs.get("a"));
    });

    test("a process waits for its requests, and not for idle connections", async (t) => {
      const { url } = await proxy(t, (socket) => setTimeout(() => socket.write(OK + SIZED), 50));
      const program = `
        const [{ Borough }, { nodeFetch }] = [require("borough-client"), require("borough-client/node")];
        const docs = new Borough({ url: "${url}", fetch: ${code}, timeoutMs: 60_000 }).collection("docs");
        const active = () => process.getActiveResourcesInfo().filter((kind) => /TCP|Time/.test(kind));
        docs.get("a").then(() => docs.get("b")).then(() => setImmediate(() => console.log(active())));`;
      assert.equal((await promisify(execFile)(process.execPath, ["-e", program])).stdout, "[]\n");
    });
  });
}

test("long polls and leases neither take a connection from other calls, nor wait for one", async (t) => {
  for (const [size, fetch] of [[CONNECTIONS_MAX], [1, nodeFetch({ maxSockets: 1 })]] as const) {
    let held = 0;
    const { db, docs } = await proxy(t, (socket, request) => {
      if (/wait=10s|:pull|:extendLease|\/held/.test(request)) held++;
      else socket.write(`${OK}Connection: close\r\nContent-Length: 32\r\n\r\n{"items":[],"nextPageToken":"a"}`);
    }, fetch);
    const stop = new AbortController();
    const { signal } = stop;
    const many = (call: () => Promise<unknown>) => Array.from({ length: size }, () => call().catch(() => undefined));
    const calls = [
      ...many(async () => (await docs.watch({ signal }))[Symbol.asyncIterator]().next()),
      ...many(() => db.subscription("jobs").pull({ waitMs: 10_000, signal })),
    ];
    await until(() => held === 2 * size);
    calls.push(...many(() => docs.delete("held", { signal })), db.subscription("jobs").extendLease(["a"], 1000, { signal }).catch(() => undefined));
    await until(() => held === 3 * size + 1);
    stop.abort();
    await Promise.all(calls);
  }
});

test("other runtimes use the global fetch, and so does Node.js once a mock has replaced it", async (t) => {
  const { url, docs } = await proxy(t, (socket) => socket.write(OK + SIZED));
  const program = `
    Object.defineProperty(globalThis, "navigator", { value: { userAgent: "Deno/2.1.4" } });
    const original = fetch;
    globalThis.fetch = (...all) => (console.log("fetch"), original(...all));
    new (require("borough-client").Borough)({ url: "${url}", timeoutMs: 60_000 }).collection("docs").get("a");`;
  assert.equal((await promisify(execFile)(process.execPath, ["-e", program])).stdout, "fetch\n");

  const replaced = t.mock.method(globalThis, "fetch");
  await docs.get("a");
  assert.equal(replaced.mock.callCount(), 1);
});
