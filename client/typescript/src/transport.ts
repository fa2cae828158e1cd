/**
 * Sends a request to the routers until it succeeds, is refused for good, or its call ends.
 *
 * Every attempt of a write has the same idempotency key. Only a router can say that a write failed or
 * that a document is missing: its successes have a `Borough-Node` header, and its errors a problem type.
 */

import { Cache, type Scope } from "./cache.js";
import { Call, checkTimeout, type Core } from "./call.js";
import { BoroughError, fromProblem, invalid } from "./error.js";
import type { Exchange, Fetch, Incoming } from "./exchange.js";
import { parseJson, randomKey } from "./json.js";
import { ATTEMPT_MIN_MS, EAGER_CHARS_MAX, PROBE_MS, PROBE_PAUSE_MAX_MS, PROBE_PAUSE_MIN_MS } from "./limits.js";
import { ROUTER_TIMEOUT_MAX_MS, UNFOLLOW_MS, WRONG_SERVER_ATTEMPTS } from "./limits.js";
import { linkOf } from "./node/link.js";
import type { Pool } from "./node/pool.js";
import type { Reads } from "./node/reads.js";
import { checkOptions } from "./options.js";
import { isTlsFailure, noResponse } from "./platform.js";
import type { CallOptions, KeyedOptions, ReadOptions } from "./types.js";

/** Called before every attempt, so it should cache. `refresh` says that the last token got 401. */
export type TokenProvider = (state: {
  refresh: boolean;
}) => string | undefined | Promise<string | undefined>;

export interface ClientOptions {
  /** One router or several. Default: `BOROUGH_ROUTER` where there is an environment, else `http://127.0.0.1:8080`. */
  url?: string | readonly string[] | undefined;
  /** A bearer token. Without `url`, the default is `BOROUGH_TOKEN`. */
  token?: string | TokenProvider | undefined;
  /** The deadline of each call, with all its attempts. Default: 10,000. */
  timeoutMs?: number | undefined;
  /** Sends the requests. Default: in Node.js a faster way with bounded connections, and elsewhere the global `fetch`. */
  fetch?: Fetch | undefined;
  /** Keeps up to this many bytes of documents, for `get` with `maxStaleMs`. Default: none. */
  cacheBytes?: number | undefined;
  /** Keeps no more than this many documents. Default: 10,000. */
  cacheEntries?: number | undefined;
  /**
   * Prefers the router, among those of `url`, that runs inside the leader's node. Use it only with leader leases,
   * because it makes one machine serve all reads.
   */
  followLeader?: boolean | undefined;
}

export interface Reply {
  status: number;
  headers: Incoming["headers"];
  text: string;
  /** `undefined` if the response is empty, or `lazy` has left it unparsed. */
  body: unknown;
}

export interface Request<R> {
  /** Default: `POST`. */
  method?: string;
  path: string;
  body?: string;
  headers?: Record<string, string>;
  /** Replaces the call's idempotency key. */
  key?: string;
  /** Long polls and leases do not wait for a free connection, and keep no other call from one. */
  background?: boolean;
  /** It gets one attempt, with this token. */
  once?: { token: string | undefined };
  /** The documents that it may change, for the client's cache. */
  changes?: readonly Scope[];
  /** A large object is not parsed. HTTP's framing shows whether it is complete. */
  lazy?: boolean;
  /** Anything it throws, other than a `BoroughError`, means that the response was damaged. */
  decode: (reply: Reply) => R;
}

interface Router {
  url: string;
  /** Since it last answered a call. A probe resets nothing, because a router may answer only those. */
  failures: number;
  /** Zero unless calls avoid it. */
  probeAt: number;
  pool?: Pool | undefined;
}

function avoid(router: Router): void {
  router.probeAt = performance.now() + Math.min(PROBE_PAUSE_MIN_MS * 2 ** router.failures++, PROBE_PAUSE_MAX_MS);
}

const utf8 = new TextDecoder("utf-8", { fatal: true });

export function checkHeader(name: string, value: string): string {
  if (typeof value === "string" && /^[!-~]+(?: +[!-~]+)*$/.test(value)) return value;
  throw invalid(`${name} must be printable ASCII, and not empty`);
}

