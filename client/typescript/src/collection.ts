/** The calls on one collection. */

import { batchGet, deleteAll, writeAll } from "./batch.js";
import type { Cache } from "./cache.js";
import type { Call, Core } from "./call.js";
import { BoroughError, invalid, isBoroughError } from "./error.js";
import { filterText, type Filter } from "./filter.js";
import { isObject, parseJson, randomKey, stringifyJson } from "./json.js";
import { changesBody, checkDocument, Op, Ops } from "./op.js";
import { list, query, type Cursor, type ListOptions, type QueryOptions } from "./query.js";
import { checkHeader, readCall, readHeaders, send, writeCall, type Reply } from "./transport.js";
import type { CallOptions, Changes, Doc, Fields, Item, Key, KeyedOptions } from "./types.js";
import type { Patch, Projected, ReadOptions, Ttl, WriteOptions, Written } from "./types.js";
import { watch, type Watch, type WatchOptions } from "./watch.js";
import { checkCollection, duration, expect, queryString, segment } from "./wire.js";
import { splitKey, withData, type KeyParts } from "./wire.js";

export interface GetOptions extends ReadOptions {
  /** Once the document expires within this time, one reader's result has `refresh: true`. */
  refreshAheadMs?: number;
}

export interface ModifyOptions<T> extends CallOptions, Ttl {
  /** What the function gets if there is no document. Without it, the code is `document-not-found`. */
  orCreate?: T;
}

/** The bytes of ids, sort keys and documents, and the quota if there is one. */
export interface Size {
  bytes: number;
  maxBytes?: number;
}

function version(key: KeyParts, { headers }: Reply): KeyParts & { etag: string; expires?: Date } {
  const [etag, expires] = [headers.get("etag"), headers.get("borough-expires")];
  expect(etag);
  return expires === null ? { ...key, etag } : { ...key, etag, expires: new Date(expires) };
}

function found<T>(call: Call, key: KeyParts, reply: Reply): Doc<T> & { refresh?: true } {
  expect(isObject(reply.body));
  if (reply.headers.get("etag") === null && Array.isArray(reply.body.items)) {
    throw invalid(`${call.operation}: the collection is sorted, so a key is [id, sort]`);
  }
  const doc = Object.assign(version(key, reply), { data: reply.body as T });
  return reply.headers.get("borough-refresh") ? { ...doc, refresh: true } : doc;
}

function written<T>(key: KeyParts, reply: Reply): Written & Doc<T> {
  expect(reply.body === undefined || isObject(reply.body));
  return withData({ ...version(key, reply), created: reply.status === 201 }, reply.body);
}

function nullIfMissing(error: unknown): null {
  if (isBoroughError(error, "document-not-found")) return null;
  throw error;
}

/** A collection whose documents are of type `T`. The type is not checked at run time. */
export class Collection<T> {
  readonly name: string;
  /** Builds operations for `batchGet`, `batchWrite` and `transact`. */
  readonly op: Ops<T>;
  readonly #core: Core;

  /** @internal */
  constructor(core: Core, name: string) {
    this.name = checkCollection(name);
    this.op = new Ops(name);
    this.#core = core;
  }

