// Browsing, querying and editing documents, and sending requests.
import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { setUp, visit } from "../browser.js";
import { AUTH, TOKEN } from "../cluster.js";

const cluster = setUp({ env: AUTH });
const MARKUP = `<i>'"$(echo a)</i>&amp;?#%`;

for (const name of ["mouse", "keyboard"]) {
  test(`create, edit, conflict and delete by ${name}`, async (t) => {
    const user = await visit(t, cluster, { keyboard: name === "keyboard" });
    const path = `/v1/${name}/42`;
    const expiry = async () => (await cluster.fetch("HEAD", path)).headers.get("borough-expires");
    await user.signIn();
    await user.press("Documents", "link");
    await user.press("New collection");
    await user.submit({ Name: "users" }, "Create");
    await user.top.getByRole("alert").waitFor();
    await user.submit({ Name: name }, "Create");
    await user.page.getByRole("heading", { name }).waitFor();
    await user.press("New document");
    await user.submit({ Id: "42", Document: "[]", "Expire after (seconds)": "3600" }, "Create");
    await user.sees("must be a JSON object");
    await user.submit({ Document: '{"name": "Ada", "7": 9007199254740993, "price": 1.50}' }, "Create");
    await user.seesRow(/42 Ada 9007199254740993 1\.50/);
    const expires = await expiry();
    assert.ok(expires);

    await user.press("42");
    const edited = (await user.field("Document").inputValue()).replace("Ada", "Grace");
    await cluster.call("PATCH", path, { name: "Alan" });
    await user.submit({ Document: edited }, "Save");
    assert.match(await user.field("Stored version").inputValue(), /Alan/);
    assert.match(await cluster.call("GET", path), /Alan/);
    await user.screenshot("conflict");
    for (const button of ["Overwrite…", "Overwrite"]) await user.press(button);
    await user.seesRow(/42 Grace/);
    assert.equal(await cluster.call("GET", `${path}?view=stored`), '{"name":"Grace","7":9007199254740993,"price":1.50}');
    assert.equal(await expiry(), expires);

    for (const button of ["42", "Delete…", "Delete"]) await user.press(button);
    await user.sees("No documents.");
    await user.press("Delete collection…");
    await user.press("Delete collection");
    await user.sees("does not match");
    await user.submit({ [`Type ${name} to confirm`]: name }, "Delete collection");
    await user.dialogsClosed();
    assert.equal((await cluster.fetch("GET", `/v1/${name}`)).status, 404);
  });
}

test("markup stays text and any id can be edited", async (t) => {
  const ids = [MARKUP, "..", "a:b/é 😀"];
  await cluster.call("POST", "/v1/users:batchWrite", { writes: ids.map((id) => ({ put: { id, document: { [MARKUP]: MARKUP } } })) });
  const user = await visit(t, cluster, { hash: "#documents?collection=users" });
  await user.signIn();
  for (const id of ids) {
    await user.submit({ Id: id }, "Search");
    await user.press(id);
    assert.deepEqual(JSON.parse(await user.field("Document").inputValue()), { [MARKUP]: MARKUP });
    assert.equal(await user.page.locator("i").count(), 0);
    await user.submit({ Document: '{"state":"edited"}' }, "Save");
    await user.seesRow(/edited/);
  }
  await user.press("New document");
  await user.submit({ Document: '{"state":"generated"}' }, "Close");
  await user.sees("Discard your changes?");
  await user.page.keyboard.press("Escape");
  await user.press("Create");
  await user.dialogsClosed();
  assert.match(await cluster.call("GET", "/v1/users"), /generated/);
});

