/** Better Auth's plugins at sizes and in races that its suites leave out. */

import { betterAuth } from "better-auth";
import { admin, organization, twoFactor } from "better-auth/plugins";
import { afterAll, expect, test } from "vitest";
import { Borough, type Fetch } from "../dist/index.js";
import { boroughAdapter, migrate, removeOrphans } from "../dist/stores/better-auth.js";
import { startCluster } from "../dist/testing/index.js";

const cluster = await startCluster();
afterAll(() => cluster.stop());
const traffic: { url: string; bytes: number }[] = [];
const counting: Fetch = async (url, init) => {
  const response = await fetch(url, init);
  traffic.push({ url, bytes: (await response.clone().arrayBuffer()).byteLength });
  return response;
};
const client = new Borough({ url: cluster.url, fetch: counting, timeoutMs: 60_000 });
const auth = betterAuth({
  baseURL: "http://localhost",
  secret: "a secret that only this test ever uses",
  database: boroughAdapter({ client }),
  emailAndPassword: { enabled: true },
  plugins: [admin({ defaultRole: "admin" }), organization({ teams: { enabled: true } }), twoFactor()],
});
await migrate(auth.options, { client });

const signUp = (email: string) => auth.api.signUpEmail({ body: { email, name: "A", password: "long enough" }, asResponse: true });
const headers = new Headers({ cookie: (await signUp("admin@example.com")).headers.get("set-cookie")?.split(";")[0] ?? "" });
const range = (length: number) => Array.from({ length }, (_, n) => n);

test("an admin's search of 2,000 users takes one request for the page, and one for the total", async () => {
  const { op } = client.collection("auth-user");
  const user = (n: number) => ({ name: `User ${n}`, email: `user${n}@example.com`, createdAt: new Date(n) });
  await client.batchWrite(range(2000).map((n) => op.put(`user${n}`, user(n))));
  traffic.length = 0;
  const query = { searchValue: "99", sortBy: "createdAt", sortDirection: "desc", limit: 10 } as const;
  const { users, total } = await auth.api.listUsers({ headers, query });
  expect([users.length, users[0]?.id, total]).toEqual([10, "user1999", 38]);
  // Checking the session reads its user too.
  const requests = traffic.map(({ url }) => url.split("/").at(-1));
  expect(requests.slice(requests.lastIndexOf("auth-session:query") + 2)).toEqual(["auth-user:query", "auth-user:aggregate"]);
  expect(traffic.reduce((sum, { bytes }) => sum + bytes, 0)).toBeLessThan(10_000);
});

test("an organisation with 100 members is deleted in one transaction", async () => {
  const { id: organizationId } = await auth.api.createOrganization({ headers, body: { name: "Acme", slug: "acme" } });
  const members = client.collection("auth-member");
  await client.batchWrite(range(100).map((n) => members.op.put(`m${n}`, { organizationId, userId: `user${n}`, role: "member" })));
  await auth.api.deleteOrganization({ headers, body: { organizationId } });
  expect([await members.count(), await client.collection("auth-organization").count()]).toEqual([0, 0]);
});

const sizes = (...models: string[]) => Promise.all(models.map((model) => client.collection(`auth-${model}`).count()));

test("an organisation still loads after its member's removal", async () => {
  const { id: organizationId } = await auth.api.createOrganization({ headers, body: { name: "Duo", slug: "duo" } });
  const userId = "user0";
  await auth.api.addMember({ body: { userId, organizationId, role: "member" } });
  await client.collection("auth-two-factor").put("secret", { userId });
  await auth.api.removeUser({ headers, body: { userId } });
  expect((await auth.api.getFullOrganization({ headers, query: { organizationId } }))?.members.length).toBe(1);
  await auth.api.deleteOrganization({ headers, body: { organizationId } });
  expect(await sizes("two-factor", "team", "team-member")).toEqual([0, 0, 0]);
});

