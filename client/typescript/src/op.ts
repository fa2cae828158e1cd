/** Operations for batches and transactions. Building one sends nothing, but takes its values at once. */

import { invalid } from "./error.js";
import type { AnyReferences, Expand, Expanded } from "./expand.js";
import { conditionText, type Filter } from "./filter.js";
import { isObject, snapshot, stringifyJson, Verbatim } from "./json.js";
import { PATH_BYTES_MAX, TAILS_MAX } from "./limits.js";
import { checkOptions } from "./options.js";
import { revived, toStored, type Revive } from "./stored.js";
import type { Changes, Doc, Fields, Item, Key, Patch } from "./types.js";
import type { Preconditions, Projected, Ttl, Written } from "./types.js";
import { isTypedArray } from "./values.js";
import { byteLength, expect, keyOf, splitKey, toDoc, ttlText, withData } from "./wire.js";
import type { KeyParts, WireItem } from "./wire.js";

type Action = "get" | "put" | "patch" | "update" | "delete" | "check" | "restore";

/** An operation whose result is an `R`. */
export class Op<R = unknown> {
  declare protected readonly result: R;
  /** @internal */
  constructor(
    readonly collection: string,
    readonly key: KeyParts,
    readonly action: Action,
    readonly value: unknown,
    readonly options: Record<string, unknown>,
    /** @internal */
    readonly revive?: Revive,
  ) {}
}

/** The results of a list of operations, in its order. */
export type Results<Ops extends readonly Op[]> = {
  -readonly [N in keyof Ops]: ResultOf<Ops[N]>;
};
type ResultOf<O> = O extends Op<infer R> ? R : never;

/** `if`, `ifExists` and `return` work only in transactions. */
export interface OpOptions<T> extends Preconditions {
  /** The document must exist and match. */
  if?: Filter<T>;
  /** Skips the operation if there is no document. Its result is then `null`. */
  ifExists?: boolean;
  /** The result has the new document as `data`; for a delete, the deleted one. */
  return?: boolean;
}

type Returned<T, O> = O extends { return: true } ? Item<T> : unknown;
type WriteResult<T, O> =
  | (Written & Returned<T, O>)
  | (O extends { ifExists: infer E } ? (true extends E ? null : never) : never);
type OtherResult<T, O> = (KeyParts & { etag?: string } & Returned<T, O>) | null;

export function checkDocument<T>(document: T): T {
  if (isObject(document) && typeof document.then !== "function") return document;
  throw invalid("a document must be an object");
}

/**
 * The paths just past the end of the typed arrays in a patch. These arrays are stored as objects, which a patch merges, so
 * a shorter one would keep the old one's tail. It refuses the arrays that a condition cannot guard.
 */
export function tailsOf(patch: unknown, names: string[] = [], outer: unknown[] = []): string[] {
  if (!isObject(patch) || typeof patch.toJSON === "function" || outer.includes(patch)) return [];
  const refuse = (what: string) => invalid(`a merge cannot take ${what}; use \`set\`, or an update with a function`, names.join(".") || "merge");
  if (isTypedArray(patch)) {
    const tail = [...names, patch.length].join(".");
    if (byteLength(tail) > PATH_BYTES_MAX || !names.every((name) => /^[^.\p{Cc}]+$/u.test(name))) throw refuse("a typed array under this name");
    return [tail];
  }
  const tails = Object.entries(patch).flatMap(([name, value]) => tailsOf(value, [...names, name], [...outer, patch]));
  if (tails.length > TAILS_MAX) throw refuse(`over ${TAILS_MAX} typed arrays`);
  return tails;
}

/** An update's body or an operation's options, whose `if` also requires that the document has none of these tails. */
export function guarded(members: Record<string, unknown>, tails: string[]): Record<string, unknown> {
  const absent = tails.map((tail) => conditionText({ [tail]: null })).join(" AND ");
  return { ...members, if: typeof members.if === "string" ? `${members.if} AND ${absent}` : absent };
}

/** The body of an `:update`. Unknown members stay in it, so that the router refuses them. */
export function changesBody<T>(changes: Changes<T>): Record<string, unknown> {
  const { orCreate, ...body } = checkDocument(changes);
  checkOptions("orCreate", orCreate, ["document", "ttlMs"]);
  const { ttlMs, ...start } = orCreate ?? {};
  for (const member of ["set", "atLeast", "atMost"] as const) {
    for (const [field, value] of Object.entries(body[member] ?? {})) {
      const path = `${member}.${field}`;
      if (value === undefined) throw invalid(`${path} is undefined`, path);
    }
  }
  return {
    ...body,
    if: "if" in body ? conditionText(body.if) : undefined,
    orCreate: orCreate && { ...start, ttl: ttlText(ttlMs) },
  };
}

