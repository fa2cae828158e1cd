/** What the system's code says about a failed request. */

import { BoroughError } from "./error.js";
import type { FetchResponse } from "./exchange.js";

const NO_CONNECTION = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT)$/;
const NO_TLS = /CERT_|_CERT|^UNABLE_TO_VERIFY_LEAF_SIGNATURE$|^ERR_SSL_WRONG_VERSION_NUMBER$/;
const UNKNOWN_CA = /^UNABLE_TO_(VERIFY|GET_ISSUER)|SELF_SIGNED/;

/** The response had begun, so the request was sent, whatever `cause` says. */
class BodyFailed extends Error {}

export async function readBody(response: FetchResponse): Promise<ArrayBuffer | Uint8Array> {
  try {
    return await response.arrayBuffer();
  } catch (cause) {
    throw new BodyFailed("", { cause });
  }
}

function codeOf(error: unknown): string {
  const failure = error as { code?: unknown; cause?: { code?: unknown } } | undefined;
  // `fetch` wraps the system's error.
  const code = failure?.cause?.code ?? failure?.code;
  return typeof code === "string" ? code : "";
}

/** Whether TLS failed, as it will again with the same server. */
export const isTlsFailure = (cause: unknown) => NO_TLS.test(codeOf(cause));

/** The error of an attempt whose exchange has thrown. It adds the reason to `message`, with a remedy if there is one. */
export function noResponse(message: string, thrown: unknown): BoroughError {
  const cause = thrown instanceof BodyFailed ? thrown.cause : thrown;
  const code = codeOf(cause);
  const remedy = UNKNOWN_CA.test(code)
    ? "; to trust a private CA, put its path in BOROUGH_CA, or give nodeFetch() its PEM text as `ca`"
    : "";
  // There was no connection to send the request on.
  const unsent = cause === thrown && (NO_TLS.test(code) || NO_CONNECTION.test(code));
  const outcome = unsent ? "not-applied" : "unknown";
  return new BoroughError("connection", `${message} (${code || String(cause)})${remedy}`, { cause, outcome });
}
