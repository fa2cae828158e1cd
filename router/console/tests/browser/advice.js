// Suggested indexes work as given, in collections that are too large for the console to scan by itself.
/** @import { TestContext } from "node:test" */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setUp, visit } from "../browser.js";

const cluster = setUp({});

/** Searches a new collection of 12 MB. @param {TestContext} t @param {string} name @param {Record<string, string>} search */
async function searchLarge(t, name, search) {
  await cluster.call("PUT", `/admin/v1/collections/${name}`, {});
  for (let n = 0; n < 12; n++) {
    await cluster.call("PUT", `/v1/${name}/p${n}`, { city: n % 4 ? "Oslo" : "Rome", price: 3 * n, "dc:year": n, text: "x".repeat(1_000_000) });
  }
  return visit(t, cluster, { hash: `#documents?${new URLSearchParams({ collection: name, fields: "price", ...search })}` });
}

test("the suggested index for a numeric sort gives results", async (t) => {
  const user = await searchLarge(t, "flats", { filter: 'city = "Rome"', orderBy: "price desc" });
  await user.press("Create index…");
  assert.equal(await user.field("Name").inputValue(), "byCityPrice");
  assert.equal(await user.field("Fields").inputValue(), "city, price:number");
  await user.press("Create index");
  await user.sees("of byCityPrice");
  await user.sees("3 documents");
  assert.deepEqual(await user.top.getByRole("cell").allTextContents(), ["p8", "24", "p4", "12", "p0", "0"]);
  assert.equal(await user.top.getByRole("alert").count(), 0);
});

test("a suggested field may have a colon in its name", async (t) => {
  const user = await searchLarge(t, "books", { orderBy: "dc:year desc" });
  for (const button of ["Create index…", "Create index"]) await user.press(button);
  await user.seesRow(/p11 33/);
});

test("each branch of an OR gets its index", async (t) => {
  const user = await searchLarge(t, "rooms", { filter: 'city = "Rome" OR price > 30', select: "count" });
  for (const field of ["city", "price"]) {
    await user.sees(`create an index on ${field}.`);
    for (const button of ["Create index…", "Create index"]) await user.press(button);
  }
  await user.seesRow(/^4$/);
});

test("no index is offered where none helps", async (t) => {
  const user = await searchLarge(t, "huts", {});
  for (const [filter, text] of [['city != "Rome"', "No index can help"], ['price > "5"', "number"], ['city ILIKE "%om%"', "No index can help"]]) {
    await user.submit({ Filter: filter }, "Search");
    await user.top.getByRole("alert").filter({ hasText: text }).waitFor();
    assert.equal(await user.top.getByRole("button", { name: "Create index…" }).count(), 0);
  }
  await user.screenshot("no index helps");
  await user.press("Scan without an index");
  await user.sees("3 documents");
});

test("a build that cannot finish says why, and the search runs once it can", async (t) => {
  const user = await searchLarge(t, "barns", { filter: "price > 30" });
  await user.sees("create an index on price.");
  await cluster.call("PUT", "/v1/barns/odd", { price: "free" });
  for (const button of ["Create index…", "Create index"]) await user.press(button);
  await user.page.getByRole("alert").filter({ hasText: /cannot finish/ }).first().waitFor();
  await user.screenshot("blocked build");
  await cluster.call("DELETE", "/v1/barns/odd");
  await user.page.getByText("Read 1 row of byPrice").waitFor();
});

test("an index of the wrong type is told the right one", async (t) => {
  const user = await searchLarge(t, "sheds", { orderBy: "price" });
  await user.press("Create index…");
  await user.submit({ Fields: "price" }, "Create index");
  await user.sees("Warnings about byPrice");
  await user.press("Close");
  await user.sees(/cannot finish.*number/);
  await user.press("Show indexes");
  await user.seesRow(/byPrice price building.*number/);
});

test("Health creates the index that a slow query lacks", async (t) => {
  const user = await searchLarge(t, "tents", { orderBy: "price desc", scan: "true" });
  await user.sees("and sorted the matches");
  await user.press("Health", "link");
  await user.sees("whole cluster");
  const create = user.top.getByRole("row", { name: /tents: .*ORDER BY price/ }).getByRole("button", { name: "Create index…" }).first();
  await create.waitFor();
  await user.screenshot("slow queries");
  await create.click();
  assert.equal(await user.field("Fields").inputValue(), "price:number");
  await user.press("Create index");
  await user.press("Operations", "link");
  await user.seesRow(/index tents\/byPrice done/);
});

test("the server's caveat is shown with a suggested index, or instead of one", async (t) => {
  const user = await searchLarge(t, "lofts", {});
  const writes = Array.from({ length: 100 }, (_, n) => ({ put: { id: `m${n}`, document: { mix: n === 5 ? "x" : n, address: { n } } } }));
  await cluster.call("POST", "/v1/lofts:batchWrite", { writes });
  await user.submit({ "Order by": "address" }, "Search");
  await user.sees(/No index can help this search, because .*address/);
  assert.equal(await user.top.getByRole("button", { name: "Create index…" }).count(), 0);

  const caveat = /The documents have several types in "mix".*\./;
  await user.submit({ "Order by": "mix" }, "Search");
  await user.sees(caveat);
  await user.press("Create index…");
  await user.field("Fields").waitFor();
  await user.sees(caveat);
  for (const button of ["Close", "Scan without an index"]) await user.press(button);
  await user.sees("and sorted the matches");
  await user.press("Health", "link");
  await user.top.getByRole("row", { name: caveat }).getByRole("button", { name: "Create index…" }).first().click();
  await user.field("Fields").waitFor();
  await user.sees(caveat);
});
