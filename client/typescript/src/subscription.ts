/** The requests of a subscription's workers. Delivery is at least once, so none needs a key. */

import type { Core } from "./call.js";
import { isBoroughError } from "./error.js";
import { stringifyJson } from "./json.js";
import { EVENTS_MAX } from "./limits.js";
import { CALL, checkOptions } from "./options.js";
import { readCall, send } from "./transport.js";
import type { CallOptions } from "./types.js";
import { toChange, type Change } from "./watch.js";
import { duration, expect, itemsOf } from "./wire.js";
import { runWorker, type Job, type WorkerOptions } from "./worker.js";

/** A leased event. */
export interface Delivery<T> extends Change<T> {
  ackId: string;
  /** 1 plus the number of failed deliveries. */
  attempt: number;
}

/** `expired`: the lease had ended, so the event may be delivered again. `unknown`: there was no clear answer. */
export type LeaseStatus = "ok" | "expired" | "unknown";

export interface PullOptions extends CallOptions {
  /** The most events, up to 1,000. Default: 10. */
  max?: number;
  /** How long no other worker gets them. Default: 30,000. */
  leaseMs?: number;
  /** How long to wait for the first event, up to 60,000. Twice this is added to the default deadline. Default: 0. */
  waitMs?: number;
}

/** What the attempts so far have shown of one lease. */
interface Progress {
  ackId: string;
  status: LeaseStatus;
  doubt: boolean;
}

export class Subscription<T> {
  readonly #core: Core;
  readonly name: string;

  /** @internal */
  constructor(core: Core, name: string) {
    this.#core = core;
    this.name = name;
  }

  /**
   * Runs `handler` on each event, and on the events of one id in order. If it returns, the event is
   * acknowledged; if it throws, the event is delivered again. Leases are extended meanwhile.
   *
   * It continues through outages. When `signal` aborts, it finishes its events, including those of
   * the pull in flight, and resolves. That pull takes about a second, or up to its deadline in an outage.
   */
  async run(handler: (job: Job<T>) => unknown, options: WorkerOptions<T> = {}): Promise<void> {
    checkOptions("run", options, ["concurrency", "leaseMs", "signal", "onError"]);
    return runWorker(this, handler, options);
  }

  /** If the call is aborted, the events that it was about to return each lose an attempt. */
  async pull(options: PullOptions = {}): Promise<Delivery<T>[]> {
    checkOptions("pull", options, [...CALL, "max", "leaseMs", "waitMs"]);
    const { max, leaseMs, waitMs = 0, signal } = options;
    const body = { subscription: this.name, max, lease: duration(leaseMs), wait: duration(waitMs) };
    const { timeoutMs = this.#core.transport.timeoutMs + 2 * waitMs } = options;
    return send(readCall(this.#core, `pull ${this.name}`, { signal, timeoutMs }), {
      path: "/v1/-:pull",
      background: waitMs > 0,
      body: stringifyJson(body),
      decode: ({ body }) =>
        itemsOf<Record<string, unknown>>(body).map(({ ackId, attempt, event }) => {
          expect(typeof ackId === "string" && typeof attempt === "number");
          return { ...toChange<T>(event, this.#core.revive), ackId, attempt };
        }),
    });
  }

  acknowledge(ackIds: readonly string[], options?: CallOptions): Promise<LeaseStatus[]> {
    return this.#leases("acknowledge", ackIds, {}, options);
  }

  /** The leases end `leaseMs` from now. */
  async extendLease(ackIds: readonly string[], leaseMs: number, options?: CallOptions) {
    return this.#leases("extendLease", ackIds, { lease: duration(leaseMs) }, options);
  }

  /**
   * Gives events back, as a failed attempt. `delayMs` replaces the subscription's `retryDelay`.
   *
   * With `unstarted`, work on them never began: they use up no attempt, and wait only for `delayMs`.
   */
  async release(
    ackIds: readonly string[],
    options: CallOptions & { delayMs?: number; unstarted?: boolean } = {},
  ) {
    const { delayMs, unstarted } = options;
    return this.#leases("extendLease", ackIds, { lease: "0s", delay: duration(delayMs), unstarted }, options);
  }

  async #leases(method: string, all: readonly string[], members: object, options?: CallOptions) {
    checkOptions(method, options, [...CALL, "delayMs", "unstarted"]);
    const call = readCall(this.#core, `${method} ${this.name}`, options);
    const leases = all.map((ackId): Progress => ({ ackId, status: "unknown", doubt: false }));
    for (let open = leases; open.length > 0; ) {
      const part = open.slice(0, EVENTS_MAX);
      const ackIds = part.map(({ ackId }) => ackId);
      try {
        const items = await send(call, {
          path: `/v1/-:${method}`,
          background: true,
          body: stringifyJson({ subscription: this.name, ackIds, ...members }),
          decode: ({ body }) => itemsOf<{ status: number }>(body, part.length),
        });
        const failed = part.filter((lease, position) => {
          const status = items[position]?.status;
          // An earlier attempt that got no answer may be what ended the lease.
          const certain = !lease.doubt && !call.unknown;
          if (status === 200) lease.status = "ok";
          else if (status === 410 && certain) lease.status = "expired";
          lease.doubt ||= status !== 503;
          return status !== 200 && status !== 410;
        });
        open = [...failed, ...open.slice(EVENTS_MAX)];
        if (failed.length > 0 && !(await call.pause())) break;
      } catch (error) {
        const untouched = !call.unknown && leases.every(({ doubt }) => !doubt);
        if (untouched || !isBoroughError(error)) throw error;
        break;
      }
    }
    return leases.map(({ status }) => status);
  }
}
