/** Better Auth's plugins at sizes and in races that its suites leave out. */

import { betterAuth } from "better-auth";
import { admin, organization } from "better-auth/plugins";
import { afterAll, expect, test } from "vitest";
import { Borough, type Fetch } from "../dist/index.js";
import { boroughAdapter, migrate } from "../dist/stores/better-auth.js";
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
  plugins: [admin({ defaultRole: "admin" }), organization()],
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
