// Conditions, findings, backups, events and subscriptions.
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { setUp, visit } from "../browser.js";
import { Cluster } from "../cluster.js";

const cluster = setUp({ nodes: 3, env: { BOROUGH_LIMITS__CUT_HOLD_MAX: "2s", BOROUGH_BACKUP_AGE_MAX: "2days" } });
const MARKUP = "<img src=x onerror=alert(1)>";

/** The exit code. @param {string} to */
const backUp = async (to) => (await once(cluster.run("backup", "run", `--router=${cluster.url}`, `--to=${to}`), "exit"))[0];

test("missing and failing backups show until one succeeds", async (t) => {
  const dir = mkdtempSync(`${tmpdir()}/borough-backups-`);
  t.after(() => rmSync(dir, { recursive: true }));
  const user = await visit(t, cluster);
  const green = user.page.locator("#health .good");
  await user.page.setViewportSize({ width: 400, height: 800 });
  await green.getByText("4 shards healthy").waitFor();
  await cluster.call("PUT", "/v1/users/1", {});
  await user.sees("the cluster has never been backed up");
  assert.equal(await green.count(), 0);

  writeFileSync(`${dir}/file`, "");
  assert.equal(await backUp(`${dir}/file/${MARKUP}`), 1);
  await user.sees(MARKUP);
  await user.screenshot("overview with warnings");
  await user.press("2 warnings", "link");
  await user.sees("tokens are not required");
  await user.sees("failing");
  await user.page.locator(".events").getByText(MARKUP).first().waitFor();
  assert.equal(await user.page.locator("main img").count(), 0);
  await user.screenshot("health with warnings");

  assert.equal(await backUp(`${dir}/backups`), 0);
  await user.sees("no problems");
  await user.sees("Newest backup");
  const { backup } = JSON.parse(await cluster.call("GET", "/admin/v1/cluster"));
  const card = user.top.locator('[data-key="Backups"]');
  assert.deepEqual((await card.getByRole("definition").allTextContents()).slice(1), [`${backup.cut}`, backup.chain]);
  assert.equal(await backUp(`${dir}/backups`), 0);
  await card.getByText(`${JSON.parse(await cluster.call("GET", "/admin/v1/cluster")).backup.cut}`, { exact: true }).waitFor();
  await user.sees("resolved the cluster has never been backed up");
  await green.getByText("4 shards healthy").waitFor();
});

test("subscriptions show their backlogs, one page at a time", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/jobs", {});
  const user = await visit(t, cluster, { hash: "#subscriptions", keyboard: true });
  await user.sees("No subscriptions.");
  await cluster.call("PUT", "/admin/v1/subscriptions/a-mailer", { collection: "jobs", retryDelay: "7s" });
  for (const id of [1, 2, 3]) await cluster.call("PUT", `/v1/jobs/${id}`, {});
  await user.seesRow(/a-mailer backlog jobs 3 · \S+ B 0/);
  await cluster.call("POST", "/v1/jobs:pull", { subscription: "a-mailer", max: 1, lease: "1h", wait: "30s" });
  await user.seesRow(/a-mailer backlog jobs 3 · \S+ B 1/);
  await user.press("a-mailer");
  await user.sees("7s");
  await user.press("Close");
  await cluster.call("PUT", "/admin/v1/subscriptions/a-mailer", { collection: "jobs", notBefore: "runAt" });
  for (const id of [4, 5]) await cluster.call("PUT", `/v1/jobs/${id}`, { runAt: "2999-01-01T00:00:00Z" });
  await user.seesRow(/a-mailer backlog jobs 3 · \S+ \S+ 1 2/);
  for (let n = 10; n < 30; n++) await cluster.call("PUT", `/admin/v1/subscriptions/idle-${n}`, { collection: n % 2 ? "users" : "jobs" });
  await user.sees("21 subscriptions");
  await user.screenshot("subscriptions");
  await user.press("Next", "link");
  await user.seesRow(/idle-29 caught up/);
});

test("a node's own conditions show in its row", async (t) => {
  const user = await visit(t, cluster);
  cluster.run("node", `--data-dir=${cluster.processes.nodes[0].dataDir}-limited`, "--listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0",
    `--join=${cluster.processes.nodes[0].addr}`, "--set=limits.idempotency-bytes-max=65536");
  await user.seesRow(/Node 4 up keys evicted/);
});

test("a standby shows its role and lag, and is not told to take backups", async (t) => {
  const [standby, dir] = [new Cluster(), mkdtempSync(`${tmpdir()}/borough-backups-`)];
  t.after(() => standby.stop().then(() => rmSync(dir, { recursive: true })));
  await standby.start({ shards: 1, env: { BOROUGH_STANDBY_LAG_MAX: "1s" } });
  assert.equal(await backUp(dir), 0);
  standby.run("standby", "run", `--router=${standby.url}`, `--from=${dir}`);
  const user = await visit(t, standby);
  await user.page.locator("#health").getByText("Standby").waitFor();
  await user.sees("the standby's last complete backup is");
  await user.press("Health", "link");
  await user.sees("1, installed");
  assert.equal(await user.page.getByText("No backup has finished").count(), 0);
});
