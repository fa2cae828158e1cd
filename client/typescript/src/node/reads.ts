/** Combines concurrent reads by key. "Combined reads" in docs/internals/protocols.md explains the rules. */

import { alarm, Call } from "../call.js";
import { fromProblem } from "../error.js";
import { isObject, parseJson } from "../json.js";
import { COMBINED_KEYS_MAX, COMBINED_ROUTER_MS, CONNECTIONS_MAX, LANE_MS, LANES, TIMER_MAX_MS } from "../limits.js";
import { revived } from "../stored.js";
import type { Data, Doc } from "../types.js";
import { expect, itemsOf, keyOf, type KeyParts, type WireItem } from "../wire.js";
import { Pool } from "./pool.js";

export interface Read {
  call: Call;
  collection: string;
  key: KeyParts;
  /** Those of its consistency level. */
  headers: Record<string, string>;
}

/** `undefined` leaves the read to a request of its own. */
type Found = Doc<Data> | null | undefined;

/** The reads that still wait for one batch, each with the function that ends its wait. */
interface Batch {
  reads: Map<Read, (found: Found) => void>;
  abandoned: AbortController;
}

export class Reads {
  readonly #lanes = new Pool(LANES);
  /** For batches of one key, which must not delay the others. */
  readonly #sideLanes = new Pool(LANES);
  readonly #connections = new Pool(CONNECTIONS_MAX);
  /** The batches that more reads can join, for each session and for the client itself. */
  readonly #open = new WeakMap<object, Map<string, Batch>>();

  /** `alone` sends the read as its own request. */
  async get<D>(read: Read, alone: () => Promise<D>): Promise<D> {
    const { transport, revive } = read.call.core;
    if (!transport.isCrowded && this.#lanes.tryAcquire()) return inLane(this.#lanes, alone);
    let found = await this.#join(read, this.#lanes, COMBINED_KEYS_MAX);
    if (found === undefined && transport.isCrowded) found = await this.#join(read, this.#sideLanes, 1);
    if (found === undefined) return alone();
    if (found) revived(found.data, revive);
    return found as D;
  }

  async #join(read: Read, lanes: Pool, keysMax: number): Promise<Found> {
    const { call, collection, headers } = read;
    let token = call.core.transport.token(call);
    if (typeof token === "object") token = await token;
    call.check();
    const owner = call.core.seen ?? this;
    const open = this.#open.get(owner) ?? new Map<string, Batch>();
    this.#open.set(owner, open);
    const name = `${keysMax}\n${collection}\n${headers["cache-control"] ?? ""}\n${token ?? ""}`;
    const joined = open.get(name);
    const batch: Batch = joined ?? { reads: new Map(), abandoned: new AbortController() };
    const close = () => open.get(name) === batch && open.delete(name);
    const found = new Promise<Found>((resolve) => {
      const end = (result: Found) => {
        forget();
        batch.reads.delete(read);
        resolve(result);
      };
      const forget = alarm(call.leftMs / 2, call.signal, () => {
        end(undefined);
        if (batch.reads.size > 0) return;
        close();
        batch.abandoned.abort();
      });
      batch.reads.set(read, end);
    });
    if (!joined) open.set(name, batch);
    if (batch.reads.size === keysMax) close();
    if (!joined) void this.#run(batch, lanes, token, close);
    return found;
  }

  async #run({ reads, abandoned: { signal } }: Batch, lanes: Pool, token: string | undefined, close: () => void): Promise<void> {
    if (!(await this.#connections.acquire(TIMER_MAX_MS, signal))) return;
    if (await lanes.acquire(TIMER_MAX_MS, signal)) {
      close();
      const all = [...reads.keys()];
      const isLone = all.length === 1 && lanes === this.#lanes && !all[0]?.call.core.transport.isCrowded;
      // Each read of a failed batch finds its own error.
      const results = await inLane(lanes, () => together(isLone ? [] : all, token, signal)).catch((): Found[] => []);
      for (const [position, read] of all.entries()) reads.get(read)?.(results[position]);
    }
    this.#connections.release();
  }
}

/** Gives the lane back when `work` ends, or has become slow. */
async function inLane<R>(lanes: Pool, work: () => Promise<R>): Promise<R> {
  let isHeld = true;
  const release = () => {
    if (isHeld) lanes.release();
    isHeld = false;
  };
  const timer = setTimeout(release, LANE_MS);
  try {
    return await work();
  } finally {
    clearTimeout(timer);
    release();
  }
}

async function together(reads: Read[], token: string | undefined, signal: AbortSignal): Promise<Found[]> {
  const [first] = reads;
  if (!first) return [];
  const { core, operation } = first.call;
  const call = new Call(core, operation, Math.max(...reads.map((read) => read.call.leftMs)), signal);
  return core.transport.send(call, {
    // Only a record has the expiry time.
    path: `/v1/${first.collection}:batchGet?full=true`,
    headers: { ...first.headers, "borough-timeout-ms": `${COMBINED_ROUTER_MS}` },
    body: JSON.stringify({ ids: reads.map(({ key }) => (key.sort === undefined ? key.id : key)) }),
    background: true,
    once: { token },
    decode: ({ body }) => itemsOf<Item>(body, reads.length).map((item) => toFound(operation, item)),
  });
}

interface Item extends WireItem {
  record?: { document?: unknown; text?: string; expires?: string };
}

function toFound(operation: string, item: Item): Found {
  const { record, etag, id, sort } = item;
  if (!record) return fromProblem(operation, item.problem)?.code === "document-not-found" ? null : undefined;
  let data = record.text === undefined ? record.document : parseJson(record.text);
  expect(isObject(data) && typeof etag === "string");
  // As a router shows a document.
  if (sort !== undefined && !Object.hasOwn(data, "sort")) data = { sort, ...data };
  if (!Object.hasOwn(data as Data, "id")) data = { id, ...(data as Data) };
  const expiry = record.expires === undefined ? undefined : { expires: new Date(record.expires) };
  return Object.assign(keyOf(item), { etag }, expiry, { data: data as Data });
}
