/** `borough-client/express-rate-limit`: a store that counts hits in fixed windows, with one request each. */

import type { ClientRateLimitInfo, Options, Store } from "express-rate-limit";
import { isBoroughError, type Borough, type Collection, type Doc } from "../index.js";
import { checkOptions } from "../options.js";
import { clampTtl } from "./entry.js";
import { hashKey } from "./key.js";

export interface RateLimitStoreOptions {
  client: Borough;
  /** An unsorted collection. Default: `rate-limits`. */
  collection?: string;
  /** Keeps apart the counters of limiters that share a collection. */
  prefix?: string;
}

interface Counter {
  prefix: string;
  hits: number;
}

function info({ data, expires }: Doc<Counter>): ClientRateLimitInfo {
  return { totalHits: data.hits, resetTime: expires };
}

export class BoroughRateLimitStore implements Store {
  readonly prefix: string;
  readonly #client: Borough;
  readonly #counters: Collection<Counter>;
  #windowMs = 60_000;

  constructor(options: RateLimitStoreOptions) {
    checkOptions("BoroughRateLimitStore", options, ["client", "collection", "prefix"]);
    const { client, collection = "rate-limits", prefix = "" } = options;
    this.prefix = prefix;
    this.#client = client;
    this.#counters = client.collection(collection);
  }

  init({ windowMs }: Pick<Options, "windowMs">): void {
    this.#windowMs = clampTtl(windowMs);
  }

  async get(key: string): Promise<ClientRateLimitInfo | undefined> {
    const counter = await this.#counters.get(hashKey(this.prefix, key));
    return counter ? info(counter) : undefined;
  }

  async increment(key: string): Promise<ClientRateLimitInfo> {
    const orCreate = { document: { prefix: this.prefix }, ttlMs: this.#windowMs };
    const id = hashKey(this.prefix, key);
    return info(await this.#counters.update(id, { add: { hits: 1 }, orCreate }));
  }

  async decrement(key: string): Promise<void> {
    const id = hashKey(this.prefix, key);
    try {
      await this.#counters.update(id, { add: { hits: -1 }, atLeast: { hits: 0 } }, { return: false });
    } catch (error) {
      // The window has ended since the hit.
      if (!isBoroughError(error, "document-not-found", "out-of-bounds")) throw error;
    }
  }

  async resetKey(key: string): Promise<void> {
    await this.#counters.delete(hashKey(this.prefix, key));
  }

  async resetAll(): Promise<void> {
    const own = this.#counters.query({ where: { prefix: this.prefix }, scan: true, fields: [] });
    for await (const { items } of own.pages()) {
      await this.#client.batchWrite(items.map(({ id }) => this.#counters.op.delete(id)));
    }
  }
}
