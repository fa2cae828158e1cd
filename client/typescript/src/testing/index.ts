/** `borough-client/testing`: a throwaway cluster for tests, on Linux and macOS. */

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, statSync } from "node:fs";
import { createRequire } from "node:module";
import type { Socket } from "node:net";
import { delimiter, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Borough, type ClientOptions } from "../index.js";
import { nodeFetch } from "../node.js";

export interface ClusterOptions {
  /** A file for `borough apply`. */
  schema?: string | URL;
  /** Default: `BOROUGH_BIN`, then the package `borough-server` if it is for this platform, then `borough` on the `PATH`. */
  binary?: string;
  /** Default: 1. */
  nodes?: number;
  /** Default: 2. */
  shards?: number;
  /** Uses TLS and requires tokens. */
  secure?: boolean;
}

export interface TestCluster {
  url: string;
  /** A client with every right. */
  client: Borough;
  /** With `secure`: the CA's certificate and an admin token. */
  ca: string | undefined;
  token: string | undefined;
  /** Holds the data and the logs, until the cluster stops. */
  directory: string;
  /** Runs a `borough` command against this cluster, and returns its output. */
  run(...args: string[]): Promise<string>;
  /** Applies a schema file. Tests can share a cluster if each has its own `prefix`. */
  apply(schema: string | URL, options?: { prefix?: string }): Promise<void>;
  /** Ends the processes and deletes the directory. That also happens when this process ends, in any way. */
  stop(): Promise<void>;
}

/** As `builtFor` in the manifest of `borough-server` spells it. */
function thisPlatform(): string {
  const { platform, arch } = process;
  const musl = existsSync("/proc/self/maps") && readFileSync("/proc/self/maps", "utf8").includes("/ld-musl-");
  return `${platform}-${arch}${musl ? "-musl" : ""}`;
}

function findBinary(): string {
  if (process.env.BOROUGH_BIN) return process.env.BOROUGH_BIN;
  const server = [resolve("package.json"), import.meta.url]
    // Unlike `require.resolve`, this does not depend on what the package exports.
    .flatMap((from) => createRequire(from).resolve.paths("borough-server") ?? [])
    .map((folder) => join(folder, "borough-server"))
    .find((folder) => existsSync(join(folder, "bin/borough")));
  if (!server) return "borough";
  const manifest = join(server, "package.json");
  const { builtFor } = (existsSync(manifest) ? JSON.parse(readFileSync(manifest, "utf8")) : {}) as { builtFor?: string };
  if (!builtFor || builtFor === thisPlatform()) return join(server, "bin/borough");
  const onPath = (process.env.PATH ?? "")
    .split(delimiter)
    // `npm test` puts a link to the package's program first.
    .filter((folder) => !folder.endsWith(join("node_modules", ".bin")))
    .map((folder) => resolve(folder, "borough"))
    .find((path) => existsSync(path) && statSync(path).isFile());
  if (onPath) return onPath;
  throw new Error(`borough-server is for ${builtFor}, not ${thisPlatform()}. Put borough on the PATH, or set BOROUGH_BIN.`);
}

/** The developer's own settings must not reach the cluster, nor send commands to another one. */
function cleanEnvironment(): NodeJS.ProcessEnv {
  const kept = ([name]: [string, unknown]) => !/^(BOROUGH_|NODE_OPTIONS$)/.test(name);
  return Object.fromEntries(Object.entries(process.env).filter(kept));
}

async function launch(binary: string, args: string[]) {
  const script = fileURLToPath(new URL("guardian.js", import.meta.url));
  // Detached, so that it outlives a signal to the test's whole process group.
  const guardian = spawn(process.execPath, [script, binary, ...args], {
    detached: true,
    env: cleanEnvironment(),
  });
  const closed = once(guardian, "close");
  const handles = [guardian, ...([guardian.stdin, guardian.stdout, guardian.stderr] as Socket[])];
  let [output, log] = ["", ""];
  guardian.stderr.on("data", (chunk: Buffer) => (log += chunk.toString()));
  const url = await new Promise<string>((resolve, reject) => {
    guardian.stdout.on("data", (chunk: Buffer) => {
      output += chunk.toString();
      const ready = /^ready: (\S+)\n/m.exec(output)?.[1];
      if (ready) resolve(ready);
    });
    closed.then(() => {
      reject(new Error(`cannot start a cluster with ${binary}: ${log}`));
    }, reject);
  });
  // A test that forgets to stop the cluster still ends.
  for (const handle of handles) handle.unref();
  async function stop(): Promise<void> {
    for (const handle of handles) handle.ref();
    guardian.stdin.destroy();
    await closed;
  }
  return { url, directory: output.slice(0, output.indexOf("\n")), stop };
}

/** Starts a cluster on free loopback ports, and resolves once its schema is ready. */
export async function startCluster(options: ClusterOptions = {}): Promise<TestCluster> {
  const { binary = findBinary(), nodes = 1, shards = 2, secure = false, schema } = options;
  const args = ["--nodes", `${nodes}`, "--shards", `${shards}`, ...(secure ? ["--secure"] : [])];
  const { url, directory, stop } = await launch(binary, args);
  try {
    const caFile = secure ? join(directory, "certs/ca.crt") : undefined;
    const ca = caFile && readFileSync(caFile, "utf8");
    const token = secure ? readFileSync(join(directory, "admin.token"), "utf8").trim() : undefined;
    const env = { ...cleanEnvironment(), BOROUGH_ROUTER: url, BOROUGH_CA: caFile, BOROUGH_TOKEN: token };
    const run = async (...args: string[]) => {
      const running = promisify(execFile)(binary, args, { env, maxBuffer: Infinity });
      running.child.stdin?.end();
      return (await running).stdout;
    };
    const apply: TestCluster["apply"] = async (file, { prefix } = {}) => {
      const path = file instanceof URL ? fileURLToPath(file) : resolve(file);
      await run("apply", path, ...(prefix ? [`--prefix=${prefix}`] : []));
    };
    if (schema) await apply(schema);
    // Tests often run on busy machines.
    const client: ClientOptions = { url, token, timeoutMs: 30_000 };
    if (ca) client.fetch = nodeFetch({ ca });
    return { url, client: new Borough(client), ca, token, directory, run, apply, stop };
  } catch (error) {
    await stop();
    throw error;
  }
}
