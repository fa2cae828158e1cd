/** `borough-client/express-session`: a store for the sessions of `express-session`. */

import session, { type SessionData } from "express-session";
import { isBoroughError, type Borough, type Collection, type Item } from "../index.js";
import { hashKey } from "./key.js";

const DAY_MS = 24 * 60 * 60 * 1000;
const TTL_MAX_MS = 100 * 365 * DAY_MS;

export interface SessionStoreOptions {
  client: Borough;
  /** An unsorted collection that holds nothing else. Default: `sessions`. */
  collection?: string;
  /** The lifetime of an idle session whose cookie has no expiry time. Default: a day. */
  ttlMs?: number;
  /** Saves a write for each request, but sessions then expire unless they are changed. */
  disableTouch?: boolean;
}

/** The session is JSON text, because a document cannot hold every string, such as half an emoji. */
interface Stored {
  session: string;
  /** The cookie of the last touch, which overrides the one in `session`. */
  cookie?: string;
}

function parse({ data }: Item<Stored>): SessionData {
  const stored = JSON.parse(data.session) as SessionData;
  if (data.cookie) stored.cookie = JSON.parse(data.cookie) as SessionData["cookie"];
  return stored;
}

type Callback<R> = (error: unknown, result?: R) => void;

/** The callback runs outside the promise, so that what it throws does not call it again. */
function settle<R>(work: Promise<R>, callback?: Callback<R>): void {
  work.then(
    (result) => queueMicrotask(() => callback?.(null, result)),
    (error: unknown) => queueMicrotask(() => callback?.(error)),
  );
}

export class BoroughSessionStore extends session.Store {
  readonly #client: Borough;
  readonly #sessions: Collection<Stored>;
  readonly #ttlMs: number;
  readonly #disableTouch: boolean;

  constructor(options: SessionStoreOptions) {
    super();
    this.#client = options.client;
    this.#sessions = options.client.collection(options.collection ?? "sessions");
    this.#ttlMs = options.ttlMs ?? DAY_MS;
    this.#disableTouch = options.disableTouch ?? false;
  }

  get(sid: string, callback: Callback<SessionData | null>): void {
    const found = this.#sessions.get(hashKey(sid)).then((doc) => doc && parse(doc));
    settle(found, callback);
  }

  set(sid: string, data: SessionData, callback?: Callback<void>): void {
    settle(this.#set(hashKey(sid), data), callback);
  }

  /** Renews the TTL and the cookie. It never revives a session that was destroyed meanwhile. */
  override touch(sid: string, data: SessionData, callback?: Callback<void>): void {
    settle(this.#touch(hashKey(sid), data), callback);
  }

  destroy(sid: string, callback?: Callback<void>): void {
    const deleted = this.#sessions.delete(hashKey(sid)).then(() => undefined);
    settle(deleted, callback);
  }

  override all(callback: Callback<SessionData[]>): void {
    const items = this.#sessions.list().toArray();
    const sessions = items.then((items) => items.map(parse));
    settle(sessions, callback);
  }

  override length(callback: Callback<number>): void {
    settle(this.#sessions.count(), callback);
  }

  override clear(callback?: Callback<void>): void {
    settle(this.#clear(), callback);
  }

  #lifetimeMs(data: SessionData): number {
    const expires = (data.cookie as SessionData["cookie"] | undefined)?.expires;
    return Math.min(expires ? new Date(expires).getTime() - Date.now() : this.#ttlMs, TTL_MAX_MS);
  }

  async #set(id: string, data: SessionData): Promise<void> {
    const ttlMs = this.#lifetimeMs(data);
    const session = JSON.stringify(data);
    await (ttlMs > 0 ? this.#sessions.put(id, { session }, { ttlMs }) : this.#sessions.delete(id));
  }

  async #touch(id: string, data: SessionData): Promise<void> {
    if (this.#disableTouch) return;
    const ttlMs = this.#lifetimeMs(data);
    const cookie = JSON.stringify(data.cookie);
    try {
      await (ttlMs > 0 ? this.#sessions.patch(id, { cookie }, { ttlMs }) : this.#sessions.delete(id));
    } catch (error) {
      if (!isBoroughError(error, "document-not-found")) throw error;
    }
  }

  async #clear(): Promise<void> {
    for await (const { items } of this.#sessions.query({ scan: true, fields: [] }).pages()) {
      await this.#client.batchWrite(items.map(({ id }) => this.#sessions.op.delete(id)));
    }
  }
}
