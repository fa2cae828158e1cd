/** The stores for `express-session` and `express-rate-limit`, inside Express, and the one for Keyv. */

import assert from "node:assert/strict";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { after, test, type TestContext } from "node:test";
import { promisify } from "node:util";
import { BoroughRateLimitStore } from "borough-client/express-rate-limit";
import { BoroughSessionStore } from "borough-client/express-session";
import { BoroughKeyvStore } from "borough-client/keyv";
import { startCluster } from "borough-client/testing";
import express, { type Express } from "express";
import { rateLimit } from "express-rate-limit";
import session, { type SessionData } from "express-session";
import { fails, failure, faulty, refusal, schema, until } from "./faults.js";

declare module "express-session" {
  interface SessionData {
    views: number;
    note?: string;
    user?: string;
  }
}

const cluster = await startCluster({ schema });
after(() => cluster.stop());
const { client } = cluster;
const ODD_KEYS = [".", "..", "a/b:c", "x".repeat(2000)];

async function serve(t: TestContext, app: Express) {
  const server = app.set("env", "test").listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  return async (path: string, headers: Record<string, string> = {}) => {
    const response = await fetch(`http://127.0.0.1:${port}${path}`, { headers });
    return { status: response.status, headers: response.headers, text: await response.text() };
  };
}

function sessionApp(store: BoroughSessionStore): Express {
  const genid = (request: express.Request) => request.get("x-id") ?? "";
  const cookie = { maxAge: 600_000 };
  return express()
    .use(session({ store, genid, cookie, secret: "s", resave: false, saveUninitialized: false }))
    .get("/view", ({ session }, response) => {
      session.note = "\ud800\0";
      response.json((session.views = (session.views ?? 0) + 1));
    })
    .get("/peek", ({ session }, response) => void response.json(session.views ?? 0))
    .get("/logout", ({ session }, response) => void session.destroy(() => response.end()));
}

test("sessions with any id are shared by servers, renewed and destroyed", async (t) => {
  const store = new BoroughSessionStore({ client });
  const [one, two] = [await serve(t, sessionApp(store)), await serve(t, sessionApp(store))];
  const expiry = async () => {
    const { id } = (await client.collection("sessions").list().first()) ?? assert.fail();
    return Number((await client.collection("sessions").get(id))?.expires);
  };
  let cookie = "";
  for (const id of ODD_KEYS) {
    cookie = (await one("/view", { "x-id": id })).headers.get("set-cookie")?.split(";")[0] ?? "";
    assert.equal((await two("/view", { cookie })).text, "2");
    const before = await expiry();
    assert.ok(before <= Date.now() + 601_000);
    await until(async () => (await one("/peek", { cookie })).text === "2" && (await expiry()) > before);
    await two("/logout", { cookie });
    assert.equal((await one("/peek", { cookie, "x-id": "new" })).text, "0");
  }

  const down = faulty(cluster.url, () => refusal("unavailable", 503, true));
  const broken = await serve(t, sessionApp(new BoroughSessionStore({ client: down })));
  assert.ok((await broken("/peek", { cookie })).status >= 500);
});

test("the session store expires, lists and clears, and a touch revives nothing", async () => {
  const store = new BoroughSessionStore({ client });
  const set = promisify(store.set.bind(store));
  const get = promisify(store.get.bind(store));
  const length = promisify(store.length.bind(store));
  const data = (expires?: Date) => ({ cookie: { expires }, views: 1 }) as SessionData;
  await set("short", data(new Date(Date.now() + 200)));
  await set("past", data(new Date(0)));
  await promisify(store.touch.bind(store))("absent", data());
  await until(async () => (await get("short")) === null);
  assert.equal(await length(), 0);

  for (const id of ["", "\ud800", "\ud801"]) await set(id, data());
  assert.deepEqual(await promisify(store.all.bind(store))(), Array(3).fill({ cookie: {}, views: 1 }));
  await promisify(store.clear.bind(store))();
  assert.equal(await length(), 0);
});

test("a session that touches kept alive can be saved after its first expiry time", async () => {
  const store = new BoroughSessionStore({ client });
  const [set, get] = [promisify(store.set.bind(store)), promisify(store.get.bind(store))];
  const data = (ms: number) => ({ cookie: { expires: new Date(Date.now() + ms) }, views: 1 }) as SessionData;
  const renewed = data(1_200_000);
  await set("active", data(600_000));
  await promisify(store.touch.bind(store))("active", { ...renewed, views: 2 });
  // `request.session.save()` writes this cookie back, and its time decides whether the session survives.
  assert.deepEqual(await get("active"), JSON.parse(JSON.stringify(renewed)));
  await promisify(store.clear.bind(store))();
});

