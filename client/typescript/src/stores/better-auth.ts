/** `borough-client/better-auth`: a database adapter for Better Auth. Only this file loads that library, which is ESM only. */

import { createAdapterFactory, type CleanedWhere, type CustomAdapter, type DBAdapter } from "better-auth/adapters";
import { getAuthTables } from "better-auth/db";
import type { BetterAuthOptions } from "better-auth/types";
import type { Borough, CallOptions, Data } from "../index.js";
import { CALL, checkOptions } from "../options.js";
import { readCall } from "../transport.js";
import { ifMissing, orphansAmong, referencesOf } from "./better-auth/references.js";
import { PendingRows, type Rows } from "./better-auth/rows.js";
import { collectionOf, ensure, indexesOf, member, OWN_COLLECTION } from "./better-auth/schema.js";
import { CheckedRows, transaction, type Database } from "./better-auth/transaction.js";
import { select } from "./better-auth/where.js";

const MIGRATION_MS = 120_000;
const PAGE_SIZE = 1000;

export interface AdapterOptions {
  client: Borough;
  /** Starts the name of each collection. Default: `auth-`. */
  prefix?: string;
}

const isSerial = (auth: BetterAuthOptions) => auth.advanced?.database?.generateId === "serial";

function databaseOf(auth: BetterAuthOptions, { client, prefix = "auth-" }: AdapterOptions): Database {
  const tableOf = (model: string) => client.collection(collectionOf(prefix, model));
  return { client, own: tableOf(OWN_COLLECTION), references: referencesOf(getAuthTables(auth), tableOf), serial: isSerial(auth) };
}

/**
 * Creates the collections and indexes that `auth` needs, and deletes the indexes that earlier migrations created and it
 * does not need. It takes the `admin` right. The default deadline is two minutes.
 */
export async function migrate(auth: BetterAuthOptions, options: AdapterOptions & CallOptions): Promise<void> {
  checkOptions("migrate", options, ["client", "prefix", ...CALL]);
  const { client, prefix = "auth-", timeoutMs = MIGRATION_MS, signal } = options;
  const call = readCall(client.core, "migrate", { timeoutMs, signal });
  const tables = Object.values(getAuthTables(auth)).filter((table) => !table.disableMigrations);
  await Promise.all([
    ensure(call, collectionOf(prefix, OWN_COLLECTION), []),
    ...tables.map((table) => ensure(call, collectionOf(prefix, table.modelName), indexesOf(table, isSerial(auth)))),
  ]);
}

/**
 * Finds the rows that refer to a missing row, and does to them what its delete would have done. Rows whose reference
 * restricts deletes stay. It reads every row that has a reference, and returns how many it found and changed.
 */
export async function removeOrphans(auth: BetterAuthOptions, options: AdapterOptions): Promise<number> {
  checkOptions("removeOrphans", options, ["client", "prefix"]);
  const database = databaseOf(auth, options);
  let count = 0;
  for (const reference of database.references.filter(({ onDelete }) => onDelete !== "restrict")) {
    const { child, field } = reference;
    if (!(await child.count().catch(ifMissing(0)))) continue;
    const rows = child.query({ scan: true, fields: [member(field)], pageSize: PAGE_SIZE });
    for await (const { items } of rows.pages()) {
      const keys = (await orphansAmong(reference, items)).map(({ data }) => data[field]);
      count += await transaction(database, (pending) => pending.release([reference, keys]));
    }
  }
  return count;
}

/** The `database` of Better Auth's options. */
export function boroughAdapter(options: AdapterOptions): (auth: BetterAuthOptions) => DBAdapter {
  checkOptions("boroughAdapter", options, ["client", "prefix"]);
  const { client, prefix = "auth-" } = options;
  const tableOf = (model: string) => client.collection(collectionOf(prefix, model));

  function build(auth: BetterAuthOptions, database: Database, rows: Rows): DBAdapter {
    const adapter: DBAdapter = createAdapterFactory({
      config: {
        adapterId: "borough",
        adapterName: "Borough",
        supportsJSON: true,
        supportsArrays: true,
        customTransformOutput: ({ data, fieldAttributes }): unknown =>
          fieldAttributes.type === "date" && typeof data === "string" ? new Date(data) : data,
        transaction: (work) =>
          rows instanceof PendingRows ? work(adapter) : transaction(database, (pending) => work(build(auth, database, pending))),
      },
      adapter({ schema, getFieldName }): CustomAdapter {
        function target({ model, where = [] }: { model: string; where?: CleanedWhere[] | undefined }) {
          const table = Object.values(schema).find(({ modelName }) => modelName === model);
          return [tableOf(model), select(where, table ? indexesOf(table, isSerial(auth)) : [])] as const;
        }
        async function newId(model: string): Promise<unknown> {
          if (!isSerial(auth)) return crypto.randomUUID();
          return (await database.own.update(`serial-${model}`, { add: { last: 1 }, orCreate: {} })).data.last;
        }
        return {
          async create({ model, data }) {
            const row = { ...data, id: (data as Data).id ?? (await newId(model)) };
            await rows.create(tableOf(model), row);
            return row;
          },
          findOne: async (query) => ((await rows.find(...target(query), { limit: 1 }))[0] ?? null) as never,
          async findMany(query) {
            const { model, modelKey = model, sortBy, offset: skip, limit, select: names } = query;
            const pathOf = (field: string) => member(getFieldName({ model: modelKey, field }));
            const orderBy = sortBy && { [pathOf(sortBy.field)]: sortBy.direction };
            const fields = names?.length ? names.map(pathOf) : undefined;
            const page = { orderBy, skip, limit: limit === Infinity ? undefined : limit, fields };
            return (await rows.find(...target(query), page)) as never;
          },
          count: (query) => (query.where?.length || rows instanceof PendingRows ? rows.count(...target(query)) : tableOf(query.model).count()),
          update: async (query) => (await rows.changeOne(...target(query), { set: query.update as Data })) as never,
          updateMany: (query) => rows.changeMany(...target(query), { set: query.update }),
          async delete(query) {
            if (query.where.length > 0) await rows.changeOne(...target(query), null);
          },
          deleteMany: (query) => rows.changeMany(...target(query), null),
          consumeOne: async (query) => (await rows.changeOne(...target(query), null)) as never,
          incrementOne: async (query) =>
            (await rows.changeOne(...target(query), { add: query.increment, set: query.set })) as never,
        };
      },
    })(auth);
    return adapter;
  }

  return (auth) => {
    const database = databaseOf(auth, options);
    return build(auth, database, new CheckedRows(database));
  };
}
