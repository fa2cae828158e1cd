/** The test fixture, TLS and tokens. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { rootCertificates } from "node:tls";
import { promisify } from "node:util";
import { Borough } from "borough-client";
import { nodeFetch } from "borough-client/node";
import { startCluster } from "borough-client/testing";
import { fails, schema, until } from "./faults.js";

function isGone(directory: string): boolean {
  const processes = execFileSync("ps", ["-A", "-ww", "-o", "args"], { encoding: "utf8" });
  return !processes.includes(directory) && !existsSync(directory);
}

test("a secure cluster needs its CA and a token, which a provider can renew", async (t) => {
  const cluster = await startCluster({ secure: true });
  t.after(() => cluster.stop());
  const { url, ca, token } = cluster;
  const [fetch, timeoutMs] = [nodeFetch({ ca }), 30_000];
  const users = (options: object) => new Borough({ url, timeoutMs, ...options }).collection("users");
  assert.match((await fails(users({ token }).put("1", {}), "connection")).message, /BOROUGH_CA.*nodeFetch\(\)/);
  await fails(users({ token, fetch: nodeFetch() }).put("1", {}), "connection");
  await fails(users({ token, fetch: nodeFetch({ ca, servername: "other.example" }) }).put("1", {}), "connection");
  await fails(users({ fetch }).put("1", {}), "unauthorized");
  await fails(users({ fetch, token: () => "wrong" }).put("1", {}), "unauthorized");
  await fails(users({ fetch, token: () => Promise.reject(new Error("no")) }).put("1", {}), "token");
  const renewing = ({ refresh }: { refresh: boolean }) => Promise.resolve(refresh ? token : "old");
  await users({ fetch, token: renewing }).put("1", { n: 1 });
  const [trusted, large] = [users({ fetch, token }), ["é", "€", "x"].map((letter) => letter.repeat(300_000))];
  await Promise.all(large.map((text, n) => trusted.put(`large${n}`, { text })));
  const read = await Promise.all(large.map((_, n) => trusted.get(`large${n}`)));
  assert.deepEqual(read.map((doc) => doc?.data.text), large);

  const writer = (await cluster.run("token", "create", "writer", "--right", "write")).trim();
  const blind = await users({ fetch, token: writer }).patch("1", { n: 2 });
  assert.equal(blind.etag, (await cluster.client.collection("users").get("1"))?.etag);
  assert.throws(() => blind.data, { outcome: "applied" });
  const writing = new Borough({ url, timeoutMs, fetch, token: writer });
  const [target, bytes] = [writing.collection("users"), Uint8Array.of(7)];
  // The guard of a typed array is a condition, which needs the right to read.
  await fails(target.patch("1", { a: bytes }), "forbidden");
  await fails(writing.transact([target.op.update("1", { merge: { a: bytes } })]), "forbidden");
  await target.update("1", { set: { a: bytes } });
  const patched = await cluster.client.collection("users").get("1");
  assert.deepEqual(patched?.data, { id: "1", n: 2, a: { 0: 7 } });

  await cluster.apply(schema, { prefix: "t1-" });
  await cluster.client.collection("t1-docs").put("1", {});
  assert.ok(!isGone(cluster.directory));
  await cluster.stop();
  assert.ok(isGone(cluster.directory));
});

test("a client trusts BOROUGH_CA besides the usual roots, unless nodeFetch is given its own", async (t) => {
  const cluster = await startCluster({ secure: true, shards: 1 });
  t.after(() => cluster.stop());
  const [right, other] = [join(cluster.directory, "certs/ca.crt"), join(cluster.directory, "other.crt")];
  writeFileSync(other, rootCertificates[0] ?? assert.fail());
  const outcome = async (variables: object, options?: object) => {
    const program = `
      const [{ Borough }, { nodeFetch }] = [require("borough-client"), require("borough-client/node")];
      const read = async () => new Borough({ fetch: ${options && `nodeFetch(${JSON.stringify(options)})`}, timeoutMs: 30_000 }).collection("users").get("1");
      read().then(() => "connected", ({ code }) => code).then(console.log);`;
    const env = { BOROUGH_ROUTER: cluster.url, BOROUGH_TOKEN: cluster.token, ...variables };
    const { stdout } = await promisify(execFile)(process.execPath, ["-e", program], { env });
    return stdout.trim();
  };
  const cases: [expected: string, variables: object, options?: object][] = [
    ["connected", { BOROUGH_CA: right }],
    ["connected", { BOROUGH_CA: right }, { maxSockets: 1 }],
    ["connected", { BOROUGH_CA: other, NODE_EXTRA_CA_CERTS: right }],
    ["connected", { BOROUGH_CA: other, SSL_CERT_FILE: right, NODE_OPTIONS: "--use-openssl-ca" }],
    ["invalid-argument", { BOROUGH_CA: `${other}.missing`, NODE_EXTRA_CA_CERTS: right }],
    ["connection", { BOROUGH_CA: other }],
    ["connection", { BOROUGH_CA: right }, { ca: rootCertificates[0] }],
  ];
  const outcomes = await Promise.all(cases.map(([, variables, options]) => outcome(variables, options)));
  assert.deepEqual(outcomes, cases.map(([expected]) => expected));
});

test("a cluster is removed when its test is killed, or forgets it", async () => {
  const start = `
    import { startCluster } from "borough-client/testing";
    console.log((await startCluster()).directory);`;
  const endings = ["", 'process.kill(-process.pid, "SIGKILL");'].map(async (ending) => {
    const child = spawn(process.execPath, ["--input-type=module", "-e", start + ending], {
      detached: true,
      stdio: ["ignore", "pipe", "inherit"],
    });
    let directory = "";
    child.stdout.on("data", (chunk: Buffer) => (directory += chunk.toString()));
    await once(child, "close");
    assert.match(directory, /borough-test-/);
    await until(() => isGone(directory.trim()));
  });
  await Promise.all(endings);
});

test("a cluster that cannot start says why", async () => {
  await assert.rejects(startCluster({ binary: "./missing" }), /ENOENT.*BOROUGH_BIN/s);
  await assert.rejects(startCluster({ nodes: 0 }), /--nodes/);
});

test("the executable is the option, BOROUGH_BIN, the package borough-server, or on the PATH", async (t) => {
  const [project, cwd, env] = [mkdtempSync(join(tmpdir(), "project-")), process.cwd(), process.env];
  t.after(() => {
    process.chdir(cwd);
    process.env = env;
    rmSync(project, { recursive: true });
  });
  const plant = (folder: string, says: string) => {
    const path = join(project, folder, "borough");
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, `#!/bin/sh\necho ${says} >&2\n`, { mode: 0o755 });
    return path;
  };
  process.chdir(project);
  process.env = { PATH: dirname(plant("path", "from-path")) };
  await assert.rejects(startCluster(), /from-path/);
  plant("node_modules/borough-server/bin", "from-package");
  await assert.rejects(startCluster(), /from-package/);

  const builtFor = (platform: string) =>
    writeFileSync("node_modules/borough-server/package.json", JSON.stringify({ builtFor: platform }));
  builtFor(`${process.platform}-${process.arch}`);
  await assert.rejects(startCluster(), /from-package/);
  builtFor("aix-ppc64");
  const links = dirname(plant("node_modules/.bin", "from-link"));
  process.env.PATH = `${links}:${process.env.PATH}`;
  await assert.rejects(startCluster(), /from-path/);
  process.env.PATH = links;
  await assert.rejects(startCluster(), /borough-server is for aix-ppc64, not .*BOROUGH_BIN/);

  process.env.BOROUGH_BIN = plant("variable", "from-variable");
  await assert.rejects(startCluster(), /from-variable/);
  await assert.rejects(startCluster({ binary: plant("option", "from-option") }), /from-option/);
});

test("a combined read keeps its own token, rights, signal and revived fields", async (t) => {
  const cluster = await startCluster({ secure: true, shards: 1 });
  t.after(() => cluster.stop());
  await cluster.client.collection("users").put("ada", { at: new Date(0) });
  const own = (await cluster.run("token", "create", "bob", "--right", "read", "--partition", "bob")).trim();
  const current = new AsyncLocalStorage<string | undefined>();
  const db = new Borough({ url: cluster.url, token: () => current.getStore(), fetch: nodeFetch({ ca: cluster.ca }), timeoutMs: 60_000 });
  const [plain, reviving] = [db.collection("users"), db.collection<{ at: Date }>("users", { revive: { at: (text) => new Date(text) } })];
  const stop = new AbortController();
  const rounds = Array.from({ length: 20 }, () => [
    current.run(cluster.token, () => fails(plain.get("ada", { signal: stop.signal }), "aborted")),
    current.run(cluster.token, async () => assert.equal(JSON.stringify((await plain.get("ada"))?.data), '{"id":"ada","at":"1970-01-01T00:00:00.000Z"}')),
    current.run(cluster.token, async () => assert.equal((await reviving.get("ada"))?.data.at.getTime(), 0)),
    current.run(own, () => fails(plain.get("ada"), "forbidden")),
    current.run(own, async () => assert.equal(await plain.get("bob"), null)),
  ]);
  // By now the reads have their tokens, and none has a response.
  process.nextTick(() => stop.abort());
  await Promise.all(rounds.flat());
});
