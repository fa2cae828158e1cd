/** The types of keys, documents and options that several calls share. */

import type { Filter } from "./filter.js";

/** An id, or an id and a sort key in a sorted collection. */
export type Key = string | readonly [id: string, sort: string];

/** The type of an untyped collection's documents. */
export type Data = Record<string, unknown>;

/** What a read returns for a `V` that was written: a string for a `Date`, for example. */
export type Stored<V> = V extends { toJSON(): infer Json }
  ? Json
  : V extends ArrayBufferView
    ? Record<string, V extends BigInt64Array | BigUint64Array ? number | bigint : number>
    : V extends object
      ? { [K in keyof V]: Stored<V[K]> }
      : V;

export interface ReviveOptions<T> {
  /** Converts these fields of every document that is read, unless they are missing or `null`. */
  revive?: { [K in keyof T]?: (stored: Stored<NonNullable<T[K]>>) => T[K] };
}

export interface StoredOption {
  /** Leaves out the `id` and `sort` that reads add, so that `data` can be written under another key. */
  stored?: boolean | undefined;
}

/** A document with its key. */
export interface Item<T> {
  id: string;
  sort?: string;
  data: T;
}

/** A document with its key and version. */
export interface Doc<T> extends Item<T> {
  etag: string;
  /** Only calls on a single document report this. */
  expires?: Date;
}

/** The result of a write. */
export interface Written {
  id: string;
  sort?: string;
  etag: string;
  /** Whether there was no document before. */
  created: boolean;
  /** Only calls on a single document report this. */
  expires?: Date;
}

export interface CallOptions {
  /** The deadline for the whole call, with all its attempts. Default: the client's. */
  timeoutMs?: number | undefined;
  /** Ends the call with the code `aborted`. A write that was already sent may still apply. */
  signal?: AbortSignal | undefined;
}

export interface ReadOptions extends CallOptions {
  /** Lets followers, and for `get` the client's cache, serve a state that is at most this old. Routers count whole seconds. */
  maxStaleMs?: number | undefined;
}

export interface KeyedOptions extends CallOptions {
  /** Makes a repeat of this call take no further effect. Default: a new random key. */
  idempotencyKey?: string | undefined;
}

export interface DeleteAllOptions extends KeyedOptions {
  /** Also removes the copies of the documents from stored responses, change records and backlogs. */
  erase?: boolean | undefined;
}

/** What `deleteInSteps` has changed. */
export interface Deletion {
  /** The documents deleted in all collections, including the one that was named. */
  deleted: number;
  /** The links removed from documents: by `unset`, or to cut a long chain or cycle that is being deleted. */
  unset: number;
}

export interface Preconditions {
  /** Write only if the document has this ETag. With `"*"`, it must exist. `undefined` is refused, except with `ifAbsent`. */
  ifMatch?: string | undefined;
  /** Write only if there is no such document. */
  ifAbsent?: boolean | undefined;
}

export interface Ttl {
  /** The document expires this long from now. With `Infinity`, it never does. */
  ttlMs?: number | undefined;
}

export type WriteOptions = KeyedOptions & Preconditions & Ttl;

export interface WithDocument {
  return?: true | undefined;
}

export interface WithoutDocument {
  /** The result has no `data`, so the cluster neither sends the document nor keeps it for retries. */
  return: false;
}

type Known<T> = Extract<keyof T, string>;

/** The field paths of `T`, such as `address.city`, down to four levels. */
export type Path<T, Depth extends unknown[] = []> = T extends readonly unknown[] | Date
  ? never
  : T extends object
    ? Depth["length"] extends 4
      ? never
      : { [K in Known<T>]: K | `${K}.${Path<NonNullable<T[K]>, [...Depth, K]>}` }[Known<T>]
    : never;

/** A path that starts with a dot, as `path(...)` builds it. The types of its values are not checked. */
export type DottedPath = `.${string}`;

/** The type at a field path. */
export type At<T, P> = T extends object
  ? P extends keyof T
    ? T[P]
    : P extends `${infer Head extends Known<T>}.${infer Rest}`
      ? At<T[Head], Rest>
      : never
  : never;

/** Paths to the members that a projection keeps. */
export type Fields<T> = readonly (Path<T> | DottedPath | "id" | "sort")[];

/** What is left of `T` when only these fields are read. */
export type Projected<T, F> = F extends readonly (infer P)[]
  ? Pick<T, P & keyof T> & {
      [K in P extends `${infer Head extends Known<T>}.${string}` ? Head : never]?: Partial<T[K]>;
    } & ([Extract<P, DottedPath>] extends [never] ? unknown : Partial<T>)
  : T;

/** A JSON merge patch (RFC 7396): objects are merged, and `null` removes a field. */
export type Patch<T> = T extends readonly unknown[] | Date
  ? T
  : T extends object
    ? { [K in keyof T]?: Patch<T[K]> | null | undefined }
    : T;

type Amounts<T> = {
  [P in Path<T> as number extends At<T, P> ? P : bigint extends At<T, P> ? P : never]?:
    | number
    | bigint;
};
type Elements<T> = {
  [P in Path<T>]?: unknown extends At<T, P>
    ? readonly unknown[]
    : Readonly<Extract<At<T, P>, readonly unknown[]>>;
};

/** Changes that the cluster applies to one document in one atomic step. */
export interface Changes<T> {
  merge?: Patch<T>;
  /** Replaces these fields whole. `null` is stored as `null`, and `undefined` is refused. */
  set?: { [P in Path<T>]?: At<T, P> };
  add?: Amounts<T>;
  /** Bounds on the results of `add`. Past them, the code is `out-of-bounds`. An `undefined` bound is refused. */
  atLeast?: Amounts<T>;
  atMost?: Amounts<T>;
  append?: Elements<T>;
  addToSet?: Elements<T>;
  remove?: Elements<T>;
  /** Unless the stored document matches, the code is `precondition-failed`. */
  if?: Filter<T>;
  /** What the changes apply to if there is no document, and its TTL. */
  orCreate?: { document?: Partial<T> } & Ttl;
}
