/**
 * Filters, built from values. Operators are instances of classes, which parsed JSON can never be, so
 * a value from a request cannot smuggle one in. Every field name and value is written as JSON.
 */

import { invalid } from "./error.js";
import { stringifyJson } from "./json.js";
import { checkOptions } from "./options.js";
import type { At, DottedPath, Fields, Path } from "./types.js";
import { kindOf } from "./values.js";
import { checkText } from "./wire.js";

export type Scalar = string | number | bigint | boolean | null;
/** A `Date` compares with the field as an instant, however the stored time is spelt. */
type Value = Scalar | Date;

/** A test of one field whose value is a `V`. */
export class Test<V> {
  // Declaration files omit the types of private members, so these markers are protected.
  declare protected readonly value: V;
  /** @internal */
  constructor(readonly text: string) {}
}

/** The result of {@link and}, {@link or}, {@link not} or {@link matches}. */
export class Condition<T> {
  declare protected readonly document: (document: T) => void;
  /** @internal All of `terms` must hold. */
  constructor(readonly terms: string[]) {}
}

type Operand<V> = unknown extends V
  ? Value
  : V extends number | bigint
    ? number | bigint
    : Extract<V, Value> | (string extends V ? Date : never) | null;
type Contains<V> = unknown extends V
  ? readonly Value[]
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

/** Fields in the order of their priority, each with its direction. `MATCH: "desc"` puts the best of {@link matches} first. */
export type OrderBy<T> = Partial<Record<Path<T> | "id" | "sort" | "MATCH", "asc" | "desc">>;

function literal(value: unknown): string {
  if (value === null || ["string", "number", "bigint", "boolean"].includes(typeof value)) {
    return stringifyJson(value);
  }
  if (kindOf(value) === "Date") return `TIMESTAMP ${stringifyJson(new Date(value as Date))}`;
  throw invalid(`a filter takes a scalar, a date or a test such as gt(5), not ${typeof value}`);
}

function list(values: Iterable<unknown>): string {
  if (typeof values !== "object") throw invalid("a list must be an array or a set");
  return `(${Array.from(values, literal).join(", ")})`;
}

/** Not equal. That includes documents without the field. */
export const ne = <V extends Value>(value: V) => new Test<V>(` != ${literal(value)}`);
export const lt = <V extends Value>(value: V) => new Test<V>(` < ${literal(value)}`);
export const lte = <V extends Value>(value: V) => new Test<V>(` <= ${literal(value)}`);
export const gt = <V extends Value>(value: V) => new Test<V>(` > ${literal(value)}`);
export const gte = <V extends Value>(value: V) => new Test<V>(` >= ${literal(value)}`);
/** Equal to one of up to 1,000 values. An empty list matches nothing. */
export const oneOf = <V extends Value>(values: Iterable<V>) => new Test<V>(` IN ${list(values)}`);
export const noneOf = <V extends Value>(values: Iterable<V>) =>
  new Test<V>(` NOT IN ${list(values)}`);
/** An array with this element. */
export const has = <V extends Value>(element: V) => new Test<readonly V[]>(`:${literal(element)}`);

/** A string that matches: `%` is any text, `_` one character, and `\` escapes. For users' text, use {@link containsText}. */
export const like = (pattern: string) => new Test<never>(` LIKE ${literal(checkText(pattern, "pattern"))}`);
/** Like {@link like}, in any case. */
export const ilike = (pattern: string) => new Test<never>(` ILIKE ${literal(checkText(pattern, "pattern"))}`);

export interface TextOptions {
  ignoreCase?: boolean | undefined;
}

function finding(before: string, part: string, after: string, options?: TextOptions): Test<never> {
  checkOptions("a filter", options, ["ignoreCase"]);
  return (options?.ignoreCase ? ilike : like)(before + checkText(part, "pattern").replace(/[%_\\]/g, "\\$&") + after);
}

/** A string with exactly this text in it. No character is special. */
export const containsText = (part: string, options?: TextOptions) => finding("%", part, "%", options);
export const startsWith = (part: string, options?: TextOptions) => finding("", part, "%", options);
export const endsWith = (part: string, options?: TextOptions) => finding("%", part, "", options);

const TYPES = ["string", "number", "boolean", "array", "object", "timestamp"] as const;

/** A value of this type. A `timestamp` is a string that reads as a time. */
export function isType(type: (typeof TYPES)[number]): Test<never> {
  if (!TYPES.includes(type)) throw invalid(`${type} is not a valid type`);
  return new Test(` IS ${type.toUpperCase()}`);
}

/** The step of a {@link path} to every element of an array. */
export const each = Symbol("each");

/** A field path from members with any names, positions in arrays, and {@link each}. */
export function path(member: string, ...steps: (string | number | typeof each)[]): DottedPath {
  // A path cannot hold the control characters that JSON leaves as they are.
  const escaped = (control: string) => `\\u00${control.charCodeAt(0).toString(16)}`;
  const texts = [member, ...steps].map((step) => {
    if (typeof step === "string") return `[${JSON.stringify(step).replace(/\p{Cc}/gu, escaped)}]`;
    if (step === each) return "[]";
    if (Number.isSafeInteger(step) && step >= 0) return `[${step}]`;
    throw invalid(`${step} is not a valid position`);
  });
  return `.${texts.join("")}`;
}

function plainEntries(value: unknown, what: string): [string, unknown][] {
  // A Map or a promise has no entries, and would otherwise match every document.
  if (kindOf(value) === "Object") return Object.entries(value as object);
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

/** The text of a condition that is always sent, even if it is always true. */
export function conditionText(filter: unknown): string {
  return terms(filter).join(" AND ") || "id NOT IN ()";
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
  return new Condition([filters.length ? `(${filters.map(conditionText).join(" OR ")})` : "id IN ()"]);
}

export function not<T = AnyDocument>(filter: Filter<NoInfer<T>>): Condition<T> {
  return new Condition([`NOT (${conditionText(filter)})`]);
}

/**
 * Every word of `text` occurs in one of up to four fields, and the last may be a prefix. No character is special, so
 * `text` may come straight from a search box. Without any word, it matches nothing.
 */
export function matches<T = AnyDocument>(fields: Fields<NoInfer<T>>, text: string): Condition<T> {
  // Half a character, as a length limit can leave of an emoji, is no word, and a router could not read it.
  const whole = typeof text === "string" ? text.replace(/\p{Surrogate}/gu, " ") : text;
  return new Condition([`WORDS${list(fields)} MATCH ${literal(checkText(whole, "search"))}`]);
}

export function orderText(order: unknown): string | undefined {
  if (order === undefined) return undefined;
  const fields = plainEntries(order, "orderBy").map(([field, direction]) => {
    if (direction !== "asc" && direction !== "desc") throw invalid('orderBy takes "asc" or "desc"');
    return `${field === "MATCH" ? field : JSON.stringify(field)} ${direction}`;
  });
  return fields.join(", ") || undefined;
}
