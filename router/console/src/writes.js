// Keeps a write from being applied twice, and from undoing somebody else's.
import { admin, ApiError, hasStatus } from "./api.js";
import { ask, caution, submit } from "./ui.js";

/** The cluster keeps a key for at least an hour. */
const KEY_LIFE_MS = 3600e3;
/** A key would make a write by filter only find its matches. */
const BY_FILTER = /Many(\?|$)/;
const UNPROTECTED = /^\/(admin|v1\/partitions)\/|:pull(\?|$)/;

/** `crypto.randomUUID` does not exist on plain HTTP pages. */
export const randomId = () => crypto.getRandomValues(new BigUint64Array(3)).join("-");

/** Throws unless the user agrees. @param {string} risk */
const confirmRisk = (risk) => new Promise((resolve, reject) => {
  ask("Send this write?", caution(`An earlier write may or may not have been applied. ${risk}`), submit("Send anyway", "danger"), resolve)
    .addEventListener("close", () => reject(new Error("Not sent. The earlier write may or may not have been applied.")));
});

/**
 * Gives each write of one form an idempotency key. A retry of the same content keeps it until the outcome is known.
 * @param {string} [name] For writes that no condition protects. Their keys outlast a reload under this name, and
 * the user is asked before a write that could repeat an earlier one.
 * @returns {Writer}
 */
export function writer(name) {
  /** @type {Map<string, Attempt>} By content. */
  let attempts;
  // To fit the storage quota, a large write is cut short. After a reload it counts as a different one.
  const store = () => name && sessionStorage.setItem(name, JSON.stringify([...attempts].map(([content, attempt]) => [content.slice(0, 40_000), attempt])));
  return async (request, send) => {
    attempts ??= new Map(JSON.parse((name && sessionStorage.getItem(name)) ?? "[]"));
    const [content, byFilter] = [JSON.stringify(request), BY_FILTER.test(request.path)];
    const earlier = attempts.get(content);
    // A later write may have undone the attempt, whose key would then report a success without writing.
    const isOutdated = Boolean(name && earlier && earlier.at < Number(sessionStorage.getItem("written")));
    if (name && earlier && (isOutdated || byFilter || UNPROTECTED.test(request.path) || Date.now() - earlier.at > KEY_LIFE_MS)) {
      await confirmRisk("If you send it again, it may be applied twice.");
    } else if (name && !earlier && attempts.values().some(({ warned }) => !warned)) {
      await confirmRisk("This one is different, so both may be applied. To settle the earlier one, send it again unchanged.");
      for (const attempt of attempts.values()) attempt.warned = true;
    }
    const { key, at } = (!isOutdated && earlier) || { key: `borough-random-${randomId()}`, at: Date.now() };
    attempts.set(content, { key, at });
    store();
    try {
      const result = await send(byFilter ? request : { ...request, headers: { "idempotency-key": key, ...request.headers } });
      attempts.delete(content);
      sessionStorage.setItem("written", String(Date.now()));
      return result;
    } catch (error) {
      // A write by filter can fail halfway.
      const isUnknown = error instanceof ApiError && (error.problem.outcome === "unknown" || (byFilter && error.status >= 500));
      // The cluster would repeat these errors even after their cause is gone. Others say nothing about an earlier attempt.
      if (earlier ? hasStatus(error, 404, 409, 412, 422, 507) : !isUnknown) attempts.delete(content);
      throw error;
    } finally {
      store();
    }
  };
}

/** @param {string} why */
const outdated = (why) => `Nothing was changed: ${why}. Close any dialog and look again.`;

/**
 * Sends the admin changes of one form. Until its outcome is known, a change is repeated with its first key and condition.
 * @returns {Changer}
 */
export function changer() {
  let [unsettled, headers] = ["", {}];
  return async (method, path, body, condition) => {
    const content = JSON.stringify([method, path, body]);
    if (content !== unsettled) [headers, unsettled] = [{ "idempotency-key": randomId(), ...(await condition?.()) }, content];
    try {
      const result = await admin(method, path, body, headers);
      unsettled = "";
      return result;
    } catch (error) {
      if (hasStatus(error, 404, 409, 412)) unsettled = "";
      if (error instanceof ApiError && error.status === 412 && !("if-none-match" in headers)) error.message = outdated(error.message);
      throw error;
    }
  };
}

/** A build changes a definition's state by itself. @param {unknown} value */
const essence = (value) => JSON.stringify(value instanceof Object ? { ...value, state: undefined } : value ?? null);

/**
 * Lets a dialog take a newer ETag, if what it has shown is still so.
 * @param {string} what @param {unknown} current @param {unknown[]} expected What the dialog showed, or is about to write.
 */
export function checkUnchanged(what, current, ...expected) {
  if (expected.map(essence).includes(essence(current))) return;
  throw new Error(outdated(`${what} has changed since it was shown`));
}
