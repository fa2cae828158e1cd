/** Chooses how a client reaches its routers. Only on this package's own connections does it limit requests and combine reads. */

import { exchangeOf, globalFetch, type Exchange, type Fetch } from "../exchange.js";
import { CONNECTIONS_MAX } from "../limits.js";
import { agentExchange, isNode } from "./agent.js";
import { Pool } from "./pool.js";
import { Reads } from "./reads.js";
import { undiciExchange } from "./undici.js";

export interface Link {
  exchange: Exchange;
  /** Makes the pool of one router. */
  pool?: () => Pool;
  reads?: () => Reads;
}

/** What each `nodeFetch` does, without the signal and the URL that each call of it would need. */
export const shortcuts = new WeakMap<Fetch, Link>();

export function pooled(exchange: Exchange, size = CONNECTIONS_MAX): Link {
  return { exchange, pool: () => new Pool(size), reads: () => new Reads() };
}

/** Clients share it, as they share undici's connections. */
let trusting: { file: string; exchange: Exchange } | undefined;

export function linkOf(fetch: Fetch | undefined, urls: readonly string[]): Link {
  if (fetch) return shortcuts.get(fetch) ?? { exchange: exchangeOf(fetch) };
  // Some serverless platforms forbid one invocation to wait for another's request.
  if (!isNode()) return { exchange: exchangeOf(globalFetch) };
  const file = process.env.BOROUGH_CA;
  if (!file || !urls.some((url) => url.startsWith("https:"))) return pooled(undiciExchange);
  // Node.js does not export undici's `Agent`, which alone could take a CA.
  if (trusting?.file !== file) trusting = { file, exchange: agentExchange({}) };
  return pooled(trusting.exchange);
}
