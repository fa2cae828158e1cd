/** A program for the TypeScript client of release 0.7. It may change only by an upgrade step of the changelog. */

import assert from "node:assert/strict";
import { promisify } from "node:util";
import { BatchError, Borough, BoroughError, isBoroughError, parseJson, stringifyJson } from "borough-client";
import { and, gt, gte, has, lt, lte, matches, ne, noneOf, not, oneOf, or } from "borough-client";
import type { Change, Collection, Delivery, Doc, Filter, Job, Outcome, Partition, Size, Subscription } from "borough-client";
import { BoroughRateLimitStore } from "borough-client/express-rate-limit";
import { BoroughSessionStore } from "borough-client/express-session";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";
import { Cookie } from "express-session";

interface Account {
  email: string;
  credit: number;
  tags: string[];
}

interface Mail {
  runAt: string;
}

interface Ticket {
  subject: string;
  body?: string;
  author?: string;
  tags: string[];
}

interface Targets {
  author: { name: string; age: number };
  tags: { name: string }[];
}

const account = (name: string, credit: number): Account => ({ email: `${name}@example.com`, credit, tags: ["math"] });
const ids = (items: { id: string }[]) => items.map((item) => item.id);

async function refusal(call: Promise<unknown>): Promise<BoroughError> {
  const error = await call.catch((thrown: unknown) => thrown);
  assert.ok(isBoroughError(error));
  return error;
}

async function documents(accounts: Collection<Account>) {
  const written = await accounts.put("ada", account("ada", 100), { ifAbsent: true, ttlMs: 3_600_000 });
  assert.ok(written.created && written.expires instanceof Date);
  const ada: Doc<Account> | null = await accounts.get("ada");
  assert.deepEqual([ada?.id, ada?.etag, ada?.data.credit], ["ada", written.etag, 100]);
  assert.equal((await accounts.patch("ada", { credit: 90 }, { ifMatch: written.etag })).data.credit, 90);

  const stale = await refusal(accounts.delete("ada", { ifMatch: written.etag }));
  const outcome: Outcome = stale.outcome;
  assert.deepEqual([stale.code, stale.status, outcome], ["precondition-failed", 412, "not-applied"]);
  assert.ok(!stale.retryable);
  const taken = await refusal(accounts.create(account("ada", 0)));
  assert.ok(isBoroughError(taken, "unique-violation") && taken instanceof BoroughError);
  assert.deepEqual([taken.field, taken.index], ["email", "byEmail"]);

  for (let sent = 0; sent < 2; sent++) {
    const changes = { add: { credit: -10 }, atLeast: { credit: 0 }, addToSet: { tags: ["art"] } };
    const { data } = await accounts.update("ada", changes, { idempotencyKey: "pay" });
    assert.deepEqual([data.credit, data.tags], [80, ["math", "art"]]);
  }
  const raise = (old: Account) => ({ ...old, credit: old.credit + 1 });
  const bob = await accounts.update("bob", raise, { orCreate: account("bob", 9) });
  assert.equal(bob.data.credit, 10);
  const temporary = await accounts.create(account("eve", 0));
  assert.ok(await accounts.delete(temporary.id));
  assert.equal(await accounts.get(temporary.id), null);
  assert.equal(stringifyJson(parseJson("[9007199254740993]")), "[9007199254740993]");
}

async function queries(accounts: Collection<Account>) {
  const where: Filter<Account> = { tags: has("math"), credit: gte(10) };
  const richest = accounts.query({ where, orderBy: { credit: "desc" }, pageSize: 1 });
  assert.deepEqual(ids(await richest.toArray()), ["ada", "bob"]);
  const page = await accounts.query({ where, fields: ["credit"], limit: 1, totalSize: true, explain: true }).page();
  assert.deepEqual([page.items.length, page.totalSize, page.plan?.index], [1, 2, "byTag"]);
  assert.equal(await accounts.count({ tags: has("art") }), 1);

  const poor = and<Account>(
    or({ credit: lt(0) }, { credit: lte(10) }, { credit: oneOf([11, 12]) }),
    not({ credit: gt(50) }),
    { email: ne("x"), credit: noneOf([1]) },
  );
  const found = [];
  for await (const doc of accounts.query({ where: poor, scan: true })) found.push(doc);
  assert.deepEqual(ids(found), ["bob"]);
}

