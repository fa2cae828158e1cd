/** Writes by filter: pages of keys, and batches that change only the documents that still match. */

import { documentOf, transact, writeAll } from "./batch.js";
import type { Core } from "./call.js";
import { BoroughError, invalid, isBoroughError } from "./error.js";
import { and, conditionText, filterText, type Filter } from "./filter.js";
import { snapshot } from "./json.js";
import { changesBody, Op, tailsOf } from "./op.js";
import { CALL, checkOptions, EXPIRY, GUARDS } from "./options.js";
import { query, SELECTORS } from "./query.js";
import { writeCall } from "./transport.js";
import type { CallOptions, Changes, Ttl } from "./types.js";
import { keyOf, ttlText, type KeyParts } from "./wire.js";

/** A request may update 60 MiB in one shard, and a document may have 1 MiB. */
const PAGE_SIZE = 50;
const TAKEN = [...CALL, "scan", "partition"];
const REFUSED = [...GUARDS, ...SELECTORS, "limit", "idempotencyKey"];

/** The deadline applies to each request. */
export interface ManyOptions extends CallOptions {
  /** Reads the whole collection instead of an index. */
  scan?: boolean;
  /** Only the items of this id, in a sorted collection. */
  partition?: string;
}

/** Builds the write of one document, under its ETag or else under a condition. */
type Write = (key: KeyParts, guard: { ifMatch: string } | { if: string }) => Op;

export function updateMany<T>(core: Core, name: string, where: Filter<T>, changes: Changes<T>, options: ManyOptions & Ttl = {}) {
  checkOptions("updateMany", options, [[...TAKEN, "ttlMs"], [...REFUSED, ...EXPIRY, "orCreate"]]);
  const { if: own, ...body } = changesBody(changes);
  checkOptions("updateMany", body, [[], ["orCreate"]]);
  // Their guard's failure would look like a document that no longer matches.
  if (tailsOf(body.merge).length > 0) throw invalid("a merge cannot shorten a typed array; use `set`", "merge");
  const [value, ttl] = [snapshot(body), ttlText(options.ttlMs)];
  const filter = own === undefined ? where : and<T>(where, changes.if as Filter<T>);
  return writeMany(core, name, filter, options, (key, guard) => new Op(name, key, "update", value, { ...guard, ttl }));
}

export function deleteMany<T>(core: Core, name: string, where: Filter<T>, options: ManyOptions = {}) {
  checkOptions("deleteMany", options, [TAKEN, REFUSED]);
  return writeMany(core, name, where, options, (key, guard) => new Op(name, key, "delete", true, guard));
}

async function writeMany<T>(core: Core, name: string, where: Filter<T>, options: ManyOptions, write: Write) {
  const condition = conditionText(where);
  const { timeoutMs, signal, scan } = options;
  const limits = { timeoutMs, signal };
  const scope = { scan, ...("partition" in options && { partition: options.partition }) };
  // The cluster lists everything for a query without a filter.
  if (!(filterText(where) || scan || "partition" in scope)) throw invalid("an empty filter needs `scan` or `partition`");
  // Without the session, which would let a follower leave out recent documents.
  const keys = query({ transport: core.transport }, name, { ...limits, ...scope, where, fields: [], pageSize: PAGE_SIZE });
  // An update can move a document to a later page.
  const seen = new Set<string>();
  const isNew = (op: Op) => seen.size < seen.add(documentOf(op)).size;
  const again = (key: KeyParts) =>
    transact(core, [write(key, { if: condition })], limits).catch((error: unknown) => error);
  let count = 0;
  let errors: BoroughError[] = [];
  try {
    for await (const { items } of keys.pages()) {
      const ops = items.map((item) => write(keyOf(item), { ifMatch: item.etag })).filter(isNew);
      const first = await writeAll(writeCall(core, `batchWrite ${name}`, limits), ops);
      // Only a document that has changed since the page is tested again, since a query may ignore case and `if` does not.
      const results = await Promise.all(
        ops.map(async ({ key }, n) => (isBoroughError(first[n], "precondition-failed") ? again(key) : first[n])),
      );
      count += results.filter((result) => result !== null && !isBoroughError(result)).length;
      const isSkipped = (result: unknown) => isBoroughError(result, "precondition-failed", "document-not-found");
      errors = results.filter((result): result is BoroughError => isBoroughError(result) && !isSkipped(result));
      if (errors[0]) throw errors[0];
    }
    return count;
  } catch (error) {
    if (isBoroughError(error)) {
      if (count > 0 || errors.some(({ outcome }) => outcome !== "not-applied")) error.outcome = "unknown";
      error.count = count;
      // It is that of one batch, and cannot repeat the call.
      delete error.idempotencyKey;
    }
    throw error;
  }
}
