/** Change events, and watches that follow them with long polls and resume after any outage. */

import { sleep, type Core } from "./call.js";
import { isRetryable, type BoroughError } from "./error.js";
import { isObject } from "./json.js";
import { POLL_WAIT_MS, RETRY_PAUSE_MS } from "./limits.js";
import { CALL, checkOptions } from "./options.js";
import { onAbort } from "./platform.js";
import { Source } from "./source.js";
import { revived, type Revive } from "./stored.js";
import { readCall, send } from "./transport.js";
import type { CallOptions } from "./types.js";
import { duration, expect, itemsOf, queryString, type WirePage } from "./wire.js";

/** `current` and `complete` come only with `from: "documents"`. Newer routers may add types. */
export type ChangeType =
  | ("created" | "replaced" | "merged" | "deleted" | "expired" | "current" | "complete")
  | (string & {});

export interface Change<T> {
  type: ChangeType;
  collection: string;
  /** The document's id. It is empty for `complete`. */
  id: string;
  sort: string | undefined;
  /** The document after and before the change, if there is one and it was recorded. */
  data: T | null;
  previous: T | null;
  etag: string | undefined;
  /** The same in every delivery of this event. */
  eventId: string;
  /** Orders the changes of one id, as text. */
  sequence: string;
  /** Whether a restore in place made the change. */
  restored: boolean;
  /** The whole CloudEvent. */
  event: Record<string, unknown>;
}

interface CloudEvent<T> extends Record<string, unknown> {
  type: string;
  source: string;
  id: string;
  subject?: string;
  sortkey?: string;
  sequence?: string;
  etag?: string;
  data?: { document?: T; previous?: T };
}

export function toChange<T>(raw: unknown, revive: Revive): Change<T> {
  expect(isObject(raw) && typeof raw.id === "string");
  const event = raw as CloudEvent<T>;
  return {
    type: event.type.replace(/.*\./, ""),
    collection: event.source.replace(/.*\//, ""),
    id: event.subject ?? "",
    sort: event.sortkey,
    data: revived(event.data?.document ?? null, revive),
    previous: revived(event.data?.previous ?? null, revive),
    etag: event.etag,
    eventId: event.id,
    sequence: event.sequence ?? "",
    restored: event.restored === true,
    event,
  };
}

/** The deadline applies to starting the watch. Aborting `signal` later ends it without an error. */
export interface WatchOptions extends CallOptions {
  /** `oldest` is all retained changes; `documents` is every document, then all changes. Default: `now`. */
  from?: "now" | "oldest" | "documents";
  /** Resumes at the `token` of an earlier watch. It overrides `from`. */
  token?: string | undefined;
  pageSize?: number;
  /** Fewer images than the collection records. */
  images?: "none" | "after";
  /** Only part K of N equal parts of the ids, counting from 1. */
  slice?: readonly [k: number, n: number];
  /** Hears of errors that the watch retries. */
  onError?: (error: BoroughError) => void;
}

type Batch<T> = Required<WirePage<Change<T>>>;
type Poll<T> = (token: string | undefined, signal: AbortSignal) => Promise<Batch<T>>;

/** An endless series of changes. It throws only errors that retrying cannot fix, such as `position-expired`. */
export class Watch<T> extends Source implements AsyncIterable<Change<T>> {
  #token: string | undefined;
  #batch: Batch<T> | undefined;
  readonly #poll: Poll<T>;
  readonly #options: WatchOptions;

  /** @internal */
  constructor(first: Batch<T>, poll: Poll<T>, options: WatchOptions) {
    super();
    this.#token = first.items.length > 0 ? options.token : first.nextPageToken;
    this.#batch = first;
    this.#poll = poll;
    this.#options = options;
  }

  /**
   * Where to resume once the events that you have received are processed. It advances with the last
   * event of each batch, so a resumed watch may repeat some.
   */
  get token(): string | undefined {
    return this.#token;
  }

  /** Yields each batch, including the empty ones with which an idle watch renews its token. */
  batches(): AsyncGenerator<Change<T>[], void> {
    return this.interruptible((left) => this.#batches(left));
  }

  [Symbol.asyncIterator](): AsyncGenerator<Change<T>, void> {
    return this.interruptible((left) => this.#changes(left));
  }

  async *#batches(left: AbortController): AsyncGenerator<Change<T>[], void> {
    for (let batch; (batch = await this.#next(left)); ) {
      this.#finish(batch);
      yield batch.items;
    }
  }

  async *#changes(left: AbortController): AsyncGenerator<Change<T>, void> {
    for (let batch; (batch = await this.#next(left)); ) {
      const change = batch.items.shift();
      if (batch.items.length === 0) this.#finish(batch);
      if (change) yield change;
    }
  }

  #finish(batch: Batch<T>): void {
    this.#token = batch.nextPageToken;
    this.#batch = undefined;
  }

  /** `left` aborts when the consumer leaves. The watch's own signal is passed on to it. */
  async #next(left: AbortController): Promise<Batch<T> | undefined> {
    const { signal, onError } = this.#options;
    const ended = () => left.signal.aborted || signal?.aborted;
    while (!ended()) {
      if (this.#batch) return this.#batch;
      const forget = onAbort(signal, () => left.abort());
      try {
        this.#batch = await this.#poll(this.#token, left.signal);
      } catch (error) {
        if (ended()) break;
        if (!isRetryable(error)) throw error;
        onError?.(error);
        await sleep(error.retryAfterMs ?? RETRY_PAUSE_MS, left.signal);
      } finally {
        forget();
      }
    }
    return undefined;
  }
}

/** `subject` is a collection, or `partitions/ID`. */
export async function watch<T>(core: Core, subject: string, options: WatchOptions = {}) {
  checkOptions("watch", options, [...CALL, "from", "token", "pageSize", "images", "slice", "onError"]);
  const { from, pageSize, images, slice, timeoutMs = core.transport.timeoutMs } = options;
  const fixed = { from, pageSize, images, slice: slice?.join("/") };
  const poll = (pageToken: string | undefined, signal: AbortSignal | undefined, waitMs = POLL_WAIT_MS) =>
    // With several routers, an attempt gets half of the deadline.
    send(readCall(core, `watch ${subject}`, { signal, timeoutMs: timeoutMs + 2 * waitMs }), {
      method: "GET",
      background: waitMs > 0,
      path: `/v1/${subject}:watch${queryString({ ...fixed, pageToken, wait: duration(waitMs) })}`,
      decode({ body }): Batch<T> {
        const { nextPageToken } = body as WirePage;
        expect(typeof nextPageToken === "string");
        return { items: itemsOf(body).map((event) => toChange<T>(event, core.revive)), nextPageToken };
      },
    });
  // A request without a token must not wait, because its retry would start at a later "now".
  return new Watch(await poll(options.token, options.signal, 0), poll, options);
}