export function readCall(core: Core, operation: string, options: CallOptions = {}): Call {
  return new Call(core, operation, options.timeoutMs ?? core.transport.timeoutMs, options.signal);
}

export function writeCall(core: Core, operation: string, options: KeyedOptions = {}): Call {
  const given = options.idempotencyKey;
  const call = readCall(core, operation, options);
  call.key = given === undefined ? randomKey() : checkHeader("idempotencyKey", given);
  call.unknown = given !== undefined && core.transport.doubted.has(given);
  return call;
}

export function readHeaders({ maxStaleMs }: ReadOptions = {}): Record<string, string> {
  if (maxStaleMs === undefined) return {};
  if (!(maxStaleMs >= 0)) throw invalid("maxStaleMs must not be negative");
  const bound = maxStaleMs === Infinity ? "" : `=${Math.floor(maxStaleMs / 1000)}`;
  return { "cache-control": `max-stale${bound}` };
}

export function send<R>(call: Call, request: Request<R>): Promise<R> {
  const { cache } = call.core.transport;
  const sent = call.core.transport.send(call, request);
  return request.changes && cache ? sent.finally(() => cache.wrote(request.changes)) : sent;
}

function environment(name: string): string | undefined {
  return (globalThis as { process?: { env?: Record<string, string | undefined> } }).process?.env?.[name] || undefined;
}

