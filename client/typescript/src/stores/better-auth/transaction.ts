/**
 * Transactions that keep references valid, as foreign keys do.
 *
 * A write of a child commits only while its parent exists, and a delete of a parent commits together with what it does to
 * the children. A transaction locks no ranges, so the delete looks once more afterwards, for children that came in between.
 */

import type { Borough } from "../../client.js";
import { BoroughError, isBoroughError } from "../../error.js";
import type { Filter } from "../../filter.js";
import type { Op, OpOptions } from "../../op.js";
import { readCall } from "../../transport.js";
import type { Data } from "../../types.js";
import { holding, ifMissing, orphansAmong, textOf, type Reference } from "./references.js";
import { chunks, PendingRows, Rows, stored, toOps, type Edit, type Table, type Version } from "./rows.js";
import { member } from "./schema.js";
import { among, type Selection } from "./where.js";

const OPS_MAX = 1000;

/** The database of one Better Auth instance. */
export interface Database {
  client: Borough;
  /** The adapter's own collection. */
  own: Table;
  references: Reference[];
  /** Ids are numbers. */
  serial: boolean;
}

/** Keys that a reference's parents have lost. */
type Loss = [Reference, unknown[]];

function violation({ child, field, parent }: Reference, what: string): BoroughError {
  return new BoroughError("conflict", `the field ${field} of a row of ${child.name} ${what} ${parent.name}`, { field });
}

const noParent = (reference: Reference) => violation(reference, "refers to no row of");

class Transaction extends PendingRows {
  /** Whether a step of a large cascade has been applied. */
  hasProgressed = false;
  /** Whether the commit failed on the id of a new row. */
  foundIdTaken = false;
  /** What the children must no longer refer to after the commit. */
  readonly cascaded: Loss[] = [];
  /** The writes that follow from a parent's delete, children first. A guard replaces the row's ETag. */
  readonly #dependents = new Map<Version, OpOptions<Data> | undefined>();
  /** A change that fails halfway spoils the transaction, even if the caller catches the error. */
  #failure: { error: unknown } | undefined;

  constructor(readonly database: Database) {
    super(database.client, database.own);
  }