test("pages and ranges of a sorted collection", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/posts", { sortKey: true });
  const writes = Array.from({ length: 60 }, (_, n) => ({ put: { id: "7", sort: `${n + 10}`, document: {} } }));
  await cluster.call("POST", "/v1/posts:batchWrite", { writes });
  const user = await visit(t, cluster, { hash: "#documents?collection=posts&id=7" });
  await user.signIn();
  await user.press("Next");
  await user.sees("7 / 69");
  await user.press("Previous");
  await user.sees("7 / 10");
  await user.press("Descending", "checkbox");
  await user.submit({ "From sort key": "20", "Before sort key": "22" }, "Search");
  await user.page.reload();
  await user.sees("7 / 21");
  assert.deepEqual(await user.top.getByRole("cell").allTextContents(), ["7 / 21", "7 / 20"]);
  await user.press("Delete all items…");
  await user.sees("This deletes 60 items and ignores any filter");
  await user.press("Delete items");
  await user.sees("Deleted 60 items");
  assert.equal(await cluster.call("GET", "/v1/posts/7"), '{"items":[]}');
  await user.press("Indexes");
  await user.top.getByRole("combobox").selectOption("partition");
  await user.submit({ Name: "byLikes", Fields: "likes:number" }, "Create index");
  await user.dialogsClosed();
  await user.press("Indexes");
  await user.seesRow(/byLikes likes:number \(partition\)/);
});

test("a page starts at its top, names hidden fields, and gives way when it is emptied", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/wide", { sortKey: true });
  const document = Object.fromEntries(Array.from({ length: 14 }, (_, n) => [`f${n}`, n]));
  for (const [start, length] of [[100, 100], [200, 1]]) {
    const writes = Array.from({ length }, (_, n) => ({ put: { id: "w", sort: `${start + n}`, document } }));
    await cluster.call("POST", "/v1/wide:batchWrite", { writes });
  }
  const user = await visit(t, cluster, { hash: "#documents?collection=wide" });
  await user.signIn();
  await user.sees("Not shown: 2 more fields (f12, f13)");
  await user.top.getByText("w / 149").scrollIntoViewIfNeeded();
  await user.press("Next");
  await user.sees("Page 2");
  assert.ok(await user.top.getByText("w / 150").evaluate((cell) => {
    const { x, y } = cell.getBoundingClientRect();
    return globalThis.document.elementFromPoint(x + 2, y + 2) === cell;
  }));
  for (const button of ["Next", "w / 200", "Delete…", "Delete"]) await user.press(button);
  for (const text of ["100 documents", "Page 2", "w / 199"]) await user.sees(text);
});

test("a missing collection is shown once it has been created", async (t) => {
  const user = await visit(t, cluster, { hash: "#documents?collection=later" });
  await user.signIn();
  await user.sees("there is no collection");
  await user.press("New collection");
  await user.submit({ Name: "later" }, "Create");
  await user.sees("No documents.");
});

test("queries and counts use an index created in the console", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/products", {});
  for (const price of [5, 10, 20]) await cluster.call("PUT", `/v1/products/p${price}`, { price });
  const user = await visit(t, cluster, { hash: "#documents?collection=products" });
  await user.signIn();
  await user.sees("3 documents");
  await user.submit({ Filter: "price>=10" }, "Search");
  await user.sees("Read 3 rows without an index");
  await user.press("Indexes");
  await user.submit({ Name: "byPrice", Fields: "price:number" }, "Create index");
  await user.press("Operations", "link");
  await user.seesRow(/index products\/byPrice done/);
  await user.page.goBack();
  await user.submit({ "Order by": "price desc" }, "Search");
  await user.sees("2 documents");
  await user.sees("p20");
  assert.deepEqual(await user.top.getByRole("cell").allTextContents(), ["p20", "20", "p10", "10"]);
  await user.submit({ Filter: "price IN (5, 10, 20) AND price != 10 AND price != 20" }, "Search");
  await user.sees("1 document");
  await user.sees("Read 3 rows of byPrice");
  await user.press("Indexes");
  await user.seesRow(/byPrice price:number ready/);
  for (const button of ["Delete…", "Delete"]) await user.press(button);
  await user.sees("No indexes.");
});

