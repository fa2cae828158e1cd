// No action loses or repeats data: conflicts, lost responses, drafts, and a change of user.
/** @import { TestContext } from "node:test" */
/** @import { User } from "../browser.js" */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setUp, visit } from "../browser.js";
import { AUTH, TOKEN } from "../cluster.js";

const cluster = setUp({ env: AUTH });
const RULES = "Conditions that every write must meet, by name";
const DRAFT = '{"by":"my draft"}';

/** Creates a collection with the document `a`, and shows it. @param {TestContext} t @param {string} name */
async function browse(t, name, token = TOKEN) {
  await cluster.call("PUT", `/admin/v1/collections/${name}`, {});
  await cluster.call("PUT", `/v1/${name}/a`, { by: "first" });
  const user = await visit(t, cluster, { hash: `#documents?collection=${name}` });
  await user.signIn(token);
  await user.seesRow(/a first/);
  return user;
}

/** @param {string} path */
const read = async (path) => JSON.parse(await cluster.call("GET", path));

/** The router gets the next such request, but its response is lost. @param {User} user @param {RegExp} url */
const loseResponse = (user, url) => user.page.route(url, (route) => route.fetch().then(() => route.abort()), { times: 1 });

/** @param {User} user */
const idle = (user) => user.page.locator("[aria-busy]").first().waitFor({ state: "detached" });

/** A double click whose first click has had its full effect. @param {User} user @param {string} name @param {string} next */
async function slowDoubleClick(user, name, next) {
  await user.press(name);
  await idle(user);
  await user.top.getByRole("button", { name: next, exact: true }).hover();
  await user.page.mouse.down({ clickCount: 2 });
  await user.page.mouse.up({ clickCount: 2 });
  await idle(user);
}

/** Reloads, and declines if the browser asks. @param {User} user */
async function declineReload(user) {
  const asked = user.page.waitForEvent("dialog");
  await user.page.evaluate(() => void setTimeout(() => location.reload()));
  await (await asked).dismiss();
}

test("no repeated Save overwrites another client's change", async (t) => {
  const user = await browse(t, "twice");
  await user.press("a");
  await user.field("Document").fill(DRAFT);
  await cluster.call("PUT", "/v1/twice/a", { by: "other" });
  for (let presses = 0; presses < 2; presses++) {
    await user.page.keyboard.press("Control+Enter");
    await idle(user);
  }
  assert.equal((await read("/v1/twice/a")).by, "other");
  await slowDoubleClick(user, "Save", "Overwrite…");
  await slowDoubleClick(user, "Overwrite…", "Overwrite");
  await user.page.keyboard.press("Control+Enter");
  await idle(user);
  assert.equal((await read("/v1/twice/a")).by, "other");

  await cluster.call("PUT", "/v1/twice/a", { by: "third" });
  await user.press("Overwrite");
  await user.sees('"third"');
  for (const button of ["Overwrite…", "Overwrite"]) await user.press(button);
  await user.seesRow(/a my draft/);
});

test("Back, reload and Esc ask before they discard a draft", async (t) => {
  const user = await browse(t, "drafts");
  for (const [button, label] of [["a", "Document"], ["Rules", RULES]]) {
    await user.press("Tokens", "link");
    await user.page.goto(`${cluster.url}/console#documents?collection=drafts`);
    await user.press(button);
    await user.field(label).fill(DRAFT);
    await user.page.evaluate(() => history.back());
    await user.sees("Discard your changes?");
    for (let presses = 0; presses < 5; presses++) await user.page.keyboard.press("Escape");
    await declineReload(user);
    assert.equal(await user.field(label).inputValue(), DRAFT);
    assert.match(user.page.url(), /collection=drafts/);
    await user.page.evaluate(() => history.back());
    await user.press("Discard");
    await user.sees("New token");
  }
});

test("an unsent request survives other pages, and is not replaced without a question", async (t) => {
  const user = await visit(t, cluster, { hash: "#requests" });
  await user.signIn();
  await user.submit({ Path: "/v1/users" }, "Send");
  await user.sees("200 OK");
  await user.field("Path").fill("/v1/unsent");
  for (const link of ["Tokens", "Requests"]) await user.press(link, "link");
  await declineReload(user);
  for (const button of ["GET /v1/users 200", "Sign out"]) {
    await user.press(button);
    await user.sees("Discard your changes?");
    await user.press("Close");
  }
  assert.equal(await user.field("Path").inputValue(), "/v1/unsent");
});

