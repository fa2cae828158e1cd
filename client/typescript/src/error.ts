/** The client's one error class, which says what happened and whether a write took effect. */

import type { BatchError } from "./batch.js";

/**
 * What a failed call did, over all its attempts.
 *
 * - `not-applied`: it changed nothing and never will. Failed reads always say this.
 * - `unknown`: it may have taken effect, or may still. Repeat it with `idempotencyKey` to find out.
 * - `applied`: it took effect, but its result is not available.
 * - `partial`: some writes of a batch, `deleteAll` or `deleteInSteps` took effect, and the others did not.
 */
export type Outcome = "not-applied" | "unknown" | "applied" | "partial";

/** A problem type of the API without its prefix, or one of the client's own. Newer routers may add more. */
export type ErrorCode =
  // The client's own
  | ("invalid-argument" | "timeout" | "aborted" | "connection" | "token" | "not-borough")
  | ("bad-response" | "body-dropped" | "batch-failed" | "not-sent")
  // The request
  | ("bad-request" | "malformed-json" | "bad-id" | "bad-parameter" | "bad-header")
  | ("bad-page-token" | "too-many-shards" | "no-index" | "too-large")
  | ("query-too-costly" | "write-too-costly")
  | ("unauthorized" | "forbidden" | "precondition-required" | "idempotency-key-reused")
  // The data
  | ("document-not-found" | "collection-not-found" | "not-found" | "already-exists" | "conflict")
  | ("precondition-failed" | "unique-violation" | "out-of-bounds" | "invalid-merge" | "index-value")
  | ("not-a-number" | "not-an-array" | "collection-quota-exceeded" | "partition-quota-exceeded")
  | ("changes-not-recorded" | "position-expired" | "lease-expired" | "rule-violation")
  | ("missing-reference" | "still-referenced" | "cascade-too-large")
  // The cluster
  | ("too-many-requests" | "internal" | "unavailable" | "overloaded" | "contended")
  | ("index-building" | "restoring" | "changes-full" | "deadline-exceeded" | "outdated-node")
  | (string & {});

/** An error response (RFC 9457), as the router sent it. */
export interface Problem {
  type: string;
  title: string;
  status: number;
  detail: string;
  outcome: string;
  field?: string;
  index?: string;
  rule?: string;
  limit?: number;
  op?: number;
  stoppedAt?: { id: string; sort?: string };
}

export class BoroughError extends Error {
  override name = "BoroughError";
  code: ErrorCode;
  /** Check this before you tell anybody that a write failed. */
  outcome: Outcome = "not-applied";
  /** The HTTP status, if there was a response. */
  declare status?: number;
  declare problem?: Problem;
  /** The field or parameter at fault. */
  declare field?: string;
  /** The index at fault. */
  declare index?: string;
  /** The collection's rule that the document would break. */
  declare rule?: string;
  /** How many documents a failed `updateMany` or `deleteMany` has certainly changed. */
  declare count?: number;
  /** The document whose write has stopped one of those. */
  declare stoppedAt?: { id: string; sort?: string };
  /** How many documents a `deleteInSteps` that stopped halfway has certainly deleted. */
  declare deleted?: number;
  /** How many links it has certainly unset or cut. */
  declare unset?: number;
  /** The position of the transaction's operation that failed. */
  declare op?: number;
  /** The key under which the write was sent. */
  declare idempotencyKey?: string;
  declare requestId?: string;
  /** How long the cluster asked to wait. */
  declare retryAfterMs?: number;

  constructor(code: ErrorCode, message: string, details?: Partial<BoroughError>) {
    const { cause, ...known } = details ?? {};
    super(message, cause === undefined ? undefined : { cause });
    this.code = code;
    Object.assign(this, Object.fromEntries(Object.entries(known).filter(([, v]) => v != null)));
  }

  /** Whether the same call may succeed later. Unless `outcome` is `not-applied`, keep its key. */
  get retryable(): boolean {
    const { code, status = 0 } = this;
    return (
      ["timeout", "connection", "token", "bad-response", "not-sent"].includes(code) ||
      (code === "not-borough" && (status < 400 || status === 404 || status === 408)) ||
      status === 429 ||
      (status >= 500 && status !== 507)
    );
  }
}

/** Whether `error` is a {@link BoroughError}, and has one of the `codes` if any are given. */
export function isBoroughError(error: unknown): error is BoroughError;
export function isBoroughError(error: unknown, code: "batch-failed"): error is BatchError & { code: "batch-failed" };
export function isBoroughError<Code extends ErrorCode>(
  error: unknown,
  ...codes: Code[]
): error is BoroughError & { code: Code };
export function isBoroughError(error: unknown, ...codes: ErrorCode[]): boolean {
  return error instanceof BoroughError && (codes.length === 0 || codes.includes(error.code));
}

/** Whether a write's condition failed, as it does when somebody else wrote first. */
export function isConflict(error: unknown): error is BoroughError & { code: "precondition-failed" } {
  return isBoroughError(error, "precondition-failed");
}

export function isRetryable(error: unknown): error is BoroughError {
  return error instanceof BoroughError && error.retryable;
}

export function invalid(message: string, field?: string): BoroughError {
  return new BoroughError("invalid-argument", message, { field: field || undefined });
}

export function notFound(operation: string): BoroughError {
  return new BoroughError("document-not-found", `${operation}: no such document`, { status: 404 });
}

const PREFIX = "urn:borough:problem:";

/** The error that a router's problem stands for, or `undefined` if `body` is something else. */
export function fromProblem(operation: string, body: unknown): BoroughError | undefined {
  const problem = (body ?? {}) as Problem;
  const { type, status, detail, outcome, field, index, rule, op, stoppedAt } = problem;
  if (typeof type !== "string" || !type.startsWith(PREFIX) || !(status >= 400)) return undefined;
  const code = type.slice(PREFIX.length);
  return new BoroughError(code, `${operation}: ${detail} (${code})`, {
    outcome: outcome === "not-applied" ? outcome : "unknown",
    ...{ status, problem, field, index, rule, op, stoppedAt },
  });
}

/**
 * Whether an error is also the result of every earlier attempt under the same key. That holds if the
 * cluster stores it with the key, or if it follows from the request alone. Any other refusal says
 * nothing about an attempt that is still on its way.
 */
export function isFinal(error: BoroughError): boolean {
  return [
    ...["document-not-found", "already-exists", "precondition-failed", "unique-violation"],
    ...["out-of-bounds", "invalid-merge", "not-a-number", "not-an-array", "bad-id", "rule-violation"],
    ...["missing-reference", "still-referenced", "cascade-too-large"],
  ].includes(error.code);
}