test("a small collection is scanned, unless the search looks mistaken", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/customers", {});
  const writes = Array.from({ length: 91 }, (_, n) => ({ put: { id: `c${n}`, document: { country: n < 60 ? "Germany" : "Peru", n } } }));
  await cluster.call("POST", "/v1/customers:batchWrite", { writes });
  const user = await visit(t, cluster, { hash: "#documents?collection=customers" });
  await user.signIn();
  await user.submit({ Filter: 'country = "Germany"' }, "Search");
  await user.sees("60 documents");
  await user.screenshot("first filter");
  await user.press("Next");
  await user.sees("Page 2");
  assert.equal(await user.top.getByRole("cell", { name: "Germany" }).count(), 10);
  await user.submit({ Compute: "count, max(n)" }, "Search");
  await user.seesRow(/^60 59$/);
  await user.submit({ Compute: "", Filter: "", "Order by": "n desc" }, "Search");
  await user.sees("91 documents");
  await user.seesRow(/^c90 /);

  // Duplicates keep this build from ending.
  await cluster.call("PUT", "/admin/v1/collections/customers/indexes/byCountry", { fields: [{ field: "country" }], unique: true });
  await user.submit({ "Order by": "", Filter: 'country = "Peru"' }, "Search");
  await user.sees("31 documents");
  await user.submit({ Filter: 'country:"Peru"' }, "Search");
  await user.sees("country = VALUE");
  await cluster.call("DELETE", "/admin/v1/collections/customers/indexes/byCountry");
  await user.press("Operations", "link");
  await user.seesRow(/index customers\/byCountry cancelled/);
});

test("a large collection offers a scan and the index that it lacks", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/pages", {});
  for (let n = 0; n < 11; n++) await cluster.call("PUT", `/v1/pages/p${n}`, { meta: { year: 2020 + n }, text: "x".repeat(1_000_000) });
  const user = await visit(t, cluster, { hash: "#documents?collection=pages&filter=meta.year>2028&fields=meta" });
  await user.signIn();
  await user.sees("or create an index on meta.year.");
  assert.doesNotMatch(await user.top.getByRole("alert").innerText(), /PUT|"scan"/);
  await user.screenshot("large collection");
  await user.press("Scan without an index");
  await user.sees("Read 11 rows without an index");
  await user.press("Scan without an index", "checkbox");
  await user.submit({ Compute: "count" }, "Search");
  await user.press("Create index…");
  assert.equal(await user.field("Fields").inputValue(), "meta.year:number");
  await user.screenshot("suggested index");
  await user.press("Create index");
  await user.press("Operations", "link");
  await user.seesRow(/index pages\/byMetaYear done/);
  await user.screenshot("named builds");
  await user.page.goBack();
  await user.submit({ Compute: "" }, "Search");
  await user.sees("Read 2 rows of byMetaYear");
});

test("an index can ignore the case of one field, with a warning if another does not", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/members", {});
  await cluster.call("PUT", "/admin/v1/collections/members/indexes/exact", { fields: [{ field: "email" }] });
  const user = await visit(t, cluster, { hash: "#documents?collection=members" });
  await user.signIn();
  await user.press("Indexes");
  await user.submit({ Name: "byEmail", Fields: "org, email:ignore-case" }, "Create index");
  await user.sees('byEmail ignores the case of "email" and exact does not');
  await user.press("Close");
  await user.press("Indexes");
  await user.seesRow(/byEmail org, email:ignore-case/);
});

test("aggregates, sorted scans and the index that they lack", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/sales", {});
  for (const [id, total] of [0.2, 0.1, 7].entries()) await cluster.call("PUT", `/v1/sales/s${id}`, { total, shop: id < 2 ? "a" : "secret" });
  const user = await visit(t, cluster, { hash: "#documents?collection=sales" });
  await user.signIn();
  await user.submit({ "Group by": "shop", Compute: "count, sum(total)" }, "Search");
  await user.seesRow(/^a 2 0\.3$/);
  await user.submit({ Compute: "sum(total), avg(shop)" }, "Search");
  await user.sees("avg(shop) skipped 3 values");
  await user.submit({ "Group by": "$shop", Compute: "count" }, "Search");
  await user.sees("write it as in shop");
  await user.submit({ "Group by": "", Compute: "", Filter: "Total = 7" }, "Search");
  await user.sees("write it as in total");
  await user.press("Scan without an index", "checkbox");
  await user.submit({ "Group by": "", Compute: "", Filter: 'shop = "secret"', "Order by": "total" }, "Search");
  await user.sees("and sorted the matches");
  await user.press("Health", "link");
  await user.seesRow(/sales: shop = \? ORDER BY total.*needs an index on shop, total/);
  assert.equal(await user.top.getByText("secret").count(), 0);
});