test("a draft outlives its token, but only for the same user", async (t) => {
  const user = await browse(t, "expiry", await cluster.token("ada"));
  await user.press("a");
  await cluster.call("DELETE", "/admin/v1/tokens/ada");
  await user.submit({ Document: DRAFT }, "Save");
  await user.submit({ Token: await cluster.token("eve") }, "Continue");
  await user.sees("another name or other rights");
  await user.screenshot("expired token");
  await user.submit({ Token: await cluster.token("ada") }, "Continue");
  await user.press("Save");
  await user.seesRow(/a my draft/);

  await user.press("New document");
  await cluster.call("DELETE", "/admin/v1/tokens/ada");
  await user.submit({ Document: '{"by":"secret"}' }, "Create");
  await Promise.all([user.page.waitForEvent("load"), user.press("Discard and sign out")]);
  await user.signIn();
  assert.doesNotMatch(await user.page.content(), /secret/);
});

for (const noticed of ["by a request", "on reload"]) {
  test(`nothing of a revoked token's user is shown to the next, if noticed ${noticed}`, async (t) => {
    const user = await visit(t, cluster, { hash: "#documents?collection=users" });
    await user.signIn(await cluster.token("first"));
    await user.submit({ Filter: 'name = "secret"' }, "Search");
    await user.press("Requests", "link");
    await user.submit({ Path: "/v1/users/secret" }, "Send");
    await user.sees("404");
    await user.press("Documents", "link");
    await user.submit({ Id: "secret" }, "Search");
    await user.top.getByRole("alert").waitFor();
    await cluster.call("DELETE", "/admin/v1/tokens/first");
    await (noticed === "on reload" ? user.page.reload() : user.press("Search"));
    await user.sees("expired or was revoked");
    assert.doesNotMatch(user.page.url(), /secret/);
    await user.signIn();
    await user.sees("Page 1");
    for (const text of ["No requests yet.", "Page 1"]) {
      await user.page.goBack();
      await user.sees(text);
      assert.doesNotMatch(user.page.url() + await user.page.content() + await user.page.evaluate(() => JSON.stringify(sessionStorage)), /secret/);
    }
  });
}

test("a write whose response was lost is applied once", async (t) => {
  const user = await browse(t, "lost");
  /** @param {RegExp} url @param {string} button @param {string} result */
  async function retry(url, button, result) {
    await loseResponse(user, url);
    await user.press(button);
    await user.sees("may or may not have been applied");
    await user.press(button);
    await user.sees(result);
  }
  for (const count of [2, 3]) {
    await user.press("New document");
    await retry(/v1\/lost\??$/, "Create", `${count} documents`);
  }
  await user.press("a");
  await user.field("Document").fill(DRAFT);
  await retry(/:batchWrite/, "Save", "Document saved");
  for (const button of ["a", "Delete…"]) await user.press(button);
  await retry(/:batchWrite/, "Delete", "Document deleted");

  await user.press("Requests", "link");
  await user.top.getByRole("combobox").selectOption("POST");
  await user.field("Path").fill("/v1/lost");
  await user.field("Body").fill("{}");
  await retry(/v1\/lost$/, "Send", "201 Created");
  assert.equal((await read("/v1/lost:count")).count, 3);
  await user.press("Send");
  await idle(user);
  assert.equal((await read("/v1/lost:count")).count, 4);
});

/** Sends a POST on the Requests page, and loses the response. @param {User} user @param {string} path @param {object} body */
async function losePost(user, path, body) {
  await user.press("Requests", "link");
  await user.top.getByRole("combobox").selectOption("POST");
  await loseResponse(user, RegExp(`${path}$`));
  await user.submit({ Path: path, Body: JSON.stringify(body) }, "Send");
  await user.sees("may or may not have been applied");
}

test("a write by filter is sent again only after a question", async (t) => {
  const user = await browse(t, "many");
  await cluster.call("PUT", "/v1/many/a", { n: 0 });
  await losePost(user, "/v1/many:updateMany", { filter: "n>=0", scan: true, update: { add: { n: 1 } } });
  await user.press("Send");
  await user.sees("it may be applied twice");
  await user.press("Close");
  await user.sees("Not sent.");
  assert.equal((await read("/v1/many/a")).n, 1);
  for (const button of ["Send", "Send anyway"]) await user.press(button);
  await user.sees("200 OK");
  assert.equal((await read("/v1/many/a")).n, 2);
});

