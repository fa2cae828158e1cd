/**
 * Refuses the options whose loss would change what a call writes or returns: misspelt ones, and guards or filters that
 * it cannot apply. Other names are ignored, because programs pass one object, such as a request's context, to many calls.
 */

import { invalid } from "./error.js";
import { isObject } from "./json.js";

type Names = readonly string[];

export const CALL = ["timeoutMs", "signal"];
export const READ = [...CALL, "maxStaleMs"];
export const KEYED = [...CALL, "idempotencyKey"];
/** Queries took these later than listings, so a program may already pass them a name such as `stars`. */
export const RANGE = ["start", "end"];
/** What a write may be given to restrict it, with the names that other libraries use. `if` stands for any `ifName`. */
export const GUARDS = ["if", "ifMatch", "ifAbsent", "atLeast", "atMost", "etag", "where", "filter", "condition"];
export const EXPIRY = ["ttlMs", "expires", "expiresIn", "expiresAt"];
/** What the write of one document must apply or refuse. */
export const UNAPPLIED = [...GUARDS, ...EXPIRY, "orCreate"];

/** A name like one of these may be the program's own, such as `timeout` or `stores`, and ignoring it does no harm. */
const LENIENT = [
  ...[...READ, "refreshAheadMs", "waitMs", "pageSize", "concurrency", "onError", "explain", "stored", "strict"],
  ...["expand", "fetch", "cacheBytes", "cacheEntries", "followLeader"],
];
/** The options that can hold an object or a function. */
const COMPOUND = [
  ...["where", "if", "orderBy", "fields", "expand", "groupBy", "select", "orCreate", "document"],
  ...["url", "token", "slice", "revive", "userOf"],
];

let isStrict = false;

/** Makes every client in this process also refuse misspellings that do no harm, such as `timeout` for `timeoutMs`. */
export function setStrictOptions(strict: boolean): void {
  isStrict = strict;
}

function letters(name: string): string {
  return name.toLowerCase().replace(/[_-]/g, "");
}

/** Without a unit or a plural. */
function stem(name: string): string {
  return letters(name).replace(/(ms|millis|milliseconds|seconds|secs?|s)$/, "");
}

/** Whether this many letters that are added, missing, wrong or swapped turn `a` into `b`. */
function within(edits: number, a: string, b: string): boolean {
  if (a === b || edits === 0) return a === b;
  if (a[0] === b[0]) return within(edits, a.slice(1), b.slice(1));
  const swapped = a[0] === b[1] && a[1] === b[0];
  const skips = [[1, 0], [0, 1], [1, 1], ...(swapped ? [[2, 2]] : [])];
  return skips.some(([inA, inB]) => within(edits - 1, a.slice(inA), b.slice(inB)));
}

function resembles(name: string, known: string): boolean {
  if (stem(name) === stem(known)) return true;
  const { length } = stem(known);
  if (length > 4) return within(length > 8 ? 2 : 1, letters(name), letters(known));
  // A short name is one letter away from unrelated words, as `end` is from `env`.
  const alphabet = (word: string) => [...new Set(word)].sort().join();
  return alphabet(letters(name)) === alphabet(stem(known));
}

/** The lists are the options that the call takes, those that it must not ignore, and those that count as `LENIENT` for it. */
export function checkOptions(call: string, options: unknown, taken: Names, refused: Names = [], lenient: Names = []): void {
  if (!isObject(options)) return;
  for (const name of Object.keys(options)) {
    if (taken.includes(name) || (options[name] ?? false) === false) continue;
    // These describe a document that was read, as in `{ ...doc, ifMatch: doc.etag }`.
    if (["etag", "expires"].includes(name) && options.etag && (options.id ?? options.ifMatch)) continue;
    const fits = (known: string) => Object(options[name]) !== options[name] || COMPOUND.includes(known);
    const isChecked = (known: string) => isStrict || !(LENIENT.includes(known) || lenient.includes(known));
    const meant = taken.find((known) => options[known] === undefined && isChecked(known) && fits(known) && resembles(name, known));
    const guard = refused.includes("if") && /^if[A-Z_-]/.test(name);
    if (meant || guard || refused.some((known) => letters(name) === letters(known))) {
      throw invalid(`${call} takes no option \`${name}\`${meant ? `; did you mean \`${meant}\`?` : ""}`, name);
    }
  }
}
