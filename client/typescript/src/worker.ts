/** The worker loop: pulls events, runs a handler on each, and keeps their leases until they are done. */

import { checkTimeout, sleep } from "./call.js";
import { BoroughError, invalid, isRetryable } from "./error.js";
import { BACKOFF_MAX_MS, BACKOFF_MIN_MS, EVENTS_MAX, POLL_WAIT_MS } from "./limits.js";
import { RETRY_PAUSE_MS, STOPPABLE_WAIT_MS } from "./limits.js";
import { ReviveError } from "./stored.js";
import type { Delivery, Subscription } from "./subscription.js";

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

function unknownIfRetryable(error: unknown): ["unknown"] {
  if (isRetryable(error)) return ["unknown"];
  throw error;
}

export async function runWorker<T>(
  subscription: Subscription<T>,
  handler: (job: Job<T>) => unknown,
  options: WorkerOptions<T>,
): Promise<void> {
  const {
    concurrency = 10,
    leaseMs = 30_000,
    signal,
    // Leaves out the causes of the client's own errors, such as a parser's, because they quote documents.
    onError = (error) =>
      console.error(
        `subscription ${subscription.name}:`,
        error instanceof BoroughError || error instanceof ReviveError ? error.stack : error,
      ),
  } = options;
  if (!(Number.isInteger(concurrency) && concurrency > 0)) {
    throw invalid("concurrency must be a whole number, at least 1");
  }
  checkTimeout(leaseMs);
  /** The leases to extend. */
  const held = new Set<Lease<T>>();
  /** Jobs that were pulled, and are not yet acknowledged or given back. */
  let busy = 0;
  let onFree: (() => void) | undefined;

  function report(error: unknown, job?: Job<T>): void {
    try {
      onError(error, job);
    } catch (thrown) {
      // A broken logger must not strand leases.
      console.error(thrown);
    }
  }

  /** Resolves once fewer than `jobs` are in progress. */
  async function below(jobs: number): Promise<void> {
    while (busy >= jobs) await new Promise<void>((resolve) => (onFree = resolve));
  }

  function start(deliveries: Delivery<T>[]): void {
    const byId = new Map<string, Lease<T>[]>();
    for (const delivery of deliveries) {
      const lost = new AbortController();
      const job = { ...delivery, signal: lost.signal, retryAfter: (delayMs: number) => void (lease.delayMs = delayMs) };
      const lease: Lease<T> = { job, lost, until: performance.now() + leaseMs };
      held.add(lease);
      byId.set(job.id, [...(byId.get(job.id) ?? []), lease]);
    }
    busy += deliveries.length;
    for (const leases of byId.values()) void runInOrder(leases);
  }

  /** Stops at the first job that is not acknowledged, and gives it back with those after it. */
  async function runInOrder(leases: Lease<T>[]): Promise<void> {
    while (leases[0] && (await runOne(leases[0]))) forget(leases.splice(0, 1));
    const [first] = leases;
    if (!first) return;
    for (const lease of leases) held.delete(lease);
    const ackIds = leases.map(({ job }) => job.ackId);
    // Without a pause, a job that always fails would be retried as fast as the cluster can.
    const backoffMs = Math.min(BACKOFF_MIN_MS * 2 ** (first.job.attempt - 1), BACKOFF_MAX_MS);
    try {
      if (first.delayMs === undefined) await subscription.extendLease(ackIds, backoffMs);
      else await subscription.release(ackIds, { delayMs: first.delayMs });
    } catch (error) {
      report(error, first.job);
    }
    forget(leases);
  }

  async function runOne(lease: Lease<T>): Promise<boolean> {
    const { job } = lease;
    const holds = () => !job.signal.aborted && lease.until > performance.now();
    if (!holds()) return false;
    try {
      await handler(job);
      for (;;) {
        const [status] = await subscription.acknowledge([job.ackId]).catch(unknownIfRetryable);
        if (status === "ok") return true;
        if (status === "expired" || !holds()) break;
        await sleep(RETRY_PAUSE_MS);
      }
      throw new BoroughError("lease-expired", "a job lost its lease and may run again");
    } catch (error) {
      report(error, job);
      return false;
    }
  }

  function forget(leases: Lease<T>[]): void {
    for (const lease of leases) held.delete(lease);
    busy -= leases.length;
    onFree?.();
  }

  async function extend(): Promise<void> {
    const sent = performance.now();
    for (const lease of held) if (lease.until <= sent) lose(lease);
    const leases = [...held];
    const ackIds = leases.map(({ job }) => job.ackId);
    try {
      const statuses = await subscription.extendLease(ackIds, leaseMs, { timeoutMs: leaseMs });
      for (const [position, lease] of leases.entries()) {
        if (statuses[position] === "ok") lease.until = Math.max(lease.until, sent + leaseMs);
        if (statuses[position] === "expired") lose(lease);
      }
    } catch (error) {
      report(error);
    }
  }

  function lose(lease: Lease<T>): void {
    if (!held.delete(lease)) return;
    lease.lost.abort(new BoroughError("lease-expired", "a job lost its lease and may run again"));
  }

  // An extension that waits for an unavailable shard does not delay the next one.
  const timer = setInterval(() => void extend(), leaseMs / 3);
  try {
    while (!signal?.aborted) {
      const max = Math.min(concurrency - busy, EVENTS_MAX);
      try {
        start(await subscription.pull({ max, leaseMs, waitMs: signal ? STOPPABLE_WAIT_MS : POLL_WAIT_MS }));
      } catch (error) {
        if (signal?.aborted) break;
        if (!isRetryable(error)) throw error;
        report(error);
        await sleep(error.retryAfterMs ?? RETRY_PAUSE_MS, signal);
      }
      await below(concurrency);
    }
  } finally {
    await below(1);
    clearInterval(timer);
  }
}
