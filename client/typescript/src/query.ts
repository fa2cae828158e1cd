/** Queries and listings, and iterating over their pages. */

import type { Core } from "./call.js";
import { invalid } from "./error.js";
import { filterText, orderText, type Filter, type OrderBy } from "./filter.js";
import { parseExact, stringifyJson } from "./json.js";
import { PAGE_SIZE_MAX, SEEN_KEYS_MAX } from "./limits.js";
import { checkOptions, RANGE, READ } from "./options.js";
import { fromStored } from "./stored.js";
import { readCall, readHeaders, send } from "./transport.js";
import type { Doc, Item, ReadOptions, StoredOption } from "./types.js";
import { expect, itemsOf, queryString, segment, toDoc, toItem, warn, type KeyParts, type WireItem } from "./wire.js";

const PAGE = [...READ, "partition", "limit", "pageSize", "pageToken"];

/** The deadline applies to each page. */
export interface PageOptions extends ReadOptions {
  /** Only the items of this id, in a sorted collection. */
  partition?: string;
  /** The most items in all. */
  limit?: number | undefined;
  /** The most items in one request, up to 1,000. Default: `limit`, or 100. */
  pageSize?: number | undefined;
  /** Continues after the page that had this `nextPageToken`. */
  pageToken?: string | undefined;
}

/** It needs a `partition`. */
export interface SortRange {
  /** The first sort key. */
  start?: string | undefined;
  /** The sort key to stop before. */
  end?: string | undefined;
}

export interface ListOptions extends PageOptions, SortRange, StoredOption {
  /** It needs a `partition`. */
  reverse?: boolean | undefined;
}

export interface QueryOptions<T, F, X = undefined> extends PageOptions, SortRange {
  where?: Filter<T>;
  orderBy?: OrderBy<T>;
  /** Returns only these fields. */
  fields?: F;
  /** Loads the targets of these references into each item's `expanded`. */
  expand?: X;
  /** Leaves out this many matches. */
  skip?: number | undefined;
  /** The first page also counts the matches of all pages. */
  totalSize?: boolean;
  /** Reads the whole collection instead of an index. It works with any `where` and `orderBy`. */
  scan?: boolean;
  /** Pages also have a `plan`. */
  explain?: boolean;
  /** `true` fails for every likely mistake, and `false` only warns on the console. By default, a clear mistake fails. */
  strict?: boolean;
}

export interface Page<I> {
  items: I[];
  /** Absent on the last page. Other pages may be short, or even empty. */
  nextPageToken?: string;
  totalSize?: number;
  /** Likely mistakes in the query, each with the right spelling. */
  warnings?: string[];
  plan?: {
    index?: string;
    /** Those of an `or`. */
    indexes?: string[];
    scanned?: boolean;
    /** No index gave the order. */
    sorted?: boolean;
    /** The filter may leave out a document that it accepts as a write's `if`. */
    stricterThanIf?: boolean;
    shards: number;
    rowsRead: number;
  };
}

type Load<I> = (size: number | undefined, token: string | undefined, first: boolean) => Promise<Page<I>>;

/** An item's key, if a write can move the item to a later page. */
type MovableKey = (item: KeyParts) => string | undefined;

/** Results that are read page by page, when they are needed. Each use starts from the beginning, and yields no document twice. */
export class Cursor<I> implements AsyncIterable<I> {
  readonly #load: Load<I>;
  readonly #options: PageOptions;
  readonly #movableKey: MovableKey | undefined;

  /** @internal */
  constructor(load: Load<I>, options: PageOptions, movableKey?: MovableKey) {
    const { limit = 0 } = options;
    if (!(Number.isInteger(limit) && limit >= 0)) throw invalid("limit must be a whole number");
    this.#load = load;
    this.#options = options;
    this.#movableKey = movableKey;
  }