test("a request keeps its key over a reload, and asks once the key may have expired", async (t) => {
  const user = await browse(t, "reloaded");
  user.page.on("dialog", (question) => question.accept());
  await losePost(user, "/v1/reloaded", { n: 1 });
  await user.page.reload();
  await user.sees("no response");
  await user.press("Send");
  await user.sees("201 Created");
  assert.equal((await read("/v1/reloaded:count")).count, 2);

  await losePost(user, "/v1/reloaded", { n: 2 });
  await user.page.clock.setFixedTime(Date.now() + 2 * 3600e3);
  await user.press("Send");
  await user.sees("it may be applied twice");
});

test("a changed write asks while the outcome of an earlier one is unknown", async (t) => {
  const user = await browse(t, "typos");
  await user.press("New document");
  await loseResponse(user, /v1\/typos\??$/);
  await user.submit({ Document: '{"by":"tpyo"}' }, "Create");
  await user.sees("may or may not have been applied");
  await user.submit({ Document: DRAFT }, "Create");
  await user.sees("both may be applied");
  await user.press("Close");
  await user.sees("Not sent.");
  for (const button of ["Close", "Discard", "New document"]) await user.press(button);
  await user.submit({ Document: DRAFT }, "Create");
  await user.sees("both may be applied");
  assert.equal((await read("/v1/typos:count")).count, 2);
  await user.press("Send anyway");
  await user.sees("3 documents");
  for (const button of ["New document", "Create"]) await user.press(button);
  await user.sees("4 documents");
});

test("fields keep their values and the focus while a save is in flight", async (t) => {
  const user = await browse(t, "slow");
  const { promise, resolve } = Promise.withResolvers();
  await user.page.route(/:batchWrite/, (route) => promise.then(() => route.abort()), { times: 1 });
  await user.press("a");
  await user.field("Document").fill(DRAFT);
  await user.page.keyboard.press("Control+Enter");
  await user.page.keyboard.type("lost");
  await user.press("Never expire", "checkbox");
  assert.equal(await user.field("Never expire").isChecked(), false);
  await user.tabTo(user.field("Document"));
  resolve(null);
  await idle(user);
  await user.page.keyboard.type(" ");
  assert.equal(await user.field("Document").inputValue(), `${DRAFT} `);
});

test("a deletion is refused if it reaches more than was shown", async (t) => {
  const user = await browse(t, "teams");
  await cluster.call("PUT", "/admin/v1/collections/players", { sortKey: true });
  await cluster.call("PUT", "/admin/v1/collections/players/references/team", { field: "id", to: "teams", onDelete: "cascade" });
  for (const button of ["a", "Delete…"]) await user.press(button);
  await user.sees("Delete this document?");
  await cluster.call("PUT", "/v1/players/a/1", {});
  await user.press("Delete");
  await user.sees("Not deleted");
  await user.sees("Also deletes 1 document in players");

  await user.page.goto(`${cluster.url}/console#documents?collection=players&id=a`);
  await user.press("Delete all items…");
  await user.sees("This deletes 1 item");
  await cluster.call("PUT", "/v1/players/a/2", {});
  await user.press("Delete items");
  await user.sees("Not deleted");
  await user.sees("This deletes 2 items");
  assert.equal((await read("/v1/players/a")).items.length, 2);
  await user.press("Delete items");
  await user.sees("Deleted 2 items");
});

test("Back, reload and Esc ask before they discard a secret that was not copied", async (t) => {
  const user = await browse(t, "secrets");
  await user.press("Tokens", "link");
  await user.press("New token");
  await user.submit({ Name: "once" }, "Create");
  await user.sees("Copy it now");
  for (const leave of [() => user.page.evaluate(() => history.back()), () => user.page.keyboard.press("Escape")]) {
    await leave();
    await user.sees("Discard the token without copying it?");
    await user.press("Close");
  }
  await declineReload(user);
  for (const button of ["Copy", "Close"]) await user.press(button);
  await user.dialogsClosed();

  await user.press("Requests", "link");
  await user.top.getByRole("combobox").selectOption("POST");
  await user.submit({ Path: "/admin/v1/tokens", Body: '{"name":"raw","rights":["read"]}' }, "Send");
  await user.sees("Copy it now");
});

