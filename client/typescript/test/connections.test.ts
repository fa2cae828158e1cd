/** How `nodeFetch` reads what routers and proxies may send, and when it uses a connection again. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import http from "node:http";
import { createServer, Socket, type AddressInfo } from "node:net";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";
import { Borough, type BoroughError } from "borough-client";
import { nodeFetch } from "borough-client/node";
import { ResponseReader } from "../src/node/response.js";
import { fails, until } from "./faults.js";

const OK = 'HTTP/1.1 200 OK\r\nETag: "1"\r\nBorough-Node:1\r\n';
const BODY = '{"n":"é"}';
const SIZED = `Content-Length: 10\r\n\r\n${BODY}`;
const CHUNKED = 'Transfer-Encoding: Chunked\r\n\r\n1;a=b\r\n{\r\n09\r\n"n":"é"}\r\n0\r\n';

/** Overwrites each piece after it was read, as the next read from a socket does. */
function read(text: string, pieceBytes: number) {
  const [reader, bytes] = [new ResponseReader(200), Buffer.from(text)];
  for (let at = 0; at < bytes.length; at += pieceBytes) {
    const piece = bytes.subarray(at, at + pieceBytes);
    const response = reader.read(piece);
    piece.fill(0);
    if (response) return response;
  }
  return reader.end();
}

/** A proxy that gives `answer` each request, which must come in one piece. */
async function proxy(t: TestContext, answer: (socket: Socket, request: string) => unknown, fetch = nodeFetch()) {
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
  return { url, sockets, docs: new Borough({ url, fetch, timeoutMs: 60_000 }).collection<{ n: string }>("docs") };
}

test("a response reads the same wherever it is cut", () => {
  const framed = [OK + SIZED, `${OK}${CHUNKED}\r\n`, `${OK}${CHUNKED}Trailer: 1\r\n\r\n`];
  const others = [`HTTP/1.1 103 Early Hints\r\nETag: "2"\r\n\r\n${OK}${SIZED}`, `${OK}\r\n${BODY}`];
  const padded = CHUNKED.replace("1;", "0000000000000001 ;");
  others.push(`\r\n${OK}${SIZED}`, `${OK}${padded}\r\n`, `${OK}Transfer-Encoding: identity\r\n\r\n${BODY}`);
  others.push(`${OK}Transfer-Encoding: chunked\r\n${CHUNKED}\r\n`);
  for (const text of [...framed, ...others]) {
    for (let size = 1; size <= text.length + 1; size++) {
      const { status, headers, bytes } = read(text, size) ?? assert.fail(text);
      assert.deepEqual([status, headers.get("etag"), new TextDecoder().decode(bytes)], [200, '"1"', BODY]);
    }
  }
  for (const text of framed) {
    for (let length = 0; length < text.length; length++) assert.equal(read(text.slice(0, length), 7), undefined);
  }
  for (const start of ["101", "204", "304 Not Modified\r\nContent-Length: 5", "200 OK\r\nContent-Length: 0"]) {
    assert.equal(new ResponseReader(200).read(Buffer.from(`HTTP/1.1 ${start}\r\n\r\n`))?.bytes.byteLength, 0);
  }
  const { headers } = read(`${OK}X-Date: date: 1\r\nDate-X: 2\r\netag: "2"\r\nA: 1 \r\na:\t2\r\n${SIZED}`, 9) ?? assert.fail();
  assert.deepEqual(["date", "etag", "a"].map((name) => headers.get(name)), [null, '"1"', "1, 2"]);
});

test("a response whose end is in doubt is refused", () => {
  const chunked = `${OK}Transfer-Encoding: chunked\r\n\r\n`;
  const texts = [
    ...["SSH-2.0", "HTTP/1.1 200 OK\n\n", "HTTP/2 200\r\n\r\n", `${OK}A: ${"a".repeat(200)}`],
    ...["Transfer-Encoding: identity", "Content-Length: 1", "Content-Length : 10", " folded", "Transfer-Encoding: chunked"].map((line) => `${OK}${line}\r\n${SIZED}`),
    ...["Content-Length: -1", "Content-Length:", "Transfer-Encoding: gzip"].map((line) => `${OK}${line}\r\n\r\n`),
    ...["x\r\n", "\r\n", "1\r\nab\r\n"].map((chunk) => chunked + chunk),
  ];
  for (const text of texts) {
    for (const size of [1, 1000]) assert.throws(() => read(text, size), /the response has/, text);
  }
});