  async *pages(): AsyncGenerator<Page<I>, void> {
    const { limit, pageSize = limit && Math.min(limit, PAGE_SIZE_MAX) } = this.#options;
    let { pageToken: token } = this.#options;
    const seen = new Set<string>();
    const isNew = (item: I) => {
      const key = this.#movableKey?.(item as KeyParts);
      return key === undefined || seen.size < seen.add(key).size;
    };
    for (let left = limit ?? Infinity, first = true; ; first = false) {
      if (seen.size > SEEN_KEYS_MAX) {
        throw invalid(`a query stops after ${SEEN_KEYS_MAX} documents, because it could repeat one; use \`scan\` without \`orderBy\`, or \`page()\``);
      }
      // A page must have room for one item, and even a limit of 0 may want `totalSize`.
      const size = left === 0 ? 1 : pageSize && Math.min(pageSize, left);
      const page = await this.#load(size, token, first);
      if (left === 0) {
        page.items = [];
        // It would continue after an item that the caller never got.
        delete page.nextPageToken;
      }
      page.items = page.items.filter(isNew);
      left -= page.items.length;
      token = page.nextPageToken;
      yield page;
      if (token === undefined || left <= 0) return;
    }
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<I, void> {
    for await (const page of this.pages()) yield* page.items;
  }

  /** One page: up to `limit` items if that is set, and otherwise the result of one request. */
  async page(): Promise<Page<I>> {
    let whole: Page<I> = { items: [] };
    for await (const page of this.pages()) {
      delete whole.nextPageToken;
      whole = { ...whole, ...page, items: whole.items.concat(page.items) };
      if (this.#options.limit === undefined) break;
    }
    return whole;
  }

  async toArray(): Promise<I[]> {
    const items: I[] = [];
    for await (const item of this) items.push(item);
    return items;
  }

  /** The first item, or `null` if there is none. */
  async first(): Promise<I | null> {
    const limit = Math.min(this.#options.limit ?? 1, 1);
    for await (const item of new Cursor(this.#load, { ...this.#options, limit })) return item;
    return null;
  }
}

function toPage<I>(body: unknown, convert: (item: WireItem) => I): Page<I> {
  const page = { ...(body as Page<I>), items: itemsOf(body).map(convert) };
  warn(page);
  expect(page.nextPageToken === undefined || typeof page.nextPageToken === "string");
  return page;
}

export function scope(collection: string, options: { partition?: string }): string {
  return options.partition === undefined ? `/v1/${collection}` : `/v1/${collection}/${segment(options.partition)}`;
}

export function list<T>(core: Core, collection: string, options: ListOptions): Cursor<Item<T>> {
  checkOptions("list", options, [...PAGE, ...RANGE, "reverse", "stored"]);
  const { start, end, reverse, stored } = options;
  const path = scope(collection, options) + ("partition" in options ? ":list" : "");
  const fixed = { keys: true, start, end, reverse: reverse || undefined, view: stored ? "stored" : undefined };
  const toStoredItem = (item: WireItem) => {
    const exact = toItem(item, undefined);
    return { ...exact, data: fromStored(stringifyJson(exact.data), core.revive) as T };
  };
  const load: Load<Item<T>> = (pageSize, pageToken) =>
    send(readCall(core, `list ${collection}`, options), {
      method: "GET",
      path: path + queryString({ ...fixed, pageSize, pageToken }),
      headers: readHeaders(options),
      decode: ({ body, text }) =>
        stored ? toPage(parseExact(text), toStoredItem) : toPage(body, (item) => toItem<T>(item, core.revive)),
    });
  return new Cursor(load, options);
}

export function query<T, R>(core: Core, collection: string, options: QueryOptions<T, unknown, unknown>): Cursor<Doc<R>> {
  checkOptions("query", options, [...PAGE, ...RANGE, "where", "orderBy", "fields", "expand", "skip", "totalSize", "scan", "explain", "strict"]);
  const { where, start, end, orderBy, fields, expand, skip, totalSize, scan, explain, strict } = options;
  const path = `${scope(collection, options)}:query`;
  const fixed = { filter: filterText(where), start, end, orderBy: orderText(orderBy), fields, expand, skip, scan, explain, strict };
  const load: Load<Doc<R>> = (pageSize, pageToken, first) =>
    send(readCall(core, `query ${collection}`, options), {
      path,
      headers: readHeaders(options),
      body: stringifyJson({ ...fixed, pageSize, pageToken, totalSize: first && totalSize }),
      decode: ({ body }) => toPage(body, (item) => toDoc<R>(item, core.revive)),
    });
  // No write changes a key. A scan is in the order of the keys, and so is an unsorted collection that is ordered by `id`.
  const isScan = !fixed.orderBy && (scan === true || !fixed.filter);
  const byId = fixed.orderBy?.startsWith('"id" ');
  const movableKey = ({ id, sort }: KeyParts) => (isScan || (byId && sort === undefined) ? undefined : JSON.stringify([id, sort]));
  return new Cursor(load, options, movableKey);
}
