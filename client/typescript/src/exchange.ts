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
}

export interface Incoming {
  status: number;
  headers: FetchResponse["headers"];
  bytes: ArrayBuffer | Uint8Array;
}

/** `router` and `path` together are the URL. It fails after `timeoutMs`. */
export type Exchange = (router: string, path: string, request: Outgoing, timeoutMs: number) => Promise<Incoming>;

/** What a `fetch` of this package does, without the signal and the URL that each call of it would need. */
export const shortcuts = new WeakMap<Fetch, Exchange>();

export function exchangeOf(fetch: Fetch): Exchange {
  return async (router, path, request, timeoutMs) => {
    const controller = new AbortController();
    const forget = alarm(timeoutMs, request.signal, () => controller.abort());
    try {
      const response = await fetch(router + path, { ...request, signal: controller.signal, redirect: "manual" });
      return { status: response.status, headers: response.headers, bytes: await readBody(response) };
    } finally {
      forget();
    }
  };
}
