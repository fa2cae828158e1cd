import assert from "node:assert/strict";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { after, test } from "node:test";
import { Borough } from "borough-client";
import { startCluster } from "borough-client/testing";
import { createApp } from "./app.js";
import { issueToken } from "./auth.js";

interface Person {
  username: string;
  following: boolean;
  bio: string | null;
}
interface Shown {
  slug: string;
  body?: string;
  tagList: string[];
  favorited: boolean;
  favoritesCount: number;
  author: Person;
}
interface Body {
  user: { token: string; bio: string | null };
  profile: Person;
  article: Shown;
  articles: Shown[];
  articlesCount: number;
  comment: { id: number };
  comments: { id: number; body: string; author: Person }[];
  tags: string[];
  errors: Record<string, string[]>;
}

const cluster = await startCluster({ schema: new URL("schema.toml", import.meta.url) });
/** Retries repeat a request, so they are not counted. */
const sent = new Set<string>();
const db = new Borough({
  url: cluster.url,
  timeoutMs: 30_000,
  fetch(url, init) {
    sent.add(`${init.method} ${url} ${init.body}`);
    return fetch(url, init);
  },
});
const server = createApp(db, "secret").listen(0, "127.0.0.1");
await once(server, "listening");
after(async () => {
  server.close();
  await cluster.stop();
});

async function send(route: string, token?: string, body?: object) {
  const [method, path] = route.split(" ");
  const { port } = server.address() as AddressInfo;
  const response = await fetch(`http://127.0.0.1:${port}/api${path}`, {
    method,
    headers: { "content-type": "application/json", authorization: `Token ${token}` },
    body: JSON.stringify(body),
  });
  return { status: response.status, ...(JSON.parse((await response.text()) || "{}") as Body) };
}

/** Expects success, with at most three requests to Borough. */
async function call(route: string, token?: string, body?: object) {
  sent.clear();
  const result = await send(route, token, body);
  assert.ok(result.status < 300, `${route}: ${JSON.stringify(result)}`);
  assert.ok(sent.size <= 3, `${route} took ${sent.size} requests`);
  if (process.env.SHOW_REQUESTS) console.log(sent.size, route);
  return result;
}

async function register(username: string): Promise<string> {
  const user = { username, email: `${username}@example.com`, password: "password" };
  return (await call("POST /users", undefined, { user })).user.token;
}

async function publish(token: string, title: string, tagList: string[] = []): Promise<string> {
  const article = { title, description: "About", body: "Text", tagList };
  return (await call("POST /articles", token, { article })).article.slug;
}

test("accounts are unique, and need their password", async () => {
  const token = await register("ada");
  const twin = { username: "other", email: "ADA@example.com", password: "x" };
  const taken = await send("POST /users", undefined, { user: twin });
  assert.deepEqual(taken, { status: 422, errors: { email: ["has already been taken"] } });

  const login = (email: unknown, password: string) => ({ user: { email, password } });
  await call("POST /users/login", undefined, login("ada@example.com", "password"));
  assert.equal((await send("POST /users/login", "", login("ada@example.com", "no"))).status, 401);
  assert.equal((await send("POST /users/login", "", login('" OR a != "', "password"))).status, 401);
  assert.equal((await send("POST /users/login", "", login({ ne: null }, "password"))).status, 422);

  await call("PUT /user", token, { user: { bio: "Engines" } });
  assert.equal((await call("GET /user", token)).user.bio, "Engines");
  assert.equal((await call("PUT /user", token, { user: { bio: "" } })).user.bio, null);
  assert.equal((await send("GET /user", `${token}x`)).status, 401);
});