test("a repeated deletion of all items spares newer ones", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/items", { sortKey: true });
  await cluster.call("PUT", "/v1/items/a/old", {});
  const user = await visit(t, cluster, { hash: "#documents?collection=items&id=a" });
  await user.signIn();
  await loseResponse(user, /:transact/);
  for (const button of ["Delete all items…", "Delete items"]) await user.press(button);
  await user.sees("may or may not have been applied");
  await cluster.call("PUT", "/v1/items/a/new", {});
  await user.press("Delete items");
  await user.sees("Deleted 1 item");
  await cluster.call("GET", "/v1/items/a/new");
});

test("a deletion of all items spares one that has changed, and takes several transactions", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/lines", { sortKey: true });
  for (let start = 1000; start < 2100; start += 100) {
    const writes = Array.from({ length: 100 }, (_, n) => ({ put: { id: "a", sort: `${start + n}`, document: {} } }));
    await cluster.call("POST", "/v1/lines:batchWrite", { writes });
  }
  const user = await visit(t, cluster, { hash: "#documents?collection=lines&id=a" });
  await user.signIn();
  await user.press("Delete all items…");
  await user.sees(/This deletes 1.?100 items/);
  await cluster.call("PUT", "/v1/lines/a/1001", { by: "other" });
  await user.press("Delete items");
  await user.sees("an item has changed");
  assert.equal((await read("/v1/lines/a/1001")).by, "other");
  const reference = "/admin/v1/collections/lines/references/parent";
  await cluster.call("PUT", reference, { field: "parent", to: "lines", onDelete: "cascade" });
  for (const button of ["Close", "Delete all items…", "Delete items"]) await user.press(button);
  await user.sees("Use borough delete-all");
  await cluster.call("DELETE", reference);
  await loseResponse(user, /:transact/);
  for (const button of ["Close", "Delete all items…", "Delete items"]) await user.press(button);
  await user.sees("may or may not have been applied");
  await user.press("Delete items");
  await user.sees("This deletes 100 items");
  await loseResponse(user, /:transact/);
  await user.press("Delete items");
  await user.sees("may or may not have been applied");
  await user.press("Delete items");
  await user.sees("Deleted 100 items");
  assert.deepEqual((await read("/v1/lines/a")).items, []);
});

test("all items are deleted although one transaction cannot hold them", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/scans", { sortKey: true });
  for (let n = 0; n < 110; n++) await cluster.call("PUT", `/v1/scans/a/${n}`, { text: "x".repeat(320_000) });
  const user = await visit(t, cluster, { hash: "#documents?collection=scans&id=a&fields=n" });
  await user.signIn();
  for (const button of ["Delete all items…", "Delete items"]) await user.press(button);
  await user.sees("Deleted 110 items");
  assert.deepEqual((await read("/v1/scans/a")).items, []);
});

test("a stale dialog does not delete a collection that has replaced the one shown", async (t) => {
  const [user, path] = [await browse(t, "reborn"), "/admin/v1/collections/reborn"];
  await user.press("Delete collection…");
  await user.field("Type reborn to confirm").waitFor();
  await cluster.call("DELETE", path);
  await cluster.call("PUT", path, {});
  await user.submit({ "Type reborn to confirm": "reborn" }, "Delete collection");
  await user.sees("has changed since it was read");
  await cluster.call("GET", path);
});

test("an old attempt's key does not stand in for a creation after a deletion", async (t) => {
  const user = await browse(t, "remade");
  await user.press("New document");
  await loseResponse(user, /:batchWrite/);
  await user.submit({ Id: "n1", Document: DRAFT }, "Create");
  await user.sees("may or may not have been applied");
  for (const button of ["Close", "Discard", "Search", "n1", "Delete…", "Delete"]) await user.press(button);
  await user.sees("Document deleted");
  await user.press("New document");
  await user.submit({ Id: "n1", Document: DRAFT }, "Create");
  await user.press("Send anyway");
  await user.sees("Document created");
  assert.equal((await read("/v1/remade/n1")).by, "my draft");
});

test("a refused write can be repeated once its cause is gone", async (t) => {
  const user = await browse(t, "taken");
  await user.press("New document");
  await user.submit({ Id: "a" }, "Create");
  await user.top.getByRole("alert").waitFor();
  await cluster.call("DELETE", "/v1/taken/a");
  await user.press("Create");
  await user.sees("Document created");
});

