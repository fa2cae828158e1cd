/** Reads and writes Better Auth's rows, at once or in a transaction. The cluster does all filtering and sorting. */

import type { Borough } from "../../client.js";
import type { Collection } from "../../collection.js";
import { BoroughError, invalid, isBoroughError } from "../../error.js";
import type { Filter } from "../../filter.js";
import type { Op, OpOptions } from "../../op.js";
import type { QueryOptions } from "../../query.js";
import type { Changes, Data, Doc } from "../../types.js";
import { copyOf } from "../../values.js";
import { member } from "./schema.js";
import { among, type Selection } from "./where.js";

/** So many values of 1 KiB fit into a filter, and so many conditional writes of 1 MiB into a request. */
const CHUNK = 40;

export type Table = Collection<Data>;
export type Page = Pick<QueryOptions<Data, readonly string[]>, "orderBy" | "skip" | "limit" | "fields">;

export interface Edit {
  set?: Data;
  add?: Record<string, number>;
}

export function chunks<T>(all: T[]): T[][] {
  return Array.from({ length: Math.ceil(all.length / CHUNK) }, (_, n) => all.slice(n * CHUNK, (n + 1) * CHUNK));
}

function toChanges({ set = {}, add = {} }: Edit): Changes<Data> {
  const paths = <V>(entries: [string, V][]) => Object.fromEntries(entries.map(([name, value]) => [member(name), value]));
  const given = Object.entries(set).filter(([, value]) => value !== undefined);
  return { set: paths(given), add: paths(Object.entries(add).filter(([name]) => !(name in set))) };
}

/**
 * An index that the schema promises may not serve the filter, or not exist yet. Better Auth's schema vouches for the fields,
 * also for those that no row has yet, so the query is not strict.
 */
async function orScan<R>({ where, scan }: Selection, read: (options: { where: Filter<Data>; scan: boolean; strict: false }) => Promise<R>) {
  try {
    return await read({ where, scan, strict: false });
  } catch (error) {
    if (scan || !isBoroughError(error, "no-index", "index-building") || error.outcome !== "not-applied") throw error;
    return read({ where, scan: true, strict: false });
  }
}

export function stored(table: Table, selection: Selection, page: Page): Promise<Doc<Data>[]> {
  return orScan(selection, (options) => table.query({ ...options, ...page }).toArray());
}

/** Each call takes effect at once. Where an `edit` is `null`, it deletes. */
export class Rows {
  constructor(protected readonly client: Borough) {}

  async create(table: Table, row: Data): Promise<void> {
    await table.put(String(row.id), row, { ifAbsent: true, return: false });
  }

  async find(table: Table, selection: Selection, page: Page): Promise<Data[]> {
    return (await stored(table, selection, page)).map(({ data }) => data);
  }

  async count(table: Table, selection: Selection): Promise<number> {
    const [all] = await orScan(selection, (options) => table.aggregate({ ...options, select: { n: { count: true } } }));
    return all?.values.n ?? 0;
  }

  /** Returns the changed or deleted row. Of several racing calls, only those whose filter still holds get it. */
  async changeOne(table: Table, selection: Selection, edit: Edit | null): Promise<Data | null> {
    const guard = { if: selection.where, return: true } as const;
    for (let tried: Doc<Data> | undefined; ; ) {
      const [found] = await stored(table, selection, { limit: 1, fields: [] });
      if (!found) return null;
      // A query ignores case where an index does, and `if` does not.
      const options = tried?.id === found.id && tried.etag === found.etag ? ({ ifMatch: found.etag, return: true } as const) : guard;
      try {
        const op = edit ? table.op.update(found.id, toChanges(edit), options) : table.op.delete(found.id, options);
        return (await this.client.transact([op]))[0]?.data ?? null;
      } catch (error) {
        if (!isBoroughError(error, "precondition-failed")) throw error;
        tried = found;
      }
    }
  }

  async changeMany(table: Table, selection: Selection, edit: Edit | null): Promise<number> {
    return orScan(selection, ({ where, ...options }) =>
      edit ? table.updateMany(where, toChanges(edit), options) : table.deleteMany(where, options),
    );
  }
}

/** A row as a transaction sees it. */
export interface Version {
  id: string;
  /** That of the stored row, if there is one. */
  etag?: string;
  /** `null` once it is deleted. */
  data: Data | null;
  /** The fields that differ from the stored row, unless the whole row is new. */
  set?: Data;
}

