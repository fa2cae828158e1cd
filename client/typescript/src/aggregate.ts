/** Counts, sums and extremes of the documents that match, by group. */

import type { Core } from "./call.js";
import { filterText, orderText, type Filter, type Scalar } from "./filter.js";
import { isObject, stringifyJson } from "./json.js";
import { checkOptions, RANGE, READ } from "./options.js";
import { scope, type SortRange } from "./query.js";
import { readCall, readHeaders, send } from "./transport.js";
import type { At, Data, Fields, ReadOptions, Stored } from "./types.js";
import { expect, itemsOf, warn } from "./wire.js";

type Field<T> = Fields<T>[number];
export type GroupBy<T> = Fields<T>;
export type Aggregation<T> = { count: true } | { sum: Field<T> } | { avg: Field<T> } | { min: Field<T> } | { max: Field<T> };
export type Select<T> = Record<string, Aggregation<T>>;

export interface AggregateOptions<T, S = Select<T>, G = GroupBy<T>> extends ReadOptions, SortRange {
  where?: Filter<T>;
  /**
   * Alone, it gives the distinct values. Without it, there is one group. With one path such as `.tags[]`, a document
   * counts once for each distinct element, or for `null` if it has none.
   */
  groupBy?: G;
  /**
   * What to compute for each group, under names of your choice. A path such as `.lines[].qty` stands for all elements.
   * With the groups `.lines[].sku`, each belongs to the group of its own line.
   */
  select?: S;
  /** Names of `select` and fields of `groupBy`. Without it, and where they tie, the groups ascend. */
  orderBy?: NoInfer<Partial<Record<(keyof S & string) | (ElementOf<G> & string), "asc" | "desc">>>;
  /** Returns only the first groups, at most 10,000. There may then be far more groups. */
  limit?: number;
  /** Reads the whole collection instead of an index. */
  scan?: boolean;
  /** Only the items of this id, in a sorted collection. */
  partition?: string;
  /** `true` fails for every likely mistake, and `false` only warns on the console. By default, a clear mistake fails. */
  strict?: boolean;
}

type ValueAt<T, P> = [At<T, P>] extends [never] ? Scalar : Exclude<Stored<At<T, P>>, undefined> | null;
type ElementOf<V> = V extends readonly (infer Element)[] ? Element : never;
type GroupValue<T, P> = P extends `.${infer Field}[]`
  ? [ElementOf<At<T, Field>>] extends [never]
    ? Scalar
    : Stored<ElementOf<At<T, Field>>> | null
  : ValueAt<T, P>;
type Result<T, A> = A extends { count: true }
  ? number
  : A extends { min: infer P } | { max: infer P }
    ? ValueAt<T, P>
    : number | bigint | null;

/** Values are in their stored form. A missing field is `null`, and so is a sum or average of no numbers. */
export interface Group<T, S, G extends readonly string[]> {
  group: { [P in G[number]]: GroupValue<T, P> };
  values: { -readonly [Name in keyof S]: Result<T, S[Name]> };
  /** For each sum or average that left out values other than numbers and null: how many. */
  skipped?: { -readonly [Name in keyof S]?: number };
}

export function aggregate<T, R>(core: Core, collection: string, options: AggregateOptions<T, unknown, unknown>): Promise<R[]> {
  checkOptions("aggregate", options, [...READ, ...RANGE, "where", "groupBy", "select", "orderBy", "limit", "scan", "partition", "strict"]);
  const { where, start, end, groupBy, select, orderBy, limit, scan, strict } = options;
  return send(readCall(core, `aggregate ${collection}`, options), {
    path: `${scope(collection, options)}:aggregate`,
    headers: readHeaders(options),
    body: stringifyJson({ filter: filterText(where), start, end, groupBy, select, orderBy: orderText(orderBy), limit, scan, strict }),
    decode({ body }) {
      const items = itemsOf<Data>(body);
      expect(items.every(({ group, values }) => isObject(group) && isObject(values)));
      warn(body);
      return items as R[];
    },
  });
}