test("a connection is used again only if its server keeps it, and sent nothing else", async (t) => {
  const replies: [string, number][] = [
    [OK + SIZED, 1],
    [`${OK}${CHUNKED}\r\n`, 1],
    [`${OK}Connection: keep-alive\r\nKeep-Alive: timeout=60\r\n${SIZED}`, 1],
    [`${OK}Connection: keep-alive\r\nKeep-Alive: timeout=1\r\n${SIZED}`, 2],
    [`${OK}Keep-Alive: timeout=1\r\n${SIZED}`, 2],
    [`${OK}Connection: Close\r\n${SIZED}`, 2],
    [OK.replace("1.1", "1.0") + SIZED, 2],
    [OK + SIZED + OK, 2],
  ];
  for (const [reply, connections] of replies) {
    const { docs, sockets } = await proxy(t, (socket) => socket.write(reply));
    for (const id of ["a", "b"]) assert.deepEqual((await docs.get(id))?.data, { n: "é" });
    assert.equal(sockets.length, connections, reply);
  }
  const closing = await proxy(t, (socket) => socket.end(`${OK}\r\n${BODY}`));
  assert.deepEqual((await closing.docs.get("a"))?.data, { n: "é" });
});

test("an idle connection is dropped when its server ends it, or after a while", async (t) => {
  const { docs, sockets } = await proxy(t, (socket) => socket.write(OK + SIZED));
  const endings = [(socket: Socket) => socket.end(), (socket: Socket) => socket.write("HTTP/1.1 408 Timeout\r\n\r\n"), () => 0];
  for (const [n, end] of endings.entries()) {
    assert.deepEqual((await docs.get("a"))?.data, { n: "é" });
    const socket = sockets[n] ?? assert.fail();
    end(socket);
    await until(() => socket.closed);
  }
  assert.equal(sockets.length, endings.length);
});

test("a deadline closes a used connection, so that no other call gets the late response", async (t) => {
  const { docs, sockets } = await proxy(t, (socket, request) => request.startsWith("GET") && socket.write(OK + SIZED));
  await docs.get("a");
  const { cause } = await fails(docs.put("a", { n: "" }, { timeoutMs: 300 }), "timeout", "unknown");
  assert.equal(((cause as BoroughError).cause as Error).name, "AbortError");
  await until(() => sockets[0]?.closed);
  assert.ok(await docs.get("a"));
});

test("a process waits for its requests, and not for idle connections", async (t) => {
  const { url } = await proxy(t, (socket) => setTimeout(() => socket.write(OK + SIZED), 50));
  const program = `
    const [{ Borough }, { nodeFetch }] = [require("borough-client"), require("borough-client/node")];
    const docs = new Borough({ url: "${url}", fetch: nodeFetch(), timeoutMs: 60_000 }).collection("docs");
    docs.get("a").then(() => docs.get("b")).then(() => console.log(process.getActiveResourcesInfo().filter((kind) => /TCP|Time/.test(kind))));`;
  assert.equal((await promisify(execFile)(process.execPath, ["-e", program])).stdout, "[]\n");
});

test("another runtime's sockets need no onread", async (t) => {
  const { url } = await proxy(t, (socket) => socket.write(OK + SIZED));
  const program = `
    const [net, { Borough }, { nodeFetch }] = ["node:net", "borough-client", "borough-client/node"].map(require);
    Object.defineProperty(globalThis, "navigator", { value: { userAgent: "Deno/2.1.4" } });
    net.connect = (options) => (options.onread ? process.exit(1) : net.createConnection(options));
    new Borough({ url: "${url}", fetch: nodeFetch(), timeoutMs: 60_000 }).collection("docs").get("a").then(({ data }) => console.log(data.n));`;
  assert.equal((await promisify(execFile)(process.execPath, ["-e", program])).stdout, "é\n");
});

test("requests go through node:http for an agent's options, a tracer or a mock, and otherwise past it", async (t) => {
  let last = "";
  const answer = (socket: Socket, request: string) => socket.write(((last = request), OK + SIZED));
  const { docs, url } = await proxy(t, answer);
  await docs.put("a b", { n: "é" });
  const start = `PUT /base/v1/docs/a%20b HTTP/1.1\r\nhost: ${new URL(url).host}\r\n`;
  assert.ok(last.startsWith(start) && last.endsWith(`\r\ncontent-length: 10\r\n\r\n${BODY}`), last);

  const limited = await proxy(t, answer, nodeFetch({ maxSockets: 1 }));
  await Promise.all(["a", "b", "c"].map((id) => limited.docs.get(id)));
  assert.equal(limited.sockets.length, 1);

  const tracer = t.mock.fn();
  subscribe("http.client.request.start", tracer);
  await docs.get("a");
  unsubscribe("http.client.request.start", tracer);
  const replaced = t.mock.method(http, "request");
  await docs.get("a");
  assert.deepEqual([tracer.mock.callCount(), replaced.mock.callCount()], [1, 1]);
});

test("requests go through node:http while a mock replaces the sockets' connect, as nock 15 does", async (t) => {
  const isFromAgent: boolean[] = [];
  const { docs } = await proxy(t, (socket, request) => {
    isFromAgent.push(request.includes("Connection: keep-alive"));
    socket.write(OK + SIZED);
  });
  await docs.get("a");
  const replaced = t.mock.method(Socket.prototype, "connect");
  await docs.get("a");
  replaced.mock.restore();
  await docs.get("a");
  assert.deepEqual(isFromAgent, [false, true, false]);
});
