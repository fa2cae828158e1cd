/** `borough-client/express-session`: a store for the sessions of `express-session`. */

import session, { type SessionData, type Store } from "express-session";
import { invalid } from "../error.js";
import { isBoroughError, stringifyJson, type Borough, type Collection, type Item } from "../index.js";
import { checkOptions } from "../options.js";
import { orDelete, TTL_MAX_MS } from "./entry.js";
import { hashKey } from "./key.js";

const DAY_MS = 24 * 60 * 60 * 1000;
const OPTIONS = ["client", "collection", "ttlMs", "disableTouch", "userOf", "indexed", "storeIds"];

type UserId = string | number;

export interface SessionStoreOptions {
  client: Borough;
  /** An unsorted collection that holds nothing else. Default: `sessions`. */
  collection?: string;
  /** The lifetime of an idle session whose cookie has no expiry time. Default: a day. */
  ttlMs?: number;
  /** Saves a write for each request, but sessions then expire unless they are changed. */
  disableTouch?: boolean;
  /** Who is logged in to a session, for `findByUser` and `destroyByUser`. It gets the session as it is stored. */
  userOf?: (session: SessionData) => UserId | null | undefined;
  /** Finds a user's sessions through an index on `user`, instead of reading all. Older sessions need `reindex`. */
  indexed?: boolean;
  /** Also stores session ids in the clear, for `ids` and as `id` in `all`. Backups then hold them too. */
  storeIds?: boolean;
}

export interface UserSession {
  /** Names the session in `destroyByUser`. It is a hash of the id, so a page can show it. */
  handle: string;
  session: SessionData;
}

/** The session is JSON text, because a document cannot hold every string, such as half an emoji. */
interface Stored {
  session: string;
  /** The cookie of the last touch, which overrides the one in `session`. */
  cookie?: string;
  /** A hash of the user's id. */
  user?: string | undefined;
  /** The session's id as JSON text, with `storeIds`. */
  sid?: string | undefined;
}

function parse({ data }: Item<Stored>): SessionData {
  const stored = JSON.parse(data.session) as SessionData;
  if (data.cookie) stored.cookie = JSON.parse(data.cookie) as SessionData["cookie"];
  return stored;
}

const idOf = (sid: string) => JSON.parse(sid) as string;

function userKey(user: unknown): string {
  // As text, all objects would be the same user.
  if (typeof user === "string" || typeof user === "number") return hashKey(`${user}`);
  throw invalid(`a user's id must be a string or a number, not ${user === null ? user : typeof user}`);
}

function unlessEnded(error: unknown): void {
  if (!isBoroughError(error, "document-not-found", "precondition-failed")) throw error;
}

type Callback<R> = (error: unknown, result?: R) => void;

/** The callback runs outside the promise, so that what it throws does not call it again. */
function settle<R>(work: Promise<R>, callback?: Callback<R>): void {
  work.then(
    (result) => queueMicrotask(() => callback?.(null, result)),
    (error: unknown) => queueMicrotask(() => callback?.(error)),
  );
}

/** With `session.Store` as the base, the type declarations would need `esModuleInterop`. */
const Base: typeof Store = session.Store;

export class BoroughSessionStore extends Base {
  readonly #client: Borough;
  readonly #sessions: Collection<Stored>;
  readonly #ttlMs: number;
  readonly #disableTouch: boolean;
  readonly #userOf: SessionStoreOptions["userOf"];
  readonly #indexed: boolean;
  readonly #storeIds: boolean;
  /** The requests' sessions that have been in the store: those that were loaded, and those that were saved. */
  readonly #known = new WeakSet<object>();

  constructor(options: SessionStoreOptions) {
    super();
    checkOptions("BoroughSessionStore", options, OPTIONS);
    this.#client = options.client;
    this.#sessions = options.client.collection(options.collection ?? "sessions");
    this.#ttlMs = options.ttlMs ?? DAY_MS;
    this.#disableTouch = options.disableTouch ?? false;
    this.#userOf = options.userOf;
    this.#indexed = options.indexed ?? false;
    this.#storeIds = options.storeIds ?? false;
  }

  override createSession(...args: Parameters<Store["createSession"]>): ReturnType<Store["createSession"]> {
    const created = super.createSession(...args);
    this.#known.add(created);
    return created;
  }

  get(sid: string, callback: Callback<SessionData | null>): void {
    const found = this.#sessions.get(hashKey(sid)).then((doc) => doc && parse(doc));
    settle(found, callback);
  }

