// Runs `borough dev` on free ports. BINARY names the build under test.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";

export const TARGET = process.env.CARGO_TARGET_DIR ?? `${import.meta.dirname}/../../../target`;
export const TOKEN = "console-test-admin";
const BINARY = process.env.BINARY ?? `${TARGET}/debug/borough`;
const digest = createHash("sha256").update(TOKEN).digest("hex");

/** Settings that make the router require a token. */
export const AUTH = { BOROUGH_AUTH__TOKENS: `[{name="ops",sha256="${digest}",rights=["read","write","admin"]}]` };

export class Cluster {
  url = "";
  #dir = mkdtempSync(`${tmpdir()}/borough-console-`);
  /** @type {import("node:child_process").ChildProcess[]} */
  #children = [];
  #env = {};

  /** @param {{ nodes?: number, shards?: number, env?: Record<string, string> }} options */
  async start({ nodes = 1, shards = 4, env = {} }) {
    this.#env = { BOROUGH_TOKEN: TOKEN, BOROUGH_BATCH_SCHEDULING: "false", ...env };
    const dev = this.run("dev", "--port=0", `--data-dir=${this.#dir}`, `--nodes=${nodes}`, `--shards=${shards}`);
    let log = "";
    dev.stderr.on("data", (text) => (log += text));
    for await (const line of createInterface(dev.stdout)) {
      this.url = line.replace("ready: ", "");
      return;
    }
    assert.fail(`borough dev did not start: ${log}`);
  }

  /** @param {string[]} args */
  run(...args) {
    const child = spawn(BINARY, args, { env: this.#env });
    child.stderr.resume();
    this.#children.push(child);
    return child;
  }

  /** @returns {{ routerPid: number, nodes: { id: number, pid: number, addr: string, dataDir: string }[] }} */
  get processes() {
    return JSON.parse(readFileSync(`${this.#dir}/dev.json`, "utf8"));
  }

  /** Restarts the node, or adds it if it is new. @param {number} id */
  startNode(id) {
    const { nodes } = this.processes;
    const { dataDir = `${this.#dir}/node-${id}`, addr = "127.0.0.1:0" } = nodes.find((node) => node.id === id) ?? {};
    this.run("node", `--data-dir=${dataDir}`, `--listen=${addr}`, "--admin-listen=127.0.0.1:0",
      `--join=${nodes.map((node) => node.addr)}`, `--die-with-parent=${process.pid}`);
  }

  /** @param {number} id */
  killNode(id) {
    const pid = this.processes.nodes.find((node) => node.id === id)?.pid;
    assert.ok(pid, `node ${id} is not running`);
    process.kill(pid, "SIGKILL");
  }

  /** @param {string} method @param {string} path @param {string | object} [body] */
  fetch(method, path, body) {
    const headers = { authorization: `Bearer ${TOKEN}`, "content-type": "application/json" };
    return fetch(this.url + path, { method, headers, body: typeof body === "string" ? body : JSON.stringify(body) });
  }

  /** The body of a request that must succeed. @param {string} method @param {string} path @param {string | object} [body] */
  async call(method, path, body) {
    const response = await this.fetch(method, path, body);
    const text = await response.text();
    assert.ok(response.ok, `${method} ${path}: ${text}`);
    return text;
  }

  /** Creates a token that may read and write. @param {string} name @param {object} [options] @returns {Promise<string>} */
  async token(name, options) {
    return JSON.parse(await this.call("POST", "/admin/v1/tokens", { name, rights: ["read", "write"], ...options })).token;
  }

  async stop() {
    await Promise.all(this.#children.map((child) => child.kill("SIGKILL") && once(child, "exit")));
    rmSync(this.#dir, { recursive: true, maxRetries: 10 });
  }
}
