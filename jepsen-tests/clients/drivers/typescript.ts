/** Makes the scenarios' calls with the TypeScript client. `README.md` in the folder above describes the protocol. */

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import * as borough from "../../../client/typescript/dist/index.js";
import type { Changes, Data, Filter, Op, Scalar } from "../../../client/typescript/dist/index.js";
import { nodeFetch } from "../../../client/typescript/dist/node.js";

interface Settings {
  routers: string[];
  deadline_ms: number;
  token?: string;
  session?: string;
  cache_bytes?: number;
  follow_leader?: boolean;
}

interface Call {
  op: string;
  collection?: string;
  id?: string;
  sort?: string;
  deadline_ms?: number;
  key?: string;
  if_match?: string;
  if_absent?: boolean;
  minimal?: boolean;
  ttl_ms?: number;
  max_stale_seconds?: number;
  document: Data;
  merge?: Data;
  field?: string;
  amount: number | bigint;
  at_least?: number;
  append?: Record<string, unknown[]>;
  or_create?: Data;
  ids: string[];
  writes: Call[];
  calls: Call[];
  abandoned?: Call[];
  reads?: Call[];
  where?: [field: string, operator: string, value: Scalar][];
  order_by?: string;
  descending?: boolean;
  page_size?: number;
  limit?: number;
  skip?: number;
  scan?: boolean;
  fields?: string[];
  expand?: Record<string, string[]>;
  group_by?: string[];
  select?: Record<string, borough.Aggregation<Data>>;
  from?: "oldest" | "documents";
  token?: string;
  count: number;
  subscription: string;
  lease_ms: number;
  pause_ms?: number;
  handle_ms?: number;
  failures?: number;
}

const clients = new Map<string, borough.Borough>();
/** By id: the calls that wait for `replay`, or the results that have replaced them. */
const held = new Map<string, unknown[]>();

function connect(settings: Settings): borough.Borough {
  const name = JSON.stringify(settings);
  let client = clients.get(name);
  if (!client) {
    const { routers: url, deadline_ms: timeoutMs, token, session } = settings;
    const { cache_bytes: cacheBytes, follow_leader: followLeader } = settings;
    const own = process.argv.includes("--own-fetch") ? globalThis.fetch : undefined;
    const fetch = process.argv.includes("--node-fetch") ? nodeFetch() : own;
    client = new borough.Borough({ url, timeoutMs, token, fetch, cacheBytes, followLeader });
    if (session !== undefined) client = client.session(session);
    clients.set(name, client);
  }
  return client;
}

function found(document: borough.Doc<Data> | null) {
  return document && { etag: document.etag, document: document.data, expires: document.expires ? Math.floor(+document.expires / 1000) : null };
}

function changes({ merge, field, amount, at_least, append, or_create }: Call): Changes<Data> {
  return {
    merge,
    append,
    add: field === undefined ? undefined : { [field]: amount },
    atLeast: field === undefined || at_least === undefined ? undefined : { [field]: at_least },
    orCreate: or_create && { document: or_create },
  };
}

function keyOf({ id = "", sort }: Call) {
  return sort === undefined ? id : ([id, sort] as const);
}

function guards({ if_match: ifMatch, if_absent: ifAbsent }: Call) {
  return ifMatch === undefined ? { ifAbsent } : { ifMatch, ifAbsent };
}

function operations(client: borough.Borough, call: Call): Op[] {
  return call.writes.map((write) => {
    const { op } = client.collection(write.collection ?? call.collection ?? "");
    const id = keyOf({ id: call.id, ...write });
    const options = guards(write);
    if (write.op === "put") return op.put(id, write.document, options);
    if (write.op === "patch") return op.patch(id, write.merge ?? {}, options);
    if (write.op === "delete") return op.delete(id, options);
    return op.update(id, changes(write), options);
  });
}

function filter({ where = [] }: Call): Filter<Data> {
  const tests: Record<string, (value: Scalar) => unknown> = {
    "=": (value) => value,
    "!=": borough.ne,
    ">=": borough.gte,
    "<": borough.lt,
    in: (values) => borough.oneOf(values as unknown as Scalar[]),
    contains: borough.has,
  };
  const terms = where.map(([field, operator, value]) =>
    operator === "words" ? borough.matches(field.split(","), String(value)) : { [field]: tests[operator]?.(value) },
  );
  return borough.and<Data>(...(terms as Filter<Data>[]));
}

function order({ order_by: field, descending }: Call) {
  return field === undefined ? {} : ({ [field]: descending ? "desc" : "asc" } as const);
}

