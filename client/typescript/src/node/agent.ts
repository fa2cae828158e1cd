/** Requests through `node:http`, for the options of its agents. It imports no module, so that it bundles for any platform. */

import type { RequestOptions } from "node:http";
import type { AgentOptions } from "node:https";
import { alarm } from "../call.js";
import { invalid } from "../error.js";
import { aborted, headersOf, type Exchange, type Incoming } from "../exchange.js";

/** Below the time for which routers and common proxies keep an idle connection. */
const IDLE_MS = 4000;

export function agentExchange(options: AgentOptions): Exchange {
  const [http, https] = [process.getBuiltinModule("node:http"), process.getBuiltinModule("node:https")];
  const { urlToHttpOptions } = process.getBuiltinModule("node:url");
  const limited = { keepAlive: true, timeout: IDLE_MS, ...options, ...environmentTrust(options) };
  const agents = (all: AgentOptions) => ({ plain: new http.Agent(all), secure: new https.Agent(all) });
  const [usual, unlimited] = [agents(limited), agents({ ...limited, maxSockets: Infinity, maxTotalSockets: Infinity })];
  const targets = new Map<string, RequestOptions>();

  return (router, path, { method, headers, body, signal, background }, timeoutMs) => {
    let target = targets.get(router);
    if (!target) targets.set(router, (target = urlToHttpOptions(new URL(router))));
    const { protocol, hostname, port } = target;
    const { plain, secure } = background ? unlimited : usual;
    const [scheme, agent] = protocol === "https:" ? [https, secure] : [http, plain];
    const whole = target.path === "/" ? path : `${target.path}${path}`;
    let forget: (() => void) | undefined;
    return new Promise<Incoming>((resolve, reject) => {
      const request = scheme.request({ protocol, hostname, port, path: whole, method, headers, agent });
      forget = alarm(timeoutMs, signal, () => {
        // A request that still waits for a socket reports its end only once it has one.
        reject(aborted());
        request.destroy();
      });
      request.on("error", reject).on("response", (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk: Buffer) => chunks.push(chunk));
        response.on("error", reject).on("end", () => {
          resolve({ status: response.statusCode ?? 0, headers: headersOf(response.headers), bytes: Buffer.concat(chunks) });
        });
      });
      request.end(body);
    }).finally(forget);
  };
}

/** The options that add `BOROUGH_CA` to the usual roots. */
function environmentTrust(options: AgentOptions): AgentOptions {
  if (options.ca ?? options.secureContext) return {};
  const [{ existsSync, readFileSync }, tls] = [process.getBuiltinModule("node:fs"), process.getBuiltinModule("node:tls")];
  let file: string | undefined;
  try {
    // Deno throws unless the program may read its environment.
    file = process.env.BOROUGH_CA;
    if (!file) return {};
    const [added, extra] = [[readFileSync(file, "utf8")], process.env.NODE_EXTRA_CA_CERTS];
    // In some versions of Node.js, a context loses these once it gets a CA of its own.
    if (extra && existsSync(extra)) added.push(readFileSync(extra, "utf8"));
    if (!isNode()) return { ca: [...tls.rootCertificates, ...added] };
    // `ca` would replace the roots.
    const secureContext = tls.createSecureContext(options);
    for (const pem of added) (secureContext.context as { addCACert(pem: string): void }).addCACert(pem);
    return { secureContext };
  } catch (error) {
    if (file) throw invalid(`cannot use BOROUGH_CA: ${String(error)}; correct or unset it`);
    return {};
  }
}

/** Deno, Bun and others only imitate Node's modules. */
export function isNode(): boolean {
  const { navigator, process } = globalThis as { navigator?: { userAgent?: string }; process?: Partial<NodeJS.Process> };
  return navigator?.userAgent?.startsWith("Node.js") ?? process?.getBuiltinModule !== undefined;
}
