/** A program written against the TypeScript client of release 0.6. It must work unchanged with every later release. */

import assert from "node:assert/strict";
import { Borough, isBoroughError, matches } from "borough-client";
import type { Collection, Partition } from "borough-client";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";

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

const sortKeys = (items: { sort?: string | undefined }[]) => items.map((item) => item.sort);

function refused(call: Promise<unknown>, code: "missing-reference" | "still-referenced") {
  return assert.rejects(call, (error) => isBoroughError(error, code) && error.outcome === "not-applied");
}

async function write(db: Borough, acme: Partition<Ticket, Targets>) {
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
  await db.collection("orgs").delete("acme");
  assert.deepEqual(await acme.list().toArray(), []);
}

const cluster = await startCluster({ schema: "schema.toml" });
try {
  const db = new Borough({ url: cluster.url, fetch: nodeFetch(), timeoutMs: 30_000 });
  const tickets = db.collection<Ticket, Targets>("tickets");
  const acme = tickets.partition("acme");
  await write(db, acme);
  await expand(acme);
  await search(tickets);
  await enforce(db, acme);
} finally {
  await cluster.stop();
}
console.log("passes");
