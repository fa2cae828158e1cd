/** JSON that keeps large integers, also where `JSON.parse` does not show a number's source text. */

import { invalid, isBoroughError } from "./error.js";
import { ORDINARY_DEPTH_MAX } from "./limits.js";
import { randomWords } from "./platform.js";
import { kindOf, lossOf } from "./values.js";

/** 128 random bits. Unlike `crypto.randomUUID`, this works on pages that are served without TLS. */
function randomId(): string {
  let id = "";
  for (const word of randomWords()) id += word.toString(16).padStart(8, "0");
  return id;
}

/**
 * A new idempotency key. Its prefix spares the cluster a check for reuse. The time keeps a shard's new keys together
 * in its engine, and 80 random bits follow.
 */
export function randomKey(): string {
  return `borough-random-${Date.now().toString(16).padStart(12, "0")}${randomId().slice(12)}`;
}

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

/** JSON text that is written as it is. */
export class Verbatim {
  constructor(readonly text: string) {}
}

/** A number that a double would write differently, such as `19.90` or one with 30 digits. */
export class Spelling extends Verbatim {
  toJSON(): number {
    return Number(this.text);
  }
}

const isLarge = (token: string) => /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));

/** The chosen numbers pass through the parser as strings, behind a mark that no document can predict. */
function parseMarked(text: string, chosen: (token: string) => boolean): unknown {
  const mark = randomId();
  const marked = text.replace(STRING_OR_NUMBER, (token) => (chosen(token) ? `"${mark}${token}"` : token));
  return JSON.parse(marked, (_, value: unknown) => {
    if (typeof value !== "string" || !value.startsWith(mark)) return value;
    const token = value.slice(mark.length);
    return isLarge(token) ? BigInt(token) : new Spelling(token);
  });
}

/** Like `JSON.parse`, but an integer that a `number` cannot hold exactly becomes a `bigint`. */
export function parseJson(text: string): unknown {
  const plain: unknown = JSON.parse(text);
  // 2 ** 53 has 16 digits, and starts with a 9.
  return /(?:^|[:,[\s-])(?:9|\d\d)\d{15}/.test(text) ? parseMarked(text, isLarge) : plain;
}

/** The same for text that is known to be JSON, but every number keeps its digits, as a `Spelling` if need be. */
export function parseExact(text: string): unknown {
  return parseMarked(text, (token) => isLarge(token) || (token[0] !== '"' && token !== `${Number(token)}`));
}

/** A copy with the same JSON, which later changes to `value` do not reach. */
export function snapshot(value: unknown): unknown {
  return parseExact(stringifyJson(value));
}

/** Whether `JSON.stringify` alone certainly writes it right. The limit on `depth` ends a cycle. */
function isOrdinary(value: unknown, depth: number): boolean {
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (!hasMembers(value)) return typeof value === "string" || typeof value === "boolean" || value === null || value === undefined;
  const prototype: unknown = Object.getPrototypeOf(value);
  if (prototype === Date.prototype) return !Object.hasOwn(value, "toJSON") && !Number.isNaN(Number(value));
  if (depth === 0 || "toJSON" in value || "then" in value || Symbol.asyncIterator in value || Symbol.toStringTag in value) return false;
  if (prototype !== Object.prototype && prototype !== Array.prototype) return false;
  for (const member of Array.isArray(value) ? value : Object.values(value)) if (!isOrdinary(member, depth - 1)) return false;
  return true;
}

/** Like `JSON.stringify`, but writes a `bigint`, and refuses values that it would silently lose. */
export function stringifyJson(root: unknown): string {
  let mark: string | undefined;
  const texts: string[] = [];
  const verbatim = (text: string) => `${(mark ??= randomId())}${texts.push(text) - 1}`;
  /** The objects that are being written, outermost first, and the name of each in the one before. */
  const open: { value: unknown; name: string }[] = [];
  function pathTo(name: string): string {
    const names = [...open.map((level) => level.name), name].slice(1);
    const steps = names.map((name, depth) => (Array.isArray(open[depth]?.value) ? `[${name}]` : `.${name}`));
    return steps.join("").replace(/^\./, "");
  }
  function replace(this: Record<string, unknown>, name: string, converted: unknown): unknown {
    while (open.length > 0 && open.at(-1)?.value !== this) open.pop();
    // `converted` has been through `toJSON`, which some programs define for `bigint`.
    const own = this[name];
    if (own instanceof Verbatim) return verbatim(own.text);
    const value = typeof own === "bigint" ? own : unboxed(converted);
    if (typeof value === "bigint") return verbatim(value.toString());
    const loss = lossOf(own, value);
    if (loss) throw invalid(`cannot write ${pathTo(name) || "the value"} as JSON: it is ${loss}`, pathTo(name));
    // With an exponent it is read back as a `number`.
    if (typeof value === "number" && Number.isInteger(value) && !Number.isSafeInteger(value)) return verbatim(value.toExponential());
    if (hasMembers(value)) open.push({ value, name });
    return value;
  }
  try {
    if (isOrdinary(root, ORDINARY_DEPTH_MAX)) return JSON.stringify(root);
    const text = JSON.stringify(root, replace);
    return mark ? text.replace(new RegExp(`"${mark}(\\d+)"`, "g"), (_, position: string) => texts[Number(position)] ?? "") : text;
  } catch (cause) {
    if (isBoroughError(cause)) throw cause;
    throw Object.assign(invalid(`cannot write the value as JSON: ${String(cause)}`), { cause });
  }
}

function unboxed(value: unknown): unknown {
  if (!isObject(value) || value.constructor === Object) return value;
  return ["Number", "String", "Boolean", "BigInt"].includes(kindOf(value)) ? value.valueOf() : value;
}

/** An object or an array. */
export function hasMembers(value: unknown): value is object {
  return typeof value === "object" && value !== null;
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return hasMembers(value) && !Array.isArray(value);
}
