/**
 * Writes by filter. A batch writes a page at the versions that the query saw. If a document has changed since, the page is
 * read again, because a write's `if` does not test exactly as a query does.
 *
 * A deletion that its referrers prevent is postponed, because they may be among the matches.
 */

import { documentOf, transact, writeAll } from "./batch.js";
import type { Call, Core } from "./call.js";
import { invalid, isBoroughError, isConflict, type BoroughError } from "./error.js";
import { and, conditionText, filterText, path, type Filter } from "./filter.js";
import { isObject, snapshot } from "./json.js";
import { WRITE_PAGE_SIZE } from "./limits.js";
import { changesBody, Op, tailsOf } from "./op.js";
import { CALL, checkOptions } from "./options.js";
import { query } from "./query.js";
import { writeCall } from "./transport.js";
import type { CallOptions, Changes, Ttl } from "./types.js";
import { checkText, keyOf, ttlText, type KeyParts } from "./wire.js";

const TAKEN = [...CALL, "scan", "partition", "strict"];
const DUE_TO_REFERRERS = ["still-referenced", "cascade-too-large", "write-too-costly"];

/** The deadline applies to each request. */
export interface ManyOptions extends CallOptions {
  /** Reads the whole collection instead of an index. */
  scan?: boolean;
  /** Only the items of this id, in a sorted collection. */
  partition?: string;
  /** Unless this is false, a likely mistake fails, such as a misspelled field. An update may test a new field that it changes. */
  strict?: boolean;
}

/** Builds the write of one document. */
type Write = (key: KeyParts, guard: { ifMatch: string; if?: string }) => Op;

export function updateMany<T>(core: Core, name: string, where: Filter<T>, changes: Changes<T>, options: ManyOptions & Ttl = {}) {
  checkOptions("updateMany", options, [...TAKEN, "ttlMs"]);
  const { if: own, ...body } = changesBody(changes);
  if (body.orCreate) throw invalid("updateMany changes only the documents that exist, so it takes no `orCreate`", "orCreate");
  // Their guard's failure would look like a document that no longer matches.
  if (tailsOf(body.merge).length > 0) throw invalid("a merge cannot shorten a typed array; use `set`", "merge");
  const value = snapshot(body);
  const ttl = ttlText(options.ttlMs);
  const filter = own === undefined ? where : and<T>(where, changes.if as Filter<T>);
  const paths = [body.set, body.add, body.append, body.addToSet, body.remove].flatMap((own) => Object.keys(own ?? {}));
  const changed = [...paths, ...mergedPaths(body.merge, conditionText(filter))].map((own) => encodeURIComponent(checkText(own, "path")));
  const write: Write = (key, guard) => new Op(name, key, "update", value, { ...guard, ttl });
  return writeMany(core, name, filter, options, write, `changes=${changed.join("&")}`);
}

/** The paths that a merge patch changes. It may be too large for a header, so only the names in `condition` count. */
function mergedPaths(patch: unknown, condition: string, parents: string[] = []): string[] {
  const members = isObject(patch) ? Object.entries(patch) : [];
  if (members.length === 0 && parents.length > 0) return [path(...(parents as [string]))];
  return members.flatMap(([name, value]) => (condition.includes(name) ? mergedPaths(value, condition, [...parents, name]) : []));
}

export function deleteMany<T>(core: Core, name: string, where: Filter<T>, options: ManyOptions = {}) {
  checkOptions("deleteMany", options, TAKEN);
  return writeMany(core, name, where, options, (key, guard) => new Op(name, key, "delete", true, guard), "deletion");
}

