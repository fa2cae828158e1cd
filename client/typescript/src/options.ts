/** Refuses the options that a call would otherwise ignore, and those that lack the value which restricts the call. */

import { invalid } from "./error.js";
import { isObject } from "./json.js";

export const CALL = ["timeoutMs", "signal"];
export const READ = [...CALL, "maxStaleMs"];
export const KEYED = [...CALL, "idempotencyKey"];
export const RANGE = ["start", "end"];

let isStrict = true;

/** With `false`, every client in this process ignores the options that it does not know, even a misspelled guard. */
export function setStrictOptions(strict: boolean): void {
  isStrict = strict;
}

export const isGiven = <T>(value: T): value is NonNullable<T> => value !== undefined && value !== null;

export function checkOptions(call: string, options: unknown, taken: readonly string[]): void {
  if (!isObject(options)) return;
  if ("partition" in options && !isGiven(options.partition)) {
    throw invalid(`${call}: \`partition\` has no value; to reach every id, omit it`, "partition");
  }
  // A document that was not found has no ETag, and `ifAbsent` is then the guard.
  if ("ifMatch" in options && taken.includes("ifMatch") && !isGiven(options.ifMatch) && !options.ifAbsent) {
    throw invalid(`${call}: \`ifMatch\` has no value; to write without a condition, omit it`, "ifMatch");
  }
  const unknown = isStrict && Object.keys(options).find((name) => !taken.includes(name) && isGiven(options[name]));
  if (unknown) throw invalid(`${call} takes no option \`${unknown}\`; pass ${taken.length ? `only ${taken.join(", ")}` : "none"}`, unknown);
}
