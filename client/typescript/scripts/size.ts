/** The size of the client as a web page loads it. Bundling also fails if it imports anything of Node's. */

import { gzipSync } from "node:zlib";
import { buildSync } from "esbuild";

export function gzippedBytes(): number {
  const { outputFiles } = buildSync({
    entryPoints: ["borough-client"],
    bundle: true,
    minify: true,
    platform: "browser",
    format: "esm",
    write: false,
  });
  return gzipSync(outputFiles.map(({ text }) => text).join("")).length;
}
