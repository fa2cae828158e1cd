/**
 * A link shortener as a serverless function, in the `fetch` form of Cloudflare Workers, Deno and Bun.
 * The client holds no connection and runs nothing in the background, so an instance can be frozen at any time.
 */

import { Borough, isBoroughError } from "borough-client";

export interface Env {
  BOROUGH_ROUTER: string;
  BOROUGH_TOKEN?: string;
}

interface Link {
  url: string;
  visits: number;
}

const text = (status: number, body: string) => new Response(`${body}\n`, { status });

async function route(request: Request, env: Env): Promise<Response> {
  // The deadline must be below the platform's, so that there is time to report the outcome.
  const db = new Borough({ url: env.BOROUGH_ROUTER, token: env.BOROUGH_TOKEN, timeoutMs: 8000 });
  const links = db.collection<Link>("links");
  const name = new URL(request.url).pathname.slice(1);
  if (!/^[\w-]{1,64}$/.test(name)) return text(404, "No such link");

  if (request.method === "GET") {
    const { data } = await links.update(name, { add: { visits: 1 } });
    return new Response(null, { status: 302, headers: { location: data.url } });
  }
  if (request.method !== "PUT") return text(405, "Use GET or PUT");
  const url = (await request.text()).trim();
  if (!/^https?:\/\/[!-~]{1,2000}$/.test(url)) return text(400, "The body must be a URL");
  // Platforms and callers retry. With the caller's key, a repeat succeeds instead of finding its own link.
  const idempotencyKey = request.headers.get("idempotency-key") ?? undefined;
  await links.put(name, { url, visits: 0 }, { ifAbsent: true, idempotencyKey });
  return text(201, request.url);
}

export default {
  async fetch(request: Request, env: Env): Promise<Response> {
    try {
      return await route(request, env);
    } catch (error) {
      if (!isBoroughError(error)) throw error;
      if (error.outcome !== "not-applied") return text(504, "Repeat the request with the same key");
      if (error.code === "document-not-found") return text(404, "No such link");
      if (error.code === "precondition-failed") return text(409, "The name is taken");
      if (isBoroughError(error, "idempotency-key-reused", "invalid-argument", "bad-header")) {
        return text(400, "Send another Idempotency-Key");
      }
      if (error.retryable) return text(503, "Try again");
      throw error;
    }
  },
};
