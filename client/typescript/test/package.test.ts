/** The package's entry points and size, and the code in its README. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { checkPackage, createPackageFromTarballData } from "@arethetypeswrong/core";
import { startCluster } from "borough-client/testing";
import { buildSync, type BuildOptions } from "esbuild";
import { publint } from "publint";
import ts from "typescript";
import manifest from "../package.json" with { type: "json" };
import { gzippedBytes } from "../scripts/size.js";

const run = promisify(execFile);

test("publint and are-the-types-wrong find no fault", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "package-"));
  t.after(() => rmSync(folder, { recursive: true }));
  // Without the build, which would replace the files that other tests are loading.
  await run("npm", ["pack", "--ignore-scripts", "--pack-destination", folder]);
  const tarball = new Uint8Array(readFileSync(join(folder, `borough-client-${manifest.version}.tgz`)));
  assert.deepEqual((await publint({ pack: { tarball: tarball.buffer }, level: "warning" })).messages, []);
  const types = await checkPackage(createPackageFromTarballData(tarball));
  assert.deepEqual(types.types && types.problems, []);
});

test("the types of every entry point compile without `esModuleInterop` and `skipLibCheck`", () => {
  const entries = [manifest.types, ...Object.values(manifest.typesVersions["*"]).flat()];
  const options = { module: ts.ModuleKind.CommonJS, target: ts.ScriptTarget.ES2022, strict: true, types: ["node"] };
  const program = ts.createProgram(entries, options);
  const own = program.getSourceFiles().filter(({ fileName }) => !fileName.includes("node_modules"));
  assert.ok(own.length > entries.length);
  assert.deepEqual(own.flatMap((file) => program.getSemanticDiagnostics(file)).map(({ messageText }) => messageText), []);
});

test("import and require share one copy of the client, in Node.js and in bundles", async () => {
  const program = `
    import assert from "node:assert/strict";
    import * as imported from "borough-client";
    import { nodeFetch } from "borough-client/node";
    assert.deepEqual({ ...imported }, { ...require("borough-client") });
    assert.ok(new imported.Borough({ fetch: nodeFetch() }));`;
  const bundle = (options: BuildOptions) => {
    const stdin = { contents: program, resolveDir: "." };
    const built = buildSync({ ...options, stdin, bundle: true, platform: "node", format: "esm", write: false });
    return built.outputFiles.map(({ text }) => text).join("");
  };
  // Better Auth itself has no CommonJS build.
  const load = (entry: string) => (entry === "./better-auth" ? "await import" : "require");
  const entries = Object.keys(manifest.exports).map((entry) => `${load(entry)}("${join(manifest.name, entry)}");`);
  const plain = `
    import { createRequire } from "node:module";
    const require = createRequire(import.meta.url);
    ${program}${entries.join("")}`;
  // Once it is given any conditions, esbuild leaves out `module`.
  for (const code of [plain, bundle({}), bundle({ conditions: [] })]) {
    const running = run(process.execPath, ["--input-type=module", "--no-experimental-require-module"]);
    running.child.stdin?.end(code);
    await running;
  }
});

test("the client bundles for browsers in under 20 kB", () => {
  const bytes = gzippedBytes();
  assert.ok(bytes < 20_000, `${bytes} bytes`);
});

test("the README's code runs", async (t) => {
  const cluster = await startCluster({ schema: "generated/schema.toml" });
  t.after(() => cluster.stop());
  const env = { ...process.env, BOROUGH_ROUTER: cluster.url };
  const args = ["--import", "tsx", "readme.ts"];
  const { stdout } = await run(process.execPath, args, { env, cwd: "generated" });
  assert.match(stdout, /^Ada\n[^]*^mail to ada@example.com$/m);
});
