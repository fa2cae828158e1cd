/** Transactions as functions: reads note their versions, writes wait, and one `:transact` checks and applies them. */

import { transact } from "./batch.js";
import type { Call, Core } from "./call.js";
import type { Collection } from "./collection.js";
import { BoroughError, invalid, isBoroughError } from "./error.js";
import { Op, type Ops } from "./op.js";
import { CALL, checkOptions, EXPIRY, GUARDS } from "./options.js";
import { readCall } from "./transport.js";
import type { CallOptions, Changes, Doc, Key, Patch, Ttl } from "./types.js";
import { splitKey } from "./wire.js";

/** What a transaction has done with one document. */
interface Use {
  check: Op;
  read?: Promise<Doc<unknown> | null>;
  write?: Op;
}

/** The part of a call's deadline that is left for one of its requests. */
export function remaining(call: Call): CallOptions {
  return { timeoutMs: Math.max(call.leftMs, 1), signal: call.signal };
}

function withOptions(op: Op, more: object): Op {
  const { collection, key, action, value, options, revive, unguarded } = op;
  return new Op(collection, key, action, value, { ...options, ...more }, revive, unguarded && withOptions(unguarded, more));
}

/** `read` is `null` for a document that was missing, and `undefined` for one that was not read. */
function toOp({ check, write }: Use, read: Doc<unknown> | null | undefined): Op {
  const op = write ?? check;
  if (read) return withOptions(op, { ifMatch: read.etag });
  if (read === undefined) return op.action === "delete" ? withOptions(op, { ifExists: true }) : op;
  // The cluster's refusal would look like a conflict.
  if (op.action === "patch" || (op.action === "update" && !(op.value as Changes<unknown>).orCreate)) {
    throw new BoroughError("document-not-found", "transaction: there is no such document", { status: 404 });
  }
  return withOptions(op.action === "delete" ? check : op, { ifAbsent: true });
}

/** One run of a transaction's function. Read a document before you write it, and write it once. */
export class Transaction {
  readonly #call: Call;
  readonly #uses = new Map<string, Use>();
  #ended = false;

  /** @internal */
  constructor(call: Call) {
    this.#call = call;
  }

  /** The document or `null`. The transaction commits only if that is still so. */
  async get<T>(collection: Collection<T>, key: Key): Promise<Doc<T> | null> {
    const use = this.#use(collection, key);
    return (await (use.read ??= collection.get(key, remaining(this.#call)))) as Doc<T> | null;
  }

  put<T>(collection: Collection<T>, key: Key, document: NoInfer<T>, options?: Ttl): void {
    this.#write(collection, key, options, (op, ttl) => op.put(key, document, ttl));
  }

  patch<T>(collection: Collection<T>, key: Key, patch: Patch<NoInfer<T>>, options?: Ttl): void {
    this.#write(collection, key, options, (op, ttl) => op.patch(key, patch, ttl));
  }

  update<T>(collection: Collection<T>, key: Key, changes: Changes<NoInfer<T>>, options?: Ttl): void {
    this.#write(collection, key, options, (op, ttl) => op.update(key, changes, ttl));
  }

  /** A missing document is no error. */
  delete<T>(collection: Collection<T>, key: Key): void {
    this.#write(collection, key, {}, (op) => op.delete(key));
  }

  /** @internal Returns the operations, and for each whether it checks a read. */
  async end(): Promise<[ops: Op[], checks: boolean[]]> {
    this.#ended = true;
    const uses = [...this.#uses.values()];
    const ops = await Promise.all(uses.map(async (use) => toOp(use, await use.read)));
    return [ops, uses.map(({ read }) => read !== undefined)];
  }

  #write<T>(collection: Collection<T>, key: Key, options: Ttl | undefined, build: (op: Ops<T>, ttl: Ttl) => Op): void {
    checkOptions("transaction", options, [["ttlMs"], [...GUARDS, ...EXPIRY, "orCreate"]]);
    const write = build(collection.op, { ttlMs: options?.ttlMs });
    this.#use(collection, key).write = write;
  }

  #use<T>(collection: Collection<T>, key: Key): Use {
    if (this.#ended) throw invalid("the transaction has ended");
    const name = JSON.stringify([collection.name, splitKey(key)]);
    const use = this.#uses.get(name) ?? { check: collection.op.check(key) };
    if (use.write) throw invalid(`the transaction has already written ${collection.name}/${use.check.key.id}`);
    this.#uses.set(name, use);
    return use;
  }
}

/** Only a definite conflict starts over. After an unknown outcome, that could apply the writes twice. */
export async function transaction<R>(core: Core, work: (tx: Transaction) => R | Promise<R>, options?: CallOptions) {
  checkOptions("transaction", options, [CALL, [...GUARDS, ...EXPIRY, "idempotencyKey"]]);
  const call = readCall(core, "transaction", options);
  for (let conflict: BoroughError | undefined; ; ) {
    const ended = call.ended(conflict);
    if (ended) throw ended;
    const tx = new Transaction(call);
    const result = await call.within(work(tx));
    const [ops, checks] = await tx.end();
    try {
      await transact(core, ops, remaining(call));
      return result;
    } catch (error) {
      if (!isBoroughError(error, "precondition-failed") || error.field === "if" || !checks[error.op ?? -1]) throw error;
      if (!(await call.pause())) throw call.timeout(error);
      conflict = error;
    }
  }
}
