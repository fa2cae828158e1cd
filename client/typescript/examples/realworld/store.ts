/** The data layer. An article's slug ends in its id, so no request is spent on finding it. */

import { and, gt, has, isBoroughError, not, oneOf } from "borough-client";
import type { Borough, Filter, Op } from "borough-client";

export type Account = Record<"email" | "username" | "password", string>;
export type Profile = Partial<Record<"bio" | "image", string | null>>;
type Lists = Partial<Record<"following" | "favorites", string[]>>;
export type User = Account & Profile & Lists & { id: string; sizes?: Record<keyof Lists, number> };
export type Draft = Record<"slug" | "title" | "description" | "body", string> & { tagList: string[] };
export type Post = Record<"authorId" | "createdAt" | "updatedAt", string>;
type Counters = Record<"favoritesCount" | "lastComment" | "revision", number>;
export type Article = Draft & Post & Counters & { id: string };
export type Comment = Post & { number: number; body: string };
export type Search = Partial<Record<"tag" | "author" | "favorited", string>>;
export type Paging = Record<"skip" | "limit", number>;

/** `oneOf` takes 1,000 values, so that is how many authors or favourites a user can have. */
const LIST_MAX = 1000;
const SUMMARY = ["id", "slug", "title", "description", "tagList", "favoritesCount"] as const;
const POST = ["authorId", "createdAt", "updatedAt"] as const;

const now = () => new Date().toISOString();
const commentKey = (id: string, number: number) => [id, `${number}`.padStart(10, "0")] as const;

/** A condition that does not hold is no failure here. */
function unlessUnmet(error: unknown): null {
  if (isBoroughError(error, "precondition-failed", "document-not-found")) return null;
  throw error;
}

export function openStore(db: Borough) {
  const users = db.collection<User>("users");
  const articles = db.collection<Article>("articles");
  const comments = db.collection<Comment>("comments");
  const tags = db.collection<{ uses: number }>("tags");

  const article = async (id: string) => (await articles.get(id))?.data;
  const countTags = (list: string[], except: string[], uses: number) =>
    list
      .filter((tag) => !except.includes(tag))
      .map((tag) => tags.op.update(tag, { add: { uses }, orCreate: {} }));

  /** Fails if the list is already as wanted, so that its counters stay exact. */
  function toggle(me: string, list: keyof Lists, id: string, on: boolean) {
    const [listed, size] = [{ [list]: has(id) }, `sizes.${list}`];
    const change = on
      ? { addToSet: { [list]: [id] }, if: not<User>(listed), atMost: { [size]: LIST_MAX } }
      : { remove: { [list]: [id] }, if: listed };
    return users.op.update(me, { ...change, add: { [size]: on ? 1 : -1 } });
  }

  async function newest(where: Filter<Article>, paging: Paging) {
    const fields = [...SUMMARY, ...POST];
    const order = { orderBy: { createdAt: "desc" }, totalSize: true } as const;
    const page = await articles.query({ where, fields, ...order, ...paging }).page();
    return { rows: page.items.map(({ data }) => data), total: page.totalSize ?? 0 };
  }

  /** Applies `ops` unless the article was edited since it was read, because its tags are counted. */
  async function edit(id: string, ops: (old: Article, unchanged: { if: Filter<Article> }) => Op[]) {
    for (let old; (old = await article(id)); ) {
      const list = ops(old, { if: { revision: old.revision } });
      const results = await db.transact(list).catch(unlessUnmet);
      if (results) return (results[0] as { data: Article }).data;
    }
    return undefined;
  }

  return {
    article,
    user: async (id: string) => (await users.get(id))?.data,
    findUser: async (where: Filter<User>) => (await users.query({ where }).first())?.data,
    createUser: async (account: Account) => (await users.create(account)).data,
    updateUser: async (id: string, patch: Partial<User>) => (await users.patch(id, patch)).data,
    follow: (me: string, id: string, on: boolean) =>
      db.transact([toggle(me, "following", id, on)]).catch(unlessUnmet),

    /** The authors of a page and its reader, in one batch. */
    async people(posts: Post[], me: string | undefined) {
      const ids = new Set([...posts.map((post) => post.authorId), ...(me ? [me] : [])]);
      return new Map((await users.batchGet(ids)).map((user) => [user?.id, user?.data]));
    },

    async search({ tag, author, favorited }: Search, paging: Paging) {
      const names = [author, favorited].filter((name) => name !== undefined);
      const where = { username: oneOf(names) };
      const found = names.length > 0 ? await users.query({ where }).toArray() : [];
      const named = (name: string) => found.find((user) => user.data.username === name)?.data;
      const filter = and<Article>(
        tag === undefined ? {} : { tagList: has(tag) },
        author === undefined ? {} : { authorId: named(author)?.id ?? "" },
        favorited === undefined ? {} : { id: oneOf(named(favorited)?.favorites ?? []) },
      );
      return newest(filter, paging);
    },
    feed: (me: User, paging: Paging) => newest({ authorId: oneOf(me.following ?? []) }, paging),

    async createArticle(id: string, authorId: string, draft: Draft) {
      const [createdAt, counters] = [now(), { favoritesCount: 0, lastComment: 0, revision: 0 }];
      const data = { ...draft, ...counters, id, authorId, createdAt, updatedAt: createdAt };
      const put = articles.op.put(id, data, { ifAbsent: true });
      await db.transact([put, ...countTags(draft.tagList, [], 1)]);
      return data;
    },
    updateArticle: (id: string, authorize: (old: Article) => void, draft: Partial<Draft>) =>
      edit(id, (old, unchanged) => {
        authorize(old);
        const [before, after] = [old.tagList, draft.tagList ?? old.tagList];
        const change = { merge: { ...draft, updatedAt: now() }, add: { revision: 1 } };
        const update = articles.op.update(id, change, { ...unchanged, return: true });
        return [update, ...countTags(after, before, 1), ...countTags(before, after, -1)];
      }),
    async deleteArticle(id: string, authorize: (old: Article) => void) {
      const deleted = await edit(id, (old, unchanged) => {
        authorize(old);
        const remove = articles.op.delete(id, { ...unchanged, return: true });
        return [remove, ...countTags(old.tagList, [], -1)];
      });
      if (deleted) await comments.deleteAll(id);
      return deleted;
    },
    async favorite(me: string, id: string, on: boolean) {
      const count = articles.op.update(id, { add: { favoritesCount: on ? 1 : -1 } }, { return: true });
      const done = await db.transact([count, toggle(me, "favorites", id, on)]).catch(unlessUnmet);
      return done ? done[0].data : article(id);
    },

    async addComment(id: string, authorId: string, body: string) {
      const counted = await articles.update(id, { add: { lastComment: 1 } }).catch(unlessUnmet);
      if (!counted) return undefined;
      const [number, createdAt] = [counted.data.lastComment, now()];
      const comment = { number, authorId, body, createdAt, updatedAt: createdAt };
      const put = comments.op.put(commentKey(id, number), comment);
      const done = await db.transact([articles.op.check(id, { ifMatch: "*" }), put]).catch(unlessUnmet);
      return done && comment;
    },
    comments: async (id: string) =>
      (await comments.list({ partition: id, pageSize: 1000 }).toArray()).map(({ data }) => data),
    comment: async (id: string, number: number) => (await comments.get(commentKey(id, number)))?.data,
    deleteComment: (id: string, number: number) => comments.delete(commentKey(id, number)),

    async tags() {
      const popular = tags.query({ where: { uses: gt(0) }, orderBy: { uses: "desc" }, limit: 100 });
      return (await popular.toArray()).map(({ id }) => id);
    },
  };
}
