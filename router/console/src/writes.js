// Keeps a write from being applied twice, and from undoing somebody else's.
import { hasStatus } from "./api.js";

/** `crypto.randomUUID` does not exist on plain HTTP pages. */
export const randomId = () => crypto.getRandomValues(new BigUint64Array(3)).join("-");

/**
 * Gives each write of one form an idempotency key. A retry of the same content keeps it until the outcome is known.
 * @returns {Writer}
 */
export function writer() {
  const keys = new Map();
  return async (request, send) => {
    const content = JSON.stringify(request);
    if (!keys.has(content)) keys.set(content, `borough-random-${randomId()}`);
    try {
      const result = await send({ ...request, headers: { "idempotency-key": keys.get(content), ...request.headers } });
      keys.delete(content);
      return result;
    } catch (error) {
      // The cluster would repeat these errors even after their cause is gone.
      if (hasStatus(error, 404, 409, 412, 422, 507)) keys.delete(content);
      throw error;
    }
  };
}

/** A build changes a definition's state by itself. @param {unknown} value */
const essence = (value) => JSON.stringify(value instanceof Object ? { ...value, state: undefined } : value ?? null);

/**
 * Admin routes have no versions, so a dialog reads again just before it writes.
 * @param {string} what @param {unknown} current @param {unknown[]} expected What the dialog showed, or is about to write.
 */
export function checkUnchanged(what, current, ...expected) {
  if (expected.map(essence).includes(essence(current))) return;
  throw new Error(`Nothing was changed: ${what} has changed since it was shown. Close this dialog and look again.`);
}