/** The write of a row, unless it was created and deleted again. By default it fails if somebody else has changed the row. */
export function toOps({ op }: Table, { id, etag, data, set }: Version, guard?: OpOptions<Data>): Op[] {
  guard ??= etag === undefined ? { ifAbsent: true } : { ifMatch: etag };
  if (data) return [set ? op.update(id, toChanges({ set }), guard) : op.put(id, data, guard)];
  return etag === undefined ? [] : [op.delete(id, guard)];
}

/** Writes wait for the commit, and reads see them. */
export abstract class PendingRows extends Rows {
  readonly #tables = new Map<string, Map<string, Version>>();
  readonly #scratch: Table;

  constructor(client: Borough, scratch: Table) {
    super(client);
    this.#scratch = scratch;
  }

  override async create(table: Table, row: Data): Promise<void> {
    const [id, written] = [String(row.id), this.written(table)];
    if (written.get(id)?.data) throw new BoroughError("already-exists", `${table.name}/${id} already exists`);
    written.set(id, { id, etag: written.get(id)?.etag, data: copyOf(row) });
  }

  override async find(table: Table, selection: Selection, page: Page): Promise<Data[]> {
    return (await this.versions(table, selection, page)).map(({ data }) => ({ ...copyOf(data) }));
  }

  override async count(table: Table, selection: Selection): Promise<number> {
    let count = (await this.#own(table, selection)).length + (await super.count(table, selection));
    for (const ids of chunks(this.#replaced(table))) count -= await super.count(table, among(selection, ids));
    return count;
  }

  abstract override changeOne(table: Table, selection: Selection, edit: Edit | null): Promise<Data | null>;

  abstract override changeMany(table: Table, selection: Selection, edit: Edit | null): Promise<number>;

  protected writes(): [Table, Version][] {
    return [...this.#tables].flatMap(([name, written]) => {
      const table = this.client.collection(name);
      return Array.from(written.values(), (row): [Table, Version] => [table, row]);
    });
  }

  protected written({ name }: Table): Map<string, Version> {
    const written = this.#tables.get(name) ?? new Map<string, Version>();
    this.#tables.set(name, written);
    return written;
  }

  /** Returns the changed or deleted row. */
  protected change(table: Table, row: Version, edit: Edit | null): Data {
    const sums = Object.entries(edit?.add ?? {}).map(([name, n]): [string, number] => [name, Number(row.data?.[name] ?? 0) + n]);
    const set = { ...Object.fromEntries(sums), ...copyOf(edit?.set) };
    const data = { ...row.data, ...set };
    this.written(table).set(row.id, { ...row, data: edit && data, set: row.set && { ...row.set, ...set } });
    return data;
  }

  /** The ids of the stored rows that the transaction has changed or deleted. */
  #replaced(table: Table): string[] {
    return [...this.written(table).values()].filter(({ etag }) => etag !== undefined).map(({ id }) => id);
  }

  /** The transaction's own rows that match. The cluster tests each in a transaction whose last operation always fails. */
  async #own(table: Table, { where, ids }: Selection): Promise<Version[]> {
    const { op } = this.#scratch;
    const matches: Version[] = [];
    for (const row of [...this.written(table).values()]) {
      const { id, data } = row;
      if (!data || ids?.includes(id) === false) continue;
      await this.client.transact([op.put(id, data), op.check(id, { if: where }), op.check(id, { ifAbsent: true })]).catch((error: unknown) => {
        if (!isBoroughError(error, "precondition-failed")) throw error;
        if (error.field !== "if") matches.push(row);
      });
    }
    return matches;
  }

  protected async versions(table: Table, selection: Selection, page: Page): Promise<Version[]> {
    const own = await this.#own(table, selection);
    const replaced = new Set(this.#replaced(table));
    const { skip = 0, limit = Infinity } = page;
    const isExact = own.length + replaced.size === 0;
    const wide = isExact ? page : { ...page, skip: 0, limit: page.limit && skip + limit + replaced.size };
    const others = (await stored(table, selection, wide)).filter(({ id }) => !replaced.has(id));
    const rows = [...others.map(({ id, etag, data }) => ({ id, etag, data, set: {} })), ...own];
    if (page.orderBy && own.length > 0 && rows.length > 1) {
      throw invalid(`a transaction cannot sort rows of ${table.name} that it has created or updated`);
    }
    return isExact ? rows : rows.slice(skip, skip + limit);
  }
}