test("an article and its tags change together, and only by its author", async () => {
  const [author, other] = [await register("grace"), await register("mallory")];
  const old = await publish(author, "First title", ["b", "a", ".."]);
  assert.deepEqual((await call("GET /tags")).tags.sort(), ["..", "a", "b"]);

  const article = { title: "Second title", tagList: ["b", "c"] };
  assert.equal((await send(`PUT /articles/${old}`, other, { article })).status, 403);
  const { slug } = (await call(`PUT /articles/${old}`, author, { article })).article;
  assert.match(slug, /^second-title-/);
  assert.equal((await call(`GET /articles/${slug}`, other)).article.body, "Text");
  assert.deepEqual((await call("GET /tags")).tags.sort(), ["b", "c"]);

  const retag = (tag: string) => send(`PUT /articles/${slug}`, author, { article: { tagList: [tag] } });
  await Promise.all(["d", "e", "f", "g"].map(retag));
  const { tagList } = (await call(`GET /articles/${slug}`)).article;
  assert.deepEqual((await call("GET /tags")).tags, tagList);

  assert.equal((await send(`DELETE /articles/${slug}`, other)).status, 403);
  await call(`DELETE /articles/${slug}`, author);
  assert.equal((await send(`GET /articles/${slug}`)).status, 404);
  assert.deepEqual((await call("GET /tags")).tags, []);
});

test("comments are numbered, and go with their article", async () => {
  const [author, guest] = [await register("alan"), await register("joan")];
  const slug = await publish(author, "Machines");
  const path = `/articles/${slug}/comments`;
  const first = await call(`POST ${path}`, guest, { comment: { body: "One" } });
  await call(`POST ${path}`, author, { comment: { body: "Two" } });
  assert.equal((await send(`DELETE ${path}/${first.comment.id}`, author)).status, 403);
  await call(`DELETE ${path}/${first.comment.id}`, guest);
  const { comments } = await call(`GET ${path}`, guest);
  assert.deepEqual(
    comments.map(({ id, body, author }) => [id, body, author.username]),
    [[2, "Two", "alan"]],
  );

  await call(`DELETE /articles/${slug}`, author);
  assert.equal(await cluster.client.collection("comments").count(), 0);
  assert.equal((await send(`POST ${path}`, guest, { comment: { body: "Late" } })).status, 404);
});

test("a favourite counts once, and lists filter by it", async () => {
  const [author, fan] = [await register("barbara"), await register("fan")];
  const slug = await publish(author, "Types", ["types"]);
  await publish(author, "Other", ["types"]);
  await Promise.all([1, 2, 3, 4].map(() => send(`POST /articles/${slug}/favorite`, fan)));
  const { article } = await call(`POST /articles/${slug}/favorite`, fan);
  assert.deepEqual([article.favorited, article.favoritesCount], [true, 1]);

  const counts = {
    "tag=types": 2,
    "author=barbara": 2,
    "favorited=fan": 1,
    "favorited=fan&tag=types&author=barbara": 1,
    "favorited=fan&tag=other": 0,
    "author=nobody": 0,
    "favorited=nobody": 0,
  };
  for (const [query, count] of Object.entries(counts)) {
    const { articles, articlesCount } = await call(`GET /articles?${query}`, fan);
    assert.deepEqual([articles.length, articlesCount], [count, count], query);
  }
  const undone = (await call(`DELETE /articles/${slug}/favorite`, fan)).article;
  assert.deepEqual([undone.favorited, undone.favoritesCount], [false, 0]);
});

test("the feed over 50 authors is in order, and takes three requests", async () => {
  const me = await register("reader");
  assert.equal((await call("GET /articles/feed", me)).articlesCount, 0);
  const users = cluster.client.collection("users");
  const names = Array.from({ length: 50 }, (_, n) => `author${n}`);
  await cluster.client.batchWrite(names.map((username) => users.op.put(username, { username })));
  const slugs = [];
  for (const name of names) {
    await call(`POST /profiles/${name}/follow`, me);
    slugs.unshift(await publish(issueToken("secret", name), name));
  }

  const { articles, articlesCount } = await call("GET /articles/feed?offset=10", me);
  assert.deepEqual([articles.map(({ slug }) => slug), articlesCount], [slugs.slice(10, 30), 50]);
  assert.ok(articles.every(({ author, body }) => author.following && body === undefined));
  assert.equal((await call("GET /articles?limit=1", me)).articles[0]?.slug, slugs[0]);

  await call("DELETE /profiles/author0/follow", me);
  assert.equal((await call("GET /profiles/author0", me)).profile.following, false);
  assert.equal((await call("GET /articles/feed", me)).articlesCount, 49);
});
