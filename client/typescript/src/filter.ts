/**
 * Filters, built from values. Operators are instances of classes, which parsed JSON can never be, so
 * a value from a request cannot smuggle one in. Every field name and value is written as JSON.
 */

import { invalid } from "./error.js";
import { isObject, stringifyJson } from "./json.js";
import type { At, Path } from "./types.js";

export type Scalar = string | number | bigint | boolean | null;

/** A test of one field whose value is a `V`. */
export class Test<V> {
  // Declaration files omit the types of private members, so these markers are protected.
  declare protected readonly value: V;
  /** @internal */
  constructor(readonly text: string) {}
}

/** The result of {@link and}, {@link or} or {@link not}. */
export class Condition<T> {
  declare protected readonly document: (document: T) => void;
  /** @internal All of `terms` must hold. */
  constructor(readonly terms: string[]) {}
}

type Operand<V> = unknown extends V
  ? Scalar
  : V extends number | bigint
    ? number | bigint
    : Extract<V, Scalar> | null;
type Contains<V> = unknown extends V
  ? readonly Scalar[]
  : V extends readonly (infer E)[]
    ? readonly Operand<E>[]
    : never;

/** Fields that must all equal these values or pass these tests, or a combination of filters. */
export type Filter<T> =
  | Condition<T>
  | ({
      [P in Path<T>]?: Operand<At<T, P>> | null | Test<Operand<At<T, P>> | Contains<At<T, P>>>;
    } & { id?: Scalar | Test<Scalar>; sort?: Scalar | Test<Scalar> });

/** The type of a filter that is built before its collection is known. No narrower one fits every collection. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
type AnyDocument = any;

/** Fields in the order of their priority, each with its direction. */
export type OrderBy<T> = Partial<Record<Path<T> | "id" | "sort", "asc" | "desc">>;

function literal(value: unknown): string {
  if (value === null || ["string", "number", "bigint", "boolean"].includes(typeof value)) {
    return stringifyJson(value);
  }
  throw invalid(`a filter takes strings, numbers, booleans and null, not ${typeof value}`);
}

function list(values: Iterable<unknown>): string {
  if (typeof values !== "object") throw invalid("a list of values must be an array or a set");
  return `(${Array.from(values, literal).join(", ")})`;
}

/** Not equal. That includes documents without the field. */
export const ne = <V extends Scalar>(value: V) => new Test<V>(` != ${literal(value)}`);
export const lt = <V extends Scalar>(value: V) => new Test<V>(` < ${literal(value)}`);
export const lte = <V extends Scalar>(value: V) => new Test<V>(` <= ${literal(value)}`);
export const gt = <V extends Scalar>(value: V) => new Test<V>(` > ${literal(value)}`);
export const gte = <V extends Scalar>(value: V) => new Test<V>(` >= ${literal(value)}`);
/** Equal to one of up to 1,000 values. An empty list matches nothing. */
export const oneOf = <V extends Scalar>(values: Iterable<V>) => new Test<V>(` IN ${list(values)}`);
export const noneOf = <V extends Scalar>(values: Iterable<V>) =>
  new Test<V>(` NOT IN ${list(values)}`);
/** An array with this element. */
export const has = <V extends Scalar>(element: V) => new Test<readonly V[]>(`:${literal(element)}`);

const ALWAYS = "id NOT IN ()";
const NEVER = "id IN ()";

function plainEntries(value: unknown, what: string): [string, unknown][] {
  // A Map or a promise has no entries, and would otherwise match every document.
  if (isObject(value) && Object.prototype.toString.call(value) === "[object Object]") {
    return Object.entries(value);
  }
  throw invalid(`${what} must be a plain object`);
}

function terms(filter: unknown): string[] {
  if (filter instanceof Condition) return filter.terms;
  return plainEntries(filter, "a filter").map(([field, value]) => {
    const name = JSON.stringify(field);
    // Leaving the field out would match more documents than the caller meant.
    if (value === undefined) throw invalid(`the filter's value for ${name} is undefined`);
    return name + (value instanceof Test ? value.text : ` = ${literal(value)}`);
  });
}

/** Whether a filter's text has an operator that only `:query` takes. */
export function needsQuery(text: string): boolean {
  return /\b(NOT|OR)\b|!=/.test(text.replace(/"(?:[^"\\]+|\\.)*"/g, ""));
}

/** The text of a condition that is always sent, even if it is always true. */
export function conditionText(filter: unknown): string {
  return terms(filter).join(" AND ") || ALWAYS;
}

/** The text of a query's filter, or `undefined` if it matches everything. */
export function filterText(filter: unknown): string | undefined {
  return filter === undefined ? undefined : terms(filter).join(" AND ") || undefined;
}

export function and<T = AnyDocument>(...filters: Filter<NoInfer<T>>[]): Condition<T> {
  return new Condition(filters.flatMap(terms));
}

/** Without any filter, it matches nothing. */
export function or<T = AnyDocument>(...filters: Filter<NoInfer<T>>[]): Condition<T> {
  return new Condition([filters.length ? `(${filters.map(conditionText).join(" OR ")})` : NEVER]);
}

export function not<T = AnyDocument>(filter: Filter<NoInfer<T>>): Condition<T> {
  return new Condition([`NOT (${conditionText(filter)})`]);
}

export function orderText(order: unknown): string | undefined {
  if (order === undefined) return undefined;
  const fields = plainEntries(order, "orderBy").map(([field, direction]) => {
    if (direction !== "asc" && direction !== "desc") throw invalid('orderBy takes "asc" or "desc"');
    return `${JSON.stringify(field)} ${direction}`;
  });
  return fields.join(", ") || undefined;
}
