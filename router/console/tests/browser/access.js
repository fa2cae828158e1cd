// Signing in, tokens and their rights, and CORS from pages on other origins.
import assert from "node:assert/strict";
import { test } from "node:test";
import { browser, serveEmptyPage, setUp, visit } from "../browser.js";
import { AUTH, TOKEN } from "../cluster.js";

const [allowed, foreign] = [await serveEmptyPage(), await serveEmptyPage()];
const cluster = setUp({ env: { ...AUTH, BOROUGH_CORS__ORIGINS: allowed } });

test("a token is kept only in the tab, until signing out", async (t) => {
  const user = await visit(t, cluster);
  await user.page.goto(cluster.url);
  await user.submit({ Token: "wrong" }, "Sign in");
  await user.top.getByRole("alert").waitFor();
  await user.signIn();
  await user.page.reload();
  await user.press("Sign out");
  await user.field("Token").waitFor();
  assert.equal(await user.page.evaluate(() => JSON.stringify([sessionStorage, localStorage, document.cookie])), '[{},{},""]');
});

test("a new token sees what its rights cover until it is revoked", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/orders", { sortKey: true });
  await cluster.call("PUT", "/v1/orders/42/a", { item: "tea" });
  const admin = await visit(t, cluster, { hash: "#tokens", keyboard: true });
  await admin.signIn();
  await admin.press("New token");
  await admin.submit({ Name: "shop", "Collections, comma-separated": "orders", "Partition (id)": "42" }, "Create");
  const token = await admin.field("Token").inputValue();
  for (const button of ["Copy", "Close"]) await admin.press(button);
  await admin.dialogsClosed();
  await admin.seesRow(/shop read orders, partition 42/);
  assert.ok(!(await admin.page.content()).includes(token));

  const reader = await visit(t, cluster);
  await reader.signIn(token);
  await reader.press("42 / a");
  assert.equal(await reader.field("Document").isEditable(), false);
  await reader.press("Close");
  assert.deepEqual(await reader.page.locator("nav a").allInnerTexts(), ["Documents", "Requests", "API"]);

  for (const button of ["Revoke shop", "Revoke"]) await admin.press(button);
  await admin.sees("Revoked shop");
  await reader.press("Search");
  await reader.sees("expired or was revoked");
});

test("a reader of every collection sees them, with sort-key fields only where they apply", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/orders", { sortKey: true });
  const user = await visit(t, cluster);
  await user.signIn(await cluster.token("analyst", { rights: ["read"] }));
  for (const [name, fields] of Object.entries({ users: 0, orders: 1 })) {
    await user.press(name, "link");
    await user.top.getByRole("heading", { name }).waitFor();
    assert.equal(await user.field("From sort key").count(), fields);
  }
});

test("a monitor sees the cluster's health, but no keys and no tokens", async (t) => {
  const { token } = JSON.parse(await cluster.call("POST", "/admin/v1/tokens", { name: "pager", rights: ["monitor"] }));
  const user = await visit(t, cluster);
  await user.signIn(token);
  await user.sees("per shard");
  assert.deepEqual(await user.page.locator("nav a").allInnerTexts(), ["Overview", "Health", "Documents", "Requests", "Subscriptions", "API"]);
  assert.equal(await user.page.getByText("Hot keys").count(), 0);
  await user.page.getByRole("link", { name: "Health", exact: true }).click();
  await user.sees("Passed:");
});

/** @param {string} origin @param {string} id @param {string} token */
async function putFrom(origin, id, token) {
  const page = await browser.newPage();
  await page.goto(origin);
  return page.evaluate(async ([url, token]) => {
    const sent = { authorization: `Bearer ${token}`, "content-type": "application/json", "if-none-match": "*", "idempotency-key": "k" };
    const { status, headers } = await fetch(url, { method: "PUT", headers: sent, body: "{}" });
    return { status, exposed: ["etag", "borough-session", "x-request-id"].every((name) => headers.has(name)) };
  }, [`${cluster.url}/v1/users/${id}`, token]);
}

test("only pages on configured origins can call the API", async () => {
  assert.deepEqual(await putFrom(allowed, "1", TOKEN), { status: 201, exposed: true });
  assert.equal((await putFrom(allowed, "2", "wrong")).status, 401);
  await assert.rejects(putFrom(foreign, "3", TOKEN), /Failed to fetch/);
  assert.equal((await cluster.fetch("GET", "/v1/users/3")).status, 404);
});
