/** Joins the README's code into one program and its schema, which `tsc` checks and a test runs. */

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";

const readme = readFileSync("README.md", "utf8");
mkdirSync("generated", { recursive: true });
for (const language of ["ts", "toml"]) {
  const blocks = readme.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\`$`, "gms"));
  const name = language === "ts" ? "readme.ts" : "schema.toml";
  writeFileSync(`generated/${name}`, Array.from(blocks, ([, code]) => code).join("\n"));
}
