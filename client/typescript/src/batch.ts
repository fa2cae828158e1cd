/** Batches of any length, and transactions. */

import type { Call, Core } from "./call.js";
import { BoroughError, fromProblem, invalid, isBoroughError, isFinal, isRetryable } from "./error.js";
import { stringifyJson } from "./json.js";
import { BATCH_BYTES_MAX, BATCH_ITEMS_MAX, PARALLEL_READS } from "./limits.js";
import { batchText, checkOps, toResult, type Op } from "./op.js";
import { checkOptions, KEYED, READ } from "./options.js";
import { readCall, readHeaders, send, writeCall, type Reply } from "./transport.js";
import type { KeyedOptions, ReadOptions } from "./types.js";
import { byteLength, expect, isDots, itemsOf, segment } from "./wire.js";

/** At least one write of a batch failed. */
export class BatchError extends BoroughError {
  override name = "BatchError";
  /** For each write, in order: its result, or a `BoroughError` with its own outcome. */
  readonly results: unknown[];

  /** @internal */
  constructor(call: Call, results: unknown[], errors: BoroughError[]) {
    const known = errors.length < results.length ? "partial" : "not-applied";
    super("batch-failed", `${errors.length} of ${results.length} writes failed; the first: ${errors[0]?.message}`, {
      outcome: errors.some((error) => error.outcome === "unknown") ? "unknown" : known,
      idempotencyKey: call.key,
      cause: errors[0],
    });
    this.results = results;
  }

  override get retryable(): boolean {
    return this.results.some(isRetryable);
  }
}

/** Each operation's result or error. A missing document is no error for a read or a delete. */
function itemResults(call: Call, ops: readonly Op[], { body }: Reply): unknown[] {
  const items = itemsOf(body, ops.length);
  return ops.map((op, position) => {
    const item = items[position];
    expect(item);
    if (item.problem === undefined) return toResult(op, item);
    const error = fromProblem(call.operation, item.problem);
    expect(error && error.status === item.status);
    const optional = op.action === "get" || op.action === "delete";
    return optional && error.code === "document-not-found" ? toResult(op, item) : error;
  });
}

/** The results of a request that is of no use unless all its items succeed. */
function allResults(call: Call, ops: readonly Op[], reply: Reply): unknown[] {
  const results = itemResults(call, ops, reply);
  for (const result of results) if (isBoroughError(result)) throw result;
  return results;
}

export async function batchGet(core: Core, ops: readonly Op[], options?: ReadOptions) {
  checkOptions("batchGet", options, READ);
  checkOps(ops);
  if (ops.some((op) => op.action !== "get" || op.options.if !== undefined)) {
    throw invalid("batchGet takes only `get` operations without `if`");
  }
  const call = readCall(core, "batchGet", options);
  const parts: unknown[][] = [];
  let next = 0;
  async function readParts(): Promise<void> {
    while (next * BATCH_ITEMS_MAX < ops.length) {
      const number = next++;
      const part = ops.slice(number * BATCH_ITEMS_MAX, next * BATCH_ITEMS_MAX);
      const keys = part.map((op) => ({ collection: op.collection, ...op.key, ...op.options }));
      parts[number] = await send(call, {
        path: "/v1:batchGet",
        headers: readHeaders(options),
        body: stringifyJson({ keys }),
        decode: (reply) => allResults(call, part, reply),
      });
    }
  }
  try {
    await Promise.all(Array.from({ length: PARALLEL_READS }, readParts));
  } finally {
    next = Infinity;
  }
  return parts.flat();
}

export const documentOf = ({ collection, key }: Op) => JSON.stringify([collection, key]);

/** Whether their order matters. A deletion can cascade to any document of its id. */
const depends = (one: Op, other: Op) =>
  one.key.id === other.key.id && ((one.action === "delete") !== (other.action === "delete") || documentOf(one) === documentOf(other));

/** The writes of one request. */
interface Part {
  collection: string;
  writes: { op: Op; position: number; text: string }[];
  bytes: number;
  documents: Set<string>;
  /** An earlier request of its collection would have overtaken a write to the same id. */
  forOrder: boolean;
}

/**
 * A request never writes a document twice. Otherwise the first write could fail, and its retry then
 * apply after the second. The writes to one id keep their order across collections, because references can
 * make them depend on each other.
 */
function split(ops: readonly Op[]): Part[] {
  const parts: Part[] = [];
  // The number of the latest part with each.
  const ofCollection = new Map<string, number>();
  const ofId = new Map<string, number>();
  for (const [position, op] of ops.entries()) {
    const text = batchText(op);
    const document = documentOf(op);
    const bytes = byteLength(text) + 1;
    let number = ofCollection.get(op.collection) ?? parts.length;
    let part = parts[number];
    const forOrder = number < (ofId.get(op.key.id) ?? 0);
    const full = part && (part.writes.length === BATCH_ITEMS_MAX || part.bytes + bytes > BATCH_BYTES_MAX);
    if (!part || full || forOrder || part.documents.has(document)) {
      part = { collection: op.collection, writes: [], bytes: 0, documents: new Set(), forOrder };
      number = parts.push(part) - 1;
    }
    ofCollection.set(op.collection, number);
    ofId.set(op.key.id, number);
    part.writes.push({ op, position, text });
    part.bytes += bytes;
    part.documents.add(document);
  }
  return parts;
}

