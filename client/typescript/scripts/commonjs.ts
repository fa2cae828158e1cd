/**
 * Derives `dist/cjs` from the ES modules in `dist`.
 *
 * A program must load only one of the two, or `instanceof` would fail on the other's errors, filters and
 * operations. So bundlers get `dist` for both `import` and `require`, through the condition `module`, and
 * everything else gets `dist/cjs` for both.
 */

import { cpSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import ts from "typescript";
import manifest from "../package.json" with { type: "json" };

const OWN_URL = 'require("node:url").pathToFileURL(__filename).href';
const compilerOptions = { module: ts.ModuleKind.CommonJS, target: ts.ScriptTarget.ES2022, esModuleInterop: true };

rmSync("dist/cjs", { recursive: true, force: true });
for (const file of readdirSync("dist", { recursive: true, encoding: "utf8" })) {
  if (!/\.[jt]s$/.test(file)) continue;
  let code = readFileSync(join("dist", file), "utf8");
  if (file.endsWith(".js")) {
    code = ts.transpileModule(code.replaceAll("import.meta.url", OWN_URL), { compilerOptions }).outputText;
  }
  mkdirSync(join("dist/cjs", dirname(file)), { recursive: true });
  writeFileSync(join("dist/cjs", file), code);
}
writeFileSync("dist/cjs/package.json", JSON.stringify({ type: "commonjs", sideEffects: false }));

for (const entry of Object.values(manifest.exports)) {
  if (typeof entry === "string") continue;
  // Here its relative imports reach the CommonJS files. It still imports Node's own modules, which a
  // bundle in ESM format could not `require`.
  cpSync(entry.module, entry.import);
  // Classes with private members are compatible only if they come from the same declaration.
  writeFileSync(entry.import.replace(/mjs$/, "d.mts"), `export * from "./${basename(entry.default)}";\n`);
}
