/** The calls on one id of a sorted collection. */

import type { AggregateOptions, Group, GroupBy, Select } from "./aggregate.js";
import type { Collection, CountOptions, GetOptions, ModifyOptions, Size } from "./collection.js";
import { invalid } from "./error.js";
import type { AnyReferences, Expand, Expanded } from "./expand.js";
import type { Filter } from "./filter.js";
import type { ManyOptions } from "./many.js";
import type { Cursor, ListOptions, QueryOptions } from "./query.js";
import type { Changes, DeleteAllOptions, Deletion, Doc, Fields, Item, KeyedOptions, Patch } from "./types.js";
import type { Projected, ReadOptions, Ttl, WithDocument, WithoutDocument, WriteOptions, Written } from "./types.js";
import { segment } from "./wire.js";

type Within<Options> = Omit<Options, "partition">;

/** The items of one id, such as a tenant's. Each method is the collection's, with a sort key in place of a key. */
export class Partition<T, R = AnyReferences> {
  readonly id: string;
  readonly #collection: Collection<T, R>;

  /** @internal */
  constructor(collection: Collection<T, R>, id: string) {
    // It refuses what is no id.
    segment(id);
    this.id = id;
    this.#collection = collection;
  }

  get<const X extends Expand<R> | undefined>(
    sort: string,
    options: ReadOptions & { expand: X },
  ): Promise<(Doc<T> & Expanded<R, X>) | null>;
  get(sort: string, options?: GetOptions): Promise<(Doc<T> & { refresh?: true }) | null>;
  get(sort: string, options?: GetOptions): Promise<unknown> {
    return this.#collection.get([this.id, sort], options);
  }

  put(sort: string, document: T, options: WriteOptions & WithoutDocument): Promise<Written>;
  put(sort: string, document: T, options?: WriteOptions & WithDocument): Promise<Written & Doc<T>>;
  put(sort: string, document: T, options?: WriteOptions): Promise<Written> {
    return this.#collection.put([this.id, sort], document, options);
  }

  patch(sort: string, patch: Patch<T>, options: WriteOptions & WithoutDocument): Promise<Written>;
  patch(sort: string, patch: Patch<T>, options?: WriteOptions & WithDocument): Promise<Written & Doc<T>>;
  patch(sort: string, patch: Patch<T>, options?: WriteOptions): Promise<Written> {
    return this.#collection.patch([this.id, sort], patch, options);
  }

  update(sort: string, changes: Changes<T>, options: WriteOptions & WithoutDocument): Promise<Written>;
  update(sort: string, changes: Changes<T>, options?: WriteOptions & WithDocument): Promise<Written & Doc<T>>;
  update(sort: string, change: (current: T) => T | Promise<T>, options?: ModifyOptions<T>): Promise<Written & Doc<T>>;
  update(sort: string, change: unknown, options?: WriteOptions): Promise<Written & Doc<T>> {
    return this.#collection.update([this.id, sort], change as Changes<T>, options);
  }

  delete(sort: string, options?: KeyedOptions & { ifMatch?: string }): Promise<boolean> {
    return this.#collection.delete([this.id, sort], options);
  }

  deleteInSteps(sort: string, options?: KeyedOptions & { ifMatch?: string }): Promise<Deletion> {
    return this.#collection.deleteInSteps([this.id, sort], options);
  }

  async deleteAll(options?: DeleteAllOptions): Promise<number> {
    const { partition, ...rest } = this.#within(options);
    return this.#collection.deleteAll(partition, rest);
  }

  async updateMany(where: Filter<T>, changes: Omit<Changes<T>, "orCreate">, options?: Within<ManyOptions> & Ttl): Promise<number> {
    return this.#collection.updateMany(where, changes, this.#within(options));
  }

  async deleteMany(where: Filter<T>, options?: Within<ManyOptions>): Promise<number> {
    return this.#collection.deleteMany(where, this.#within(options));
  }

  list(options?: Within<ListOptions>): Cursor<Item<T>> {
    return this.#collection.list(this.#within(options));
  }

  query<const F extends Fields<T> | undefined = undefined, const X extends Expand<R> | undefined = undefined>(
    options?: Within<QueryOptions<T, F, X>>,
  ): Cursor<Doc<Projected<T, F>> & Expanded<R, X>> {
    return this.#collection.query<F, X>(this.#within(options));
  }

  async aggregate<const S extends Select<T> = Record<never, never>, const G extends GroupBy<T> = []>(
    options: Within<AggregateOptions<T, S, G>>,
  ): Promise<Group<T, S, G>[]> {
    return this.#collection.aggregate<S, G>(this.#within(options));
  }

  async count(where?: Filter<T>, options?: Within<CountOptions>): Promise<number> {
    return this.#collection.count(where, this.#within(options));
  }

  async size(options?: ReadOptions): Promise<Size> {
    return this.#collection.size(this.#within(options));
  }

  #within<Options extends object>(options: Options | undefined): Options & { partition: string } {
    // Whoever passes a string to `deleteAll`, or names another id, does not mean all items of this one.
    if (typeof options === "string") throw invalid("a partition's options must be an object");
    if (options && "partition" in options) throw invalid("a partition's methods take no option `partition`", "partition");
    return { ...(options as Options), partition: this.id };
  }
}
