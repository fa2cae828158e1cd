/** The worker loop: pulls events, runs a handler on each, and keeps their leases until they are done. */

import { checkTimeout, sleep } from "./call.js";
import { BoroughError, invalid } from "./error.js";
import type { Delivery, Subscription } from "./subscription.js";
import { RETRY_PAUSE_MS, WAIT_MS } from "./watch.js";

export const EVENTS_MAX = 1000;
/** A worker that stops lets its pull finish, because jobs in an abandoned response would each lose an attempt. */
const STOPPABLE_WAIT_MS = 1000;
const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 30_000;

export interface Job<T> extends Delivery<T> {
  /** Aborts when the lease is lost, because another worker may then have the job. */
  signal: AbortSignal;
  /** If the handler then throws, the next attempt comes after this pause. */
  retryAfter(delayMs: number): void;
}

export interface WorkerOptions<T> {
  /** The most jobs at once. Default: 10. */
  concurrency?: number;
  /** How long the jobs of a dead worker wait for another. Default: 30,000. */
  leaseMs?: number;
  /** Stops the worker, once its pull in flight and its jobs have finished. */
  signal?: AbortSignal | undefined;
  /** Hears what handlers throw, and of errors that the worker gets over. Default: `console.error`. */
  onError?: (error: unknown, job?: Job<T>) => void;
}

interface Lease<T> {
  job: Job<T>;
  lost: AbortController;
  until: number;
  delayMs?: number;
}

class Worker<T> {
  /** The leases to extend. */
  readonly held = new Set<Lease<T>>();
  /** Jobs that were pulled, and are not yet acknowledged or given back. */
  busy = 0;
  onFree: (() => void) | undefined;

  constructor(
    readonly subscription: Subscription<T>,
    readonly handler: (job: Job<T>) => unknown,
    readonly leaseMs: number,
    readonly onError: (error: unknown, job?: Job<T>) => void,
  ) {}

  report(error: unknown, job?: Job<T>): void {
    try {
      this.onError(error, job);
    } catch (thrown) {
      // A broken logger must not strand leases.
      console.error(thrown);
    }
  }

  /** Resolves once fewer than `jobs` are in progress. */
  async below(jobs: number): Promise<void> {
    while (this.busy >= jobs) await new Promise<void>((resolve) => (this.onFree = resolve));
  }

  start(deliveries: Delivery<T>[]): void {
    const byId = new Map<string, Lease<T>[]>();
    for (const delivery of deliveries) {
      const lost = new AbortController();
      const retryAfter = (delayMs: number) => void (lease.delayMs = delayMs);
      const job = { ...delivery, signal: lost.signal, retryAfter };
      const lease: Lease<T> = { job, lost, until: performance.now() + this.leaseMs };
      this.held.add(lease);
      byId.set(job.id, [...(byId.get(job.id) ?? []), lease]);
    }
    this.busy += deliveries.length;
    for (const leases of byId.values()) void this.runInOrder(leases);
  }

  /** Stops at the first job that is not acknowledged, and gives it back with those after it. */
  async runInOrder(leases: Lease<T>[]): Promise<void> {
    while (leases[0] && (await this.runOne(leases[0]))) this.forget(leases.splice(0, 1));
    const [first] = leases;
    if (!first) return;
    for (const lease of leases) this.held.delete(lease);
    const ackIds = leases.map(({ job }) => job.ackId);
    // Without a pause, a job that always fails would be retried as fast as the cluster can.
    const backoffMs = Math.min(BACKOFF_MIN_MS * 2 ** (first.job.attempt - 1), BACKOFF_MAX_MS);
    try {
      if (first.delayMs === undefined) await this.subscription.extendLease(ackIds, backoffMs);
      else await this.subscription.release(ackIds, { delayMs: first.delayMs });
    } catch (error) {
      this.report(error, first.job);
    }
    this.forget(leases);
  }

  async runOne(lease: Lease<T>): Promise<boolean> {
    const { job } = lease;
    const holds = () => !job.signal.aborted && lease.until > performance.now();
    if (!holds()) return false;
    try {
      await this.handler(job);
      for (;;) {
        const [status] = await this.subscription.acknowledge([job.ackId]).catch(unknownIfRetryable);
        if (status === "ok") return true;
        if (status === "expired" || !holds()) break;
        await sleep(RETRY_PAUSE_MS);
      }
      throw new BoroughError("lease-expired", "a finished job lost its lease and may run again");
    } catch (error) {
      this.report(error, job);
      return false;
    }
  }

  forget(leases: Lease<T>[]): void {
    for (const lease of leases) this.held.delete(lease);
    this.busy -= leases.length;
    this.onFree?.();
  }

  async extend(): Promise<void> {
    const sent = performance.now();
    for (const lease of this.held) if (lease.until <= sent) this.lose(lease);
    const leases = [...this.held];
    const ackIds = leases.map(({ job }) => job.ackId);
    try {
      const options = { timeoutMs: this.leaseMs };
      const statuses = await this.subscription.extendLease(ackIds, this.leaseMs, options);
      for (const [position, lease] of leases.entries()) {
        if (statuses[position] === "ok") lease.until = Math.max(lease.until, sent + this.leaseMs);
        if (statuses[position] === "expired") this.lose(lease);
      }
    } catch (error) {
      this.report(error);
    }
  }

  lose(lease: Lease<T>): void {
    if (!this.held.delete(lease)) return;
    lease.lost.abort(new BoroughError("lease-expired", "the job's lease has ended"));
  }
}

function unknownIfRetryable(error: unknown): ["unknown"] {
  if (error instanceof BoroughError && error.retryable) return ["unknown"];
  throw error;
}

export async function runWorker<T>(
  subscription: Subscription<T>,
  handler: (job: Job<T>) => unknown,
  options: WorkerOptions<T>,
): Promise<void> {
  const { concurrency = 10, leaseMs = 30_000, signal } = options;
  const { onError = (error) => console.error(`subscription ${subscription.name}:`, error) } = options;
  if (!(Number.isInteger(concurrency) && concurrency > 0)) {
    throw invalid("concurrency must be a whole number above 0");
  }
  const worker = new Worker(subscription, handler, checkTimeout(leaseMs), onError);
  const waitMs = signal ? STOPPABLE_WAIT_MS : WAIT_MS;
  // An extension that waits for an unavailable shard does not delay the next one.
  const timer = setInterval(() => void worker.extend(), leaseMs / 3);
  try {
    while (!signal?.aborted) {
      const max = Math.min(concurrency - worker.busy, EVENTS_MAX);
      try {
        worker.start(await subscription.pull({ max, leaseMs, waitMs }));
      } catch (error) {
        if (signal?.aborted) break;
        if (!(error instanceof BoroughError && error.retryable)) throw error;
        worker.report(error);
        await sleep(error.retryAfterMs ?? RETRY_PAUSE_MS, signal);
      }
      await worker.below(concurrency);
    }
  } finally {
    await worker.below(1);
    clearInterval(timer);
  }
}