export class Ops<T, R = AnyReferences> {
  readonly #collection: string;
  readonly #revive: Revive;

  /** @internal */
  constructor(collection: string, revive: Revive) {
    this.#collection = collection;
    this.#revive = revive;
  }

  /** A read for `batchGet` or a transaction of reads. Only `batchGet` takes `fields` and `expand`, and only a transaction `if`. */
  get<const F extends Fields<T> | undefined = undefined, const X extends Expand<R> | undefined = undefined>(
    key: Key,
    options: { fields?: F; expand?: X; if?: Filter<T> } = {},
  ): Op<(Doc<Projected<T, F>> & Expanded<R, X>) | null> {
    return this.#op(key, "get", true, options);
  }

  put<const O extends OpOptions<T> & Ttl = object>(key: Key, document: T, options?: O) {
    return this.#op<WriteResult<T, O>>(key, "put", new Verbatim(stringifyJson(toStored(checkDocument(document)))), options);
  }

  patch<const O extends OpOptions<T> & Ttl = object>(key: Key, patch: Patch<T>, options?: O) {
    if (tailsOf(patch).length > 0) return this.update(key, { merge: patch }, options);
    return this.#op<WriteResult<T, O>>(key, "patch", new Verbatim(stringifyJson(checkDocument(patch))), options);
  }

  update<const O extends OpOptions<T> & Ttl = object>(key: Key, changes: Changes<T>, options?: O) {
    const body = snapshot(changesBody(changes)) as Record<string, unknown>;
    const plain = this.#op<WriteResult<T, O>>(key, "update", body, options);
    const tails = tailsOf(changes.merge);
    if (tails.length === 0) return plain;
    // A router refuses an `if` in both places.
    const inBody = plain.options.if === undefined;
    const value = inBody ? guarded(body, tails) : body;
    const all = inBody ? plain.options : guarded(plain.options, tails);
    return new Op<WriteResult<T, O>>(this.#collection, plain.key, "update", value, all, this.#revive);
  }

  /** In a batch, a missing document gives `null`. In a transaction, that needs `ifExists`. */
  delete<const O extends OpOptions<T> = object>(key: Key, options?: O) {
    return this.#op<OtherResult<T, O>>(key, "delete", true, options);
  }

  /** Changes nothing, but fails the transaction unless its options hold. */
  check<const O extends OpOptions<T> = object>(key: Key, options?: O) {
    return this.#op<OtherResult<T, O>>(key, "check", true, options);
  }

  #op<Result>(key: Key, action: Action, value: unknown, all: OpOptions<T> & Ttl = {}): Op<Result> {
    if (action === "get") checkOptions("op.get", all, ["fields", "expand", "if"]);
    else checkOptions(`op.${action}`, all, ["if", "ifMatch", "ifAbsent", "ifExists", "return", "ttlMs"]);
    const { ttlMs, ifAbsent, ...rest } = all;
    const options = {
      ...rest,
      ifAbsent: ifAbsent || undefined,
      if: "if" in rest ? conditionText(rest.if) : undefined,
      ttl: ttlText(ttlMs),
    };
    return new Op(this.#collection, splitKey(key), action, value, options, this.#revive);
  }
}

export function checkOps(ops: readonly Op[]): void {
  if (!ops.every((op) => op instanceof Op)) throw invalid("build operations with `collection.op`");
}

/** The operation as an element of a `:batchWrite`. */
export function batchText({ action, key, value, options }: Op): string {
  if (action === "get" || action === "check") throw invalid(`a batch of writes cannot ${action}`);
  for (const name of ["if", "ifExists", "return"]) {
    if (options[name]) throw invalid(`the option \`${name}\` needs a transaction`);
  }
  if (action === "restore") return stringifyJson({ restore: { record: value, ...options } });
  const members = { put: { document: value }, patch: { merge: value }, update: value, delete: {} };
  const { ifMatch, ifAbsent, ttl } = options;
  // A stray `sort` among an update's changes must not name another document.
  return stringifyJson({ [action]: { ifMatch, ifAbsent, ttl, ...(members[action] as object), ...key, sort: key.sort } });
}

/** The result of an item that succeeded, or found no document. */
export function toResult(op: Op, item: WireItem): unknown {
  const { id, sort, status = 0, etag, document } = item;
  expect(id === op.key.id && sort === op.key.sort);
  if (status === 404) return null;
  expect(status >= 200 && status < 300 && (document === undefined || isObject(document)));
  if (op.action === "get") return toDoc(item, op.revive);
  const stores = op.action !== "delete" && op.action !== "check";
  expect(!stores || typeof etag === "string");
  const result = { ...keyOf(item), ...(etag && { etag }), ...(stores && { created: status === 201 }) };
  return op.options.return ? withData(result, revived(document, op.revive)) : result;
}
