/** Writes by filter, which send the steps that the cluster hands out. */

import type { Core } from "./call.js";
import { invalid, isBoroughError } from "./error.js";
import { and, filterText, type Filter } from "./filter.js";
import { isObject, randomKey, snapshot, stringifyJson } from "./json.js";
import { changesBody, tailsOf } from "./op.js";
import { CALL, checkOptions } from "./options.js";
import { scope } from "./query.js";
import { readCall, send, writeCall, type Reply } from "./transport.js";
import type { CallOptions, Changes, Ttl } from "./types.js";
import { expect, ttlText, warn } from "./wire.js";

const TAKEN = [...CALL, "scan", "partition", "strict"];

/** The deadline applies to each request. */
export interface ManyOptions extends CallOptions {
  /** Reads the whole collection instead of an index. */
  scan?: boolean;
  /** Only the items of this id, in a sorted collection. */
  partition?: string;
  /** Unless this is false, a likely mistake fails, such as a misspelled field. An update may test a new field that it changes. */
  strict?: boolean;
}

export function updateMany<T>(core: Core, name: string, where: Filter<T>, changes: Changes<T>, options: ManyOptions & Ttl = {}) {
  checkOptions("updateMany", options, [...TAKEN, "ttlMs"]);
  const { if: own, ...body } = changesBody(changes);
  if (body.orCreate) throw invalid("updateMany changes only the documents that exist, so it takes no `orCreate`", "orCreate");
  // They need a guard for each document.
  if (tailsOf(body.merge).length > 0) throw invalid("a merge cannot shorten a typed array; use `set`", "merge");
  const filter = own === undefined ? where : and<T>(where, changes.if as Filter<T>);
  return writeMany(core, name, "updateMany", filter, options, { update: snapshot(body), ttl: ttlText(options.ttlMs) });
}

export function deleteMany<T>(core: Core, name: string, where: Filter<T>, options: ManyOptions = {}) {
  checkOptions("deleteMany", options, TAKEN);
  return writeMany(core, name, "deleteMany", where, options);
}

function decode({ body }: Reply) {
  expect(isObject(body) && typeof body.count === "number" && Array.isArray(body.steps));
  return body as { count: number; steps: string[] };
}

async function writeMany<T>(core: Core, name: string, verb: string, where: Filter<T>, options: ManyOptions, change?: object) {
  // Unlike in a query, `undefined` is no filter.
  const filter = filterText(and<T>(where));
  const { timeoutMs, signal, scan, strict, partition } = options;
  if (!(filter || scan || partition !== undefined)) throw invalid("an empty filter needs `scan` or `partition`");
  const path = `${scope(name, options)}:${verb}`;
  const warned = new Set<string>();
  let count = 0;
  /** An attempt whose response was lost may have come further than its retry. */
  let unknown = false;
  try {
    for (const steps: (string | undefined)[] = [undefined]; steps.length > 0; ) {
      const step = steps.shift();
      // With a key, the first request only finds the matches.
      const call = (step ? writeCall : readCall)(core, `${verb} ${name}`, { timeoutMs, signal });
      const body = stringifyJson({ filter, scan, strict, ...change, step });
      const reply = await send(call, { path, body, key: call.key ?? randomKey(), decode }).finally(() => {
        if (step) core.transport.cache?.wrote();
      });
      count += reply.count;
      unknown ||= step !== undefined && call.unknown;
      steps.unshift(...reply.steps);
      warn(reply, warned);
    }
    return count;
  } catch (error) {
    if (isBoroughError(error)) {
      if (count > 0 || unknown) error.outcome = "unknown";
      error.count = count;
      error.message += `; stopped${error.stoppedAt ? ` at ${error.stoppedAt.id}` : ""} after changing ${count} documents`;
      // It is that of one step, and cannot repeat the call.
      delete error.idempotencyKey;
    }
    throw error;
  }
}