test("a cascade of thousands of rows goes in steps, which leave no orphan if one fails", async () => {
  const { id: organizationId } = await auth.api.createOrganization({ headers, body: { name: "Big", slug: "big" } });
  const put = (model: string, id: string, row: object) => client.collection(`auth-${model}`).op.put(id, { ...row });
  await client.batchWrite([
    ...range(60).map((n) => put("team", `t${n}`, { organizationId })),
    ...range(1200).map((n) => put("member", `m${n}`, { organizationId, userId: `user${n + 1}`, role: "member" })),
    ...range(1200).map((n) => put("team-member", `m${n}`, { teamId: `t${n % 60}`, userId: `user${n + 1}` })),
  ]);
  let steps = 30;
  const forbidden = { type: "urn:borough:problem:forbidden", status: 403, outcome: "not-applied" };
  const failing: Fetch = async (url, init) => (url.endsWith(":transact") && steps-- <= 0 ? Response.json(forbidden, { status: 403 }) : fetch(url, init));
  const adapter = boroughAdapter({ client: new Borough({ url: cluster.url, fetch: failing, timeoutMs: 60_000 }) })(auth.options);
  await expect(adapter.delete({ model: "organization", where: [{ field: "id", value: organizationId }] })).rejects.toMatchObject({ outcome: "partial" });
  expect([await removeOrphans(auth.options, { client }), await sizes("organization")]).toEqual([0, [1]]);

  await client.batchWrite(range(1200).map((n) => put("member", `m${n}`, { organizationId, userId: `user${n + 1}`, role: "member" })));
  const [self] = (await auth.api.listUsers({ headers, query: { searchValue: "admin@" } })).users;
  await client.batchWrite([put("member", "owner", { organizationId, userId: self?.id, role: "owner" })]);
  await auth.api.deleteOrganization({ headers, body: { organizationId } });
  expect(await sizes("organization", "member", "team", "team-member")).toEqual([0, 0, 0, 0]);
});

test("a cascade of large rows goes in steps too", async ({ onTestFinished }) => {
  // The limit of 32 MiB is for each shard.
  const small = await startCluster({ shards: 1 });
  onTestFinished(() => small.stop());
  const client = new Borough({ url: small.url, timeoutMs: 60_000 });
  const owner = { type: "string", required: false, references: { model: "user", field: "id", onDelete: "set null" } } as const;
  const options = { plugins: [{ id: "files", schema: { file: { fields: { owner } } } }] };
  await migrate(options, { client });
  await client.collection("auth-user").put("ada", {});
  const files = client.collection("auth-file");
  await client.batchWrite(range(110).map((n) => files.op.put(`f${n}`, { owner: "ada", text: "x".repeat(n < 40 ? 1_000_000 : 1) })));
  await boroughAdapter({ client })(options).delete({ model: "user", where: [{ field: "id", value: "ada" }] });
  expect([await files.count({ owner: "ada" }), await files.count()]).toEqual([0, 110]);
});

test("members that join while their users are deleted leave no orphan", async () => {
  const { adapter } = await auth.$context;
  const { id: organizationId } = await auth.api.createOrganization({ headers, body: { name: "Race", slug: "race" } });
  for (const value of range(40).map((n) => `user${n + 1500}`)) {
    const join = async () => {
      for (;;) await adapter.create({ model: "member", data: { organizationId, userId: value, role: "member", createdAt: new Date() } });
    };
    const joins = range(3).map(() => expect(join()).rejects.toMatchObject({ code: "conflict" }));
    await Promise.all([adapter.delete({ model: "user", where: [{ field: "id", value }] }), ...joins]);
  }
  expect(await sizes("member")).toEqual([1]);
});

test("racing sign-ups with one address are refused as duplicates", async () => {
  const responses = await Promise.all(range(3).map(() => signUp("race@example.com")));
  expect(responses.map(({ status }) => status).sort()).toEqual([200, 422, 422]);
});

test("a transaction's reads see its own writes", async () => {
  const { adapter } = await auth.$context;
  const model = "verification";
  const data = (identifier: string) => ({ identifier, value: "old", expiresAt: new Date() });
  const having = (value: string) => ({ model, where: [{ field: "value", value }] });
  await adapter.create({ model, data: data("stored") });
  await adapter.transaction(async (tx) => {
    await tx.create({ model, data: data("pending") });
    expect(await tx.updateMany({ ...having("old"), update: { value: "new" } })).toBe(2);
    expect([await tx.count(having("old")), await tx.count(having("new")), await adapter.count(having("new"))]).toEqual([0, 2, 0]);
  });
  expect(await adapter.count(having("new"))).toBe(2);
});
