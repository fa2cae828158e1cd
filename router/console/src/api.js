// Calls the router that served the page, with the signed-in user's token.

/** Keeps the path prefix of a reverse proxy. */
export const BASE = new URL("..", import.meta.url).href.slice(0, -1);

export const session = {
  token: sessionStorage.getItem("token") ?? "",
  /** @type {Identity | undefined} */
  identity: undefined,
  /** @type {() => void} Called when the router stops accepting the token. */
  onRejected() {},
  /** @type {() => void} */
  onSignedIn() {},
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

/** @param {unknown} error @param {string} type */
export const isProblem = (error, type) => error instanceof ApiError && error.problem.type === `urn:borough:problem:${type}`;

/** @param {Call} request */
export const isRead = ({ method, path }) => /GET|HEAD/.test(method) || /^[^?]*:(batchGet|query|aggregate)(\?|$)/.test(path);

/** @param {Call} request @param {Answer} answer */
export function errorOf(request, { response: { status, headers }, text }) {
  const isJson = headers.get("content-type") === "application/problem+json";
  const outcome = status >= 500 && !isRead(request) ? "unknown" : undefined;
  return new ApiError(isJson ? JSON.parse(text) : { status, detail: `A proxy responded with ${status}`, outcome });
}

/** Returns any response, including errors. @param {Call} request */
export async function send({ method, path, headers, body }) {
  const all = new Headers(headers);
  if (session.token && !all.has("authorization")) all.set("authorization", `Bearer ${session.token}`);
  const signal = AbortSignal.timeout((Number(all.get("borough-timeout-ms")) || 60000) + 5000);
  try {
    const response = await fetch(BASE + path, { method, headers: all, body, signal, cache: "no-store" });
    return { response, text: await response.text() };
  } catch {
    const outcome = isRead({ method, path }) ? undefined : "unknown";
    throw new ApiError({ status: 0, detail: "The router did not respond", outcome });
  }
}

/** Returns a successful response. @param {Call} request */
export async function fetchAnswer(request) {
  const headers = request.body ? { "content-type": "application/json", ...request.headers } : request.headers;
  const { token } = session;
  const { response, text } = await send({ ...request, headers });
  const { ok, status } = response;
  if (ok) return { response, text };
  if (status === 401 && session.identity && session.token === token) session.onRejected();
  throw errorOf(request, { response, text });
}

/** @param {Call} request */
export const fetchText = async (request) => (await fetchAnswer(request)).text;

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