test("a session's cookie can outlast the longest TTL", async () => {
  const store = new BoroughSessionStore({ client });
  const data = { cookie: { expires: new Date("9999-12-31") }, views: 1 } as SessionData;
  await promisify(store.set.bind(store))("forever", data);
  await promisify(store.touch.bind(store))("forever", data);
  assert.equal((await promisify(store.get.bind(store))("forever"))?.views, 1);
  await promisify(store.clear.bind(store))();
});

test("a user's sessions are found and ended, with or without an index", async () => {
  const options = { client, collection: "logins", userOf: ({ user }: SessionData) => user };
  const login = (store: BoroughSessionStore, sid: string, user?: string) =>
    promisify(store.set.bind(store))(sid, { cookie: {}, views: 1, user } as SessionData);
  const plain = new BoroughSessionStore({ client, collection: "logins" });
  await fails(plain.destroyByUser("ada"), "invalid-argument");
  for (const indexed of [false, true]) {
    const store = new BoroughSessionStore({ ...options, indexed });
    const handles = async (user: string) => (await store.findByUser(user)).map(({ handle }) => handle).sort();
    await login(plain, "older", "ada");
    if (indexed) await store.reindex();
    for (const sid of ["phone", "laptop", "shared"]) await login(store, sid, "ada");
    await login(store, "shared", "bob");
    await login(store, "guest");
    const [older, phone, laptop] = ["older", "phone", "laptop"].map((sid) => store.handleOf(sid));
    assert.deepEqual(await handles("ada"), [older, phone, laptop].sort());

    await fails(store.destroyByUser(undefined as unknown as string), "invalid-argument");
    await fails(store.destroyByUser("ada", { olny: phone } as object), "invalid-argument");
    assert.equal(await store.destroyByUser("ada", { only: undefined }), 0);
    assert.equal(await store.destroyByUser("bob", { only: phone }), 0);
    assert.equal(await store.destroyByUser("ada", { only: phone }), 1);
    assert.equal(await store.destroyByUser("ada", { except: laptop }), 1);
    assert.deepEqual(await store.findByUser("ada"), [{ handle: laptop, session: { cookie: {}, views: 1, user: "ada" } }]);
    assert.deepEqual([await store.destroyByUser("ada"), await client.collection("logins").count()], [1, 2]);
    await promisify(store.clear.bind(store))();
  }
});

test("a request in progress does not bring back a session that was ended", async (t) => {
  const store = new BoroughSessionStore({ client, collection: "logins", userOf: () => "ada" });
  const app = sessionApp(store).get("/late", async ({ session }, response) => {
    session.views = await store.destroyByUser("ada");
    response.json(session.views);
  });
  const get = await serve(t, app);
  const cookie = (await get("/view", { "x-id": "stolen" })).headers.get("set-cookie")?.split(";")[0] ?? "";
  assert.deepEqual([(await get("/view", { cookie })).text, (await get("/view", { cookie })).text], ["2", "3"]);
  assert.equal((await get("/late", { cookie })).text, "1");
  assert.deepEqual(await store.findByUser("ada"), []);
});

test("a request in progress does not undo a logout, also without `userOf`", async (t) => {
  const store = new BoroughSessionStore({ client });
  const app = sessionApp(store).get("/late", async ({ session }, response) => {
    await promisify(store.destroy.bind(store))("late");
    response.json((session.views = 7));
  });
  const get = await serve(t, app);
  const cookie = (await get("/view", { "x-id": "late" })).headers.get("set-cookie")?.split(";")[0] ?? "";
  assert.equal((await get("/late", { cookie })).text, "7");
  assert.equal(await promisify(store.get.bind(store))("late"), null);
});

test("a login in progress does not bring back the session that it has saved", async (t) => {
  const store = new BoroughSessionStore({ client, collection: "logins", userOf: ({ user }) => user });
  const app = sessionApp(store).get("/login", async (request, response) => {
    await new Promise((done) => request.session.regenerate(done));
    request.session.user = "eve";
    await new Promise((done) => request.session.save(done));
    response.json((request.session.views = await store.destroyByUser("eve")));
  });
  assert.equal((await (await serve(t, app))("/login", { "x-id": "fresh" })).text, "1");
  assert.deepEqual(await store.findByUser("eve"), []);
});