/** What the attempts so far have shown of one write. */
interface Progress {
  settled?: boolean;
  unknown?: boolean;
  result?: unknown;
}

/**
 * Sends one part until no item is worth retrying. A retry repeats the whole request under the same
 * key, because the cluster recognises an item by that key and its position: the items that were
 * applied are answered from their stored results, and only the others run again.
 */
async function writePart(call: Call, part: Part, key: string | undefined): Promise<unknown[]> {
  const ops = part.writes.map(({ op }) => op);
  const request = {
    path: `/v1/${part.collection}:batchWrite`,
    body: `{"writes":[${part.writes.map(({ text }) => text).join()}]}`,
    key,
    changes: ops,
    decode: (reply: Reply) => itemResults(call, ops, reply),
  };
  const items = ops.map((): Progress => ({}));
  for (;;) {
    const answer = await send(call, request).catch((error: unknown) => error as BoroughError);
    for (const [position, item] of items.entries()) {
      if (item.settled) continue;
      // Each item needs its own error, because their outcomes can differ.
      const result = (item.result = Array.isArray(answer)
        ? answer[position]
        : new BoroughError(answer.code, answer.message, Object.assign({ cause: answer.cause }, answer)));
      item.settled = !isBoroughError(result) || isFinal(result);
      if (isBoroughError(result)) item.unknown = call.fail(result, item.unknown || call.unknown).outcome === "unknown";
    }
    const retry = ({ result }: Progress) => isRetryable(result) && result.code !== "internal";
    if (!(Array.isArray(answer) && items.some(retry) && (await call.pause()))) return items.map(({ result }) => result);
  }
}

/** Returns each write's result or error. */
export async function writeAll(call: Call, ops: readonly Op[]): Promise<unknown[]> {
  const results: unknown[] = [];
  const repeated = call.unknown;
  let stopped = false;
  const parts = split(ops);
  for (const [number, part] of parts.entries()) {
    call.unknown = repeated;
    // There can be one such request for every write, which the caller's deadline does not allow for.
    if (part.forOrder) call.start();
    const notSent = () =>
      call.fail(new BoroughError("not-sent", `${call.operation}: not sent after an unresolved write`));
    const done: unknown[] = stopped
      ? part.writes.map(notSent)
      : await writePart(call, part, call.partKey(number));
    for (const [n, write] of part.writes.entries()) {
      const { op, position } = write;
      let result = done[n];
      const allows = (other: typeof write, at: number) =>
        !depends(op, other.op) || (at < n ? !stopped : isBoroughError(done[at], "write-too-costly"));
      // The writes shared a budget of work. The refusal is stored with the key, so no earlier attempt can still apply.
      if (part.writes.length > 1 && isBoroughError(result, "write-too-costly") && part.writes.every(allows)) {
        call.unknown = repeated;
        // The key depends on no other write's result, so a repeat of the batch uses the same one.
        [result] = await writePart(call, { ...part, writes: [write] }, call.partKey(parts.length + position));
      }
      results[position] = result;
      if (!isBoroughError(result)) continue;
      // Every repeat would get the same refusal, so it holds up only the writes that depend on it.
      const follows = (other: Op, at: number) => at > position && depends(op, other);
      // Later writes must not overtake one that is still on its way, or that the caller will repeat.
      stopped ||= result.retryable || (result.outcome === "unknown" && (!result.problem || ops.some(follows)));
    }
  }
  return results;
}

export async function batchWrite(core: Core, ops: readonly Op[], options?: KeyedOptions) {
  checkOptions("batchWrite", options, KEYED);
  checkOps(ops);
  const call = writeCall(core, "batchWrite", options);
  const results = await writeAll(call, ops);
  const errors = results.filter((result) => isBoroughError(result));
  if (errors.length === 0) return results;
  if (errors.length < results.length) call.doubt();
  throw new BatchError(call, results, errors);
}

export async function transact(core: Core, ops: readonly Op[], options?: KeyedOptions) {
  checkOptions("transact", options, KEYED);
  checkOps(ops);
  const id = ops[0]?.key.id;
  if (id === undefined) return [];
  const reads = ops.every((op) => op.action === "get");
  const call = (reads ? readCall : writeCall)(core, "transact", options);
  // The route of one partition saves a Raft round, but needs the right to write.
  const local = !reads && !isDots(id) && ops.every((op) => op.key.id === id);
  const toWire = ({ collection, key, action, value, options }: Op) => ({
    ...options,
    collection,
    id: local ? undefined : key.id,
    sort: key.sort,
    [action]: value,
  });
  return send(call, {
    path: local ? `/v1/partitions/${segment(id)}:transact` : "/v1:transact",
    body: stringifyJson({ ops: ops.map(toWire) }),
    changes: ops.filter(({ action }) => action !== "get" && action !== "check"),
    decode: (reply) => allResults(call, ops, reply),
  });
}
