/** What only servers need to do in a special way. In browsers, package.json puts browser.ts in its place. */

export { onAbort } from "./abort.js";
export { isTlsFailure, noResponse, readBody } from "./diagnosis.js";
export { randomWords } from "./random.js";