test("session ids are stored only on request, and a session that JSON would damage is refused", async () => {
  const [plain, store] = [new BoroughSessionStore({ client }), new BoroughSessionStore({ client, storeIds: true })];
  const data = { cookie: {}, views: 1 } as SessionData;
  await promisify(plain.set.bind(plain))("secret", data);
  await fails(promisify(plain.ids.bind(plain))(), "invalid-argument");
  assert.doesNotMatch(JSON.stringify(await client.collection("sessions").list().toArray()), /secret/);
  await promisify(store.touch.bind(store))("secret", data);
  assert.deepEqual(await promisify(store.all.bind(store))(), [{ ...data, id: "secret" }]);
  await promisify(store.set.bind(store))("\ud800", data);
  assert.deepEqual((await promisify(store.ids.bind(store))())?.sort(), ["secret", "\ud800"]);
  const unawaited = { ...data, user: Promise.resolve("ada") as unknown as string };
  assert.equal((await fails(promisify(store.set.bind(store))("a", unawaited), "invalid-argument")).field, "user");
  await promisify(store.clear.bind(store))();
});

test("a refused write leaves no old session or cache entry", async () => {
  const sessions = new BoroughSessionStore({ client });
  const [set, get] = [promisify(sessions.set.bind(sessions)), promisify(sessions.get.bind(sessions))];
  const cache = new BoroughKeyvStore({ client, collection: "cache" });
  for (const note of ["x".repeat(2 ** 20), new Map()]) {
    await set("s", { cookie: {}, user: "ada" } as SessionData);
    await failure(set("s", { cookie: {}, note } as SessionData));
    await cache.set("k", "old");
    await failure(cache.set("k", note));
    assert.deepEqual([await get("s"), await cache.get("k")], [null, undefined]);
  }
  await cache.set("k", "old");
  const diskFull = faulty(cluster.url, ({ method }) => (method === "PUT" ? refusal("unavailable", 503, true) : undefined));
  await fails(new BoroughKeyvStore({ client: diskFull, collection: "cache" }).set("k", "new"), "unavailable");
  assert.equal(await cache.get("k"), undefined);
});

test("Keyv and the rate limiter take any time, and Keyv any key", async () => {
  const cache = new BoroughKeyvStore({ client, collection: "cache" });
  await cache.set("\ud83d", "half", Number.MAX_SAFE_INTEGER);
  assert.deepEqual([await cache.get("\ud83d"), (await cache.iterator().next()).value], ["half", ["\ud83d", "half"]]);
  const hits = new BoroughRateLimitStore({ client, collection: "cache" });
  hits.init({ windowMs: Number.MAX_SAFE_INTEGER });
  assert.equal((await hits.increment("k")).totalHits, 1);
});

test("servers that share a limit admit exactly that many hits for any key", async (t) => {
  const limited = (prefix: string, options: object = {}) => {
    const store = new BoroughRateLimitStore({ client, prefix });
    const keyGenerator = (request: express.Request) => request.get("x-key") ?? "";
    const limiter = rateLimit({ store, keyGenerator, limit: 5, windowMs: 600_000, ...options });
    return { store, app: express().use(limiter, (_, response) => void response.end()) };
  };
  const [a, b] = [limited("api"), limited("api")];
  const servers = [await serve(t, a.app), await serve(t, b.app)];
  for (const key of ["", ...ODD_KEYS]) {
    const hits = servers.flatMap((get) => Array.from({ length: 6 }, () => get("/", { "x-key": key })));
    const statuses = (await Promise.all(hits)).map(({ status }) => status).sort();
    assert.deepEqual(statuses, [...Array<number>(5).fill(200), ...Array<number>(7).fill(429)]);
  }
  const counter = await a.store.get(".");
  assert.ok(counter?.totalHits === 12 && Number(counter.resetTime) > Date.now());
  await a.store.resetKey(".");
  await a.store.decrement(".");
  assert.equal(await b.store.get("."), undefined);

  const failures = limited("login", { skipSuccessfulRequests: true });
  assert.equal((await (await serve(t, failures.app))("/", { "x-key": ".." })).status, 200);
  await until(async () => (await failures.store.get(".."))?.totalHits === 0);
  await a.store.resetAll();
  assert.equal(await client.collection("rate-limits").count(), 1);

  const short = await serve(t, limited("short", { limit: 1, windowMs: 200 }).app);
  await short("/");
  await until(async () => (await short("/")).status === 200);
});