async function run(client: borough.Borough, call: Call, signal?: AbortSignal): Promise<unknown> {
  const { id = "", field = "", deadline_ms: timeoutMs, page_size: pageSize } = call;
  const key = keyOf(call);
  const maxStaleMs = call.max_stale_seconds && call.max_stale_seconds * 1000;
  const keyed = { timeoutMs, idempotencyKey: call.key };
  const options = { ...keyed, ...guards(call) };
  const documents = client.collection(call.collection ?? "unused");
  switch (call.op) {
    case "hold": {
      const earlier = held.get(id) ?? [];
      held.set(id, call.calls);
      return earlier;
    }
    case "replay": {
      const results = [];
      for (const one of held.get(id) as Call[]) results.push(await run(client, one));
      held.set(id, results);
      return null;
    }
    case "together": {
      const stop = new AbortController();
      for (const one of call.abandoned ?? []) void resultOf(client, one, stop.signal);
      return Promise.all(call.calls.map((one) => resultOf(client, one))).finally(() => stop.abort());
    }
    case "get":
      return found(await documents.get(key, { timeoutMs, maxStaleMs, signal }));
    case "put":
      if (call.minimal) return (await documents.put(key, call.document, { return: false })).etag;
      return documents.put(key, call.document, { ...options, ttlMs: call.ttl_ms });
    case "create":
      return documents.create(call.document, keyed);
    case "patch":
      if (call.minimal) return (await documents.patch(key, call.merge ?? {}, { return: false })).etag;
      return found(await documents.patch(key, call.merge ?? {}, options));
    case "add":
    case "edit":
      if (call.minimal) return (await documents.update(key, changes(call), { return: false })).etag;
      return found(await documents.update(key, changes(call), options));
    case "delete":
      return documents.delete(key, options);
    case "delete_all":
      return documents.deleteAll(id, keyed);
    case "erase":
      return documents.deleteAll(id, { ...keyed, erase: true });
    case "modify": {
      const increment = (old: Data) => ({ ...old, [field]: Number(old[field] ?? 0) + 1 });
      return found(await documents.update(key, increment, { timeoutMs }));
    }
    case "batch_get":
      return (await documents.batchGet(call.ids, { timeoutMs })).map(found);
    case "batch_write": {
      const results = await client.batchWrite(operations(client, call), keyed).catch((error: unknown) => {
        if (error instanceof borough.BatchError) return error.results;
        throw error;
      });
      return results.map((result) => (result instanceof Error ? failure(result) : { ok: true }));
    }
    case "transact":
      return (await client.transact(operations(client, call), keyed)).length;
    case "transaction":
      return client.transaction((tx) => addUp(tx, client, call), { timeoutMs });
    case "update_many":
      return documents.updateMany(filter(call), changes(call), { timeoutMs });
    case "delete_many":
      return documents.deleteMany(filter(call), { timeoutMs });
    case "snapshot":
      return (await client.transact(call.ids.map((id) => documents.op.get(id)))).map(found);
    case "list": {
      const partition = call.id === undefined ? {} : { partition: id, reverse: call.descending };
      return (await documents.list({ ...partition, pageSize }).toArray()).map(({ data }) => data);
    }
    case "query": {
      const orderBy = order(call);
      const { limit, skip, scan = false, fields, expand } = call;
      const query = documents.query({ where: filter(call), orderBy, pageSize, limit, skip, scan, fields, expand });
      return (await query.toArray()).map(({ data, expanded }) => (expand ? [data, expanded] : data));
    }
    case "aggregate": {
      const { group_by: groupBy = [], select = {}, limit, scan = false } = call;
      return documents.aggregate({ where: filter(call), groupBy, select, orderBy: order(call), limit, scan });
    }
    case "count":
      return documents.count(filter(call));
    case "session_token":
      return client.sessionToken;
    case "watch": {
      const watch = await documents.watch({ from: call.from, token: call.token, pageSize });
      const events = [];
      for await (const { type, id, data } of watch) {
        if (events.push({ type, id, document: data }) === call.count) break;
      }
      return { events, token: watch.token };
    }
    case "work":
      return work(client, call);
    default:
      throw new Error(`unknown call ${call.op}`);
  }
}

async function addUp(tx: borough.Transaction, client: borough.Borough, call: Call): Promise<number> {
  const { field = "" } = call;
  const collectionOf = (named: Call) => client.collection(named.collection ?? call.collection ?? "");
  let total = 0;
  for (const id of call.ids) total += Number((await tx.get(collectionOf(call), id))?.data[field] ?? 0);
  for (const read of call.reads ?? []) await tx.get(collectionOf(read), keyOf(read));
  for (const write of call.writes) {
    const [documents, id] = [collectionOf(write), keyOf(write)];
    if (write.op === "put") tx.put(documents, id, { ...write.document, [field]: total });
    else if (write.op === "patch") tx.patch(documents, id, write.merge ?? {});
    else if (write.op === "delete") tx.delete(documents, id);
    else tx.update(documents, id, changes(write));
  }
  return total;
}

async function work(client: borough.Borough, call: Call): Promise<unknown> {
  const [started, stop] = [new Set<string>(), new AbortController()];
  const handled: { id: string; attempt: number }[] = [];
  async function handle({ id, attempt }: borough.Job<Data>): Promise<void> {
    await sleep(call.pause_ms ?? 0);
    const succeeds = attempt > (call.failures ?? 0);
    if (succeeds && started.add(id).size === call.count) stop.abort();
    await sleep(call.handle_ms ?? 0);
    handled.push({ id, attempt });
    if (!succeeds) throw new Error("this attempt is meant to fail");
  }
  const options = { leaseMs: call.lease_ms, signal: stop.signal, onError: () => undefined };
  await client.subscription(call.subscription).run(handle, options);
  return handled;
}

/** Any other error than the client's own has no outcome, and so matches no expectation. */
function failure(error: unknown) {
  if (!borough.isBoroughError(error)) return { crash: error instanceof Error ? error.stack : String(error) };
  const { outcome, field = null, op = null, rule = null, count = null, idempotencyKey: key = null, message } = error;
  const id = error.stoppedAt?.id ?? null;
  return { error: { outcome, type: error.problem ? error.code : null, field, op, rule, count, id, key, message } };
}

function resultOf(client: borough.Borough, call: Call, signal?: AbortSignal): Promise<unknown> {
  return run(client, call, signal).then((ok) => ({ ok }), failure);
}

for await (const line of createInterface({ input: process.stdin })) {
  const { number, client, call } = borough.parseJson(line) as { number: number; client: Settings; call: Call };
  void resultOf(connect(client), call).then((result) => process.stdout.write(`${borough.stringifyJson({ number, result })}\n`));
}
