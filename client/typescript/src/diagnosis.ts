/** What the system's code says about a failed request. In browsers, package.json puts opaque.ts in its place. */

export interface Diagnosis {
  /** For the error's message, with a remedy if there is one. */
  reason: string;
  /** There was no connection to send a request on. */
  unsent?: boolean;
  /** TLS failed, as it will again with the same server. */
  noTls?: boolean;
}

const NO_CONNECTION = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT)$/;
const NO_TLS = /CERT_|_CERT|^UNABLE_TO_VERIFY_LEAF_SIGNATURE$|^ERR_SSL_WRONG_VERSION_NUMBER$/;
const UNKNOWN_CA = /^UNABLE_TO_(VERIFY|GET_ISSUER)|SELF_SIGNED/;

export function diagnose(error: unknown): Diagnosis {
  const failure = error as { code?: unknown; cause?: { code?: unknown } } | undefined;
  // `fetch` wraps the system's error.
  const found = failure?.cause?.code ?? failure?.code;
  const code = typeof found === "string" ? found : "";
  const remedy = UNKNOWN_CA.test(code)
    ? "; to trust a private CA, use nodeFetch() with its path in BOROUGH_CA, or its PEM text as `ca`"
    : "";
  const noTls = NO_TLS.test(code);
  return { reason: `(${code || String(error)})${remedy}`, unsent: noTls || NO_CONNECTION.test(code), noTls };
}
