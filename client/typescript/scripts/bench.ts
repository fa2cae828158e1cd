/**
 * Prints the client's size, and its time for a call next to that of a bare `fetch` with keep-alive.
 * Usage: `npm run bench -- [ROUNDS [CALLS]]`. It starts its own cluster.
 */

import { randomUUID } from "node:crypto";
import { Borough } from "borough-client";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";
import { gzippedBytes } from "./size.js";

const [rounds = 15, calls = 300] = process.argv.slice(2).map(Number);
const WARM_UP_ROUNDS = 3;
const document = { name: "Ada Lovelace", tags: ["a", "b"], visits: 7, text: "x".repeat(200) };

const median = (values: number[]) => values.sort((a, b) => a - b)[values.length >> 1] ?? NaN;

/** The variants take turns, and start each round in another order, so that drift affects all alike. */
async function compare(title: string, variants: Record<string, () => Promise<unknown>>) {
  const runs = Object.entries(variants).map(([name, call]) => ({ name, call, times: [] as number[] }));
  for (let round = 0; round < WARM_UP_ROUNDS + rounds; round++) {
    const first = round % runs.length;
    for (const { call, times } of [...runs.slice(first), ...runs.slice(0, first)]) {
      const start = performance.now();
      for (let n = 0; n < calls; n++) await call();
      if (round >= WARM_UP_ROUNDS) times.push(((performance.now() - start) * 1000) / calls);
    }
  }
  const bare = median(runs[0]?.times ?? []);
  for (const { name, times } of runs) {
    const micros = median(times);
    const figures = `${micros.toFixed(0).padStart(6)} µs  ${(micros / bare).toFixed(2)} x`;
    console.log(`${title}  ${name.padEnd(22)}${figures}`);
  }
}

console.log(`size: ${gzippedBytes()} bytes, minified and gzipped`);
const cluster = await startCluster();
const url = `${cluster.url}/v1/users/1`;
const users = new Borough({ url: cluster.url }).collection("users");
const onNode = new Borough({ url: cluster.url, fetch: nodeFetch() }).collection("users");

async function bare(init?: RequestInit): Promise<unknown> {
  const response = await fetch(url, init);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

function barePut(extra: Record<string, string>): Promise<unknown> {
  const headers = { "content-type": "application/json", ...extra };
  return bare({ method: "PUT", headers, body: JSON.stringify(document) });
}

await compare("put", {
  "bare fetch": () => barePut({}),
  "bare fetch with a key": () => barePut({ "idempotency-key": randomUUID() }),
  client: () => users.put("1", document),
  "client on nodeFetch": () => onNode.put("1", document),
});
await compare("get", {
  "bare fetch": () => bare(),
  client: () => users.get("1"),
  "client on nodeFetch": () => onNode.get("1"),
});
await cluster.stop();
