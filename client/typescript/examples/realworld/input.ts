/** Checks what requests contain, and turns failures into RealWorld's error responses. */

import { isBoroughError } from "borough-client";
import type { ErrorRequestHandler, Request } from "express";

class Refusal extends Error {
  constructor(
    readonly status: number,
    readonly field: string,
    message: string,
  ) {
    super(message);
  }
}

export function refuse(status: number, field: string, message: string): never {
  throw new Refusal(status, field, message);
}

export function found<T>(value: T | null | undefined, what: string): T {
  return value ?? refuse(404, what, "not found");
}

type Members = Record<string, unknown>;

/** The object that wraps a request's members, such as `user`. */
export function wrapped(request: Request, name: string): Members {
  return ((request.body as Members | undefined)?.[name] ?? {}) as Members;
}

/** Those of the members that are present. Each must be text. */
export function optional<N extends string>(from: Members, ...names: N[]) {
  const present = names.filter((name) => from[name] !== undefined);
  return required(from, ...present) as Partial<Record<N, string>>;
}

export function required<N extends string>(from: Members, ...names: N[]) {
  const text = (name: N) =>
    typeof from[name] === "string" && from[name] ? from[name] : refuse(422, name, "can't be blank");
  return Object.fromEntries(names.map((name) => [name, text(name)])) as Record<N, string>;
}

/** An edit changes two counters for each tag, and a transaction has a limited number of operations. */
export function tagList(tags: unknown): string[] {
  const valid = (tag: unknown) => typeof tag === "string" && /^.{1,60}$/u.test(tag);
  if (Array.isArray(tags) && tags.length <= 40 && tags.every(valid)) {
    return [...new Set(tags as string[])].sort();
  }
  return refuse(422, "tagList", "must have at most 40 tags of 1 to 60 characters");
}

export function paging({ query }: Request) {
  const whole = (text: unknown, otherwise: number) =>
    typeof text === "string" && /^\d{1,9}$/.test(text) ? Number(text) : otherwise;
  return { skip: whole(query.offset, 0), limit: Math.min(whole(query.limit, 20), 99) };
}

function explain(error: unknown): Refusal {
  if (error instanceof Refusal) return error;
  if (isBoroughError(error)) {
    const field = error.field ?? "body";
    if (error.code === "unique-violation") return new Refusal(422, field, "has already been taken");
    if (isBoroughError(error, "out-of-bounds", "index-value", "too-large", "query-too-costly")) {
      return new Refusal(422, field, "is too large");
    }
    if (error.code === "invalid-argument") return new Refusal(422, field, "is invalid");
    if (error.outcome !== "not-applied") return new Refusal(504, field, "may have been saved");
    if (error.retryable) return new Refusal(503, field, "is unavailable; try again");
  }
  // Express's own errors, such as for malformed JSON, have a status.
  const { status = 500 } = error as { status?: number };
  if (status < 500 && !isBoroughError(error)) return new Refusal(status, "body", "is invalid");
  console.error(error);
  return new Refusal(500, "server", "failed");
}

export const sendError: ErrorRequestHandler = (error, _request, response, next) => {
  if (response.headersSent) {
    next(error);
    return;
  }
  const { status, field, message } = explain(error);
  response.status(status).json({ errors: { [field]: [message] } });
};
