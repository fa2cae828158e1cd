/** The calls on one collection. */

import { aggregate, type AggregateOptions, type Group, type GroupBy, type Select } from "./aggregate.js";
import { batchGet, writeAll } from "./batch.js";
import type { Cache } from "./cache.js";
import type { Call, Core } from "./call.js";
import { invalid, isBoroughError, isConflict, notFound } from "./error.js";
import type { AnyReferences, Expand, Expanded } from "./expand.js";
import { filterText, type Filter } from "./filter.js";
import { isObject, parseJson, randomKey, stringifyJson } from "./json.js";
import { URL_FILTER_BYTES_MAX } from "./limits.js";
import { deleteMany, updateMany, type ManyOptions } from "./many.js";
import { changesBody, checkDocument, guarded, Op, Ops, tailsOf } from "./op.js";
import { CALL, checkOptions, isGiven, KEYED, RANGE, READ } from "./options.js";
import { Partition } from "./partition.js";
import { list, query, type Cursor, type ListOptions, type QueryOptions, type SortRange } from "./query.js";
import { deleteAll, inSteps } from "./steps.js";
import { fromStored, opened, revived, toStored, type Revive } from "./stored.js";
import { checkHeader, readCall, readHeaders, send, writeCall, type Reply } from "./transport.js";
import type { CallOptions, Changes, Data, DeleteAllOptions, Deletion, Doc, Fields, Item, Key, KeyedOptions } from "./types.js";
import type { Patch, Projected, ReadOptions, StoredOption, Ttl, WithDocument, WithoutDocument, WriteOptions, Written } from "./types.js";
import { copyOf } from "./values.js";
import { watch, type Watch, type WatchOptions } from "./watch.js";
import { checkCollection, duration, expect, queryString, segment, ttlText, warn } from "./wire.js";
import { isDots, keyOf, splitKey, withData, withLazyData, type KeyParts } from "./wire.js";

/** `Omit` alone keeps only the fields that all members of a union have. */
type WithoutId<T> = Omit<T, "id"> | (T extends unknown ? Omit<T, "id"> : never);

type New<T> = WithoutId<T> & { id?: string; sort?: string };

type Returning = { return?: boolean | undefined };

export interface GetOptions extends ReadOptions, StoredOption {
  /** Once the document expires within this time, one reader's result has `refresh: true`. */
  refreshAheadMs?: number;
}

export interface ModifyOptions<T> extends CallOptions, Ttl {
  /** What the function gets if there is no document. Without it, the code is `document-not-found`. */
  orCreate?: T;
}

export interface CountOptions extends ReadOptions, SortRange {
  /** Only the items of this id, in a sorted collection. */
  partition?: string;
}

/** The bytes of ids, sort keys and documents, and the quota if there is one. */
export interface Size {
  bytes: number;
  maxBytes?: number;
}

/** A proxy that compresses responses adds `W/` or `-gzip` to the tag, which would then never match in a write. */
function etagOf({ headers }: Reply): string | undefined {
  return headers.get("etag")?.replace(/^W\/|-\w+/g, "");
}

function version(key: KeyParts, reply: Reply): KeyParts & { etag: string; expires?: Date } {
  const etag = etagOf(reply);
  const expires = reply.headers.get("borough-expires");
  expect(etag);
  // V8 is slow to add fields to an object that began with a spread.
  return Object.assign(keyOf(key), expires === null ? { etag } : { etag, expires: new Date(expires) });
}

/** Makes `data` from a response's text, in place of its parsed body. */
type Read = (text: string, revive: Revive) => unknown;

function found<T>(call: Call, key: KeyParts, reply: Reply, read?: Read): Doc<T> & { refresh?: true } {
  expect(isObject(reply.body));
  if (reply.headers.get("etag") === null && Array.isArray(reply.body.items)) {
    throw invalid(`${call.operation}: the collection is sorted, so a key is [id, sort]`);
  }
  const { revive } = call.core;
  const doc = Object.assign(version(key, reply), { data: (read ? read(reply.text, revive) : revived(reply.body, revive)) as T });
  return reply.headers.get("borough-refresh") ? { ...doc, refresh: true } : doc;
}

function written<T>(key: KeyParts, reply: Reply, revive: Revive, options: Returning): Written & Doc<T> {
  const { body, text } = reply;
  expect(body === undefined || isObject(body));
  const result = { ...version(key, reply), created: reply.status === 201 };
  // A router of release 0.7 sends the document anyway.
  if (options.return === false) return withData(result, undefined);
  return text && !body ? withLazyData(result, text, revive) : withData(result, revived(body, revive));
}

