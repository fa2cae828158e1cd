/** Clients of a real cluster whose requests suffer faults on the way. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Borough, BoroughError, type ClientOptions, type Fetch } from "borough-client";

export const schema = new URL("schema.toml", import.meta.url);

type Init = Parameters<Fetch>[1];

/** What becomes of one request. `forward` sends it to the router. */
export type Fault = (forward: () => Promise<Response>, init: Init) => Promise<Response>;

/** `choose` picks the fault for each request, or none. */
export function faulty(
  url: string,
  choose: (init: Init, url: string) => Fault | undefined,
  options: ClientOptions = {},
): Borough {
  const through: Fetch = (url, init) => (choose(init, url) ?? pass)(() => fetch(url, init), init);
  return new Borough({ url, timeoutMs: 30_000, fetch: through, ...options });
}

/** Gives the faults to the writes, in order. */
export function onWrites(...faults: Fault[]): (init: Init) => Fault | undefined {
  return ({ headers }) => (headers["idempotency-key"] ? faults.shift() : undefined);
}

export const pass: Fault = (forward) => forward();

export const lostReply: Fault = async (forward) => {
  await (await forward()).arrayBuffer();
  throw new TypeError("fetch failed");
};

export const noReply: Fault = (_, { signal }) =>
  new Promise((_, reject) => signal.addEventListener("abort", () => reject(new Error("aborted"))));

export function rewritten(change: (text: string) => string | Uint8Array, headers = {}): Fault {
  return async (forward) => {
    const response = await forward();
    const all = { ...Object.fromEntries(response.headers), ...headers };
    return new Response(change(await response.text()), { status: response.status, headers: all });
  };
}

/** A proxy's own response, after it has forwarded the request. */
export function proxyError(status: number): Fault {
  return async (forward) => {
    await (await forward()).arrayBuffer();
    return new Response("<html></html>", { status });
  };
}

export function problem(name: string, status: number, outcome = "not-applied") {
  return { type: `urn:borough:problem:${name}`, title: name, detail: name, status, outcome };
}

/** A router's refusal. With `final`, it asks for a pause that no deadline here allows. */
export function refusal(name: string, status: number, final = false): Fault {
  const headers = { "retry-after": final ? "3600" : "0" };
  return () => Promise.resolve(Response.json(problem(name, status), { status, headers }));
}

export async function failure(call: Promise<unknown>): Promise<BoroughError> {
  const error = await call.then(
    (result) => assert.fail(`succeeded with ${JSON.stringify(result)}`),
    (error: unknown) => error,
  );
  assert.ok(error instanceof BoroughError, String(error));
  return error;
}

export async function fails(call: Promise<unknown>, code: string, outcome = "not-applied") {
  const error = await failure(call);
  assert.deepEqual([error.code, error.outcome], [code, outcome], error.message);
  return error;
}

export async function until(condition: () => unknown): Promise<void> {
  const deadline = Date.now() + 120_000;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `still false: ${String(condition)}`);
    await sleep(20);
  }
}
