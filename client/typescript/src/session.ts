/**
 * What a session has seen. Responses arrive in any order, so their tokens are merged, and never
 * replace each other. The format is that of `proto/src/data/session.rs`.
 */

import { SESSION_SHARDS_MAX } from "./limits.js";

const CLUSTER = 2 ** 32 - 1;
/** The token that only a linearizable read satisfies. */
const EVERYTHING = "Ag";

export class Seen {
  token: string | undefined;
  /** The log index for each shard. */
  #indexes = new Map<number, number>();

  merge(token: string): void {
    if (token === this.token || this.token === EVERYTHING) return;
    const indexes = this.#indexes;
    const other = decode(token);
    const own = indexes.get(CLUSTER);
    const others = other?.get(CLUSTER);
    if (own !== undefined && others !== undefined && own !== others) indexes.clear();
    for (const [shard, index] of other ?? []) {
      indexes.set(shard, Math.max(index, indexes.get(shard) ?? 0));
    }
    if (indexes.size > SESSION_SHARDS_MAX) indexes.delete(CLUSTER);
    this.token = other && indexes.size <= SESSION_SHARDS_MAX ? encode(indexes) : EVERYTHING;
  }
}

function decode(token: string): Map<number, number> | undefined {
  let bytes: string;
  try {
    bytes = atob(token.replaceAll("-", "+").replaceAll("_", "/"));
  } catch {
    return undefined;
  }
  const indexes = new Map<number, number>();
  let shard: number | undefined;
  for (let at = 1, value = 0, weight = 1; at < bytes.length; at++) {
    const byte = bytes.charCodeAt(at);
    value += (byte % 128) * weight;
    weight *= 128;
    if (!Number.isSafeInteger(value) || (shard === undefined && value > CLUSTER)) return undefined;
    if (byte >= 128) continue;
    if (shard !== undefined) indexes.set(shard, value);
    shard = shard === undefined ? value : undefined;
    value = 0;
    weight = 1;
  }
  // This also rejects other versions and leftover bytes.
  return encode(indexes) === token ? indexes : undefined;
}

function encode(indexes: Map<number, number>): string {
  const bytes = [1];
  for (let value of [...indexes].sort(([a], [b]) => a - b).flat()) {
    for (; value >= 128; value = Math.floor(value / 128)) bytes.push(128 + (value % 128));
    bytes.push(value);
  }
  return btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
