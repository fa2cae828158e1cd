/**
 * Prints the client's size, and its CPU time and latency next to those of a bare `fetch` with keep-alive.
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

/** Microseconds for one call. The CPU time is only this process's. */
type Sample = Record<"cpu" | "latency", number>;

async function measure(call: () => Promise<unknown>): Promise<Sample> {
  const [start, used] = [performance.now(), process.cpuUsage()];
  for (let n = 0; n < calls; n++) await call();
  const { user, system } = process.cpuUsage(used);
  return { cpu: (user + system) / calls, latency: ((performance.now() - start) * 1000) / calls };
}

/** The variants take turns, and start each round in another order, so that drift affects all alike. */
async function compare(title: string, variants: Record<string, () => Promise<unknown>>) {
  const runs = Object.entries(variants).map(([name, call]) => ({ name, call, samples: [] as Sample[] }));
  for (let round = 0; round < WARM_UP_ROUNDS + rounds; round++) {
    const first = round % runs.length;
    for (const { call, samples } of [...runs.slice(first), ...runs.slice(0, first)]) {
      const sample = await measure(call);
      if (round >= WARM_UP_ROUNDS) samples.push(sample);
    }
  }
  for (const { name, samples } of runs) {
    const figures = (["cpu", "latency"] as const).map((kind) => {
      const middle = (samples: Sample[] = []) => median(samples.map((sample) => sample[kind]));
      const [micros, bare] = [middle(samples), middle(runs[0]?.samples)];
      return `${kind} ${micros.toFixed(0).padStart(5)} µs ${(micros / bare).toFixed(2)} x`;
    });
    console.log(`${title}  ${name.padEnd(23)}${figures.join("   ")}`);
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
