/** `borough-client/node`: a `fetch` on Node's own HTTP client, which can trust a private CA. */

import http from "node:http";
import https from "node:https";
import type { Fetch } from "./transport.js";

/** Below the time for which routers and common proxies keep an idle connection. */
const IDLE_MS = 4000;

/** Takes the options of `https.Agent`, such as `ca`, `cert`, `key` and `maxSockets`. */
export function nodeFetch(options: https.AgentOptions = {}): Fetch {
  const all = { keepAlive: true, timeout: IDLE_MS, ...options };
  const [plain, secure] = [new http.Agent(all), new https.Agent(all)];
  return (url, { method, headers, body, signal }) =>
    new Promise((resolve, reject) => {
      const [scheme, agent] = url.startsWith("https:") ? [https, secure] : [http, plain];
      const request = scheme.request(url, { method, headers, agent }, (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk: Buffer) => chunks.push(chunk));
        response.on("error", reject);
        response.on("end", () => {
          resolve({
            status: response.statusCode ?? 0,
            headers: { get: (name) => response.headers[name]?.toString() ?? null },
            arrayBuffer: () => Promise.resolve(Buffer.concat(chunks)),
          });
        });
      });
      signal.addEventListener("abort", () => request.destroy(signal.reason as Error));
      request.on("error", reject).end(body);
    });
}
