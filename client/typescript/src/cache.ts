/**
 * The documents that `get` has read with `maxStaleMs`.
 * "Client cache" in docs/internals/protocols.md explains the rules.
 */

import { CACHE_ENTRY_BYTES, CACHE_WRITES_MAX, LAG_SECONDS_MAX } from "./limits.js";
import type { KeyParts } from "./wire.js";

/** What a write may have changed: one document, or without a collection all of an id. */
export interface Scope {
  collection?: string;
  key: KeyParts;
  /** A `delete` covers all of its id too, because references may cascade from it. */
  action?: string;
}

/** When a read was sent, and how stale its replica may have been. */
export interface Stamp {
  sent: number;
  sentWall: number;
  lagMs: number;
}

export interface Stored {
  /** Each hit parses it anew, so that no caller can change it. */
  text: string;
  etag: string;
  /** In milliseconds since 1970, or `Infinity`. */
  expires: number;
}

interface Entry extends Stamp, Stored {
  bytes: number;
  /** The time from `sent` in which the document cannot expire. */
  ttlMs: number;
}

/** Without a `stamp`, `old` is fresh enough and needs no request. */
export type Lookup = { old: Stored; stamp?: undefined } | { old: Stored | undefined; stamp: Stamp };

/** No token or collection has a line break, and the length tells an id from its sort key. */
function nameOf({ collection = "", key: { id, sort = "" } }: Scope): string {
  return collection ? `${collection}\n${id.length}\n${id}${sort}` : `\n${id}`;
}

/** A map keeps the order of insertion, so this makes an entry the last that `shift` takes. */
function renew<V>(map: Map<string, V>, key: string, value: V): void {
  map.delete(key);
  map.set(key, value);
}

/** Removes the oldest entry of a map that is not empty. */
function shift<V>(map: Map<string, V>): V {
  const [key, value] = map.entries().next().value as [string, V];
  map.delete(key);
  return value;
}

export class Cache {
  readonly #entries = new Map<string, Entry>();
  #bytes = 0;
  /** When the latest writes ended. */
  readonly #writes = new Map<string, number>();
  /** No other write ended after this. */
  #forgotten = -Infinity;
  readonly #bytesMax: number;
  readonly #entriesMax: number;

  constructor(bytesMax: number, entriesMax: number) {
    this.#bytesMax = bytesMax;
    this.#entriesMax = entriesMax;
  }

  get(token: string | undefined, scope: Scope, boundMs: number): Lookup {
    const now = performance.now();
    const wall = Date.now();
    const name = nameOf(scope);
    const written = Math.max(
      this.#writes.get(name) ?? -Infinity,
      this.#writes.get(nameOf({ key: scope.key })) ?? -Infinity,
      this.#forgotten,
    );
    const key = `${token ?? ""}\n${name}`;
    const old = this.#entries.get(key);
    if (old) {
      // The monotonic clock may stop while the machine sleeps.
      const age = Math.max(now - old.sent, wall - old.sentWall);
      if (age + old.lagMs < boundMs && age < old.ttlMs && old.sent - old.lagMs > written) {
        renew(this.#entries, key, old);
        return { old };
      }
    }
    const seconds = Math.min(Math.floor(Math.min(boundMs / 2, now - written) / 1000), LAG_SECONDS_MAX);
    return { old, stamp: { sent: now, sentWall: wall, lagMs: seconds * 1000 } };
  }

  /** `date` is the response's header. */
  store(token: string | undefined, scope: Scope, stamp: Stamp, found?: Stored, date?: string | null) {
    const key = `${token ?? ""}\n${nameOf(scope)}`;
    this.#bytes -= this.#entries.get(key)?.bytes ?? 0;
    this.#entries.delete(key);
    if (!found) return;
    // A string takes up to two bytes for each unit.
    const bytes = CACHE_ENTRY_BYTES + 2 * (found.text.length + key.length);
    if (bytes > this.#bytesMax) return;
    // This machine's clock may be behind the cluster's. `Date` is rounded down to seconds.
    const ttlMs = found.expires - Math.max(stamp.sentWall, Date.parse(date ?? "") + 1000 || 0);
    this.#entries.set(key, { ...stamp, ...found, bytes, ttlMs });
    this.#bytes += bytes;
    while (this.#bytes > this.#bytesMax || this.#entries.size > this.#entriesMax) {
      this.#bytes -= shift(this.#entries).bytes;
    }
  }

  /** Call it when a write has ended, however it did. Without `scopes`, any document may have changed. */
  wrote(scopes?: readonly Scope[]): void {
    const now = performance.now();
    for (const scope of scopes ?? []) renew(this.#writes, nameOf(scope.action === "delete" ? { key: scope.key } : scope), now);
    if (!scopes) this.#forgotten = now;
    while (this.#writes.size > CACHE_WRITES_MAX) {
      this.#forgotten = Math.max(this.#forgotten, shift(this.#writes));
    }
  }
}
