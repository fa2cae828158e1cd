/** Transactions as functions: reads note their versions, writes wait, and one `:transact` checks and applies them. */

import { documentOf, transact } from "./batch.js";
import type { Call, Core } from "./call.js";
import type { Collection } from "./collection.js";
import { invalid, isBoroughError, isConflict, notFound, type BoroughError } from "./error.js";
import { Op } from "./op.js";
import { CALL, checkOptions } from "./options.js";
import { fromStored } from "./stored.js";
import { readCall } from "./transport.js";
import type { CallOptions, Changes, Doc, Key, Patch, StoredOption, Ttl } from "./types.js";

/** What a transaction has done with one document. */
interface Use {
  /** Its first operation, which is a `check` if it was read. */
  op: Op;
  reading?: Promise<unknown>;
  /** `null` for a document that was missing, and `undefined` for one that was not read. */
  read?: Doc<string> | null;
  write?: Op;
}

function ttlOf(options?: Ttl): Ttl {
  checkOptions("a transaction's write", options, ["ttlMs"]);
  return { ttlMs: options?.ttlMs };
}

function withOptions(op: Op, more: object): Op {
  return new Op(op.collection, op.key, op.action, op.value, { ...op.options, ...more }, op.revive);
}

function toOp({ op: check, read, write }: Use): Op {
  const op = write ?? check;
  if (read) return withOptions(op, { ifMatch: read.etag });
  if (read === undefined) return op.action === "delete" ? withOptions(op, { ifExists: true }) : op;
  // The cluster's refusal would look like a conflict.
  if (op.action === "patch" || (op.action === "update" && !(op.value as Changes<unknown>).orCreate)) {
    throw notFound("transaction");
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
  async get<T>(collection: Collection<T>, key: Key, options?: StoredOption): Promise<Doc<T> | null> {
    checkOptions("a transaction's get", options, ["stored"]);
    const use = this.#use(collection.op.check(key));
    const { key: parts, revive } = use.op;
    await (use.reading ??= collection.getText(this.#call, parts).then((read) => (use.read = read)));
    return use.read ? { ...use.read, data: fromStored(use.read.data, revive, options?.stored ? {} : parts) as T } : null;
  }

  put<T>(collection: Collection<T>, key: Key, document: NoInfer<T>, options?: Ttl): void {
    this.#write(collection.op.put(key, document, ttlOf(options)));
  }

  patch<T>(collection: Collection<T>, key: Key, patch: Patch<NoInfer<T>>, options?: Ttl): void {
    this.#write(collection.op.patch(key, patch, ttlOf(options)));
  }

  update<T>(collection: Collection<T>, key: Key, changes: Changes<NoInfer<T>>, options?: Ttl): void {
    this.#write(collection.op.update(key, changes, ttlOf(options)));
  }

  /** A missing document is no error. To delete only one version, `get` the document first. */
  delete<T>(collection: Collection<T>, key: Key, options?: Record<string, never>): void {
    checkOptions("a transaction's delete", options, []);
    this.#write(collection.op.delete(key));
  }

  /** @internal */
  async end(): Promise<Use[]> {
    this.#ended = true;
    const uses = [...this.#uses.values()];
    await Promise.all(uses.map(async ({ reading }) => reading));
    return uses;
  }

  #write(op: Op): void {
    const use = this.#use(op);
    use.write = op;
    // Writes keep their order, because a deletion cascades at once.
    this.#uses.delete(documentOf(op));
    this.#uses.set(documentOf(op), use);
  }

  #use(op: Op): Use {
    if (this.#ended) throw invalid("the transaction has ended");
    const use = this.#uses.get(documentOf(op)) ?? { op };
    if (use.write) throw invalid(`the transaction has already written ${op.collection}/${op.key.id}`);
    this.#uses.set(documentOf(op), use);
    return use;
  }
}

/** Only a definite conflict starts over. After an unknown outcome, that could apply the writes twice. */
export async function transaction<R>(core: Core, work: (tx: Transaction) => R | Promise<R>, options?: CallOptions) {
  checkOptions("transaction", options, CALL);
  const call = readCall(core, "transaction", options);
  const commit = (uses: Use[]) => transact(core, uses.map(toOp), { timeoutMs: Math.max(call.leftMs, 1), signal: call.signal });
  for (let conflict: BoroughError | undefined; ; ) {
    call.check(conflict);
    const tx = new Transaction(call);
    const result = await call.within(work(tx));
    const uses = await tx.end();
    try {
      await commit(uses);
      return result;
    } catch (error) {
      if (!isBoroughError(error) || error.outcome !== "not-applied" || error.retryable) throw error;
      conflict = error;
      const failed = uses[error.op ?? -1];
      // A write also fails if the transaction's own cascade has deleted its document.
      const mayBeOwn = failed?.read && uses.some(({ write }) => write?.action === "delete");
      if (!isConflict(error) || error.field === "if" || !failed?.reading || mayBeOwn) {
        // The cluster names only the first fault, which may follow from a stale read.
        const reads = uses.filter(({ read }) => read !== undefined).map((use) => ({ ...use, write: undefined }));
        conflict = await commit(reads).then(() => error, (other: unknown) => call.fail(other as BoroughError));
        if (conflict === error || !isConflict(conflict)) throw conflict;
      }
      if (!(await call.pause())) throw call.timeout(conflict);
    }
  }
}
