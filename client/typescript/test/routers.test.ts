/** When a failed router is probed. The shared scenarios test what all clients have in common. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Borough, type Fetch } from "borough-client";

test("the pause before a probe doubles up to its limit, until the router answers a call", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now * 1000);
  const seen: string[] = [];
  let answers: string[] = [];
  const fetch: Fetch = (url) => {
    const kind = url.endsWith("/readyz") ? "probe" : "call";
    if (url.startsWith("http://a/")) {
      seen.push(`${kind} ${now}`);
      if (!answers.includes(kind)) return Promise.reject(new TypeError("fetch failed"));
    }
    return Promise.resolve(Response.json({}, { headers: { etag: '"1"', "borough-node": "1" } }));
  };
  const docs = new Borough({ url: ["http://a", "http://b"], fetch }).collection("docs");
  const callUntil = async (end: number) => {
    for (; now < end; now++) {
      await Promise.all([docs.get("x"), docs.get("x")]);
      await setImmediate();
    }
    return seen.splice(0).join(", ");
  };
  assert.equal(await callUntil(30), "call 0, probe 1, probe 3, probe 7, probe 15, probe 25");
  answers = ["probe"];
  assert.equal(await callUntil(45), "probe 35, call 36");
  answers = ["probe", "call"];
  assert.equal(await callUntil(48), "probe 46, call 47");
  answers = [];
  assert.equal(await callUntil(52), "call 48, probe 49, probe 51");
});
