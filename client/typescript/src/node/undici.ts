/** Requests through the undici that is part of Node.js, without the streams and objects that its `fetch` adds. */

import { alarm } from "../call.js";
import { aborted, exchangeOf, globalFetch, headersOf, type Exchange, type Incoming } from "../exchange.js";

type Dispatcher = NonNullable<RequestInit["dispatcher"]>;

/** Where every copy of undici finds the dispatcher of `fetch`, which `setGlobalDispatcher` and proxy settings replace. */
const DISPATCHER = Symbol.for("undici.globalDispatcher.2");
const originalFetch = globalThis.fetch;
const throughFetch = exchangeOf(globalFetch);

function globalDispatcher(): Dispatcher | undefined {
  const scope = globalThis as { [DISPATCHER]?: Dispatcher; Headers?: unknown };
  // Node.js loads undici when a program first names one of its classes.
  return scope[DISPATCHER] ?? (scope.Headers ? scope[DISPATCHER] : undefined);
}

export const undiciExchange: Exchange = (router, path, request, timeoutMs) => {
  const dispatcher = globalDispatcher();
  // A test may hide the dispatcher, as Jest does, or replace `fetch` with a mock.
  if (!dispatcher || globalThis.fetch !== originalFetch) return throughFetch(router, path, request, timeoutMs);
  const { method, headers, body, signal } = request;
  const [origin = router] = router.match(/^\w+:\/\/[^/]+/) ?? [];
  let forget: (() => void) | undefined;
  return new Promise<Incoming>((resolve, reject) => {
    let started: { abort(reason: Error): void } | undefined, ended: Error | undefined;
    forget = alarm(timeoutMs, signal, () => {
      reject((ended = aborted()));
      started?.abort(ended);
    });
    const chunks: Buffer[] = [];
    let status = 0, received = {};
    dispatcher.dispatch(
      { origin, path: router.slice(origin.length) + path, method, headers, body, headersTimeout: 0, bodyTimeout: 0 },
      {
        onRequestStart: (controller) => (ended ? controller.abort(ended) : (started = controller)),
        onResponseStart: (_, code, all) => ((status = code), (received = all)),
        onResponseData: (_, chunk) => chunks.push(chunk),
        onResponseEnd: () => resolve({ status, headers: headersOf(received), bytes: Buffer.concat(chunks) }),
        onResponseError: (_, error) => reject(error),
      },
    );
  }).finally(forget);
};