  set(sid: string, data: SessionData, callback?: Callback<void>): void {
    settle(this.#set(sid, data), callback);
  }

  /** Renews the TTL and the cookie. It never revives a session that was destroyed meanwhile. */
  override touch(sid: string, data: SessionData, callback?: Callback<void>): void {
    settle(this.#touch(sid, data), callback);
  }

  destroy(sid: string, callback?: Callback<void>): void {
    const deleted = this.#sessions.delete(hashKey(sid)).then(() => undefined);
    settle(deleted, callback);
  }

  override all(callback: Callback<SessionData[]>): void {
    const items = this.#sessions.list().toArray();
    const withId = (item: Item<Stored>) => ({ ...parse(item), ...(item.data.sid && { id: idOf(item.data.sid) }) });
    const sessions = items.then((items) => items.map(withId));
    settle(sessions, callback);
  }

  /** The ids of the sessions that were saved or touched with `storeIds`. */
  ids(callback: Callback<string[]>): void {
    settle(this.#ids(), callback);
  }

  override length(callback: Callback<number>): void {
    settle(this.#sessions.count(), callback);
  }

  override clear(callback?: Callback<void>): void {
    settle(this.#clear(), callback);
  }

  /** The `handle` of the session with this id, such as `request.sessionID`. */
  handleOf(sid: string): string {
    return hashKey(sid);
  }

  async findByUser(user: UserId): Promise<UserSession[]> {
    const key = userKey(user);
    this.#needUsers();
    const items = this.#indexed ? this.#sessions.query({ where: { user: key } }) : this.#sessions.list();
    const found: UserSession[] = [];
    for await (const item of items) {
      if (this.#userKeyOf(item.data.session) === key) found.push({ handle: item.id, session: parse(item) });
    }
    return found;
  }

  /** Ends a user's sessions: all, all `except` one, or `only` one, each named by its handle. Returns their number. */
  async destroyByUser(user: UserId, options: { except?: string; only?: string } = {}): Promise<number> {
    const stray = Object.keys(options).find((name) => name !== "except" && name !== "only");
    if (stray !== undefined) throw invalid(`destroyByUser takes no option \`${stray}\``, stray);
    // An `only` that is undefined must not widen the call to all sessions.
    const chosen = (handle: string) => handle !== options.except && (!("only" in options) || handle === options.only);
    const handles = (await this.findByUser(user)).map(({ handle }) => handle).filter(chosen);
    const deleted = await this.#client.batchWrite(handles.map((handle) => this.#sessions.op.delete(handle)));
    return deleted.filter(Boolean).length;
  }

  /** Records the user of each session that was saved without `userOf`, or with another one. */
  async reindex(): Promise<void> {
    this.#needUsers();
    const withUser = (stored: Stored) => ({ ...stored, user: this.#userKeyOf(stored.session) });
    for await (const { id, data } of this.#sessions.list()) {
      if (withUser(data).user !== data.user) await this.#sessions.update(id, withUser).catch(unlessEnded);
    }
  }

  #needUsers(): void {
    if (!this.#userOf) throw invalid("the store needs the option `userOf` to know the users of sessions");
  }

  #userKeyOf(session: string): string | undefined {
    const user = this.#userOf?.(JSON.parse(session) as SessionData) ?? undefined;
    return user === undefined ? undefined : userKey(user);
  }

  #sidText(sid: string): string | undefined {
    return this.#storeIds ? JSON.stringify(sid) : undefined;
  }

  async #ids(): Promise<string[]> {
    if (!this.#storeIds) throw invalid("the store keeps only hashes of ids, unless it has the option `storeIds`");
    const items = await this.#sessions.query({ scan: true, fields: ["sid"] }).toArray();
    return items.flatMap(({ data }) => (data.sid ? [idOf(data.sid)] : []));
  }

  #lifetimeMs(data: SessionData): number {
    const expires = (data.cookie as SessionData["cookie"] | undefined)?.expires;
    return Math.min(expires ? new Date(expires).getTime() - Date.now() : this.#ttlMs, TTL_MAX_MS);
  }

  async #set(sid: string, data: SessionData): Promise<void> {
    const [id, ttlMs] = [hashKey(sid), this.#lifetimeMs(data)];
    if (!(ttlMs > 0)) return void (await this.#sessions.delete(id));
    await orDelete(this.#sessions, id, async () => {
      // This only refuses what JSON would lose: express-session cannot work with a `bigint`.
      stringifyJson(data);
      const session = JSON.stringify(data);
      const stored = { session, user: this.#userKeyOf(session), sid: this.#sidText(sid) };
      // A request that began before a logout must not bring its session back.
      const mustExist = this.#known.has(data) && (data as { id?: string }).id === sid;
      await this.#sessions.put(id, stored, { ttlMs, return: false, ...(mustExist && { ifMatch: "*" }) }).catch(unlessEnded);
    });
    this.#known.add(data);
  }

  async #touch(sid: string, data: SessionData): Promise<void> {
    if (this.#disableTouch) return;
    const [id, ttlMs] = [hashKey(sid), this.#lifetimeMs(data)];
    const patch = { cookie: JSON.stringify(data.cookie), sid: this.#sidText(sid) };
    await (ttlMs > 0 ? this.#sessions.patch(id, patch, { ttlMs, return: false }) : this.#sessions.delete(id)).catch(unlessEnded);
  }

  async #clear(): Promise<void> {
    for await (const { items } of this.#sessions.query({ scan: true, fields: [] }).pages()) {
      await this.#client.batchWrite(items.map(({ id }) => this.#sessions.op.delete(id)));
    }
  }
}
