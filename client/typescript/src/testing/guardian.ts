/**
 * The process that owns a test cluster and its directory: `node guardian.js BINARY ARGUMENT...`.
 *
 * It removes both once its standard input closes. That also happens when the test process is killed,
 * which no handler in that process could notice. Its first line of output is the directory, and the rest
 * comes from `borough dev`.
 */

import { spawn } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

const [binary = "borough", ...options] = process.argv.slice(2);

const STOP_MAX_MS = 20_000;

/** `borough dev` stops its servers and waits for them. If it must be killed, Linux kills them with it. */
function stopCluster(): void {
  if (dev.killed) return;
  dev.kill("SIGTERM");
  setTimeout(() => dev.kill("SIGKILL"), STOP_MAX_MS).unref();
}

for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, stopCluster);
// Nobody reads these once the test process is gone.
for (const stream of [process.stdout, process.stderr]) stream.on("error", () => undefined);

const directory = mkdtempSync(join(tmpdir(), "borough-test-"));
console.log(directory);
const dev = spawn(binary, ["dev", "--port", "0", "--data-dir", directory, ...options], {
  stdio: ["ignore", "pipe", "pipe"],
});
dev.stdout.on("data", (chunk: Buffer) => process.stdout.write(chunk));
dev.stderr.on("data", (chunk: Buffer) => process.stderr.write(chunk));
dev.on("error", (error: NodeJS.ErrnoException) => {
  console.error(error.message);
  if (error.code === "ENOENT") console.error("Install borough-server, or set BOROUGH_BIN.");
});
dev.on("close", () => {
  // A server that is still dying may create one more file.
  rmSync(directory, { recursive: true, force: true, maxRetries: 20 });
  process.stdin.destroy();
});
process.stdin.on("close", stopCluster).resume();
