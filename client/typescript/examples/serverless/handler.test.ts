import assert from "node:assert/strict";
import { after, test } from "node:test";
import { fileURLToPath } from "node:url";
import { runInNewContext } from "node:vm";
import { startCluster } from "borough-client/testing";
import { build } from "esbuild";
import type handler from "./handler.js";

const cluster = await startCluster({ schema: new URL("schema.toml", import.meta.url) });
after(() => cluster.stop());

const { outputFiles } = await build({
  entryPoints: [fileURLToPath(new URL("handler.ts", import.meta.url))],
  bundle: true,
  platform: "neutral",
  format: "iife",
  globalName: "bundle",
  write: false,
});

/** Every request gets a new instance, which has the web platform's globals and none of Node's. */
function invoke(path: string, init?: RequestInit): Promise<Response> {
  const web = { fetch, Response, URL, AbortController, TextDecoder, TextEncoder, crypto };
  const globals = { ...web, performance, setTimeout, clearTimeout };
  const code = `${outputFiles[0]?.text}; bundle.default`;
  const instance = runInNewContext(code, globals) as typeof handler;
  const request = new Request(`http://links.example${path}`, init);
  return instance.fetch(request, { BOROUGH_ROUTER: cluster.url });
}

test("a repeated request creates its link once, and visits are counted exactly", async () => {
  const url = "https://docs.example/manual";
  const put = async (key: string, body = url) =>
    (await invoke("/docs", { method: "PUT", body, headers: { "idempotency-key": key } })).status;
  assert.deepEqual([await put("a"), await put("a"), await put("b")], [201, 201, 409]);
  assert.equal(await put("c", "javascript:alert(1)"), 400);

  for (const visit of await Promise.all(Array.from({ length: 10 }, () => invoke("/docs")))) {
    assert.deepEqual([visit.status, visit.headers.get("location")], [302, url]);
  }
  assert.equal((await cluster.client.collection("links").get("docs"))?.data.visits, 10);
  assert.equal((await invoke("/missing")).status, 404);
});