test("rules, partial indexes on times, and removing a TTL", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/wallets", {});
  await cluster.call("PUT", "/v1/wallets/w?ttl=3600s", { balance: 1 });
  const user = await visit(t, cluster, { hash: "#documents?collection=wallets" });
  await user.signIn();
  await user.press("Rules");
  await user.submit({ "Conditions that every write must meet, by name": '{"solvent": "balance >= 0"}' }, "Save");
  await user.dialogsClosed();
  await user.press("w");
  await user.press("Never expire", "checkbox");
  await user.submit({ Document: '{"balance": -1}' }, "Save");
  await user.sees("solvent");
  await user.submit({ Document: '{"balance": 2}' }, "Save");
  await user.dialogsClosed();
  assert.equal((await cluster.fetch("HEAD", "/v1/wallets/w")).headers.get("borough-expires"), null);
  await user.press("Indexes");
  await user.submit({ Name: "open", Fields: '.at["a,b:c"]:timestamp', "Only documents where": "balance > 0" }, "Create index");
  await user.dialogsClosed();
  await user.press("Indexes");
  await user.seesRow(/a,b:c.*:timestamp where balance > 0/);
});

test("a reference lists its orphans, is enforced once they are repaired, and expands", async (t) => {
  for (const name of ["boards", "cards"]) await cluster.call("PUT", `/admin/v1/collections/${name}`, { sortKey: true });
  await cluster.call("PUT", "/v1/boards/acme/b1", { title: MARKUP, owner: "hidden" });
  await cluster.call("PUT", "/v1/cards/acme/kept", { board: "b1" });
  await cluster.call("PUT", "/v1/cards/acme/stray", { board: "gone" });
  /** @param {string} path @param {RegExp} pattern */
  async function until(path, pattern) {
    for (const deadline = Date.now() + 60_000; !pattern.test(await cluster.call("GET", path)); await sleep(50)) {
      assert.ok(Date.now() < deadline, `${path} lacks ${pattern}`);
    }
  }
  const user = await visit(t, cluster, { hash: "#documents?collection=cards" });
  await user.signIn();
  await user.press("References");
  await user.top.getByRole("combobox").selectOption("cascade");
  await user.submit({ Name: "board", Field: "board", "Target collection": "nowhere" }, "Create reference");
  await user.top.getByRole("alert").waitFor();
  await user.submit({ "Target collection": "boards" }, "Create reference");
  await user.dialogsClosed();
  await until("/admin/v1/operations", /stray/);
  await user.press("References");
  await user.seesRow(/board → boards \(cascade\) checking.*stray/);
  await user.screenshot("orphans");
  await user.press("Close");

  await user.submit({ Expand: "board.title" }, "Search");
  await user.seesRow(/stray null .*gone/);
  await user.sees(JSON.stringify({ title: MARKUP }));
  assert.equal(await user.page.locator("i").count(), 0);
  await user.submit({ Id: "acme", Expand: "board" }, "Search");
  await user.seesRow(/kept .*hidden/);
  await user.screenshot("expanded reference");
  await user.press("boards / b1");
  assert.match(await user.field("Document").inputValue(), /hidden/);
  for (const button of ["Close", "acme / kept"]) await user.press(button);
  assert.deepEqual(JSON.parse(await user.field("Document").inputValue()), { board: "b1" });
  await user.press("Close");

  await cluster.call("DELETE", "/v1/cards/acme/stray");
  await until("/admin/v1/collections/cards/references/board", /"enforced"/);
  await user.press("References");
  await user.seesRow(/\(cascade\) enforced/);
  for (const button of ["Delete…", "Delete"]) await user.press(button);
  await user.sees("No references.");
});

test("the dialogs that delete say what else will go", async (t) => {
  for (const name of ["lanes", "tasks", "remarks", "bills"]) await cluster.call("PUT", `/admin/v1/collections/${name}`, { sortKey: true });
  for (const [name, to, onDelete] of [["tasks", "lanes", "cascade"], ["remarks", "tasks", "unset"], ["bills", "remarks", "restrict"]]) {
    await cluster.call("PUT", `/admin/v1/collections/${name}/references/up`, { field: "up", to, onDelete });
  }
  await cluster.call("PUT", "/v1/lanes/acme/done", {});
  for (const [path, up] of [["tasks/acme/1", "done"], ["tasks/acme/2", "done"], ["remarks/acme/r", "2"], ["bills/acme/b", "r"]]) {
    await cluster.call("PUT", `/v1/${path}`, { up });
  }
  for (const buttons of [["acme / done", "Delete…"], ["Delete all items…"]]) {
    const user = await visit(t, cluster, { hash: "#documents?collection=lanes&id=acme" });
    await user.signIn();
    for (const button of buttons) await user.press(button);
    await user.sees("Also deletes 2 documents in tasks.");
    await user.sees("Removes the reference from 1 document in remarks.");
    assert.doesNotMatch(await user.top.innerText(), /bills/);
  }
});

