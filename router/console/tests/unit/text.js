// The modules that need no browser.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";
import { curl } from "../../src/curl.js";
import { checkObject, compact, elements, members, pretty, valuesAt } from "../../src/json.js";
import { between, parseScrape } from "../../src/metrics.js";

test("formatting changes only white space", () => {
  const exact = String.raw`{"2":9007199254740993,"1":[1.50,-0,1E400],"s":"\u00e9 \"{,}\" \\","s":null}`;
  assert.equal(compact(pretty(exact)), exact);
  const nested = { a: [[], {}, [1, { b: ":" }]], c: {} };
  assert.equal(pretty(JSON.stringify(nested)), JSON.stringify(nested, null, 2));
  const large = JSON.stringify({ text: "\n".repeat(500_000) });
  assert.ok(compact(pretty(large)) === large);
});

test("values are extracted verbatim", () => {
  assert.deepEqual(elements(' [ 1.0 , {"a": [2]}, "]" ,[]] '), ["1.0", '{"a": [2]}', '"]"', "[]"]);
  assert.deepEqual([...members('{"__proto__":{},"\\n":1e3}')], [["__proto__", "{}"], ["\n", "1e3"]]);
});

test("a path leads through objects and arrays", () => {
  const text = '{"lines":[{"p":9007199254740993},{},3,{"p":"b"}],"a.b":{"c":["x"]}}';
  assert.deepEqual(valuesAt(text, ".lines[].p"), ["9007199254740993", '"b"']);
  assert.deepEqual(valuesAt(text, '.["a.b"].c'), ['"x"']);
});

test("only objects are documents", () => {
  for (const text of ["", "[]", "null", "{},{}", '{"a":1 2}']) assert.throws(() => checkObject(text), text);
});

test("a shell passes curl's arguments on unchanged", () => {
  const text = "@'\"$(echo a) `echo b` \\ ! <b>\n'";
  const command = curl("http://127.0.0.1:1", { method: "PUT", path: "/a'b c", headers: { x: text }, body: text }, true);
  const printed = execFileSync("sh", ["-c", `BOROUGH_TOKEN=t; curl() { printf '%s|' "$@"; }; ${command}`]).toString();
  assert.equal(printed, `--globoff|-X|PUT|http://127.0.0.1:1/a'b%20c|-H|Authorization: Bearer t|-H|x: ${text}|--data-raw|${text}|`);
});

test("rates come from the difference between scrapes", () => {
  const scrape = (/** @type {number} */ n) => parseScrape([
    `requests_total{route="get",status="503"} ${3 * n}`,
    `requests_total{route="get",status="404"} ${n}`,
    `requests_total{route="admin",status="503"} ${n}`,
    `request_duration_seconds_bucket{route="get",le="1"} ${98 * n}`,
    `request_duration_seconds_bucket{route="get",le="2"} ${100 * n}`,
    `request_duration_seconds_bucket{route="get",le="+Inf"} ${100 * n}`,
  ].map((line) => `borough_router_${line}`).join("\n"), 1000 * n);
  assert.deepEqual(between(scrape(1), scrape(2)), { errors: 3, p99: 1500 });
  assert.deepEqual(between(scrape(1), { ...scrape(1), at: 9000 }), { errors: 0 }, "idle");
  assert.deepEqual(between(scrape(2), { ...scrape(1), at: 9000 }), {}, "restarted");
});
