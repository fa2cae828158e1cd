/** The collections and indexes of Better Auth's models. */

import type { BetterAuthDBSchema } from "better-auth/db";
import { sleep, type Call } from "../../call.js";
import { BoroughError, isBoroughError } from "../../error.js";
import { path } from "../../filter.js";
import { send } from "../../transport.js";
import { checkCollection, itemsOf } from "../../wire.js";

/** Holds the counters of serial ids. No model's collection has two dashes in a row. */
export const OWN_COLLECTION = "borough--own";
/** Starts the names of the indexes that a migration creates and deletes. */
const OWN_INDEX = "auth-";
const POLL_MS = 50;
/** A build notices repairs only after a while, so it fails once it has listed the same documents for this long. */
const BLOCKED_MS = 5000;

export interface Index {
  fields: { field: string; type: string }[];
  unique: boolean;
}

/** Collection names have no capitals, and models such as `twoFactor` do. */
export function collectionOf(prefix: string, model: string): string {
  return checkCollection(prefix + model.replace(/(?<=[a-z\d])[A-Z]/g, "-$&").toLowerCase());
}

/** The path of a member with any name. */
export function member(name: string): string {
  return /^\w+$/.test(name) ? name : path(name);
}

/** `serial` says that ids are numbers. JSON values and arrays get no index. */
export function indexesOf({ fields, indexes = [] }: BetterAuthDBSchema[string], serial: boolean): Index[] {
  const types: Record<string, string> = { string: "string", number: "number", boolean: "boolean", date: "timestamp" };
  function column(name: string) {
    const { fieldName = name, type = "string", references } = fields[name] ?? {};
    const isId = name === "id" || references?.field === "id";
    const kind = isId ? (serial ? "number" : "string") : Array.isArray(type) ? "string" : type;
    return { field: member(fieldName), type: types[kind] ?? "" };
  }
  const single = Object.entries(fields).filter(([, field]) => field.unique || field.index || field.references);
  return [...single.map(([name, { unique }]) => ({ fields: [name], unique })), ...indexes]
    .map((index) => ({ fields: index.fields.map(column), unique: index.unique ?? false }))
    .filter((index) => index.fields.every(({ type }) => type));
}

/** A definition cannot change, so its hash is part of the name. */
async function nameOf(index: Index): Promise<string> {
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(JSON.stringify(index)));
  const fields = index.fields.map(({ field }) => field.replace(/\W/g, "")).join("-");
  return `${OWN_INDEX}${fields.slice(0, 48)}-${new DataView(digest).getUint32(0).toString(16)}`;
}

/** The documents that block a build, or "". The API has only a sentence for them, in which these words never change. */
async function blockersOf(call: Call, operation: string): Promise<string> {
  const decode = (reply: { body: unknown }) => (reply.body as { waits?: string }).waits ?? "";
  const waits = await send(call, { method: "GET", path: `/admin/v1/operations/${operation}`, decode });
  return /\d+ documents? needs? repair/.test(waits) ? waits : "";
}

/** Creates the collection if it is missing, makes these its own indexes, and waits until they are ready. */
export async function ensure(call: Call, collection: string, indexes: Index[]): Promise<void> {
  const request = (method: string, suffix: string, body?: object, headers?: Record<string, string>) =>
    send(call, {
      method,
      path: `/admin/v1/collections/${collection}${suffix}`,
      headers,
      body: body && JSON.stringify(body),
      decode: (reply) => reply.body,
    });
  const unless = (code: string) => (error: unknown) => {
    if (!isBoroughError(error, code)) throw error;
  };
  const list = async () => itemsOf<Index & { name: string; state: string; operation: string }>(await request("GET", "/indexes"));
  await request("PUT", "", {}, { "if-none-match": "*" }).catch(unless("precondition-failed"));

  const wanted = new Map(await Promise.all(indexes.map(async (index) => [await nameOf(index), index] as const)));
  const present = await list();
  const stale = present.filter(({ name }) => name.startsWith(OWN_INDEX) && !wanted.has(name));
  const remove = ({ name }: { name: string }) => request("DELETE", `/indexes/${name}`).catch(unless("not-found"));
  // An old index may guard unique values until its successor is ready, unless it holds a field to its old type.
  const columns = indexes.flatMap(({ fields }) => fields);
  const blocks = (old: Index) => old.fields.some((a) => columns.some((b) => a.field === b.field && a.type !== b.type));
  for (const index of stale.filter(blocks)) await remove(index);
  for (const [name, index] of wanted) {
    if (!present.some((other) => other.name === name)) await request("PUT", `/indexes/${name}`, index);
  }
  let blocked = { waits: "", since: 0 };
  for (let building; (building = (await list()).find(({ name, state }) => wanted.has(name) && state !== "ready")); ) {
    const waits = await blockersOf(call, building.operation);
    if (waits !== blocked.waits) blocked = { waits, since: performance.now() };
    if (waits && performance.now() - blocked.since > BLOCKED_MS) {
      const message = `the index ${building.name} of ${collection} does not hold: ${waits}`;
      throw new BoroughError("conflict", `${call.operation}: ${message}`, { index: building.name });
    }
    if (call.leftMs < 10 * POLL_MS) {
      const message = `the index ${building.name} of ${collection} is still building; see \`borough cluster status\``;
      throw new BoroughError("timeout", `${call.operation}: ${message}`, { index: building.name });
    }
    await sleep(POLL_MS, call.signal);
  }
  for (const index of stale.filter((old) => !blocks(old))) await remove(index);
}
