// The console while nodes and the router are killed.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setUp, visit } from "../browser.js";
import { AUTH } from "../cluster.js";

const cluster = setUp({ nodes: 3, env: { ...AUTH, BOROUGH_RAFT__DOWN_AFTER: "5s" } });

test("killed nodes turn down and come back", async (t) => {
  const user = await visit(t, cluster, { keyboard: true });
  await user.signIn();
  await user.sees("4 shards healthy");
  const cells = user.page.getByRole("toolbar").getByRole("button");
  await user.tabTo(cells.first());
  await user.page.keyboard.press("ArrowRight");

  cluster.killNode(1);
  await user.seesRow(/Node 1 down/);
  await user.sees("4 shards under-replicated");
  await user.sees(/node 1 .* so its replicas are out of service/);
  await user.screenshot("node down");
  assert.ok(await cells.nth(1).evaluate((cell) => cell.matches(":focus")), "updates keep the focus");
  await user.page.keyboard.press("Enter");
  await user.sees("Hash range");
  await user.page.keyboard.press("Escape");
  await user.page.keyboard.type("gd");
  await user.press("New document");
  await user.submit({ Id: "during-outage" }, "Create");
  await user.seesRow(/during-outage/);
  await user.page.keyboard.type("go");

  cluster.killNode(2);
  await user.sees(/meta leader is not responding.*Figures are \d.* old/);
  await user.seesRow(/Node 2 down/);
  await user.sees("4 shards unavailable");
  await user.sees("the meta group has no quorum");
  await user.screenshot("no quorum");
  await user.press("Health", "link");
  await user.sees(/cannot repair itself/);
  await user.sees("node 3 has no quorum of the meta group");
  assert.equal(await user.page.getByText("Passed:").count(), 0);
  await user.screenshot("health without a quorum");
  await user.press("Overview", "link");
  await user.press("Sign out");
  await user.signIn();
  await user.seesRow(/Node 3 up/);

  cluster.startNode(1);
  cluster.startNode(2);
  await user.sees("4 shards healthy");
  await user.sees("1 document");

  process.kill(cluster.processes.routerPid, "SIGKILL");
  await user.sees(/router did not respond.*Figures are \d.* old/);
  await user.seesRow(/Node 1/);
});
