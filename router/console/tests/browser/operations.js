// Operations on a cluster without tokens. Transfers are throttled, so that there is time to pause them.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setUp, visit } from "../browser.js";

const cluster = setUp({
  nodes: 3,
  env: {
    BOROUGH_PLACEMENT__SETTLE: "1h",
    BOROUGH_PLACEMENT__MOVES_MAX: "1",
    BOROUGH_LIMITS__SNAPSHOT_BYTES_PER_SECOND: "65536",
    BOROUGH_LIMITS__SNAPSHOTS_GIVE_WAY: "false",
  },
});

test("plan, pause, resume and cancel a rebalance, then drain a node", async (t) => {
  for (let id = 0; id < 60; id++) await cluster.call("PUT", `/v1/users/${id}`, { text: "x".repeat(200_000) });
  const user = await visit(t, cluster, { hash: "#operations", keyboard: true });
  /** @type {string[]} */
  const changes = [];
  user.page.on("request", (request) => {
    if (request.method() === "POST" && !request.url().includes("validateOnly")) changes.push(`${request.url()} ${request.headers()["idempotency-key"]}`);
  });
  await user.press("Drain node 1");
  await user.press("Drain node 1");
  await user.top.getByRole("alert").waitFor();
  await user.press("Close");

  cluster.startNode(4);
  await user.sees("4 of 4 nodes up");
  await user.press("Plan a rebalance");
  await user.seesRow(/Node 4 0 → 3/);
  await user.screenshot("rebalance plan");
  await cluster.call("POST", "/admin/v1/nodes/4:drain");
  await user.press("Start rebalance");
  await user.sees("the plan has changed");
  await cluster.call("POST", "/admin/v1/nodes/4:undrain");
  await user.page.getByText(/drain of node 4/).waitFor();
  await user.page.getByText("Pause", { exact: true }).waitFor({ state: "detached" });
  await user.press("Start rebalance");
  await user.press("Pause");
  await user.seesRow(/rebalance paused/);
  const [{ id }] = JSON.parse(await cluster.call("GET", "/admin/v1/operations")).items;
  const state = async () => JSON.parse(await cluster.call("GET", `/admin/v1/operations/${id}`)).state;
  // The second click of a double click on Pause lands on Resume.
  await user.top.getByRole("button", { name: "Resume" }).hover();
  await user.page.mouse.down({ clickCount: 2 });
  await user.page.mouse.up({ clickCount: 2 });
  await user.screenshot("paused operation");
  assert.equal(await state(), "paused");
  await user.press("Resume");
  await user.seesRow(/rebalance running/);
  assert.equal(await state(), "running");
  await user.press(`#${id} rebalance`);
  await user.sees("From node");
  for (const button of ["Close", `Cancel operation ${id}`, `Cancel operation ${id}`]) await user.press(button);
  await user.seesRow(/rebalance cancelled/);
  assert.equal(await state(), "cancelled");

  for (const button of ["Drain node 4", "Drain node 4", "Undrain node 4"]) await user.press(button);
  await user.seesRow(/Node 4 up/);
  assert.equal(changes.length, 7);
  for (const change of changes) assert.match(change, /\?expect=(1,2,3|1,2,3,4|running|paused) \d+-/);
});
