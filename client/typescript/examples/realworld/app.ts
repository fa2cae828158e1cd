/** The routes of the RealWorld API. */

import { randomBytes } from "node:crypto";
import type { Borough } from "borough-client";
import express, { type Express, type Request } from "express";
import { checkPassword, hashPassword, issueToken, verifyToken } from "./auth.js";
import { found, optional, paging, refuse, required, sendError, tagList, wrapped } from "./input.js";
import { openStore, type Article, type Comment, type Post, type User } from "./store.js";

type Summary = Omit<Article, "body" | "lastComment" | "revision"> & { body?: string };

const slugOf = (title: string, id: string) =>
  [...(title.toLowerCase().slice(0, 80).match(/[a-z0-9]+/g) ?? []), id].join("-");

/** An old slug keeps working after the title has changed. */
const articleId = ({ params }: Request) =>
  found(/(?:^|-)([0-9a-f]{16})$/.exec(String(params.slug))?.[1], "article");

function profile({ id, username, bio = null, image = null }: User, reader?: User) {
  return { username, bio, image, following: reader?.following?.includes(id) ?? false };
}

export function createApp(db: Borough, secret: string): Express {
  const store = openStore(db);
  const api = express.Router();

  const reader = (request: Request) =>
    verifyToken(secret, request.get("authorization")?.replace(/^Token /, "") ?? "");
  const signedIn = (request: Request) => reader(request) ?? refuse(401, "token", "is missing");
  const ownedBy = (me: string) => (post: Post) => {
    if (post.authorId !== me) refuse(403, "author", "is somebody else");
  };

  function account({ id, email, username, bio = null, image = null }: User) {
    return { user: { email, username, bio, image, token: issueToken(secret, id) } };
  }

  async function withAuthors<P extends Post>(posts: P[], request: Request) {
    const me = reader(request);
    const people = await store.people(posts, me);
    const viewer = people.get(me);
    return posts.map((post) => {
      const author = profile(found(people.get(post.authorId), "author"), viewer);
      return { post, viewer, shown: { createdAt: post.createdAt, updatedAt: post.updatedAt, author } };
    });
  }

  async function showArticles(rows: Summary[], request: Request) {
    return (await withAuthors(rows, request)).map(({ post, viewer, shown }) => {
      const { id, slug, title, description, body, tagList, favoritesCount } = post;
      const favorited = viewer?.favorites?.includes(id) ?? false;
      return { slug, title, description, body, tagList, favorited, favoritesCount, ...shown };
    });
  }

  async function showArticle(row: Article | undefined, request: Request) {
    return { article: (await showArticles([found(row, "article")], request))[0] };
  }

  async function showComments(rows: Comment[], request: Request) {
    const all = await withAuthors(rows, request);
    return all.map(({ post, shown }) => ({ id: post.number, body: post.body, ...shown }));
  }

  api.post("/users", async (request, response) => {
    const user = required(wrapped(request, "user"), "email", "username", "password");
    const password = await hashPassword(user.password);
    response.status(201).json(account(await store.createUser({ ...user, password })));
  });

  api.post("/users/login", async (request, response) => {
    const { email, password } = required(wrapped(request, "user"), "email", "password");
    const user = await store.findUser({ email });
    if (!user || !(await checkPassword(password, user.password))) {
      refuse(401, "email or password", "is invalid");
    }
    response.json(account(user));
  });

  api.get("/user", async (request, response) => {
    response.json(account(found(await store.user(signedIn(request)), "user")));
  });

  api.put("/user", async (request, response) => {
    const [me, given] = [signedIn(request), wrapped(request, "user")];
    const patch: Partial<User> = optional(given, "email", "username", "password");
    if (patch.password) patch.password = await hashPassword(patch.password);
    for (const name of ["bio", "image"] as const) {
      patch[name] = given[name] === "" || given[name] === null ? null : optional(given, name)[name];
    }
    response.json(account(await store.updateUser(me, patch)));
  });

  const named = async ({ params }: Request) =>
    found(await store.findUser({ username: String(params.name) }), "profile");

  api.get("/profiles/:name", async (request, response) => {
    const me = reader(request);
    const [user, viewer] = await Promise.all([named(request), me ? store.user(me) : undefined]);
    response.json({ profile: profile(user, viewer) });
  });

  for (const method of ["post", "delete"] as const) {
    const on = method === "post";
    api[method]("/profiles/:name/follow", async (request, response) => {
      const [me, user] = [signedIn(request), await named(request)];
      await store.follow(me, user.id, on);
      response.json({ profile: { ...profile(user), following: on } });
    });

    api[method]("/articles/:slug/favorite", async (request, response) => {
      const article = await store.favorite(signedIn(request), articleId(request), on);
      response.json(await showArticle(article, request));
    });
  }

  api.get("/articles", async (request, response) => {
    const search = optional(request.query, "tag", "author", "favorited");
    const { rows, total } = await store.search(search, paging(request));
    response.json({ articles: await showArticles(rows, request), articlesCount: total });
  });

  api.get("/articles/feed", async (request, response) => {
    const me = found(await store.user(signedIn(request)), "user");
    const { rows, total } = await store.feed(me, paging(request));
    response.json({ articles: await showArticles(rows, request), articlesCount: total });
  });

  api.post("/articles", async (request, response) => {
    const [me, given] = [signedIn(request), wrapped(request, "article")];
    const text = required(given, "title", "description", "body");
    const id = randomBytes(8).toString("hex");
    const draft = { ...text, slug: slugOf(text.title, id), tagList: tagList(given.tagList ?? []) };
    response.status(201).json(await showArticle(await store.createArticle(id, me, draft), request));
  });

  api.get("/articles/:slug", async (request, response) => {
    response.json(await showArticle(await store.article(articleId(request)), request));
  });

  api.put("/articles/:slug", async (request, response) => {
    const [me, id, given] = [signedIn(request), articleId(request), wrapped(request, "article")];
    const text = optional(given, "title", "description", "body");
    const article = await store.updateArticle(id, ownedBy(me), {
      ...text,
      slug: text.title && slugOf(text.title, id),
      tagList: given.tagList === undefined ? undefined : tagList(given.tagList),
    });
    response.json(await showArticle(article, request));
  });

  api.delete("/articles/:slug", async (request, response) => {
    const me = signedIn(request);
    found(await store.deleteArticle(articleId(request), ownedBy(me)), "article");
    response.status(204).end();
  });

  api.post("/articles/:slug/comments", async (request, response) => {
    const [me, { body }] = [signedIn(request), required(wrapped(request, "comment"), "body")];
    const comment = found(await store.addComment(articleId(request), me, body), "article");
    response.json({ comment: (await showComments([comment], request))[0] });
  });

  api.get("/articles/:slug/comments", async (request, response) => {
    const id = articleId(request);
    const [article, comments] = await Promise.all([store.article(id), store.comments(id)]);
    found(article, "article");
    response.json({ comments: await showComments(comments, request) });
  });

  api.delete("/articles/:slug/comments/:number", async (request, response) => {
    const [me, id, number] = [signedIn(request), articleId(request), Number(request.params.number)];
    ownedBy(me)(found(await store.comment(id, number), "comment"));
    await store.deleteComment(id, number);
    response.status(204).end();
  });

  api.get("/tags", async (_request, response) => {
    response.json({ tags: await store.tags() });
  });

  return express().use(express.json({ limit: "500kb" })).use("/api", api).use(sendError);
}