  /** The document, or `null` if a router says that there is none. */
  async get(key: Key, options: GetOptions = {}): Promise<(Doc<T> & { refresh?: true }) | null> {
    const call = readCall(this.#core, `get ${this.name}`, options);
    const { maxStaleMs = -1, refreshAheadMs } = options;
    const { seen, transport } = this.#core;
    // The cache does not know what a session has seen, and only the cluster can choose the reader that refreshes.
    if (transport.cache && maxStaleMs >= 0 && !seen && refreshAheadMs === undefined) {
      return this.#getCached(call, transport.cache, splitKey(key), maxStaleMs);
    }
    const search = queryString({ refreshAhead: duration(refreshAheadMs) });
    return this.#get(call, splitKey(key), search, readHeaders(options));
  }

  /** Reads any number of documents. The results are in the order of the keys. */
  async batchGet<const F extends Fields<T> | undefined = undefined>(
    keys: Iterable<Key>,
    options: ReadOptions & { fields?: F } = {},
  ): Promise<(Doc<Projected<T, F>> | null)[]> {
    const ops = Array.from(keys, (key) => this.op.get(key, { fields: options.fields }));
    return (await batchGet(this.#core, ops, options)) as (Doc<Projected<T, F>> | null)[];
  }

  /** Stores a new document under its `id` (and `sort`), or else under a generated id. */
  async create(
    document: Omit<T, "id"> & { id?: string; sort?: string },
    options: KeyedOptions & Ttl = {},
  ): Promise<Written & Doc<T>> {
    const sent = send(writeCall(this.#core, `create ${this.name}`, options), {
      method: "POST",
      path: `/v1/${this.name}${queryString({ ttl: duration(options.ttlMs) })}`,
      body: stringifyJson(checkDocument(document)),
      decode(reply) {
        const { id, sort } = reply.body as Record<string, string | number | bigint | undefined>;
        expect(id !== undefined);
        // In an unsorted collection, `sort` is an ordinary field. Only dots leave no `Location`.
        const location = reply.headers.get("location");
        const sorted = location === null || location.split("/").length > 4;
        const key = { id: String(id), ...(sorted && sort !== undefined && { sort: String(sort) }) };
        return written<T>(key, reply);
      },
    });
    // Only the response tells the cache which document has changed.
    const { cache } = this.#core.transport;
    try {
      const created = await sent;
      cache?.wrote([{ key: { id: created.id } }]);
      return created;
    } catch (error) {
      if (!isBoroughError(error) || error.outcome !== "not-applied") cache?.wrote();
      throw error;
    }
  }

  /** Creates or replaces a document. Its TTL is `ttlMs`, or else the collection's default. */
  async put(key: Key, document: T, options: WriteOptions = {}): Promise<Written & Doc<T>> {
    const call = writeCall(this.#core, `put ${this.name}`, options);
    return this.#write(call, "PUT", splitKey(key), "", checkDocument(document), options);
  }

  /** Merges `patch` into an existing document; `null` removes a field. */
  async patch(key: Key, patch: Patch<T>, options: WriteOptions = {}): Promise<Written & Doc<T>> {
    const call = writeCall(this.#core, `patch ${this.name}`, options);
    return this.#write(call, "PATCH", splitKey(key), "", checkDocument(patch), options);
  }

  /** Applies `changes` in one atomic request. */
  update(key: Key, changes: Changes<T>, options?: WriteOptions): Promise<Written & Doc<T>>;
  /**
   * Reads the document, and stores what `change` returns unless somebody wrote in between. Then it starts
   * over, so `change` may run several times. The document keeps its expiry time unless you give `ttlMs`.
   */
  update(
    key: Key,
    change: (current: T) => T | Promise<T>,
    options?: ModifyOptions<T>,
  ): Promise<Written & Doc<T>>;
  async update(
    key: Key,
    change: Changes<T> | ((current: T) => T | Promise<T>),
    options: WriteOptions & ModifyOptions<T> = {},
  ): Promise<Written & Doc<T>> {
    if (typeof change === "function") return this.#modify(splitKey(key), change, options);
    const call = writeCall(this.#core, `update ${this.name}`, options);
    return this.#write(call, "POST", splitKey(key), ":update", changesBody(change), options);
  }

  /** Returns whether there was a document. */
  async delete(key: Key, options: KeyedOptions & { ifMatch?: string } = {}): Promise<boolean> {
    const deleted = await send(writeCall(this.#core, `delete ${this.name}`, options), {
      method: "DELETE",
      path: this.#path(splitKey(key)),
      headers: preconditions(options),
      changes: [{ collection: this.name, key: splitKey(key) }],
      decode: () => true,
    }).catch(nullIfMissing);
    return deleted ?? false;
  }

  /** Deletes all items of an id, atomically up to 1,000, and returns their number. */
  async deleteAll(id: string, options?: KeyedOptions): Promise<number> {
    return deleteAll(this.#core, this.name, id, options);
  }

  /** All documents in no useful order, or those of one `partition` by sort key. */
  list(options: ListOptions = {}): Cursor<Item<T>> {
    return list(this.#core, this.name, options);
  }

  /** The documents that match. An index must narrow the filter, unless you give `scan` or `partition`. */
  query<const F extends Fields<T> | undefined = undefined>(
    options: QueryOptions<T, F>,
  ): Cursor<Doc<Projected<T, F>>> {
    return query(this.#core, this.name, options);
  }

  /** Counts documents. One index must serve the whole filter; for others, use a query's `totalSize`. */
  async count(where?: Filter<T>, options?: ReadOptions): Promise<number> {
    return send(readCall(this.#core, `count ${this.name}`, options), {
      method: "GET",
      path: `/v1/${this.name}:count${queryString({ filter: filterText(where) })}`,
      headers: readHeaders(options),
      decode({ body }) {
        expect(isObject(body) && typeof body.count === "number");
        return body.count;
      },
    });
  }

  /** The size of the collection, or of one `partition`. */
  async size(options: ReadOptions & { partition?: string } = {}): Promise<Size> {
    const id = options.partition === undefined ? "" : `/${segment(options.partition)}`;
    return send(readCall(this.#core, `size ${this.name}`, options), {
      method: "GET",
      path: `/v1/${this.name}${id}:size`,
      headers: readHeaders(options),
      decode({ body }) {
        expect(isObject(body) && typeof body.bytes === "number");
        return { ...body, bytes: body.bytes };
      },
    });
  }

  /** Follows the collection's changes. Every write after this resolves is included. */
  watch(options?: WatchOptions): Promise<Watch<T>> {
    return watch(this.#core, this.name, options);
  }

  #path({ id, sort }: KeyParts): string {
    return `/v1/${this.name}/${segment(id)}${sort === undefined ? "" : `/${segment(sort)}`}`;
  }

  #get(call: Call, key: KeyParts, search: string, headers: Record<string, string>) {
    const decode = (reply: Reply) => found<T>(call, key, reply);
    const path = this.#path(key) + search;
    return send(call, { method: "GET", path, headers, decode }).catch(nullIfMissing);
  }

  async #getCached(call: Call, cache: Cache, key: KeyParts, boundMs: number): Promise<Doc<T> | null> {
    const scope = { collection: this.name, key };
    const token = await this.#core.transport.token(call);
    const ended = call.ended();
    if (ended) throw call.fail(ended);
    const cached = cache.lookUp(token, scope, boundMs);
    if (cached.hit) {
      const { text, etag, expires } = cached.hit;
      const doc: Doc<T> = { ...key, etag, data: parseJson(text) as T };
      if (expires < Infinity) doc.expires = new Date(expires);
      return doc;
    }
    const { old, stamp } = cached;
    const headers = stamp.lagMs ? readHeaders({ maxStaleMs: stamp.lagMs }) : { "cache-control": "no-cache" };
    if (old) headers["if-none-match"] = old.etag;
    const decode = (reply: Reply) => {
      if (reply.status === 304) {
        // A proxy that compresses responses weakens the tag, but not always that of a 304.
        const strong = (etag?: string | null) => etag?.replace(/^W\//, "");
        expect(old && strong(reply.headers.get("etag")) === strong(old.etag));
        reply = { ...reply, text: old.text, body: parseJson(old.text) };
      }
      const doc = found<T>(call, key, reply);
      const stored = { text: reply.text, etag: doc.etag, expires: doc.expires?.getTime() ?? Infinity };
      cache.store(call.token, scope, stamp, stored, reply.headers.get("date"));
      return doc;
    };
    const doc = await send(call, { method: "GET", path: this.#path(key), headers, decode }).catch(nullIfMissing);
    if (!doc) cache.store(call.token, scope, stamp);
    return doc;
  }

  #write(
    call: Call,
    method: string,
    key: KeyParts,
    suffix: string,
    body: unknown,
    options: WriteOptions,
  ): Promise<Written & Doc<T>> {
    return send(call, {
      method,
      path: this.#path(key) + suffix + queryString({ ttl: duration(options.ttlMs) }),
      headers: preconditions(options),
      body: stringifyJson(body),
      changes: [{ collection: this.name, key }],
      decode: (reply) => written<T>(key, reply),
    });
  }

  /** Only a definite conflict starts over. After an unknown outcome, that could apply `change` twice. */
  async #modify(
    key: KeyParts,
    change: (current: T) => T | Promise<T>,
    options: WriteOptions & ModifyOptions<T>,
  ): Promise<Written & Doc<T>> {
    const { orCreate, ttlMs, idempotencyKey, ifMatch, ifAbsent } = options;
    if ((idempotencyKey ?? ifMatch ?? ifAbsent) !== undefined) {
      throw invalid("an update with a function chooses its own keys and preconditions");
    }
    const call = readCall(this.#core, `update ${this.name}`, options);
    for (;;) {
      [call.key, call.unknown] = [undefined, false];
      const old = await this.#get(call, key, "", { "cache-control": "no-cache" });
      // `change` may modify its argument, and may run again.
      const start = old ? old.data : structuredClone(orCreate);
      if (start === undefined) {
        const message = `${call.operation}: there is no such document`;
        throw new BoroughError("document-not-found", message, { status: 404 });
      }
      const data = checkDocument(await call.within(change(start)));
      [call.key, call.unknown] = [randomKey(), false];
      try {
        if (old && ttlMs === undefined) return await this.#replace(call, key, data, old);
        const rule = { ifMatch: old?.etag, ifAbsent: !old, ttlMs };
        return await this.#write(call, "PUT", key, "", data, rule);
      } catch (error) {
        if (!isBoroughError(error, "precondition-failed")) throw error;
        if (!(await call.pause())) throw call.timeout(error);
      }
    }
  }

  /** A `PUT` would reset the expiry time, whereas a restored record keeps it exactly. */
  async #replace(call: Call, key: KeyParts, data: T, { etag, expires }: Doc<T>) {
    const record = { ...key, expires, document: data };
    const op = new Op(this.name, key, "restore", record, { ifMatch: etag });
    const [result] = await writeAll(call, [op]);
    if (result instanceof BoroughError) throw result;
    return { ...(result as Written), ...(expires && { expires }), data };
  }
}

function preconditions(options: WriteOptions): Record<string, string> {
  // Ignoring it would make a conditional write unconditional.
  if ("if" in options) throw invalid("`if` belongs in an update's changes, or in a transaction");
  const headers: Record<string, string> = {};
  if (options.ifMatch !== undefined) headers["if-match"] = checkHeader("ifMatch", options.ifMatch);
  if (options.ifAbsent) headers["if-none-match"] = "*";
  return headers;
}
