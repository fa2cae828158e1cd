/** What the stores of caches and sessions do where the cluster has limits and their libraries have none. */

import type { Collection } from "../index.js";

export const TTL_MAX_MS = 100 * 365 * 24 * 60 * 60 * 1000;

/** Any TTL as one that the cluster takes. Libraries also pass on a time that has already run out. */
export function clampTtl(ms: number): number {
  return ms === Infinity ? ms : Math.min(Math.max(ms, 1), TTL_MAX_MS);
}

/** Deletes the entry if `write` fails. The libraries only report the error, and would go on serving the old value. */
export async function orDelete<T>(entries: Collection<T>, id: string, write: () => Promise<unknown>): Promise<void> {
  try {
    await write();
  } catch (error) {
    // Even a temporary refusal may spare deletes, as that of a full disk does.
    await entries.delete(id).catch(() => undefined);
    throw error;
  }
}