/** Empty unless it can be a router's URL. */
function normalised(text: string): string {
  try {
    return /^https?:\/\/[^/@?#\s]+(\/[^?#\s]*)?$/i.test(text) ? new URL(text).href.replace(/\/+$/, "") : "";
  } catch {
    return "";
  }
}

function toRouter(text: string): Router {
  const url = normalised(text.trim());
  if (url) return { url, failures: 0, probeAt: 0 };
  // It may contain a password, so the message does not quote it.
  throw invalid("url must be http or https, without credentials or a query");
}

export class Transport {
  readonly timeoutMs: number;
  readonly cache: Cache | undefined;
  readonly reads: Reads | undefined;
  /** Keys of writes that ended as unknown or partial. A repeat that is refused does not settle them. */
  readonly doubted = new Set<string>();
  readonly #routers: Router[];
  readonly #token: ClientOptions["token"];
  readonly #exchange: Exchange;
  readonly #follows: boolean | undefined;
  #turn: number;
  /** The leader that a response named last, and that response's shard. */
  #leader: { url: string; shard: string | null } | undefined;
  #followFrom = 0;

  constructor(options: ClientOptions) {
    checkOptions("Borough", options, ["url", "token", "timeoutMs", "fetch", "cacheBytes", "cacheEntries", "followLeader"]);
    const { url, token, timeoutMs = 10_000, cacheBytes = 0, cacheEntries = 10_000 } = options;
    const urls = url ?? (environment("BOROUGH_ROUTER") ?? "http://127.0.0.1:8080").split(",");
    this.#routers = [urls].flat().map(toRouter);
    if (this.#routers.length === 0) throw invalid("url must not be empty");
    this.#turn = Math.floor(Math.random() * this.#routers.length);
    // The environment's token belongs to the environment's router.
    this.#token = token ?? (url === undefined ? environment("BOROUGH_TOKEN") : undefined);
    if (typeof this.#token === "string") this.#token = checkHeader("token", this.#token.trim());
    this.timeoutMs = checkTimeout(timeoutMs);
    const { exchange, pool, reads } = linkOf(options.fetch ?? undefined, this.#routers.map((router) => router.url));
    this.#exchange = exchange;
    this.reads = reads?.();
    for (const router of this.#routers) router.pool = pool?.();
    this.#follows = options.followLeader;
    if (!(cacheBytes >= 0 && cacheEntries >= 1)) {
      throw invalid("cacheBytes must not be negative, and cacheEntries must be at least 1");
    }
    if (cacheBytes > 0) this.cache = new Cache(cacheBytes, cacheEntries);
  }

  /** Whether a call might have to wait for a connection. */
  get isCrowded(): boolean {
    return this.#routers.some(({ pool }) => pool?.isFull);
  }

  /** The token that an attempt would have now. */
  token(call: Call, refresh = false): string | undefined | Promise<string | undefined> {
    return typeof this.#token === "function" ? provide(call, this.#token, refresh) : this.#token;
  }

  async send<R>(call: Call, request: Request<R>): Promise<R> {
    const routers = this.#routers.length;
    let wrongServers = 0, refresh = false, refreshed = false;
    let last: BoroughError | undefined;
    for (let attempt = 1; ; attempt++) {
      let token = request.once ? request.once.token : this.token(call, refresh);
      if (typeof token === "object") token = await token;
      call.token = token;
      call.check(last);
      const router = this.#pick(attempt - 1);
      const { probeAt } = router;
      const pool = request.background ? undefined : router.pool;
      const turn = pool?.acquire(this.#budgetMs(call), call.signal) ?? true;
      // The call may have ended in the meantime, or the router may have failed.
      if (turn !== true && (!(await turn) || call.ended() || (router.probeAt && !probeAt && routers > 1))) {
        if (await turn) pool?.release();
        continue;
      }
      try {
        const result = await this.#attempt(call, request, router, token);
        router.failures = router.probeAt = 0;
        return result;
      } catch (error) {
        last = error as BoroughError;
      } finally {
        pool?.release();
      }
      call.unknown ||= last.outcome === "unknown";
      const { code, status = 0, retryAfterMs } = last;
      const routerFailed = ["connection", "not-borough", "bad-response"].includes(code);
      // Calls that fail together count once. An aborted one counts, since its signal may be a shorter timeout.
      if (!routerFailed) router.failures = router.probeAt = 0;
      else if (!router.probeAt) avoid(router);
      if (last.retryable && !call.signal?.aborted && router.url === this.#leader?.url) this.#unfollow();
      if (request.once) throw last;
      if (call.signal?.aborted || (code === "connection" && call.leftMs < 1)) continue;

      refresh = status === 401 && typeof this.#token === "function" && !refreshed;
      refreshed ||= refresh;
      if (refresh) continue;
      const wrongServer = code === "not-borough" && (status < 400 || status === 404);
      if (wrongServer || isTlsFailure(last.cause)) wrongServers++;
      // The same bug would answer a write in the same way.
      const broken = code === "internal" && call.key;
      if (!last.retryable || broken || wrongServers >= WRONG_SERVER_ATTEMPTS * routers) {
        throw call.fail(last);
      }
      if (routerFailed && attempt < routers) continue;
      if (!(await call.pause(retryAfterMs))) throw call.fail(last);
    }
  }

  #noteLeader(text: string, shard: string | null): void {
    const url = normalised(text);
    const before = this.#leader;
    // If the shards have different leaders, no router is the best.
    if (before && before.url !== url && before.shard !== shard) this.#unfollow();
    this.#leader = { url, shard };
  }

  #unfollow(): void {
    this.#followFrom = performance.now() + UNFOLLOW_MS;
  }

  /**
   * The leader, or else the next router in turn that is not avoided. If all are, a call's attempts go through them,
   * starting with the one that has failed least. Calls start the probes, so an idle client has no timer.
   */
  #pick(earlierAttempts: number): Router {
    const routers = this.#routers;
    const now = performance.now();
    for (const router of routers) if (router.probeAt && router.probeAt <= now && routers.length > 1) this.#probe(router);
    const usable = routers.filter(({ probeAt }) => !probeAt);
    // No other address than those that the program gave may get its token.
    const leader = now >= this.#followFrom ? usable.find(({ url }) => url === this.#leader?.url) : undefined;
    return (leader ??
      usable[this.#turn++ % usable.length] ??
      [...routers].sort((a, b) => a.failures - b.failures)[earlierAttempts % routers.length]) as Router;
  }

  /** It counts as failed until it succeeds. A gateway may hide the path, so any status below 500 will do. */
  #probe(router: Router): void {
    avoid(router);
    const request = { method: "GET", headers: {}, body: undefined, signal: undefined, background: true };
    this.#exchange(router.url, "/readyz", request, PROBE_MS).then(
      ({ status }) => status < 500 && (router.probeAt = 0),
      () => undefined,
    );
  }

  /** The time for one attempt. With another router to turn to, one that hangs must not use up the deadline. */
  #budgetMs({ leftMs }: Call): number {
    return this.#routers.length > 1 ? Math.min(Math.max(leftMs / 2, ATTEMPT_MIN_MS), leftMs) : leftMs;
  }

  /** Throws only `BoroughError`s, whose outcome is that of this attempt. */
  async #attempt<R>(call: Call, request: Request<R>, router: Router, token?: string): Promise<R> {
    const { signal, core } = call;
    const budgetMs = this.#budgetMs(call);
    // The router gets a little less, so that its own, more telling error arrives in time.
    const routerMs = Math.min(budgetMs - Math.min(budgetMs / 20, 50), ROUTER_TIMEOUT_MAX_MS);
    // The spread comes last, or V8 would be slow to add the other fields.
    const headers: Record<string, string> = {
      "borough-timeout-ms": String(Math.max(Math.floor(routerMs), 1)),
      ...request.headers,
    };
    const { method = "POST", path, body, background, key = call.key } = request;
    if (key) headers["idempotency-key"] = key;
    if (body) headers["content-type"] = "application/json";
    if (token !== undefined) headers.authorization = `Bearer ${token}`;
    if (core.seen?.token) headers["borough-session"] = core.seen.token;

    let response: Incoming;
    try {
      response = await this.#exchange(router.url, path, { method, headers, body, signal, background }, Math.ceil(budgetMs) + 1);
    } catch (thrown) {
      throw noResponse(`${call.operation}: no response from ${router.url}`, thrown);
    }
    const leader = this.#follows && response.headers.get("borough-leader");
    if (leader) this.#noteLeader(leader, response.headers.get("borough-shard"));
    return interpret(call, request, router.url, response);
  }
}

async function provide(call: Call, provider: TokenProvider, refresh: boolean) {
  try {
    const token = await call.within(provider({ refresh }));
    return token === undefined ? token : checkHeader("token", token.trim());
  } catch (cause) {
    throw call.fail(
      call.ended() ?? new BoroughError("token", `${call.operation}: cannot get a token: ${String(cause)}`, { cause }),
    );
  }
}

function interpret<R>(
  call: Call,
  request: Request<R>,
  url: string,
  { status, headers, bytes }: Incoming,
): R {
  const fromRouter = (headers.get("borough-node") ?? headers.get("borough-shard")) !== null;
  const session = headers.get("borough-session");
  if (session) call.core.seen?.merge(session);
  let error: BoroughError | undefined, cause: unknown;
  try {
    const unchanged = status === 304 && request.headers?.["if-none-match"];
    // A proxy may add a type to the empty response that was asked for.
    const empty = unchanged || (bytes.byteLength === 0 && (headers.get("content-type") === null || request.headers?.prefer));
    const text = utf8.decode(bytes);
    const later = request.lazy && status < 300 && text.length > EAGER_CHARS_MAX && text[0] === "{" && text.endsWith("}");
    const body = empty || later ? undefined : parseJson(text);
    if (fromRouter && ((status >= 200 && status < 300) || unchanged)) {
      return request.decode({ status, headers, text, body });
    }
    error = fromProblem(call.operation, body);
    if (error?.status !== status) error = undefined;
  } catch (thrown) {
    if (thrown instanceof BoroughError) error = thrown;
    else cause = thrown;
  }
  // Whatever stands in front of a router may have forwarded the request.
  const what = fromRouter ? "a damaged response" : "a response that is not from Borough";
  error ??= new BoroughError(
    fromRouter ? "bad-response" : "not-borough",
    `${call.operation}: ${url} sent ${what} (status ${status})`,
    { status, cause, outcome: "unknown" },
  );
  // JSON escapes no other surrogates than lone ones, and the router's parser does not explain them.
  if (error.code === "malformed-json" && /\\ud[89a-f]/.test(request.body ?? "")) {
    error.message += "; a string has half a character, such as a sliced emoji";
  }
  const requestId = headers.get("x-request-id");
  const seconds = Number(headers.get("retry-after"));
  if (requestId) error.requestId = requestId;
  if (seconds > 0) error.retryAfterMs = seconds * 1000;
  throw error;
}