  override async changeOne(table: Table, selection: Selection, edit: Edit | null): Promise<Data | null> {
    const rows = await this.versions(table, selection, { limit: 1 });
    return (await this.#statement((restricted) => this.#change(table, rows, edit, restricted)))[0] ?? null;
  }

  override async changeMany(table: Table, selection: Selection, edit: Edit | null): Promise<number> {
    const rows = await this.versions(table, selection, { fields: edit ? undefined : this.#keys(table) });
    await this.#statement((restricted) => this.#change(table, rows, edit, restricted));
    return rows.length;
  }

  /** Treats the children of these keys as their parent's delete does, if there is no such parent. Returns their number. */
  async release([reference, keys]: Loss): Promise<number> {
    const orphans = await orphansAmong(reference, await this.#children(reference, keys));
    await this.#statement((restricted) => this.#follow(reference, orphans, restricted));
    return orphans.length;
  }

  /** A cascade that is too large for one request goes ahead in steps, each of which leaves every reference valid. */
  async commit(): Promise<void> {
    if (this.#failure) throw this.#failure.error;
    const checks = await this.#checks();
    const writes = new Map(this.writes().map(([table, row]) => [row, toOps(table, row, this.#dependents.get(row))]));
    const early = [...checks.keys(), ...[...this.#dependents.keys()].flatMap((row) => writes.get(row) ?? [])];
    const last = [...writes].flatMap(([row, ops]) => (this.#dependents.has(row) ? [] : ops));
    const send = (ops: Op[]) =>
      this.client.transact(ops).catch((error: unknown) => {
        if (!isBoroughError(error, "precondition-failed")) throw error;
        const op = ops[error.op ?? -1];
        const reference = op && checks.get(op);
        if (reference) throw noParent(reference);
        this.foundIdTaken = op?.options.ifAbsent === true;
        throw error;
      });
    try {
      // Last operations that are too many by themselves must be refused before any step.
      if (early.length + last.length <= OPS_MAX || last.length > OPS_MAX) return void (await send([...early, ...last]));
    } catch (error) {
      const deletesOnly = last.length <= OPS_MAX && last.every(({ action }) => action === "delete");
      if (!(isBoroughError(error, "too-large", "write-too-costly") && error.outcome === "not-applied" && deletesOnly)) throw error;
    }
    for (const step of chunks(early)) {
      await send(step);
      this.hasProgressed ||= step.some((op) => !checks.has(op));
    }
    await send(last);
  }

  #from(table: Table): Reference[] {
    return this.database.references.filter(({ child }) => child.name === table.name);
  }

  #to(table: Table): Reference[] {
    return this.database.references.filter(({ parent }) => parent.name === table.name);
  }

  /** The fields that a delete needs of a row. */
  #keys(table: Table): string[] {
    return [...new Set([...this.#from(table).map(({ field }) => field), ...this.#to(table).map(({ key }) => key)])].map(member);
  }

  /** Restrictions are tested at the end, because the same change may also delete the rows that restrict it. */
  async #statement<R>(change: (restricted: Loss[]) => Promise<R>): Promise<R> {
    const restricted: Loss[] = [];
    try {
      const result = await change(restricted);
      for (const [reference, keys] of restricted) {
        const children = await this.#children(reference, keys, this.written(reference.child).size + 1);
        if (children.length > 0) throw violation(reference, "still refers to this row of");
      }
      return result;
    } catch (error) {
      this.#failure ??= { error };
      throw error;
    }
  }

  async #change(table: Table, found: Version[], edit: Edit | null, restricted: Loss[]): Promise<Data[]> {
    const written = this.written(table);
    // A parallel call of the same transaction may have written a row since it was found.
    const rows = found.map((row) => written.get(row.id) ?? row).filter(({ data }) => data);
    const results = rows.map((row) => this.change(table, row, edit));
    const after = rows.map((row) => written.get(row.id) ?? row);
    for (const reference of this.#to(table)) {
      const { key, onDelete } = reference;
      const keys = rows
        .filter((row, n) => ![undefined, textOf(after[n] ?? row, key)].includes(textOf(row, key)))
        .map(({ id, data }) => (key !== "id" ? data?.[key] : this.database.serial && /^\d+$/.test(id) ? Number(id) : id));
      if (keys.length === 0) continue;
      if (edit || onDelete === "restrict") {
        restricted.push([reference, keys]);
      } else {
        this.cascaded.push([reference, keys]);
        await this.#follow(reference, await this.#children(reference, keys), restricted);
      }
    }
    return results;
  }

  async #follow({ child, field, onDelete }: Reference, rows: Version[], restricted: Loss[]): Promise<void> {
    const written = this.written(child);
    const edit = typeof onDelete === "function" ? { set: { [field]: onDelete() } } : null;
    const unwritten = new Set(rows.filter(({ id }) => !written.has(id)));
    await this.#change(child, rows, edit, restricted);
    for (const row of rows) {
      // An edit that carries the caller's own changes must wait for the last step.
      if (edit && !unwritten.has(row) && !this.#dependents.has(row)) continue;
      // A busy row, such as a key that counts its uses, must not keep its parent from being deleted.
      const isLoose = unwritten.has(row) && this.#to(child).length === 0;
      const guard = { if: { [member(field)]: row.data?.[field] } as Filter<Data>, ifExists: true };
      this.#dependents.set(written.get(row.id) ?? row, isLoose ? guard : undefined);
    }
  }

  /** The rows that refer to one of these keys, as the transaction sees them. */
  async #children({ child, field, onDelete }: Reference, keys: unknown[], limit?: number): Promise<Version[]> {
    const fields = typeof onDelete === "function" ? undefined : this.#keys(child);
    const found = await holding(child, field, keys, { fields, limit }).catch(ifMissing([]));
    const written = this.written(child);
    // Better Auth deletes some children itself, just before their parent.
    for (const row of found.map(({ id }) => written.get(id))) {
      if (row?.data === null && !this.#dependents.has(row)) this.#dependents.set(row, undefined);
    }
    const texts = new Set(keys.map((key) => textOf({ id: String(key), data: { [field]: key } }, field)));
    return [
      ...found.filter(({ id }) => !written.has(id)).map(({ id, etag, data }) => ({ id, etag, data, set: {} })),
      ...[...written.values()].filter((row) => texts.has(textOf(row, field))),
    ];
  }

  /** The operations that require the stored parents of the references that the transaction sets. */
  async #checks(): Promise<Map<Op, Reference>> {
    // A transaction takes one operation for each document.
    const needs = new Map<string, { reference: Reference; id: string; where: Data; restricts: boolean }>();
    for (const reference of this.database.references) {
      const { child, field, parent, key, onDelete } = reference;
      const parents = this.written(parent);
      const settled = new Set([undefined, ...Array.from(parents.values(), (row) => textOf(row, key))]);
      for (const row of this.written(child).values()) {
        const text = textOf(row, field);
        if (text === undefined || settled.has(text) || (row.set && !(field in row.set))) continue;
        settled.add(text);
        const value = row.data?.[field];
        const id = key === "id" ? text : (await holding(parent, key, [value], { fields: [], limit: 1 }))[0]?.id;
        if (id === undefined || parents.has(id)) throw noParent(reference);
        const need = needs.get(`${parent.name}/${id}`) ?? { reference, id, where: {}, restricts: false };
        if (key !== "id") need.where[member(key)] = value;
        need.restricts ||= onDelete === "restrict";
        needs.set(`${parent.name}/${id}`, need);
      }
    }
    const checks = new Map<Op, Reference>();
    for (const { reference, id, where, restricts } of needs.values()) {
      const [{ op }, guard] = [reference.parent, { if: where as Filter<Data> }];
      // After the delete it is too late to restrict it. A new ETag makes a delete that is under way start over.
      checks.set(restricts ? op.patch(id, {}, guard) : op.check(id, guard), reference);
    }
    return checks;
  }
}

/** Runs `work` until it commits without a conflict. */
export async function transaction<R>(database: Database, work: (rows: Transaction) => Promise<R>): Promise<R> {
  const start = () => readCall(database.client.core, "transaction");
  let [call, clashed, isPartial] = [start(), false, false];
  async function attempt(): Promise<[R, Loss[]]> {
    const rows = new Transaction(database);
    const result = await work(rows);
    try {
      await rows.commit();
      return [result, rows.cascaded];
    } catch (error) {
      if (rows.hasProgressed) [call, isPartial] = [start(), true];
      if (!isBoroughError(error, "precondition-failed", "unique-violation")) throw error;
      // One more run lets Better Auth find the row that took the value, and answer as it does for any duplicate.
      const clash = error.code === "unique-violation" || rows.foundIdTaken;
      if ((clash && clashed) || !(await call.pause())) throw error;
      clashed ||= clash;
      return attempt();
    }
  }
  const [result, cascaded] = await attempt().catch((error: unknown) => {
    if (isPartial && isBoroughError(error) && error.outcome === "not-applied") error.outcome = "partial";
    throw error;
  });
  try {
    for (const loss of cascaded) await transaction(database, (rows) => rows.release(loss));
  } catch (error) {
    if (isBoroughError(error)) error.outcome = "applied";
    throw error;
  }
  return result;
}

/** Each call takes effect at once: in a transaction of its own if it can affect a reference. */
export class CheckedRows extends Rows {
  constructor(private readonly database: Database) {
    super(database.client);
  }

  override create(table: Table, row: Data): Promise<void> {
    const isChild = this.database.references.some(({ child }) => child.name === table.name);
    return isChild ? transaction(this.database, (rows) => rows.create(table, row)) : super.create(table, row);
  }

  override changeOne(table: Table, selection: Selection, edit: Edit | null): Promise<Data | null> {
    if (!this.#affects(table, edit)) return super.changeOne(table, selection, edit);
    return transaction(this.database, (rows) => rows.changeOne(table, selection, edit));
  }

  override async changeMany(table: Table, selection: Selection, edit: Edit | null): Promise<number> {
    if (!this.#affects(table, edit)) return super.changeMany(table, selection, edit);
    const ids = (await stored(table, selection, { fields: [] })).map(({ id }) => id);
    let count = 0;
    try {
      for (const some of chunks(ids)) {
        count += await transaction(this.database, (rows) => rows.changeMany(table, among(selection, some), edit));
      }
    } catch (error) {
      if (isBoroughError(error)) Object.assign(error, { count }, count > 0 && { outcome: "unknown" });
      throw error;
    }
    return count;
  }

  #affects({ name }: Table, edit: Edit | null): boolean {
    const edited = { ...edit?.set, ...edit?.add };
    return this.database.references.some(
      ({ child, field, parent, key }) => (parent.name === name && (!edit || key in edited)) || (child.name === name && field in edited),
    );
  }
}
