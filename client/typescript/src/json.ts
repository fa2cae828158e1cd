/** JSON that keeps large integers, also where `JSON.parse` does not show a number's source text. */

import { invalid } from "./error.js";

/** 128 random bits. Unlike `crypto.randomUUID`, this works on pages that are served without TLS. */
function randomId(): string {
  if (used === pool.length) {
    crypto.getRandomValues(pool);
    used = 0;
  }
  let id = "";
  for (const word of pool.subarray(used, (used += 4))) id += word.toString(16).padStart(8, "0");
  return id;
}

/** A new idempotency key. Its prefix spares the cluster a check for reuse. */
export function randomKey(): string {
  return `borough-random-${randomId()}`;
}

const pool = new Uint32Array(256);
let used = pool.length;

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

/** Like `JSON.parse`, but an integer that a `number` cannot hold exactly becomes a `bigint`. */
export function parseJson(text: string): unknown {
  const plain: unknown = JSON.parse(text);
  if (!/(?:^|[:,[\s-])\d{16}/.test(text)) return plain;
  // Large integers pass through the parser as strings, behind a mark that no document can predict.
  const mark = randomId();
  const marked = text.replace(STRING_OR_NUMBER, (token) =>
    /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${mark}${token}"` : token,
  );
  return JSON.parse(marked, (_, value: unknown) =>
    typeof value === "string" && value.startsWith(mark) ? BigInt(value.slice(mark.length)) : value,
  );
}

/** Like `JSON.stringify`, but writes a `bigint`, and refuses values that it would silently lose. */
export function stringifyJson(root: unknown): string {
  let mark: string | undefined;
  function replace(this: Record<string, unknown>, name: string, value: unknown): unknown {
    // `value` has been through `toJSON`, which some programs define for `bigint`.
    const own = this[name];
    const large = typeof own === "bigint" ? own : value;
    if (typeof large === "bigint") return (mark ??= randomId()) + large.toString();
    if (typeof value === "number" && !(Math.abs(value) <= Number.MAX_SAFE_INTEGER)) {
      if (!Number.isFinite(value)) throw new TypeError(`${JSON.stringify(name)} is ${value}`);
      // With an exponent it is read back as a `number`.
      return (mark ??= randomId()) + value.toExponential();
    }
    if (value instanceof Map || value instanceof Set || (value === null && own instanceof Date)) {
      throw new TypeError(`${JSON.stringify(name)} is a Map, a Set or an invalid Date`);
    }
    return value;
  }
  try {
    const text = JSON.stringify(root, replace);
    return mark ? text.replace(new RegExp(`"${mark}([^"]+)"`, "g"), "$1") : text;
  } catch (cause) {
    throw Object.assign(invalid(`cannot write the value as JSON: ${String(cause)}`), { cause });
  }
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
