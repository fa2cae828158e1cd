/** One request and its whole response, through a `fetch` or past it. */

import { alarm } from "./call.js";
import { readBody } from "./platform.js";

/** The part of `fetch` that the client uses. */
export type Fetch = (
  url: string,
  init: {
    method: string;
    headers: Record<string, string>;
    body: string | undefined;
    signal: AbortSignal;
    redirect: "manual";
  },
) => Promise<FetchResponse>;

export interface FetchResponse {
  status: number;
  headers: { get(name: string): string | null };
  arrayBuffer(): Promise<ArrayBuffer | Uint8Array>;
}

export interface Outgoing {
  method: string;
  headers: Record<string, string>;
  body: string | undefined;
  signal: AbortSignal | undefined;
  /** It does not wait for a free connection, and keeps no other request from one. */
  background?: boolean | undefined;
}

export interface Incoming {
  status: number;
  headers: FetchResponse["headers"];
  bytes: ArrayBuffer | Uint8Array;
}

/** `router` and `path` together are the URL. It fails after `timeoutMs`. */
export type Exchange = (router: string, path: string, request: Outgoing, timeoutMs: number) => Promise<Incoming>;

export const globalFetch: Fetch = (url, init) => globalThis.fetch(url, init);

/** What an aborted `fetch` throws. A signal's own reason could pass for a failure to connect, which would mean that nothing was sent. */
export function aborted(): Error {
  return new DOMException("This operation was aborted", "AbortError");
}

export function headersOf(all: Record<string, string | string[] | undefined>): Incoming["headers"] {
  return { get: (name) => all[name]?.toString() ?? null };
}

export function exchangeOf(fetch: Fetch): Exchange {
  return async (router, path, { method, headers, body, signal }, timeoutMs) => {
    const controller = new AbortController();
    const forget = alarm(timeoutMs, signal, () => controller.abort());
    try {
      const response = await fetch(router + path, { method, headers, body, signal: controller.signal, redirect: "manual" });
      return { status: response.status, headers: response.headers, bytes: await readBody(response) };
    } finally {
      forget();
    }
  };
}
