/** `borough-client/node`: a `fetch` with the options of Node's agents. */

import type { AgentOptions } from "node:https";
import type { Fetch } from "./exchange.js";
import { TIMER_MAX_MS } from "./limits.js";
import { agentExchange } from "./node/agent.js";
import { pooled, shortcuts } from "./node/link.js";

/**
 * Sends requests through `node:http`, with the options of `https.Agent`, such as `ca`, `cert`, `key` and `maxSockets`.
 * Without `ca`, it trusts the file that `BOROUGH_CA` names in addition to the usual roots.
 */
export function nodeFetch(options: AgentOptions = {}): Fetch {
  const exchange = agentExchange(options);
  const fetch: Fetch = async (url, init) => {
    const { origin, pathname, search } = new URL(url);
    const { status, headers, bytes } = await exchange(origin, pathname + search, init, TIMER_MAX_MS);
    return { status, headers, arrayBuffer: () => Promise.resolve(bytes) };
  };
  shortcuts.set(fetch, pooled(exchange, options.maxSockets || undefined));
  return fetch;
}
