/**
 * Refuses the options that a call would drop to its caller's harm: misspelt ones, and guards or filters that it cannot
 * apply. Other names are ignored, because programs pass one object, such as a request's context, to many calls.
 */

import { invalid } from "./error.js";
import { isObject } from "./json.js";

/** The options that a call takes, and those that it must not ignore. */
export type OptionNames = readonly [taken: readonly string[], refused?: readonly string[]];

export const CALL = ["timeoutMs", "signal"];
export const READ = [...CALL, "maxStaleMs"];
export const KEYED = [...CALL, "idempotencyKey"];
/** What a write may be given to restrict it, with the names that other libraries use. `if` stands for any `ifName`. */
export const GUARDS = ["if", "ifMatch", "ifAbsent", "atLeast", "atMost", "etag", "where", "filter", "condition"];
export const EXPIRY = ["ttlMs", "expires", "expiresIn", "expiresAt"];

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
  // The shorter a name, the closer it is to unrelated words.
  const edits = known.length > 8 ? 2 : known.length > 4 ? 1 : 0;
  return stem(name) === stem(known) || within(edits, letters(name), letters(known));
}

export function checkOptions(call: string, options: unknown, [taken, refused = []]: OptionNames): void {
  if (!isObject(options)) return;
  for (const name of Object.keys(options)) {
    // A request's context often has a `store`, which is no misspelling of `stored`.
    if (taken.includes(name) || name === "store" || (options[name] ?? false) === false) continue;
    const meant = refused.includes(name) ? undefined : taken.find((known) => resembles(name, known));
    const guard = refused.includes("if") && /^if[A-Z_-]/.test(name);
    if (meant || guard || refused.some((known) => resembles(name, known))) {
      throw invalid(`${call} takes no option \`${name}\`${meant ? `; did you mean \`${meant}\`?` : ""}`, name);
    }
  }
}
