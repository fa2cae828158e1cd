/** One call of the user's: its deadline, its idempotency key, and what its attempts may have done. */

import { BoroughError, invalid, isFinal } from "./error.js";
import { DOUBTED_KEYS_MAX, KEY_PREFIX_MAX, PAUSE_MAX_MS, PAUSE_MIN_MS, TIMER_MAX_MS } from "./limits.js";
import { onAbort } from "./platform.js";
import type { Seen } from "./session.js";
import type { Revive } from "./stored.js";
import type { Transport } from "./transport.js";

/** What the objects of one client or session share. */
export interface Core {
  transport: Transport;
  seen?: Seen;
  /** That of the collection or subscription whose call it is. */
  revive?: Revive;
}

export function checkTimeout(ms: number): number {
  if (typeof ms === "number" && ms > 0 && ms <= TIMER_MAX_MS) return ms;
  throw invalid(`${ms} is not a valid timeout in milliseconds`);
}

/** Calls `listener` after `ms`, and when `signal` aborts, unless the returned function was called before. */
export function alarm(ms: number, signal: AbortSignal | undefined, listener: () => void): () => void {
  const timer = setTimeout(listener, signal?.aborted ? 0 : ms);
  const forget = onAbort(signal, listener);
  return () => {
    clearTimeout(timer);
    forget();
  };
}

/** Resolves after `ms`, or as soon as `signal` aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const forget = alarm(ms, signal, () => {
      forget();
      resolve();
    });
  });
}

export class Call {
  /** Whether an attempt of the current write may have taken effect. */
  unknown = false;
  /** Set for writes only. */
  key: string | undefined;
  /** That of the latest attempt. */
  token: string | undefined;
  #pauses = 0;
  #deadline = 0;

  constructor(
    readonly core: Core,
    readonly operation: string,
    readonly timeoutMs: number,
    readonly signal: AbortSignal | undefined,
  ) {
    this.start();
  }

  /** Gives the call its whole time from now on. */
  start(): void {
    this.#deadline = performance.now() + checkTimeout(this.timeoutMs);
  }

  get leftMs(): number {
    return this.#deadline - performance.now();
  }

  /** The key of one request of a call that makes several. A repeat of the call gets the same ones. */
  partKey(part: number): string | undefined {
    if (this.key && this.key.length > KEY_PREFIX_MAX) {
      throw invalid(`${this.operation}: idempotencyKey must have at most ${KEY_PREFIX_MAX} characters`);
    }
    return part ? `${this.key}#part${part}` : this.key;
  }

  /** Why the call cannot go on, if it cannot. `cause` is the last attempt's error. */
  ended(cause?: BoroughError): BoroughError | undefined {
    if (this.signal?.aborted) return new BoroughError("aborted", `${this.operation}: aborted`, { cause: this.signal.reason });
    return this.leftMs < 1 ? this.timeout(cause) : undefined;
  }

  /** Throws if the call cannot go on. */
  check(cause?: BoroughError): void {
    const ended = this.ended(cause);
    if (ended) throw this.fail(ended);
  }

  timeout(cause?: BoroughError): BoroughError {
    return new BoroughError("timeout", `${this.operation}: no result within ${this.timeoutMs} ms`, { cause });
  }

  /** Backs off before a retry. Returns false at once if the deadline leaves no time for one. */
  async pause(leastMs = 0): Promise<boolean> {
    const ceilingMs = Math.min(PAUSE_MIN_MS * 2 ** this.#pauses++, PAUSE_MAX_MS);
    const ms = leastMs + (ceilingMs * (1 + Math.random())) / 2;
    if (ms >= this.leftMs) return false;
    await sleep(ms, this.signal);
    return true;
  }

  /** Waits for the user's own code, but not past the end of the call. */
  async within<R>(work: R | PromiseLike<R>): Promise<R> {
    let forget!: () => void;
    const ended = new Promise<void>((resolve) => (forget = alarm(this.leftMs, this.signal, resolve))).then(() => {
      throw this.ended() ?? this.timeout();
    });
    try {
      return await Promise.race([work, ended]);
    } finally {
      forget();
    }
  }

  /** Turns the last attempt's error into the call's, whose outcome covers all attempts. */
  fail(error: BoroughError, unknown = this.unknown): BoroughError {
    if (!this.key) {
      error.outcome = "not-applied";
      return error;
    }
    error.idempotencyKey = this.key;
    if (unknown && !isFinal(error)) error.outcome = "unknown";
    if (error.outcome === "unknown") this.doubt();
    return error;
  }

  /** Remembers that the call may have changed something, which a refused repeat must not deny. */
  doubt(): void {
    if (!this.key) return;
    const { doubted } = this.core.transport;
    const [oldest = ""] = doubted.add(this.key);
    if (doubted.size > DOUBTED_KEYS_MAX) doubted.delete(oldest);
  }
}
