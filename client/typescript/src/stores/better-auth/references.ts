/** The references that Better Auth's models declare, read as its migrations for SQL read them. */

import type { BetterAuthDBSchema } from "better-auth/db";
import { isBoroughError } from "../../error.js";
import { oneOf, type Scalar } from "../../filter.js";
import type { Data, Doc } from "../../types.js";
import { chunks, stored, type Page, type Table } from "./rows.js";
import { member } from "./schema.js";
import { idForms } from "./where.js";

/** The `field` of a row of `child` holds the `key` of a row of `parent`, or null. */
export interface Reference {
  child: Table;
  field: string;
  parent: Table;
  key: string;
  /** A function gives the new value of the field. */
  onDelete: "cascade" | "restrict" | (() => unknown);
}

type Field = BetterAuthDBSchema[string]["fields"][string];

function actionOf({ references, required, defaultValue }: Field): Reference["onDelete"] {
  const action = references?.onDelete ?? "cascade";
  if (action === "cascade") return action;
  if (action === "set default" && defaultValue != null) {
    return () => (typeof defaultValue === "function" ? defaultValue() : defaultValue);
  }
  // A required field cannot become null.
  return (action === "set null" || action === "set default") && required === false ? () => null : "restrict";
}

export function referencesOf(schema: BetterAuthDBSchema, tableOf: (model: string) => Table): Reference[] {
  const tables = Object.values(schema);
  return tables.flatMap(({ modelName, fields }) =>
    Object.entries(fields).flatMap(([name, field]): Reference[] => {
      const { fieldName = name, references, type } = field;
      if (!references || type === "json" || type === "string[]" || type === "number[]") return [];
      // Sessions, for example, have no model if they are in secondary storage.
      const parent = schema[references.model] ?? tables.find((table) => table.modelName === references.model);
      if (!parent) return [];
      const key = parent.fields[references.field]?.fieldName ?? references.field;
      return [{ child: tableOf(modelName), field: fieldName, parent: tableOf(parent.modelName), key, onDelete: actionOf(field) }];
    }),
  );
}

/** A field of a row as text, so that a serial id equals the key of its document. It is `undefined` for null. */
export function textOf({ id, data }: { id: string; data: Data | null }, field: string): string | undefined {
  const value = data && (field === "id" ? id : (data[field] as Scalar | Date | undefined));
  return value instanceof Date ? value.toISOString() : value?.toString();
}

/** The stored rows whose `field` has one of the values. */
export async function holding(table: Table, field: string, values: unknown[], page: Page): Promise<Doc<Data>[]> {
  const found: Doc<Data>[][] = [];
  for (const some of chunks([...new Set(values)] as Scalar[])) {
    const where = { [member(field)]: oneOf(field === "id" ? idForms(some.map(String)) : some) };
    found.push(await stored(table, { where, scan: false }, page));
  }
  return found.flat();
}

/** A model that has not been migrated has no rows. */
export function ifMissing<R>(empty: R): (error: unknown) => R {
  return (error) => {
    if (isBoroughError(error, "collection-not-found")) return empty;
    throw error;
  };
}

/** Those of the rows whose parent is not stored. */
export async function orphansAmong<R extends { id: string; data: Data | null }>(reference: Reference, rows: R[]): Promise<R[]> {
  const { field, parent, key } = reference;
  const children = rows.filter((row) => textOf(row, field) !== undefined);
  const parents = await holding(parent, key, children.map(({ data }) => data?.[field]), { fields: [member(key)] });
  const present = new Set(parents.map((row) => textOf(row, key)));
  return children.filter((row) => !present.has(textOf(row, field)));
}
