/** Between a document's stored form and the program's: reviving fields, and writing back what did not change. */

import { isObject, parseExact, parseJson, Spelling, stringifyJson } from "./json.js";
import type { Data } from "./types.js";

/** A collection's `revive`, without its types. */
export type Revive = Record<string, ((stored: unknown) => unknown) | undefined> | undefined;

/** Converts the fields of a document that has just been parsed. */
export function revived<D>(document: D, revive: Revive): D {
  if (!revive || !isObject(document)) return document;
  for (const [name, convert] of Object.entries(revive)) {
    if (!convert || !Object.hasOwn(document, name) || document[name] === null) continue;
    try {
      (document as Data)[name] = convert(document[name]);
    } catch (cause) {
      // Failing the call would hide a write's success, and one odd document would block a page or a queue.
      Object.defineProperty(document, name, {
        get() {
          throw new TypeError(`cannot revive the field ${name}: ${String(cause)}`, { cause });
        },
      });
    }
  }
  return document;
}

/** JSON in which numbers are rounded as the program has seen them. */
function seen(value: unknown): string {
  return JSON.stringify(value, (_, member: unknown) => (typeof member === "bigint" ? [`${member}`] : member));
}

/** The element as a whole, then each of its members. */
function traits(element: unknown): string[] {
  return [seen([element]), ...(isObject(element) ? Object.entries(element).map(seen) : [])];
}

/** Returns a function that finds where an element was: at an equal one, or else by its rarest members, such as an id. */
function finder(stored: unknown[]): (element: unknown) => number | undefined {
  const owners = new Map<string, { positions: number[]; used: number }>();
  for (const [position, element] of stored.entries()) {
    for (const trait of traits(element)) {
      if (!owners.get(trait)?.positions.push(position)) owners.set(trait, { positions: [position], used: 0 });
    }
  }
  return (element) => {
    const matches = traits(element).map((trait) => {
      const owner = owners.get(trait);
      return { position: owner?.positions[owner.used++], rivals: owner?.positions.length ?? Infinity };
    });
    if (matches[0]?.position !== undefined) return matches[0].position;
    const fewest = matches.reduce((least, { rivals }) => Math.min(least, rivals), Infinity);
    const votes = new Map<number, number>();
    for (const { position, rivals } of matches) {
      if (position !== undefined && rivals === fewest) votes.set(position, (votes.get(position) ?? 0) + 1);
    }
    return [...votes].sort(([, a], [, b]) => b - a)[0]?.[0];
  };
}

/** `value`, with the stored digits of each number that is the same as before. */
function withDigits(stored: unknown, value: unknown): unknown {
  if (stored instanceof Spelling) return stored.toJSON() === value ? stored : value;
  if (Array.isArray(stored) && Array.isArray(value)) {
    const find = finder(stored);
    return value.map((element, position) => withDigits(stored[find(element) ?? position], element));
  }
  if (!isObject(stored) || !isObject(value)) return value;
  return Object.fromEntries(Object.entries(value).map(([name, member]) => [name, withDigits(stored[name], member)]));
}

/**
 * What to write for `data`, which was read from `text` and may have changed since. Reading rounds long decimals, and
 * reviving can lose more, such as a time's microseconds. Neither may reach the fields that did not change.
 */
export function rewritten(text: string, data: unknown, revive: Revive): Data {
  const stored = parseExact(text) as Data;
  const plain = parseJson(stringifyJson(data));
  const after = (stringifyJson(stored) === seen(stored) ? plain : withDigits(stored, plain)) as Data;
  const before = revive ? revived(parseJson(text) as Data, revive) : {};
  for (const name of Object.keys(revive ?? {})) {
    if (!Object.hasOwn(before, name) || !Object.hasOwn(after, name)) continue;
    if (seen(parseJson(stringifyJson(before[name]))) === seen(after[name])) after[name] = stored[name];
  }
  return after;
}

const origins = new WeakMap<object, { text: string; revive: Revive }>();

/** The document that `text` holds. Writing this very object keeps what did not change in it. */
export function fromStored(text: string, revive: Revive): unknown {
  const data = revived(parseJson(text) as Data, revive);
  origins.set(data, { text, revive });
  return data;
}

export function toStored(document: unknown): unknown {
  const origin = origins.get(document as object);
  return origin ? rewritten(origin.text, document, origin.revive) : document;
}