/** `effect` tells the router what happens to the matches, so that it can judge the filter. */
async function writeMany<T>(core: Core, name: string, where: Filter<T>, options: ManyOptions, write: Write, effect: string) {
  const condition = conditionText(where);
  const { timeoutMs, signal, scan } = options;
  const limits = { timeoutMs, signal };
  const scope = { scan, ...("partition" in options && { partition: options.partition }) };
  // The cluster lists everything for a query without a filter.
  if (!(filterText(where) || scan || "partition" in scope)) throw invalid("an empty filter needs `scan` or `partition`");
  /** An update can move a document to a later page. */
  const done = new Set<string>();
  /** The documents that others changed first, and that have not been written since. */
  const outdated = new Set<string>();
  const warned = new Set<string>();
  let unknown = false;
  const postponed: Op[] = [];
  /** Why the last of them could not be deleted. */
  let refusal: unknown;
  const newCall = () => writeCall(core, `batchWrite ${name}`, limits);

  /** Writes a page until nothing in it is outdated, and returns the token of the next. */
  async function finishPage(pageToken: string | undefined, onlyOutdated: boolean, first?: Call) {
    const keys = { ...limits, ...scope, where, fields: [], pageSize: WRITE_PAGE_SIZE, pageToken, explain: true };
    // When a page is read again, the documents that showed the filter to be right may be gone.
    const prefer = options.strict === false || onlyOutdated ? "any-order" : `any-order, handling=strict, ${effect}`;
    // Without the session, which would let a follower leave out recent documents.
    const page = await query({ transport: core.transport }, name, keys, { prefer }, warned).page();
    const found = new Map<string, Op>();
    for (const item of page.items) {
      const op = write(keyOf(item), { ifMatch: item.etag });
      if (onlyOutdated ? outdated.has(documentOf(op)) : !done.has(documentOf(op))) found.set(documentOf(op), op);
    }
    const call = newCall();
    const conflict = await writePage(call, [...found.values()], !page.plan?.stricterThanIf);
    if (conflict && first && first.leftMs < 1) throw conflict;
    if (conflict) await finishPage(pageToken, true, first ?? call);
    return page.nextPageToken;
  }

  /** Returns the error of one of the documents that were outdated, if any. */
  async function writePage(call: Call, ops: Op[], isIfSafe?: boolean) {
    const results = await writeAll(call, ops, newCall);
    let failure: BoroughError | undefined, conflict: BoroughError | undefined;
    for (const [position, op] of ops.entries()) {
      let result = results[position];
      // Only an `if` can catch a document that keeps changing.
      if (isConflict(result) && outdated.has(documentOf(op)) && isIfSafe) {
        // The query may match where the `if` is false.
        const keepConflict = (error: unknown) => (isConflict(error) ? result : error);
        result = await transact(core, [write(op.key, { ifMatch: "*", if: condition })], limits).catch(keepConflict);
      }
      if (result === null || isBoroughError(result, "document-not-found")) continue;
      if (isBoroughError(result)) {
        result.stoppedAt = op.key;
        unknown ||= result.outcome === "unknown";
        if (isConflict(result)) {
          outdated.add(documentOf(op));
          conflict = result;
        } else if (effect === "deletion" && !unknown && DUE_TO_REFERRERS.includes(result.code)) {
          outdated.delete(documentOf(op));
          postponed.push(op);
          refusal = result;
        } else failure ??= result;
      } else {
        done.add(documentOf(op));
        outdated.delete(documentOf(op));
      }
    }
    if (failure) throw failure;
    return conflict;
  }

  try {
    let token: string | undefined;
    while ((token = await finishPage(token, false)));
    for (let countBefore = 0; ; ) {
      // This finds the documents that others have moved to an earlier page.
      for (token = undefined; outdated.size > 0 && (token = await finishPage(token, true)); );
      outdated.clear();
      if (postponed.length === 0) return done.size;
      if (done.size === countBefore) throw refusal;
      countBefore = done.size;
      // Backwards, one round is enough if parents came before their children.
      for (const left = postponed.splice(0); left.length > 0; ) await writePage(newCall(), left.splice(-WRITE_PAGE_SIZE).reverse());
    }
  } catch (error) {
    if (isBoroughError(error)) {
      if (done.size > 0 || unknown) error.outcome = "unknown";
      error.count = done.size;
      error.message += `; stopped${error.stoppedAt ? ` at ${error.stoppedAt.id}` : ""} after changing ${done.size} documents`;
      // It is that of one batch, and cannot repeat the call.
      delete error.idempotencyKey;
    }
    throw error;
  }
}