test("a word search takes any text, and uses a word index created in the console", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/notes", {});
  const notes = { a: { title: "Slow", body: "The café logs", n: 1 }, b: { title: "Cafe log", n: 2 }, c: { title: "Tea", n: 3 } };
  for (const [id, note] of Object.entries(notes)) await cluster.call("PUT", `/v1/notes/${id}`, note);
  const user = await visit(t, cluster, { hash: "#documents?collection=notes&fields=n" });
  await user.signIn();
  await user.submit({ Words: '"cafe" \\ (log' }, "Search");
  await user.sees("Enter the fields to search");
  await user.submit({ "Words in": "title, body" }, "Search");
  await user.sees("2 documents");
  await user.sees("Read 3 rows without an index");
  assert.deepEqual(await user.top.getByRole("cell").allTextContents(), ["b", "2", "a", "1"]);
  await user.press("Indexes");
  await user.submit({ Name: "byWords", Fields: "title:words, body:words" }, "Create index");
  await user.press("Operations", "link");
  await user.seesRow(/index notes\/byWords done/);
  await user.page.goBack();
  await user.submit({ Filter: "n = 1 OR n = 3" }, "Search");
  await user.sees("1 document");
  await user.sees("of byWords");
  await user.press("Indexes");
  await user.seesRow(/byWords title:words, body:words ready/);
});

test("sizes are shown, and a quota refuses a document", async (t) => {
  await cluster.call("PUT", "/admin/v1/collections/small", {});
  await cluster.call("PUT", "/v1/small/1", { text: "hello" });
  const user = await visit(t, cluster, { hash: "#documents?collection=small&id=1" });
  await user.signIn();
  await user.sees("This id: 17 B");
  await user.press("Quotas");
  await user.submit({ "Whole collection (bytes)": "2048", "Documents of each id (bytes)": "20" }, "Save");
  await user.dialogsClosed();
  for (const text of ["17 B of 2 KiB", "This id: 17 B of 20 B"]) await user.sees(text);
  await user.press("New document");
  await user.submit({ Id: "2", Document: '{"text": "far too long for it"}' }, "Create");
  await user.sees("past its quota of 20 bytes");
});

test("a large response is truncated", async (t) => {
  await cluster.call("PUT", "/v1/users/large", { text: "}".repeat(300_000) });
  const user = await visit(t, cluster, { hash: "#requests" });
  await user.signIn();
  await user.submit({ Path: "/v1/users/large" }, "Send");
  await user.sees("293 KiB, truncated");
});

test("a request is remembered and its curl command does the same", async (t) => {
  const user = await visit(t, cluster, { keyboard: true });
  const [path, body] = ["/v1/users/o'neil", `{"text":${JSON.stringify(MARKUP)},"n":9007199254740993}`];
  await user.signIn();
  await user.page.keyboard.type("gr");
  await user.top.getByRole("combobox").selectOption("PUT");
  await user.submit({ Path: "v1/users" }, "Send");
  await user.sees("must start with /");
  await user.submit({ Path: path, Headers: "If-None-Match: *", Body: body }, "Send");
  await user.sees("201 Created");
  assert.match(await user.top.locator("pre").innerText(), /<i>[^]*9007199254740993/);

  await user.page.reload();
  await user.press(`PUT ${path} 201`);
  for (const button of ["Copy as curl", "Copy"]) await user.press(button);
  const command = await user.page.evaluate(() => navigator.clipboard.readText());
  assert.ok(command.includes(cluster.url) && !command.includes(TOKEN), command);
  assert.equal(await user.page.locator("i").count(), 0);
  await cluster.call("DELETE", path);
  execSync(command, { env: { PATH: process.env.PATH, BOROUGH_TOKEN: TOKEN }, stdio: "pipe" });
  assert.equal(await cluster.call("GET", `${path}?view=stored`), body);
});
