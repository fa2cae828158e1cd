/** The types of `expand`, which loads the targets of a document's references. */

import type { Data, Fields, Projected, Stored } from "./types.js";

/** The references of a collection that gives no types for them. No narrower type lets it stand for every collection. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
export type AnyReferences = any;

type Targets<R> = unknown extends R ? Record<string, Data> : R;
type Target<V> = V extends readonly (infer Element)[] ? Element : V;

/** For each reference's name, `true` or the fields to return of its targets. */
export type Expand<R = AnyReferences> = {
  readonly [Name in keyof Targets<R>]?: true | Fields<Target<Targets<R>[Name]>> | undefined;
};

/** `revive` belongs to the referring collection, so targets are in their stored form. */
type Loaded<V, F> = V extends readonly (infer Element)[] ? (Stored<Projected<Element, F>> | null)[] : Stored<Projected<V, F>>;

type Members<R, X> = {
  -readonly [Name in keyof X]: X[Name] extends infer F
    ? F extends undefined
      ? undefined
      : Loaded<NonNullable<R[Name & keyof R]>, F> | null
    : never;
};

/** What `expand: X` adds to a result. A missing target is `null`, and so is a field that is missing or `null`. */
export type Expanded<R, X> = [X] extends [undefined]
  ? unknown
  : undefined extends X
    ? { expanded?: Members<Targets<R>, NonNullable<X>> }
    : { expanded: Members<Targets<R>, X> };