async function transactions(db: Borough, accounts: Collection<Account>) {
  const transfer = (amount: number) =>
    db.transact([
      accounts.op.update("ada", { add: { credit: -amount } }, { if: { credit: gte(amount) }, return: true }),
      accounts.op.update("bob", { add: { credit: amount } }),
      accounts.op.delete("nobody", { ifExists: true }),
    ]);
  const [payer, , nobody] = await transfer(5);
  assert.deepEqual([payer.data.credit, nobody], [75, null]);
  assert.equal((await refusal(transfer(76))).op, 0);

  const notes = db.collection<{ text: string }>("notes");
  await db.batchWrite(["1", "2"].map((sort) => notes.op.put(["ada", sort], { text: "hello" })));
  const [bob, note] = await db.batchGet([accounts.op.get("bob", { fields: ["credit"] }), notes.op.get(["ada", "1"])]);
  assert.deepEqual([bob?.data, note?.data.text], [{ credit: 15 }, "hello"]);
  assert.deepEqual((await accounts.batchGet(["ada", "nobody"])).map(Boolean), [true, false]);
  assert.equal((await notes.list({ partition: "ada", reverse: true }).first())?.sort, "2");
  const size: Size = await notes.size({ partition: "ada" });
  assert.deepEqual([size.bytes, size.maxBytes], [40, 100]);
  const full = await refusal(db.batchWrite([notes.op.put(["ada", "3"], { text: "x".repeat(100) })]));
  assert.ok(full instanceof BatchError && isBoroughError(full.results[0], "partition-quota-exceeded"));
  assert.equal(await notes.deleteAll("ada"), 2);

  const session = db.session();
  await session.collection("notes").put(["eve", "1"], {});
  assert.ok(await db.session(session.sessionToken).collection("notes").get(["eve", "1"]));
  assert.equal(await db.deleteAll("eve"), 1);
}

async function first<T>(items: AsyncIterable<T>): Promise<T> {
  for await (const item of items) return item;
  assert.fail("the watch ended");
}

async function watches(db: Borough, accounts: Collection<Account>) {
  const [all, one] = [await accounts.watch(), await db.watchPartition<Account>("bob")];
  const token = all.token;
  await accounts.patch("bob", { credit: 1 });
  for (const watch of [all, one, await accounts.watch({ token })]) {
    const change: Change<Account> = await first(watch);
    assert.deepEqual([change.type, change.id, change.data?.credit], ["merged", "bob", 1]);
  }
}

async function next(mailer: Subscription<Mail>): Promise<Delivery<Mail>> {
  for (;;) {
    const [delivery] = await mailer.pull({ max: 1, leaseMs: 600_000, waitMs: 5000 });
    if (delivery) return delivery;
  }
}

async function workers(db: Borough) {
  const [jobs, mailer] = [db.collection<Mail>("jobs"), db.subscription<Mail>("mailer")];
  await jobs.put("later", { runAt: "2999-01-01T00:00:00Z" });
  await jobs.put("pulled", { runAt: "2020-01-01T00:00:00Z" });
  const { ackId } = await next(mailer);
  assert.deepEqual(await mailer.extendLease([ackId], 600_000), ["ok"]);
  assert.deepEqual(await mailer.release([ackId], { delayMs: 10 }), ["ok"]);
  const again = await next(mailer);
  assert.deepEqual([again.id, again.attempt, await mailer.acknowledge([again.ackId])], ["pulled", 2, ["ok"]]);

  await jobs.put("run", { runAt: "2020-01-01T00:00:00Z" });
  const stop = new AbortController();
  const seen: string[] = [];
  const handler = (job: Job<Mail>) => {
    seen.push(`${job.id} ${job.attempt}`);
    if (job.attempt === 1) {
      job.retryAfter(10);
      throw new Error("not yet");
    }
    stop.abort();
  };
  await mailer.run(handler, { concurrency: 2, leaseMs: 600_000, signal: stop.signal, onError: () => undefined });
  assert.deepEqual(seen, ["run 1", "run 2"]);
}

