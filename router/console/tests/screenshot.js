// Takes the README's picture, docs/console.png: the overview of four nodes that serve the sample records.
// Its figures are measured, so run it on an idle machine, with a release build in BINARY.
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { setUp, visit } from "./browser.js";

const ROOT = `${import.meta.dirname}/../../..`;
const SAMPLES = `${ROOT}/jepsen-tests/data/jsonplaceholder`;
const COLLECTIONS = ["users", "posts", "comments", "albums", "photos", "todos"];
const READERS = 8;
const READ_PAUSE_MS = 20;
const WRITE_PAUSE_MS = 25;
/** Long enough to fill the caches, and for the cluster's rates to forget the import. */
const WARM_UP_MS = 20_000;
const CHARTED_MS = 40_000;

const cluster = setUp({ nodes: 4, shards: 8 });

/** A document's path. The first ones are the most popular. @param {string} collection @param {number} count */
const popular = (collection, count) => `/v1/${collection}/${1 + Math.floor(count * Math.random() ** 3)}`;

/** @param {() => Promise<unknown>} request @param {number} pauseMs @param {AbortSignal} signal */
async function repeat(request, pauseMs, signal) {
  while (!signal.aborted) await Promise.all([request(), sleep(2 * pauseMs * Math.random())]);
}

/** Reads users and posts, and ticks off todos. @param {AbortSignal} signal */
function load(signal) {
  const read = () => cluster.call("GET", Math.random() < 0.2 ? popular("users", 10) : popular("posts", 100));
  const write = () => cluster.call("PATCH", popular("todos", 200), { completed: Math.random() < 0.5 });
  const readers = Array.from({ length: READERS }, () => repeat(read, READ_PAUSE_MS, signal));
  return Promise.all([...readers, repeat(write, WRITE_PAUSE_MS, signal)]);
}

/** @param {import("node:test").TestContext} t */
async function takePicture(t) {
  await sleep(WARM_UP_MS);
  const user = await visit(t, cluster);
  await user.page.setViewportSize({ width: 1200, height: 752 });
  await sleep(CHARTED_MS);
  await user.sees("4 of 4 nodes up");
  await user.sees("8 shards healthy");
  await user.top.getByRole("region", { name: "Conditions" }).waitFor({ state: "detached" });
  const version = /^version = "(.+)"$/m.exec(readFileSync(`${ROOT}/Cargo.toml`, "utf8"))?.[1] ?? "";
  const current = user.top.getByRole("cell", { name: version, exact: true });
  assert.equal(await current.count(), 4, `the binary is not version ${version}`);
  await user.page.screenshot({ path: `${ROOT}/docs/console.png`, caret: "initial" });
}

test("the README's picture", async (t) => {
  for (const name of COLLECTIONS) {
    const command = cluster.run("import", name, `${SAMPLES}/${name}.ndjson`, `--router=${cluster.url}`);
    assert.deepEqual(await once(command, "exit"), [0, null]);
  }
  const taken = new AbortController();
  await Promise.all([load(taken.signal), takePicture(t).finally(() => taken.abort())]);
});