test("a document that was deleted and created again is deleted only once it has been seen", async (t) => {
  const user = await browse(t, "again");
  await user.press("a");
  await user.field("Document").waitFor();
  await cluster.call("DELETE", "/v1/again/a");
  await user.press("Save");
  await user.sees("Not saved: the document was deleted");
  await cluster.call("PUT", "/v1/again/a", { by: "other" });
  for (const button of ["Delete…", "Delete"]) await user.press(button);
  await user.sees("Not deleted: the document was changed after you opened it.");
  assert.match(await user.field("Stored version").inputValue(), /other/);
  await cluster.call("GET", "/v1/again/a");
  for (const button of ["Delete…", "Delete"]) await user.press(button);
  await user.sees("Document deleted");
  assert.equal((await cluster.fetch("GET", "/v1/again/a")).status, 404);
});

test("rules and quotas keep another client's changes", async (t) => {
  const [user, path] = [await browse(t, "options"), "/admin/v1/collections/options"];
  await cluster.call("PATCH", path, { ruleChanges: { early: "a = null" }, maxBytes: 5000 });
  await user.press("Rules");
  const rules = user.page.getByRole("textbox", { name: RULES });
  assert.match(await rules.inputValue(), /early/);
  await cluster.call("PATCH", path, { ruleChanges: { early: "b = null", late: "c = null" } });
  await rules.fill('{"mine": "d = null"}');
  await user.press("Save");
  await user.sees("the rule early has changed");
  await rules.fill('{"early": "a = null", "mine": "d = null"}');
  await user.press("Save");
  await user.dialogsClosed();
  assert.deepEqual((await read(path)).rules, { early: "b = null", late: "c = null", mine: "d = null" });

  await user.press("Quotas");
  assert.equal(await user.field("Whole collection (bytes)").inputValue(), "5000");
  await cluster.call("PATCH", path, { maxBytes: 6000 });
  await user.submit({ "Whole collection (bytes)": "" }, "Save");
  await user.sees("the quota maxBytes has changed");
  await user.submit({ "Whole collection (bytes)": "5000", "Documents of each id (bytes)": "900" }, "Save");
  await user.dialogsClosed();
  assert.partialDeepStrictEqual(await read(path), { maxBytes: 6000, maxPartitionBytes: 900 });
});

test("a stale dialog changes no index, reference or token that has replaced the one shown", async (t) => {
  const [user, path] = [await browse(t, "stale"), "/admin/v1/collections/stale"];
  await cluster.call("PUT", `${path}/indexes/one`, { fields: [{ field: "by" }] });
  for (const button of ["Indexes", "Delete…"]) await user.press(button);
  await cluster.call("DELETE", `${path}/indexes/one`);
  await cluster.call("PUT", `${path}/indexes/one`, { fields: [{ field: "other" }] });
  await user.press("Delete");
  await user.sees("one has changed");
  await cluster.call("GET", `${path}/indexes/one`);
  for (const button of ["Close", "Close", "References"]) await user.press(button);

  await user.sees("No references.");
  await cluster.call("PUT", `${path}/references/owner`, { field: "id", to: "users", onDelete: "restrict" });
  await user.top.getByRole("combobox").selectOption("cascade");
  await user.submit({ Name: "owner", Field: "id", "Target collection": "users" }, "Create reference");
  await user.sees('reference "owner" already exists');
  assert.equal((await read(`${path}/references/owner`)).onDelete, "restrict");
  for (const button of ["Close", "Discard"]) await user.press(button);

  await cluster.token("rotated");
  await user.press("Tokens", "link");
  await user.press("Revoke rotated");
  await cluster.call("DELETE", "/admin/v1/tokens/rotated");
  await cluster.token("rotated");
  await user.press("Revoke");
  await user.sees("Nothing was changed: the token's creation time is");
  assert.match(await cluster.call("GET", "/admin/v1/tokens"), /rotated/);
});

test("a stale dialog changes no option of a collection that has replaced the one shown", async (t) => {
  const [user, path] = [await browse(t, "successor"), "/admin/v1/collections/successor"];
  await user.press("Quotas");
  await user.field("Whole collection (bytes)").waitFor();
  await cluster.call("DELETE", path);
  await cluster.call("PUT", path, {});
  await user.submit({ "Whole collection (bytes)": "5000" }, "Save");
  await user.sees("the collection successor has changed");
  assert.equal((await read(path)).maxBytes, undefined);
});

