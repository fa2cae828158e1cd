/** `borough-client/keyv`: a store for Keyv 5. */

import { EventEmitter } from "node:events";
import type { Borough, Collection } from "../index.js";
import { checkOptions } from "../options.js";
import { clampTtl, orDelete } from "./entry.js";
import { hashKey } from "./key.js";

export interface KeyvStoreOptions {
  client: Borough;
  /** An unsorted collection. Default: `keyv`. */
  collection?: string;
  /** The collection has an index on `namespace`, so `clear` and `iterator` need not read other namespaces. */
  indexed?: boolean;
}

interface Entry {
  namespace: string;
  key: string;
  /** The key as JSON text, if it has half a character, which a document cannot hold. */
  exactKey?: string;
  value: unknown;
}

export class BoroughKeyvStore extends EventEmitter {
  /** Keyv offers `iterator` only for the dialects that it knows. */
  readonly opts = { dialect: "redis", url: "" };
  /** Keyv sets this. */
  namespace: string | undefined;
  readonly #client: Borough;
  readonly #entries: Collection<Entry>;
  readonly #scan: boolean;

  constructor(options: KeyvStoreOptions) {
    super();
    checkOptions("BoroughKeyvStore", options, ["client", "collection", "indexed"]);
    const { client, collection = "keyv", indexed } = options;
    this.#client = client;
    this.#entries = client.collection(collection);
    this.#scan = !indexed;
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    return (await this.#entries.get(this.#id(key)))?.data.value as Value | undefined;
  }

  async getMany<Value>(keys: string[]): Promise<(Value | undefined)[]> {
    const found = await this.#entries.batchGet(keys.map((key) => this.#id(key)));
    return found.map((entry) => entry?.data.value as Value | undefined);
  }

  async set(key: string, value: unknown, ttlMs?: number): Promise<void> {
    const id = this.#id(key);
    // Without a prefix, Keyv passes on whatever key it gets.
    const whole = typeof key === "string" ? key.replace(/\p{Surrogate}/gu, "\ufffd") : key;
    const entry = { namespace: this.namespace ?? "", key: whole, ...(whole !== key && { exactKey: JSON.stringify(key) }), value };
    await orDelete(this.#entries, id, () => this.#entries.put(id, entry, { ttlMs: ttlMs ? clampTtl(ttlMs) : undefined, return: false }));
  }

  async delete(key: string): Promise<boolean> {
    return this.#entries.delete(this.#id(key));
  }

  async deleteMany(keys: string[]): Promise<boolean> {
    return (await this.#client.batchWrite(keys.map((key) => this.#entries.op.delete(this.#id(key))))).some(Boolean);
  }

  async clear(): Promise<void> {
    await this.#entries.deleteMany({ namespace: this.namespace ?? "" }, { scan: this.#scan });
  }

  async *iterator<Value>(namespace = ""): AsyncGenerator<[string, Value], void> {
    for await (const { data } of this.#entries.query({ where: { namespace }, scan: this.#scan })) {
      yield [data.exactKey ? (JSON.parse(data.exactKey) as string) : data.key, data.value as Value];
    }
  }

  #id(key: string): string {
    return hashKey(this.namespace ?? "", key);
  }
}
