/**
 * `borough-client/node`: a `fetch` that takes less CPU and can trust a private CA.
 *
 * A client's requests go straight to sockets. They go through `node:http` where a program depends on that module.
 * No library is light enough: a bare GET through undici's `dispatch` took 1.6 to 1.9 times the CPU of node-postgres.
 */

import { channel } from "node:diagnostics_channel";
import { existsSync, readFileSync } from "node:fs";
import http from "node:http";
import https, { type AgentOptions } from "node:https";
import net from "node:net";
import { clearTimeout as clearNodeTimeout, setTimeout as setNodeTimeout } from "node:timers";
import tls from "node:tls";
import { urlToHttpOptions } from "node:url";
import { onAbort } from "./abort.js";
import { invalid } from "./error.js";
import { shortcuts, type Fetch, type Incoming, type Outgoing } from "./exchange.js";
import { aborted, IDLE_MS, Pool, requestText, type Platform } from "./node/pool.js";

/** The options that an agent only passes on to its sockets. */
const SOCKET_OPTIONS = [
  ...["ca", "cert", "key", "pfx", "passphrase", "crl", "secureContext", "ciphers", "minVersion", "maxVersion"],
  ...["servername", "rejectUnauthorized", "checkServerIdentity", "lookup", "family", "localAddress"],
];

const NODE_REQUEST = /^function request\([^]*return (new ClientRequest\(|ReflectConstruct\(ClientRequest,)/;
const NODE_CONNECT = /^function ?\w*\(\.\.\.args\)[^]*\[normalizedArgsSymbol\]/;
const CHANNELS = ["request.created", "request.start", "response.finish"].map((name) => channel(`http.client.${name}`));

/**
 * Takes the options of `https.Agent`, such as `ca`, `cert`, `key` and `maxSockets`. Those that tune the agent's
 * pool, as the last one does, make each request take about twice the CPU. Without `ca`, it trusts the file that `BOROUGH_CA`
 * names in addition to the usual roots.
 */
export function nodeFetch(options: AgentOptions = {}): Fetch {
  const all = { keepAlive: true, timeout: IDLE_MS, ...options, ...environmentTrust(options) };
  const needsAgent = !isNode() || Object.keys(options).some((name) => !SOCKET_OPTIONS.includes(name));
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
  const routes = new Map<string, Route>();
  shortcuts.set(fetch, (router, path, request, timeoutMs) => {
    let route = routes.get(router);
    if (!route) routes.set(router, (route = routeTo(new URL(router), all)));
    const whole = route.prefix + path;
    const text = needsAgent || isObserved(route.scheme) ? undefined : requestText(route.host, whole, request);
    if (text === undefined) return send(route.target, whole, request, timeoutMs);
    return route.pool.send(text, request.signal, timeoutMs);
  });
  return fetch;
}

/** The options that add `BOROUGH_CA` to the usual roots. */
function environmentTrust(options: AgentOptions): AgentOptions {
  if (options.ca ?? options.secureContext) return {};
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

/** Deno, Bun and others imitate Node's modules, and may lack the sockets' `onread`. */
function isNode(): boolean {
  const { navigator } = globalThis as { navigator?: { userAgent?: string } };
  return navigator?.userAgent?.startsWith("Node.js") ?? true;
}

interface Route {
  scheme: typeof http | typeof https;
  target: http.RequestOptions;
  host: string;
  prefix: string;
  pool: Pool;
}

function routeTo(url: URL, options: AgentOptions): Route {
  const target = urlToHttpOptions(url);
  const scheme = url.protocol === "https:" ? https : http;
  const host = target.hostname ?? "";
  const port = Number(url.port || (scheme === https ? 443 : 80));
  const servername = options.servername ?? (net.isIP(host) ? "" : host);
  let session: Buffer | undefined;

  const connect: Platform["connect"] = (onread) => {
    // The pool has its own timers.
    const all = { ...options, timeout: undefined, host, port, onread };
    if (scheme === http) return net.connect(all).setNoDelay().setKeepAlive(true, 1000);
    const socket = tls.connect({ ...all, servername, session }).setNoDelay().setKeepAlive(true, 1000);
    // A refused certificate must mean that nothing was sent.
    socket.cork();
    socket.once("secureConnect", () => socket.uncork());
    return socket.on("session", (next: Buffer) => (session = next)).on("error", () => (session = undefined));
  };
  // A test environment may replace the global timers, and a connection outlives its test.
  const timers = { setTimeout: setNodeTimeout, clearTimeout: clearNodeTimeout };
  const pool = new Pool({ connect, ...timers, headBytesMax: http.maxHeaderSize });
  return { scheme, target, host: url.host, prefix: url.pathname === "/" ? "" : url.pathname, pool };
}

/** Whether each function seen so far is Node's own. */
const originals = new WeakMap<object, boolean>();

/** A library may have been loaded first, so only the source tells. */
function isOriginal(method: object, source: RegExp): boolean {
  let found = originals.get(method);
  if (found === undefined) originals.set(method, (found = source.test(Function.prototype.toString.call(method))));
  return found;
}

/**
 * Whether a tracer, a mock or a proxy library expects to see the requests. They subscribe, or replace `request` or
 * the sockets' `connect`. A mocked socket lacks `onread`.
 */
function isObserved({ request }: Route["scheme"]): boolean {
  const { connect } = net.Socket.prototype as { connect: object };
  const isReplaced = !isOriginal(request, NODE_REQUEST) || !isOriginal(connect, NODE_CONNECT);
  return isReplaced || CHANNELS.some((each) => each.hasSubscribers);
}
