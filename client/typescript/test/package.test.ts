/** The package's size, and the code in its README. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import { startCluster } from "borough-client/testing";
import { gzippedBytes } from "../scripts/size.js";

test("the client bundles for browsers in under 20 kB", () => {
  const bytes = gzippedBytes();
  assert.ok(bytes < 20_000, `${bytes} bytes`);
});

test("the README's code runs", async (t) => {
  const cluster = await startCluster({ schema: "generated/schema.toml" });
  t.after(() => cluster.stop());
  const env = { ...process.env, BOROUGH_ROUTER: cluster.url };
  const args = ["--import", "tsx", "readme.ts"];
  const { stdout } = await promisify(execFile)(process.execPath, args, { env, cwd: "generated" });
  assert.match(stdout, /^Ada\n[^]*^mail to ada@example.com$/m);
});
