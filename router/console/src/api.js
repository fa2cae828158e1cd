// Calls the router that served the page, with the signed-in user's token.

/** Keeps the path prefix of a reverse proxy. */
export const BASE = new URL("..", import.meta.url).href.slice(0, -1);

export const session = {
  token: sessionStorage.getItem("token") ?? "",
  /** @type {Identity | undefined} */
  identity: undefined,
  /** @type {() => void} Called when the router stops accepting the token. */
  onRejected() {},
};

/** @param {string} right */
export const may = (right) =>
  Boolean(session.identity?.rights.some((own) => own === right || (own === "admin" && /monitor|schema/.test(right))));

export class ApiError extends Error {
  /** @param {Problem} problem */
  constructor(problem) {
    const { status, detail, outcome } = problem;
    super(outcome === "unknown" ? `${detail}. The change may or may not have been applied.` : detail);
    this.status = status;
    this.problem = problem;
  }
}

/** @param {unknown} error @param {number[]} statuses */
export const hasStatus = (error, ...statuses) => error instanceof ApiError && statuses.includes(error.status);

/** Returns any response, including errors. @param {Call} request */
export async function send({ method, path, headers, body }) {
  const all = new Headers(headers);
  if (session.token) all.set("authorization", `Bearer ${session.token}`);
  const signal = AbortSignal.timeout((Number(all.get("borough-timeout-ms")) || 60000) + 5000);
  try {
    const response = await fetch(BASE + path, { method, headers: all, body, signal, cache: "no-store" });
    return { response, text: await response.text() };
  } catch {
    const outcome = method === "GET" || /:(batchGet|query$|aggregate$)/.test(path) ? undefined : "unknown";
    throw new ApiError({ status: 0, detail: "The router did not respond", outcome });
  }
}

/** Returns the body of a successful response. @param {Call} request */
export async function fetchText(request) {
  const headers = request.body ? { "content-type": "application/json", ...request.headers } : request.headers;
  const { response, text } = await send({ ...request, headers });
  const { ok, status } = response;
  if (ok) return text;
  if (status === 401 && session.identity) session.onRejected();
  const isProblem = response.headers.get("content-type") === "application/problem+json";
  const outcome = status >= 500 && request.method !== "GET" ? "unknown" : undefined;
  throw new ApiError(isProblem ? JSON.parse(text) : { status, detail: `A proxy responded with ${status}`, outcome });
}

/** @param {string} path @param {Values} [headers] */
export const get = (path, headers) => fetchText({ method: "GET", path, headers });

/** @param {string} path @param {string} [body] */
export const post = (path, body) => fetchText({ method: "POST", path, body });

/**
 * Calls a route under /admin/v1.
 * @param {string} method @param {string} path @param {object} [body] @param {Values} [headers]
 */
export async function admin(method, path, body, headers) {
  return JSON.parse((await fetchText({ method, path: `/admin/v1/${path}`, headers, body: JSON.stringify(body) })) || "{}");
}

/** A query string without the empty values. @param {Search} values */
export const query = (values) =>
  new URLSearchParams(Object.entries(values).flatMap(([name, value]) => (value ? [[name, value]] : []))).toString();
