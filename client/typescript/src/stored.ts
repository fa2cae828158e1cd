/** Between a document's stored form and the program's: reviving fields, and writing back what did not change. */

import { remember, withDigits } from "./digits.js";
import { isObject, parseExact, parseJson, stringifyJson } from "./json.js";
import type { Data } from "./types.js";
import { defineGetter, getterOf, kindOf, lossOf } from "./values.js";

/** A collection's `revive`, without its types. */
export type Revive = Record<string, ((stored: unknown) => unknown) | undefined> | undefined;

/** Its cause can quote the stored value. */
export class ReviveError extends TypeError {}

/** Converts the fields of a document that has just been parsed. */
export function revived<D>(document: D, revive: Revive): D {
  if (!revive || !isObject(document)) return document;
  for (const [name, convert] of Object.entries(revive)) {
    if (!convert || !Object.hasOwn(document, name) || document[name] === null) continue;
    try {
      (document as Data)[name] = convert(document[name]);
    } catch (cause) {
      // Failing the call would hide a write's success, and one odd document would block a page or a queue.
      defineGetter(document, name, () => {
        throw new ReviveError(`cannot revive the field ${name}`, { cause });
      });
    }
  }
  return document;
}

/** JSON in which numbers are rounded as the program has seen them. */
function seen(value: unknown): string {
  return JSON.stringify(value, (_, member: unknown) => (typeof member === "bigint" ? [`${member}`] : member));
}

/** Something that is equal for as long as a revived field is unchanged, even one that JSON cannot hold. */
function stateOf(document: Data, name: string): unknown {
  function replace(this: Data, name: string, value: unknown): unknown {
    const kind = kindOf(this[name]);
    if (typeof value !== "bigint" && !lossOf(this[name], value)) return value;
    if (kind === "Set" || kind === "Map") return { [`\0${kind}`]: [...(this[name] as Set<unknown>)] };
    if (["Date", "Number", "BigInt"].includes(kind)) return `\0${kind}${String(value)}`;
    // Its content is hidden.
    throw new TypeError();
  }
  try {
    // A field that could not be revived has a getter.
    return getterOf(document, name) ?? JSON.stringify(document[name], replace);
  } catch {
    // It may have changed unseen.
    return Symbol();
  }
}

interface Opened {
  data: Data;
  /** What to write for `data`, or for what the program has made of it. */
  rewritten: (changed: Data) => Data;
}

/**
 * Reads a document for changing it. Reading rounds long decimals, and reviving can lose more, such as a time's
 * microseconds. Neither may reach the fields that did not change.
 *
 * `data` has the members of `key`, like any read. They are not written, or they would stay behind when the document moves.
 */
export function opened(text: string, revive: Revive, key: object = {}): Opened {
  const stored = parseExact(text) as Data;
  const plain = parseJson(text) as Data;
  const rounded = stringifyJson(stored) !== seen(stored);
  if (rounded) remember(plain, stored);
  const added = Object.entries(key).filter(([name]) => !Object.hasOwn(stored, name));
  const data = revived({ ...Object.fromEntries(added), ...plain }, revive);
  const names = Object.keys(revive ?? {}).filter((name) => Object.hasOwn(stored, name));
  const before = new Map(names.map((name) => [name, stateOf(data, name)]));
  function rewritten(changed: Data): Data {
    const own = typeof changed.toJSON === "function" ? (changed as { toJSON(): Data }).toJSON() : changed;
    const kept = names.filter((name) => Object.hasOwn(own, name) && stateOf(own, name) === before.get(name));
    const members = Object.keys(own).map((name): [string, unknown] => [name, kept.includes(name) ? null : own[name]]);
    const rest = kept.length > 0 ? Object.fromEntries(members) : own;
    const json = parseJson(stringifyJson(rest));
    const after = (rounded ? withDigits(stored, json, rest) : json) as Data;
    for (const name of kept) after[name] = stored[name];
    for (const [name, part] of added) if (after[name] === part) after[name] = undefined;
    return after;
  }
  return { data, rewritten };
}

const origins = new WeakMap<object, Opened["rewritten"]>();

/** The document that `text` holds. Writing this very object keeps what did not change in it. */
export function fromStored(text: string, revive: Revive, key?: object): unknown {
  const { data, rewritten } = opened(text, revive, key);
  origins.set(data, rewritten);
  return data;
}

export function toStored(document: unknown): unknown {
  return origins.get(document as object)?.(document as Data) ?? document;
}