const preference = (options: Returning) => options.return === false && { prefer: "return=minimal" };

const readOptions = ({ timeoutMs, signal, maxStaleMs }: ReadOptions) => ({ timeoutMs, signal, maxStaleMs });

function nullIfMissing(error: unknown): null {
  if (isBoroughError(error, "document-not-found")) return null;
  throw error;
}

/**
 * A collection whose documents are of type `T`. `R` has the targets' types by reference, as in
 * `{ author: Member; tags: Tag[] }`. The types are not checked at run time.
 */
export class Collection<T, R = AnyReferences> {
  readonly name: string;
  /** Builds operations for `batchGet`, `batchWrite` and `transact`. */
  readonly op: Ops<T, R>;
  readonly #core: Core;

  /** @internal */
  constructor(core: Core, name: string) {
    this.name = checkCollection(name);
    this.op = new Ops(name, core.revive);
    this.#core = core;
  }

  /** The items of one id in a sorted collection. A missing id throws `invalid-argument`. */
  partition(id: string): Partition<T, R> {
    return new Partition(this, id);
  }

  /** The document with the targets of its references, or `null`. It bypasses the client's cache, and has no `expires`. */
  get<const X extends Expand<R> | undefined>(
    key: Key,
    options: ReadOptions & { expand: X },
  ): Promise<(Doc<T> & Expanded<R, X>) | null>;
  /** The document, or `null` if a router says that there is none. */
  get(key: Key, options?: GetOptions): Promise<(Doc<T> & { refresh?: true }) | null>;
  async get(key: Key, options: GetOptions & { expand?: Expand<R> } = {}): Promise<unknown> {
    checkOptions("get", options, [...READ, "refreshAheadMs", "stored", "expand"]);
    const { maxStaleMs = -1, refreshAheadMs, stored, expand } = options;
    if (expand) {
      const other = stored ? "stored" : refreshAheadMs !== undefined && "refreshAheadMs";
      if (other) throw invalid(`\`${other}\` cannot be combined with \`expand\``, other);
      // Unlike a query string, a batch can name any field.
      return (await batchGet(this.#core, [this.op.get(key, { expand })], readOptions(options)))[0];
    }
    const call = readCall(this.#core, `get ${this.name}`, options);
    const { seen, transport } = this.#core;
    // The cache does not know what a session has seen, and only the cluster can choose the reader that refreshes.
    if (transport.cache && maxStaleMs >= 0 && !seen && !stored && refreshAheadMs === undefined) {
      return this.#getCached(call, transport.cache, splitKey(key), maxStaleMs);
    }
    const search = queryString({ refreshAhead: duration(refreshAheadMs), view: stored ? "stored" : undefined });
    const parts = splitKey(key);
    const read = stored ? fromStored : undefined;
    const headers = readHeaders(options);
    const alone = () => this.#get(call, parts, search, headers, (reply) => found<T>(call, parts, reply, read));
    // A batch would accept the dots that a lone read refuses.
    if (!transport.reads || search || isDots(parts.id) || isDots(parts.sort ?? "")) return alone();
    return transport.reads.get({ call, collection: this.name, key: parts, headers }, alone);
  }

  /** Reads any number of documents. The results are in the order of the keys. */
  async batchGet<const F extends Fields<T> | undefined = undefined, const X extends Expand<R> | undefined = undefined>(
    keys: Iterable<Key>,
    options: ReadOptions & { fields?: F; expand?: X } = {},
  ): Promise<((Doc<Projected<T, F>> & Expanded<R, X>) | null)[]> {
    checkOptions("batchGet", options, [...READ, "fields", "expand"]);
    const { fields, expand } = options;
    const ops = Array.from(keys, (key) => this.op.get(key, { fields, expand }));
    return (await batchGet(this.#core, ops, readOptions(options))) as ((Doc<Projected<T, F>> & Expanded<R, X>) | null)[];
  }

  /** Stores a new document under its `id` (and `sort`), or else under a generated id. */
  create(document: New<T>, options: KeyedOptions & Ttl & WithoutDocument): Promise<Written>;
  /** Stores a new document under its `id` (and `sort`), or else under a generated id. */
  create(document: New<T>, options?: KeyedOptions & Ttl & WithDocument): Promise<Written & Doc<T>>;
  async create(document: New<T>, options: KeyedOptions & Ttl & Returning = {}): Promise<Written> {
    const call = this.#writeCall("create", options, [...KEYED, "ttlMs", "ifAbsent", "return"]);
    const { revive } = this.#core;
    const path = `/v1/${this.name}`;
    const body = stringifyJson(toStored(checkDocument(document)));
    const sent = send(call, {
      path: path + queryString({ ttl: ttlText(options.ttlMs) }),
      headers: { ...preference(options) },
      body,
      decode(reply) {
        const location = reply.headers.get("location");
        const [first, second] = reply.body ? [] : (location?.split(`${path}/`)[1]?.split("/").map(decodeURIComponent) ?? []);
        const { id = first, sort = second } = (reply.body ?? {}) as Record<string, string | number | bigint | undefined>;
        expect(id !== undefined && (reply.body || options.return === false));
        // In an unsorted collection, `sort` is an ordinary field.
        const sorted = location === null || location.split("/").length > 4;
        const key = { id: String(id), ...(sorted && sort !== undefined && { sort: String(sort) }) };
        return written<T>(key, reply, revive, options);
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
  put(key: Key, document: T, options: WriteOptions & WithoutDocument): Promise<Written>;
  /** Creates or replaces a document. Its TTL is `ttlMs`, or else the collection's default. */
  put(key: Key, document: T, options?: WriteOptions & WithDocument): Promise<Written & Doc<T>>;
  async put(key: Key, document: T, options: WriteOptions = {}): Promise<Written> {
    const call = this.#writeCall("put", options);
    return this.#write(call, "PUT", splitKey(key), "", toStored(checkDocument(document)), options);
  }

  /** Merges `patch` into an existing document; `null` removes a field. */
  patch(key: Key, patch: Patch<T>, options: WriteOptions & WithoutDocument): Promise<Written>;
  /** Merges `patch` into an existing document; `null` removes a field. */
  patch(key: Key, patch: Patch<T>, options?: WriteOptions & WithDocument): Promise<Written & Doc<T>>;
  async patch(key: Key, patch: Patch<T>, options: WriteOptions = {}): Promise<Written> {
    const call = this.#writeCall("patch", options);
    if (tailsOf(patch).length > 0) return this.#change(call, splitKey(key), { merge: patch }, options);
    return this.#write(call, "PATCH", splitKey(key), "", checkDocument(patch), options);
  }

  /** Applies `changes` in one atomic request. */
  update(key: Key, changes: Changes<T>, options: WriteOptions & WithoutDocument): Promise<Written>;
  /** Applies `changes` in one atomic request. */
  update(key: Key, changes: Changes<T>, options?: WriteOptions & WithDocument): Promise<Written & Doc<T>>;
  /**
   * Reads the document, and stores what `change` returns unless somebody wrote in between. Then it starts
   * over, so `change` may run several times. Fields that it does not change stay exactly as they are stored,
   * and so does the expiry time unless you give `ttlMs`.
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
    return this.#change(this.#writeCall("update", options), splitKey(key), change, options);
  }

  /** Returns whether there was a document. */
  async delete(key: Key, options: KeyedOptions & { ifMatch?: string } = {}): Promise<boolean> {
    const call = this.#writeCall("delete", options, [...KEYED, "ifMatch", "ifAbsent", "ifExists"]);
    const deleted = await send(call, {
      method: "DELETE",
      path: this.#path(splitKey(key)),
      headers: preconditions(options),
      changes: [{ key: splitKey(key), action: "delete" }],
      decode: () => true,
    }).catch(nullIfMissing);
    return deleted ?? false;
  }

  /** Deletes a document after a cascade of any size. It is not atomic, and all its steps share one timeout. */
  async deleteInSteps(key: Key, options: KeyedOptions & { ifMatch?: string } = {}): Promise<Deletion> {
    const call = this.#writeCall("deleteInSteps", options, [...KEYED, "ifMatch"]);
    const parts = splitKey(key);
    // A step that cuts a cycle can change the document's version, so only the first compares it.
    const later = { headers: { "if-match": "*" }, body: '{"skipCheck":true}' };
    return inSteps(call, `${this.#path(parts)}:deleteInSteps`, parts.id, { headers: preconditions(options) }, later);
  }

  /** Deletes all items of an id, atomically up to 1,000, and returns their number. */
  async deleteAll(id: string, options?: DeleteAllOptions): Promise<number> {
    return deleteAll(this.#core, this.name, id, options);
  }

  /** Applies `changes` once to each document that matches, and returns their number. It is not atomic. */
  async updateMany(where: Filter<T>, changes: Omit<Changes<T>, "orCreate">, options?: ManyOptions & Ttl): Promise<number> {
    return updateMany(this.#core, this.name, where, changes, options);
  }

  /** Deletes each document that matches, and returns their number. It is not atomic. */
  async deleteMany(where: Filter<T>, options?: ManyOptions): Promise<number> {
    return deleteMany(this.#core, this.name, where, options);
  }

  /** All documents in no useful order, or those of one `partition` by sort key. */
  list(options: ListOptions = {}): Cursor<Item<T>> {
    return list(this.#core, this.name, options);
  }

  /** The documents that match, each once. An index must narrow the filter, unless you give `scan` or `partition`. */
  query<const F extends Fields<T> | undefined = undefined, const X extends Expand<R> | undefined = undefined>(
    options: QueryOptions<T, F, X>,
  ): Cursor<Doc<Projected<T, F>> & Expanded<R, X>> {
    return query(this.#core, this.name, options) as Cursor<Doc<Projected<T, F>> & Expanded<R, X>>;
  }

  /** Computes `select` for each group of the matches. It needs an index as `query` does. */
  async aggregate<const S extends Select<T> = Record<never, never>, const G extends GroupBy<T> = []>(
    options: AggregateOptions<T, S, G>,
  ): Promise<Group<T, S, G>[]> {
    return aggregate(this.#core, this.name, options);
  }

  /**
   * Counts documents. A filter needs an index, as in `query`, unless you name a `partition`.
   */
  async count(where?: Filter<T>, options: CountOptions = {}): Promise<number> {
    const filter = filterText(where);
    checkOptions("count", options, [...READ, ...RANGE, "partition"]);
    const { partition, start, end } = options;
    if (partition === undefined && isGiven(start ?? end)) throw invalid("`start` and `end` need a `partition`");
    const parameters = queryString({ filter });
    if (partition !== undefined || parameters.length > URL_FILTER_BYTES_MAX) {
      const select = { n: { count: true } } as const;
      const scope = partition === undefined ? {} : { partition, start, end };
      const [group] = await this.aggregate({ where, ...readOptions(options), ...scope, select });
      return group?.values.n ?? 0;
    }
    return send(readCall(this.#core, `count ${this.name}`, options), {
      method: "GET",
      path: `/v1/${this.name}:count${parameters}`,
      headers: readHeaders(options),
      decode({ body }) {
        expect(isObject(body) && typeof body.count === "number");
        warn(body);
        return body.count;
      },
    });
  }

  /** The size of the collection, or of one `partition`. */
  async size(options: ReadOptions & { partition?: string } = {}): Promise<Size> {
    checkOptions("size", options, [...READ, "partition"]);
    const id = options.partition === undefined ? "" : `/${segment(options.partition)}`;
    return send(readCall(this.#core, `size ${this.name}`, options), {
      method: "GET",
      path: `/v1/${this.name}${id}:size`,
      headers: readHeaders(options),
      decode({ body }) {
        expect(isObject(body) && typeof body.bytes === "number");
        return body as unknown as Size;
      },
    });
  }

  /** Follows the collection's changes. Every write after this resolves is included. */
  watch(options?: WatchOptions): Promise<Watch<T>> {
    return watch(this.#core, this.name, options);
  }

  /** @internal The latest version as it is stored. */
  getText(call: Call, key: KeyParts): Promise<Doc<string> | null> {
    const decode = (reply: Reply) => found<string>(call, key, reply, (text) => text);
    return this.#get(call, key, "?view=stored", { "cache-control": "no-cache" }, decode);
  }

  #writeCall(method: string, options: KeyedOptions, taken = [...KEYED, "ttlMs", "ifMatch", "ifAbsent", "return"]): Call {
    checkOptions(method, options, taken);
    return writeCall(this.#core, `${method} ${this.name}`, options);
  }

  #path({ id, sort }: KeyParts): string {
    return `/v1/${this.name}/${segment(id)}${sort === undefined ? "" : `/${segment(sort)}`}`;
  }

  #get<D>(call: Call, key: KeyParts, search: string, headers: Record<string, string>, decode: (reply: Reply) => D) {
    return send(call, { method: "GET", path: this.#path(key) + search, headers, decode }).catch(nullIfMissing);
  }

  async #getCached(call: Call, cache: Cache, key: KeyParts, boundMs: number): Promise<Doc<T> | null> {
    const scope = { collection: this.name, key };
    const token = await this.#core.transport.token(call);
    call.check();
    const { old, stamp } = cache.get(token, scope, boundMs);
    if (!stamp) {
      const { text, etag, expires } = old;
      const doc = { ...key, etag, data: revived(parseJson(text) as T, this.#core.revive) };
      return expires < Infinity ? { ...doc, expires: new Date(expires) } : doc;
    }
    const headers = stamp.lagMs ? readHeaders({ maxStaleMs: stamp.lagMs }) : { "cache-control": "no-cache" };
    if (old) headers["if-none-match"] = old.etag;
    const decode = (reply: Reply) => {
      if (reply.status === 304) {
        expect(old && etagOf(reply) === old.etag);
        reply = { ...reply, text: old.text, body: parseJson(old.text) };
      }
      const doc = found<T>(call, key, reply);
      const stored = { text: reply.text, etag: doc.etag, expires: doc.expires?.getTime() ?? Infinity };
      cache.store(call.token, scope, stamp, stored, reply.headers.get("date"));
      return doc;
    };
    const doc = await this.#get(call, key, "", headers, decode);
    if (!doc) cache.store(call.token, scope, stamp);
    return doc;
  }

  #write(
    call: Call,
    method: string,
    key: KeyParts,
    suffix: string,
    body: unknown,
    options: WriteOptions & Returning,
  ): Promise<Written & Doc<T>> {
    return send(call, {
      method,
      path: this.#path(key) + suffix + queryString({ ttl: ttlText(options.ttlMs) }),
      headers: Object.assign(preconditions(options), preference(options)),
      body: stringifyJson(body),
      lazy: true,
      changes: [{ collection: this.name, key }],
      decode: (reply) => written<T>(key, reply, this.#core.revive, options),
    });
  }

  async #change(call: Call, key: KeyParts, changes: Changes<T>, options: WriteOptions) {
    const body = changesBody(changes);
    const tails = tailsOf(body.merge);
    if (tails.length === 0) return this.#write(call, "POST", key, ":update", body, options);
    try {
      return await this.#write(call, "POST", key, ":update", guarded(body, tails), options);
    } catch (error) {
      // Without a condition of the caller's, the one that failed is the guard of the typed arrays.
      if (!isConflict(error) || error.field !== "if" || "if" in changes) throw error;
      const paths = tails.map((tail) => tail.replace(/\.\d+$/, ""));
      throw invalid(
        `${call.operation}: a merge cannot shorten a typed array (${paths.join(" or ")}); use an update with a function`,
        paths[0],
      );
    }
  }

  /** Only a definite conflict starts over. After an unknown outcome, that could apply `change` twice. */
  async #modify(
    key: KeyParts,
    change: (current: T) => T | Promise<T>,
    options: WriteOptions & ModifyOptions<T>,
  ): Promise<Written & Doc<T>> {
    const { orCreate, ttlMs } = options;
    checkOptions("an update with a function", options, [...CALL, "ttlMs", "orCreate"]);
    const call = readCall(this.#core, `update ${this.name}`, options);
    const { revive } = this.#core;
    for (;;) {
      call.key = undefined;
      call.unknown = false;
      const old = await this.getText(call, key);
      const read = old && opened(old.data, revive, key);
      // `change` may modify its argument, and may run again.
      const start = read ? (read.data as T) : copyOf(orCreate);
      if (start === undefined) throw notFound(call.operation);
      const data = checkDocument(await call.within(change(start)));
      const document = read ? read.rewritten(data as Data) : data;
      call.key = randomKey();
      call.unknown = false;
      try {
        if (!old || ttlMs !== undefined) {
          return await this.#write(call, "PUT", key, "", document, { ifMatch: old?.etag, ifAbsent: !old, ttlMs });
        }
        // A `PUT` would reset the expiry time, whereas a restored record keeps it exactly.
        const { etag, expires } = old;
        const [result] = await writeAll(call, [new Op(this.name, key, "restore", { ...key, expires, document }, { ifMatch: etag })]);
        if (isBoroughError(result)) throw result;
        return { ...(result as Written), ...(expires && { expires }), data };
      } catch (error) {
        if (!isConflict(error)) throw error;
        if (!(await call.pause())) throw call.timeout(error);
      }
    }
  }
}

function preconditions(options: WriteOptions): Record<string, string> {
  // Ignoring it would make a conditional write unconditional.
  if ("if" in options) throw invalid("the option `if` needs a transaction, or an update's changes");
  const headers: Record<string, string> = {};
  if (isGiven(options.ifMatch)) headers["if-match"] = checkHeader("ifMatch", options.ifMatch);
  if (options.ifAbsent) headers["if-none-match"] = "*";
  return headers;
}