test("an edit after a lost response replaces the earlier one", async (t) => {
  const [user, path] = [await browse(t, "second-thoughts"), "/admin/v1/collections/second-thoughts"];
  await user.press("Rules");
  const rules = user.page.getByRole("textbox", { name: RULES });
  await rules.fill('{"first": "a = null"}');
  let isLost = false;
  await user.page.route(/second-thoughts$/, async (route) => {
    if (isLost || route.request().method() !== "PATCH") return route.fallback();
    isLost = true;
    await route.fetch();
    return route.abort();
  });
  await user.press("Save");
  await user.sees("may or may not");
  await rules.fill('{"second": "b = null"}');
  await user.press("Save");
  await user.dialogsClosed();
  assert.deepEqual((await read(path)).rules, { second: "b = null" });
});

test("an admin change whose response was lost does not undo a later one", async (t) => {
  const [user, path] = [await browse(t, "settled"), "/admin/v1/collections/settled"];
  /** Loses the response to a change, and repeats it after `meanwhile`. @param {string} method @param {string} name @param {() => Promise<unknown>} meanwhile */
  async function repeatAfter(method, name, meanwhile) {
    let [isLost, status] = [false, 0];
    await user.page.route(/admin\/v1\/(collections|tokens)/, async (route) => {
      if (isLost || route.request().method() !== method) return route.fallback();
      isLost = true;
      status = (await route.fetch()).status();
      return route.abort();
    });
    await user.press(name);
    await user.sees("may or may not");
    assert.ok(status < 300, `the first attempt got ${status}`);
    await meanwhile();
    await user.press(name);
  }
  await user.press("Quotas");
  await user.field("Whole collection (bytes)").fill("5000");
  await repeatAfter("PATCH", "Save", () => cluster.call("PATCH", path, { maxBytes: null }));
  await user.dialogsClosed();
  assert.equal((await read(path)).maxBytes, undefined);

  const createIndex = () => cluster.call("PUT", `${path}/indexes/one`, { fields: [{ field: "by" }] });
  // The end of the build changes its ETag.
  while (JSON.parse(await createIndex()).state !== "ready") await user.page.waitForTimeout(100);
  for (const button of ["Indexes", "Delete…"]) await user.press(button);
  await repeatAfter("DELETE", "Delete", createIndex);
  await user.page.getByText("Queries that need it will fail.").waitFor({ state: "detached" });
  await cluster.call("GET", `${path}/indexes/one`);
  await user.press("Close");

  await user.press("Tokens", "link");
  await user.press("New token");
  await user.field("Name").fill("fleeting");
  await repeatAfter("POST", "Create", () => cluster.call("DELETE", "/admin/v1/tokens/fleeting"));
  await user.sees("secret cannot be shown again");
  assert.doesNotMatch(await cluster.call("GET", "/admin/v1/tokens"), /fleeting/);
});

test("a token without schema is told what else a deletion reaches", async (t) => {
  const user = await browse(t, "orgs", await cluster.token("clerk"));
  for (const button of ["a", "Delete…"]) await user.press(button);
  await user.sees("Delete this document?");
  assert.equal(await user.top.locator(".notice").count(), 0);
  await user.press("Close");

  for (const name of ["tickets", "invoices"]) await cluster.call("PUT", `/admin/v1/collections/${name}`, { sortKey: true });
  for (const [name, reference, field, to, onDelete] of [
    ["tickets", "org", "id", "orgs", "cascade"], ["invoices", "org", "id", "orgs", "restrict"], ["invoices", "work", ".lines[].ticket", "tickets", "unset"],
  ]) await cluster.call("PUT", `/admin/v1/collections/${name}/references/${reference}`, { field, to, onDelete });
  await cluster.call("PUT", "/v1/orgs/b", {});
  for (const key of ["a/1", "a/2", "a/3", "b/1"]) await cluster.call("PUT", `/v1/tickets/${key}`, {});
  await cluster.call("PUT", "/v1/invoices/a/x", { lines: [{ ticket: 2 }] });
  await cluster.call("PUT", "/v1/invoices/a/y", {});
  await user.press("Delete…");
  await user.sees("Also deletes 3 documents in tickets.");
  await user.sees("The deletion is blocked by 2 documents in invoices.");
  await user.sees("Removes the reference from 1 document in invoices.");

  const confined = await visit(t, cluster, { hash: "#documents?collection=orgs" });
  await confined.signIn(await cluster.token("tenant", { partition: "a" }));
  for (const button of ["a", "Delete…"]) await confined.press(button);
  await confined.sees("This may also delete or change documents");
});
