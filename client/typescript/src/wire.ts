/** Checks what goes into a request's path, and the shape of what comes back. */

import { BoroughError, invalid } from "./error.js";
import { isObject, parseJson } from "./json.js";
import { revived, type Revive } from "./stored.js";
import type { Doc, Item, Key } from "./types.js";

export interface KeyParts {
  id: string;
  sort?: string;
}

export function checkCollection(name: string): string {
  if (typeof name === "string" && /^[a-z][a-z0-9_-]{0,63}$/.test(name) && name !== "partitions") {
    return name;
  }
  throw invalid(`${JSON.stringify(name)} is not a valid collection name`);
}

export function checkText(text: unknown, what = "key"): string {
  if (typeof text !== "string") throw invalid(`a ${what} must be a string, not ${typeof text}`);
  if (/\p{Surrogate}/u.test(text)) throw invalid(`a ${what} must not have half a character`);
  return text;
}

export const byteLength = (text: string) => new TextEncoder().encode(text).length;

function checkKey(text: unknown): string {
  if (text === "") throw invalid("a key must not be empty");
  return checkText(text);
}

export function splitKey(key: Key): KeyParts {
  if (!Array.isArray(key)) return { id: checkKey(key) };
  if ((key as unknown[]).length !== 2) throw invalid("a key must be an id or [id, sort]");
  return { id: checkKey(key[0]), sort: checkKey(key[1]) };
}

/** URLs drop these segments, however they are encoded, so the request would name something else. */
export function isDots(key: string): boolean {
  return key === "." || key === "..";
}

export function segment(key: string): string {
  if (isDots(key)) throw invalid(`the key "${key}" needs a batch or a transaction`);
  return encodeURIComponent(checkKey(key));
}

export function queryString(parameters: Record<string, string | number | boolean | undefined>) {
  let text = "";
  for (const [name, value] of Object.entries(parameters)) {
    if (value === undefined) continue;
    text += `${text ? "&" : "?"}${name}=${encodeURIComponent(checkText(String(value)))}`;
  }
  return text;
}

/** Rounds up to a whole millisecond, so that a short duration never becomes none. */
export function duration(ms: number | undefined): string | undefined {
  if (ms === undefined) return undefined;
  if (!(Number.isFinite(ms) && ms >= 0)) throw invalid(`${ms} is not a number of milliseconds`);
  return `${Math.ceil(ms) / 1000}s`;
}

export function ttlText(ms: number | undefined): string | undefined {
  return ms === Infinity ? "none" : duration(ms);
}

/** Throws unless a response has the expected shape. The transport then sends the request again. */
export function expect(condition: unknown): asserts condition {
  if (!condition) throw new TypeError("a damaged response");
}

/** An element of a page, a batch or a transaction. */
export interface WireItem extends KeyParts {
  status?: number;
  etag?: string;
  document?: unknown;
  expanded?: object;
  problem?: unknown;
}

export interface WirePage<I = WireItem> {
  items: I[];
  nextPageToken?: string;
}

/** The `items` of a response. Where they are matched by position, `count` is their number. */
export function itemsOf<I = WireItem>(body: unknown, count?: number): I[] {
  expect(isObject(body) && Array.isArray(body.items) && body.items.every(isObject));
  expect(count === undefined || body.items.length === count);
  return body.items as I[];
}

/** Shows the likely mistakes that the cluster has found in a query, except those that are in `warned`. */
export function warn(body: unknown, warned = new Set<string>()): void {
  for (const warning of (body as { warnings?: string[] } | undefined)?.warnings ?? []) {
    if (!warned.has(warning)) console.warn(`borough: ${warning}`);
    warned.add(warning);
  }
}

export function keyOf({ id, sort }: KeyParts): KeyParts {
  expect(typeof id === "string");
  return sort === undefined ? { id } : { id, sort };
}

export function toItem<T>(item: WireItem, revive: Revive): Item<T> {
  expect(isObject(item.document));
  return { ...keyOf(item), data: revived(item.document as T, revive) };
}

export function toDoc<T>(item: WireItem, revive: Revive): Doc<T> {
  const { etag, expanded } = item;
  expect(typeof etag === "string");
  return { ...toItem<T>(item, revive), etag, ...(expanded && { expanded }) };
}

/** A write that returned no document still succeeded, so only reading its `data` fails. */
export function withData<W extends object>(written: W, data: unknown): W & { data: never } {
  const missing = () => {
    throw new BoroughError(
      "body-dropped",
      "the write was applied, but `return` was false, the token cannot read the document, or the stored response is gone",
      { outcome: "applied" },
    );
  };
  const result = data === undefined ? Object.defineProperty(written, "data", { get: missing }) : Object.assign(written, { data });
  return result as W & { data: never };
}

/** Parses `data` when it is first read. */
export function withLazyData<W extends object>(written: W, text: string, revive: Revive): W & { data: never } {
  let data: unknown;
  const set = (value: unknown) => ((text = ""), (data = value));
  const get = () => (text ? set(revived(parseJson(text), revive)) : data);
  return Object.defineProperties(written, {
    data: { get, set, enumerable: true, configurable: true },
    // `console.log` would not call the getter.
    [Symbol.for("nodejs.util.inspect.custom")]: { value: () => ({ ...written }) },
  }) as W & { data: never };
}
