/** The client, and the calls that span collections. */

import { batchGet, batchWrite, transact } from "./batch.js";
import type { Core } from "./call.js";
import { Collection } from "./collection.js";
import type { AnyReferences } from "./expand.js";
import type { Op, Results } from "./op.js";
import { checkOptions } from "./options.js";
import { Seen } from "./session.js";
import { deleteAll } from "./steps.js";
import type { Revive } from "./stored.js";
import { Subscription } from "./subscription.js";
import { transaction, type Transaction } from "./transaction.js";
import { Transport, type ClientOptions } from "./transport.js";
import type { CallOptions, Data, DeleteAllOptions, KeyedOptions, ReadOptions, ReviveOptions } from "./types.js";
import { watch, type Watch, type WatchOptions } from "./watch.js";
import { segment } from "./wire.js";

/** A client of one cluster. It connects when it is first used, and needs no closing. */
export class Borough {
  #core: Core;

  constructor(options: ClientOptions = {}) {
    this.#core = { transport: new Transport(options) };
  }

  /** @internal For this package's adapters. */
  get core(): Core {
    return this.#core;
  }

  /** `R` has the types of what `expand` loads, by reference, as in `{ author: Member; tags: Tag[] }`. */
  collection<T extends object = Data, R extends object = AnyReferences>(
    name: string,
    options?: ReviveOptions<NoInfer<T>>,
  ): Collection<T, R> {
    return new Collection(this.#reviving("collection", options), name);
  }

  subscription<T extends object = Data>(name: string, options?: ReviveOptions<NoInfer<T>>): Subscription<T> {
    return new Subscription(this.#reviving("subscription", options), name);
  }

  /**
   * A client whose reads may go to followers, but see at least what it has written or read. Pass an
   * earlier `sessionToken` to continue that session.
   */
  session(token?: string): Borough {
    // Its own transport is replaced, so that both clients share what they know of the routers.
    const session = new Borough({ url: "http://127.0.0.1:8080" });
    session.#core = { transport: this.#core.transport, seen: new Seen() };
    if (token) session.#core.seen?.merge(token);
    return session;
  }

  /** What this session has seen. It is `undefined` outside a session and before its first call. */
  get sessionToken(): string | undefined {
    return this.#core.seen?.token;
  }

  /** Applies up to 1,000 writes, all or none, or reads up to 1,000 documents at one moment. */
  transact<const Ops extends readonly Op[]>(ops: Ops, options?: KeyedOptions) {
    return transact(this.#core, ops, options) as Promise<Results<Ops>>;
  }

  /**
   * Runs `work`, and then applies its writes, all or none, unless a document that it read has changed. Then it starts
   * over, so `work` may run several times. The deadline covers all runs.
   */
  async transaction<R>(work: (tx: Transaction) => R | Promise<R>, options?: CallOptions): Promise<R> {
    return transaction(this.#core, work, options);
  }

  /** Reads any number of documents from any collections, but not at one moment. */
  batchGet<const Ops extends readonly Op[]>(ops: Ops, options?: ReadOptions) {
    return batchGet(this.#core, ops, options) as Promise<Results<Ops>>;
  }

  /**
   * Applies any number of writes, each by itself, and those to one document in order. If any fails,
   * it throws a `BatchError` with all results.
   */
  batchWrite<const Ops extends readonly Op[]>(ops: Ops, options?: KeyedOptions) {
    return batchWrite(this.#core, ops, options) as Promise<Results<Ops>>;
  }

  /** Deletes an id's documents in every collection, and returns their number. */
  async deleteAll(id: string, options?: DeleteAllOptions): Promise<number> {
    return deleteAll(this.#core, "partitions", id, options);
  }

  /** Follows the changes of one id, in every collection that records them. */
  async watchPartition<T extends object = Data>(
    id: string,
    options?: WatchOptions,
  ): Promise<Watch<T>> {
    return watch(this.#core, `partitions/${segment(id)}`, options);
  }

  #reviving(call: string, options?: { revive?: object }): Core {
    checkOptions(call, options, ["revive"]);
    return { ...this.#core, revive: options?.revive as Revive };
  }
}
