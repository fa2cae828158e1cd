/** Gives the numbers of a changed document their stored digits back, and refuses where that would be a guess. */

import { invalid } from "./error.js";
import { hasMembers, isObject, Spelling } from "./json.js";
import { TELLING_DIGITS } from "./limits.js";
import type { Data } from "./types.js";
import { defineGetter, getterOf } from "./values.js";

type StoredNumber = Spelling | number;

/** The stored numbers that read as one double, and have one path within an array's elements. */
interface Alike {
  all: StoredNumber[];
  /** Those whose element is not known to be elsewhere, and how many of them have been given back. */
  free: StoredNumber[];
  used: number;
  differ?: boolean;
}

/** The numbers of an array, and the path that has been followed within one of its elements. */
type Pool = [numbers: Map<string, Alike>, place: string];

/** For each object and array that a program got, and each getter of a bare number, the same with its stored digits. */
const sources = new WeakMap<object, unknown>();
/** A member that `{ ...element }` copies and JSON leaves out. Its value is a key of `sources`. */
const ORIGIN = Symbol("stored digits");

const isNumber = (stored: unknown) => typeof stored === "number" || stored instanceof Spelling;
const textOf = (number: StoredNumber) => (number instanceof Spelling ? number.text : `${number}`);
const step = (parent: unknown, name: string) => (Array.isArray(parent) ? "[]" : JSON.stringify(name));

/** Among numbers that read alike, this is the same for equal ones, such as `1.50` and `15e-1`. */
function exact(number: StoredNumber): string {
  const text = textOf(number);
  const digits = /[1-9](\d*[1-9])?/.exec(text.replace(/\.|e.*/gi, ""))?.[0] ?? "";
  return digits && Number(text) === 0 ? text : digits;
}

/** The keys are each place, alone and followed by a double. With `flat`, all numbers have one place. */
function numbersOf(elements: unknown[], taken?: Set<unknown>, flat?: boolean): Map<string, Alike> {
  const numbers = new Map<string, Alike>();
  function collect(stored: unknown, place: string, free: boolean): void {
    if (isNumber(stored)) {
      const key = place + Number(textOf(stored));
      const alike = numbers.get(key) ?? { all: [], free: [], used: 0 };
      numbers.set(key, alike).set(place, alike);
      alike.all.push(stored);
      if (free) alike.free.push(stored);
    } else if (hasMembers(stored)) {
      for (const [name, member] of Object.entries(stored)) collect(member, flat ? "" : place + step(stored, name), free);
    }
  }
  for (const element of elements) collect(element, "", !taken?.has(element));
  return numbers;
}

const vary = (all: StoredNumber[], by: (number: StoredNumber) => string) => new Set(all.map(by)).size > 1;
const differ = (alike: Alike) => (alike.differ ??= vary(alike.all, exact));

/** Notes the stored form of what a program is about to get. Only elements with look-alike numbers show a trace of it. */
export function remember(value: unknown, stored: unknown): void {
  if (!hasMembers(value)) return;
  sources.set(value, stored);
  for (const [name, member] of Object.entries(value)) remember(member, (stored as Data)[name]);
  if (!Array.isArray(stored)) return;
  const numbers = numbersOf(stored);
  const marked = [...numbers.values()].some(({ all }) => vary(all, textOf));
  for (const [at, element] of marked ? (value as unknown[]).entries() : []) {
    const alike = typeof element === "number" && numbers.get(`${element}`);
    const get = () => element;
    sources.set(get, stored[at]);
    if (isObject(element)) Object.assign(element, { [ORIGIN]: get });
    // Only a setter shows that `reverse` or `sort` has swapped two equal doubles.
    if (alike && differ(alike)) defineGetter(value, at, get);
  }
}

function sourceOf(own: unknown): unknown {
  return sources.get(own as object) ?? sources.get((own as Record<symbol, object> | undefined)?.[ORIGIN] as object);
}

/** `json`, which is that of the program's `changed`, with the stored digits of each number that comes from `document`. */
export function withDigits(document: unknown, json: unknown, changed: unknown): unknown {
  const everywhere = numbersOf([document], undefined, true);

  function digitsOf(stored: unknown, value: number, path: string, pool?: Pool): StoredNumber {
    const near = pool?.[0].get(pool[1] + value);
    const next = near?.free[near.used++];
    if (!pool && isNumber(stored) && Number(textOf(stored)) === value) return stored;
    if (near && next !== undefined && !differ(near)) return next;
    // It is new, or was moved or copied from elsewhere. An integer in the place of another number is new, as a count is.
    const far = everywhere.get(`${value}`);
    if (!far || (!near && Number.isSafeInteger(value) && (pool ? pool[0].has(pool[1]) : isNumber(stored)))) return value;
    const [first = value] = far.all;
    if (!differ(far)) {
      if (exact(first) === exact(value)) return value;
      if (exact(value).length >= TELLING_DIGITS) return first;
    }
    throw invalid(`cannot match ${path} to its stored digits; change it in place`, path);
  }

  function walk(before: unknown, value: unknown, own: unknown, path: string, outer?: Pool): unknown {
    const known = sourceOf(own);
    const [stored, pool] = known ? [known] : [before, outer];
    if (typeof value === "number") return digitsOf(stored, value, path, pool);
    const ownAt = (name: string | number) => (own as Data | null | undefined)?.[name];
    const inner = (name: string): Pool | undefined => pool && [pool[0], pool[1] + step(value, name)];
    if (Array.isArray(value)) {
      const origins = value.map((_, at) => sourceOf(getterOf(own, at)) ?? sourceOf(ownAt(at)));
      const elements = inner("") ?? [numbersOf(Array.isArray(stored) ? stored : [], new Set(origins)), ""];
      return value.map((element, at) =>
        walk(origins[at], element, ownAt(at), `${path}[${at}]`, origins[at] === undefined ? elements : undefined),
      );
    }
    if (!isObject(value)) return value;
    const old = isObject(stored) ? stored : {};
    const member = (name: string) => walk(old[name], value[name], ownAt(name), path ? `${path}.${name}` : name, inner(name));
    return Object.fromEntries(Object.keys(value).map((name) => [name, member(name)]));
  }

  return walk(document, json, changed, "");
}
