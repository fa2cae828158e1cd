/** Replaces node/link.ts in browsers, which limit their connections themselves. */

import { exchangeOf, globalFetch } from "./exchange.js";
import type * as link from "./node/link.js";

export const linkOf: typeof link.linkOf = (fetch = globalFetch) => ({ exchange: exchangeOf(fetch) });