async function stores(db: Borough) {
  const hits = new BoroughRateLimitStore({ client: db, collection: "rate-limits", prefix: "api" });
  hits.init({ windowMs: 3_600_000 });
  await hits.increment("ada");
  assert.equal((await hits.increment("ada")).totalHits, 2);

  const sessions = new BoroughSessionStore({ client: db, collection: "sessions", ttlMs: 3_600_000 });
  await promisify(sessions.set.bind(sessions))("sid", { cookie: new Cookie() });
  assert.equal((await promisify(sessions.get.bind(sessions))("sid"))?.cookie.path, "/");
}

const sortKeys = (items: { sort?: string | undefined }[]) => items.map((item) => item.sort);

function refused(call: Promise<unknown>, code: "missing-reference" | "still-referenced") {
  return assert.rejects(call, (error) => isBoroughError(error, code) && error.outcome === "not-applied");
}

async function tenants(db: Borough, acme: Partition<Ticket, Targets>) {
  await db.collection("users").put("ada", { name: "Ada", age: 36 });
  await db.collection("orgs").put("acme", { name: "Acme" });
  for (const name of ["bug", "ui"]) await db.collection("tags").partition("acme").put(name, { name });
  await acme.put("1", { subject: "Slow page", body: "after the cafe login", author: "bob", tags: ["bug"] });
  await acme.put("2", { subject: "Café login", author: "ada", tags: ["ui", "bug"] });
  await db.collection("invoices").put(["acme", "a"], { ticket: "1" });
}

async function expand(acme: Partition<Ticket, Targets>) {
  const ticket = await acme.get("2", { expand: { author: ["name"], tags: true } });
  assert.ok(ticket);
  assert.deepEqual(ticket.expanded.author, { name: "Ada" });
  assert.deepEqual(ticket.expanded.tags?.map((tag) => tag?.name), ["ui", "bug"]);
  const items = await acme.query({ start: "1", end: "2", expand: { author: true } }).toArray();
  assert.deepEqual(items.map((item) => item.expanded.author), [null]);
}

async function search(tickets: Collection<Ticket, Targets>) {
  const where = matches(["subject", "body"], "cafe log");
  const page = await tickets.query({ where, orderBy: { MATCH: "desc" }, explain: true }).page();
  assert.deepEqual([sortKeys(page.items), page.plan?.index], [["2", "1"], "text"]);

  const groups = await tickets.partition("acme").aggregate({ groupBy: [".tags[]"], select: { n: { count: true } } });
  assert.deepEqual(groups.map(({ group, values }) => [group[".tags[]"], values.n]), [["bug", 2], ["ui", 1]]);
}

async function enforce(db: Borough, acme: Partition<Ticket, Targets>) {
  await refused(acme.put("3", { subject: "Orphan", tags: ["gone"] }), "missing-reference");
  await refused(db.collection("orgs").delete("acme"), "still-referenced");

  await db.collection("tags").delete(["acme", "bug"]);
  assert.deepEqual((await acme.get("2"))?.data.tags, ["ui"]);

  assert.ok(await db.collection("invoices").partition("acme").delete("a"));
  assert.equal(await acme.count(), 2);
  assert.equal((await db.collection("orgs").deleteInSteps("acme")).deleted, 3);
  assert.deepEqual(await acme.list().toArray(), []);
}

const cluster = await startCluster({ schema: "schema.toml" });
try {
  const db = new Borough({ url: [cluster.url], fetch: nodeFetch(), timeoutMs: 30_000 });
  const accounts = db.collection<Account>("accounts");
  await documents(accounts);
  await queries(accounts);
  await transactions(db, accounts);
  await watches(db, accounts);
  await workers(db);
  await stores(db);
  const tickets = db.collection<Ticket, Targets>("tickets");
  const acme = tickets.partition("acme");
  await tenants(db, acme);
  await expand(acme);
  await search(tickets);
  await enforce(db, acme);
  assert.equal(await cluster.client.collection("accounts").count(undefined, { timeoutMs: 30_000 }), 2);
  assert.match(await cluster.run("get", "accounts", "bob"), /bob@example\.com/);
} finally {
  await cluster.stop();
}
console.log("passes");
