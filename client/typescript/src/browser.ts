/** Replaces platform.ts in browsers, which allow any number of listeners, and do not tell a page why its request failed. */

import { BoroughError } from "./error.js";
import type * as platform from "./platform.js";

export const onAbort: typeof platform.onAbort = (signal, listener) => {
  signal?.addEventListener("abort", listener);
  return () => signal?.removeEventListener("abort", listener);
};

export const readBody: typeof platform.readBody = (response) => response.arrayBuffer();

export const isTlsFailure: typeof platform.isTlsFailure = () => false;

export const noResponse: typeof platform.noResponse = (message, cause) =>
  new BoroughError("connection", `${message} (${String(cause)})`, { cause, outcome: "unknown" });

export const randomWords: typeof platform.randomWords = () => crypto.getRandomValues(new Uint32Array(4));
