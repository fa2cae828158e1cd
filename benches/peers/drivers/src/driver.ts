/** Sends one request at a time with the Node.js client that fits the URL. It takes the arguments of `driver.py`. */

import pg from "pg";
import { createClient } from "redis";
import { Borough } from "../../../../client/typescript/dist/index.js";
import { nodeFetch } from "../../../../client/typescript/dist/node.js";

const STALE_MS = 60_000;
const CACHE_BYTES = 32_000_000;
const USER = { text: "x".repeat(289) };
type User = typeof USER;

interface Store {
  get(id: string): Promise<User | null | undefined>;
  put(id: string): Promise<unknown>;
}

function withBorough(url: string, isStale: boolean): Store {
  const cache = isStale ? { cacheBytes: CACHE_BYTES } : {};
  const users = new Borough({ url, fetch: nodeFetch(), ...cache }).collection<User>("users");
  const options = isStale ? { maxStaleMs: STALE_MS } : {};
  return { get: async (id) => (await users.get(id, options))?.data, put: (id) => users.put(id, USER) };
}

async function withPostgres(connectionString: string): Promise<Store> {
  const database = new pg.Client({ connectionString });
  await database.connect();
  // A name makes it a prepared statement.
  const select = { name: "get", text: "SELECT document FROM users WHERE id = $1" };
  const upsert = {
    name: "put",
    text: "INSERT INTO users VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET document = excluded.document",
  };
  return {
    get: async (id) => (await database.query<{ document: User }>({ ...select, values: [id] })).rows[0]?.document,
    put: (id) => database.query({ ...upsert, values: [id, USER] }),
  };
}

async function withRedis(url: string): Promise<Store> {
  const cache = await createClient({ url, socket: { reconnectStrategy: false } }).connect();
  return {
    get: async (id) => JSON.parse((await cache.get(id)) ?? "null") as User | null,
    put: (id) => cache.set(id, JSON.stringify(USER)),
  };
}

/** Goes round the ids, and returns the latencies in milliseconds. */
async function run(call: (id: string) => Promise<unknown>, ids: string[], seconds: number): Promise<number[]> {
  const latencies: number[] = [];
  let now = performance.now();
  for (const end = now + seconds * 1000; now < end; ) {
    await call(ids[latencies.length % ids.length] ?? "");
    const start = now;
    now = performance.now();
    latencies.push(now - start);
  }
  return latencies;
}

const [url = "", request, users, warmUp, seconds] = process.argv.slice(2);
const others: Record<string, (url: string) => Promise<Store>> = { "postgresql:": withPostgres, "redis:": withRedis };
const store = (await others[new URL(url).protocol]?.(url)) ?? withBorough(url, request === "stale-get");

async function checkedGet(id: string): Promise<void> {
  if ((await store.get(id))?.text.length !== USER.text.length) throw new Error(`wrong document for ${id}`);
}

const call = request === "put" ? (id: string) => store.put(id) : checkedGet;
const ids = Array.from({ length: Number(users) }, (_, n) => `u${n}`);
// However short the warm-up, it fills the cache.
for (const id of request === "stale-get" ? ids : []) await store.get(id);
await run(call, ids, Number(warmUp));
console.log("warm");
const before = process.cpuUsage();
const latencies = await run(call, ids, Number(seconds));
const { user, system } = process.cpuUsage(before);
const [sorted, count] = [Float64Array.from(latencies).sort(), latencies.length];
const results = {
  requests: count,
  perSecond: (count * 1000) / sorted.reduce((sum, latency) => sum + latency),
  p50Ms: sorted[Math.floor(count / 2)],
  p99Ms: sorted[Math.floor(count * 0.99)],
  generatorCpuUs: (user + system) / count,
};
console.log(JSON.stringify(results));
// PostgreSQL's process for this connection ends with it, so it stays open until that CPU time has been read.
process.stdin.on("end", () => process.exit()).resume();
