/** `borough-client/node`: a `fetch` on Node's own HTTP client, which takes less CPU and can trust a private CA. */

import http from "node:http";
import https, { type AgentOptions } from "node:https";
import { urlToHttpOptions } from "node:url";
import { onAbort } from "./abort.js";
import { shortcuts, type Fetch, type Incoming, type Outgoing } from "./exchange.js";

/** Below the time for which routers and common proxies keep an idle connection. */
const IDLE_MS = 4000;

/** Takes the options of `https.Agent`, such as `ca`, `cert`, `key` and `maxSockets`. */
export function nodeFetch(options: AgentOptions = {}): Fetch {
  const all = { keepAlive: true, timeout: IDLE_MS, ...options };
  const [plain, secure] = [new http.Agent(all), new https.Agent(all)];

  function send(target: http.RequestOptions, path: string, outgoing: Outgoing, timeoutMs?: number) {
    const { protocol, hostname, port, auth } = target;
    const { method, headers, body, signal } = outgoing;
    const [scheme, agent] = protocol === "https:" ? [https, secure] : [http, plain];
    return new Promise<Incoming>((resolve, reject) => {
      const request = scheme.request({ protocol, hostname, port, auth, path, method, headers, agent });
      const abort = () => {
        // A call's own reason could pass for a failure to connect, which would mean that nothing was sent.
        const reason = timeoutMs === undefined ? (signal?.reason as Error) : aborted();
        // A request that still waits for a socket reports its end only once it has one.
        fail(reason);
        request.destroy(reason);
      };
      const timer = timeoutMs === undefined ? undefined : setTimeout(abort, timeoutMs);
      const end = () => {
        clearTimeout(timer);
        forget();
      };
      const fail = (error: Error) => {
        end();
        reject(error);
      };
      const forget = onAbort(signal, abort);
      request.on("error", fail).on("response", (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk: Buffer) => chunks.push(chunk));
        response.on("error", fail).on("end", () => {
          end();
          const get = (name: string) => response.headers[name]?.toString() ?? null;
          resolve({ status: response.statusCode ?? 0, headers: { get }, bytes: Buffer.concat(chunks) });
        });
      });
      request.end(body);
    });
  }

  const fetch: Fetch = async (url, init) => {
    const target = urlToHttpOptions(new URL(url));
    const { status, headers, bytes } = await send(target, target.path ?? "/", init);
    return { status, headers, arrayBuffer: () => Promise.resolve(bytes) };
  };
  const routers = new Map<string, http.RequestOptions>();
  shortcuts.set(fetch, (router, path, request, timeoutMs) => {
    let target = routers.get(router);
    if (!target) routers.set(router, (target = urlToHttpOptions(new URL(router))));
    return send(target, target.path === "/" ? path : `${target.path}${path}`, request, timeoutMs);
  });
  return fetch;
}

/** What an aborted `fetch` throws. */
function aborted(): Error {
  return new DOMException("This operation was aborted", "AbortError");
}
