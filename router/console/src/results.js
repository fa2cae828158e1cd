// Runs a listing, query or lookup, and shows the documents one page at a time.
/** @import { Collection, Key } from "./types.js" */
import { fetchText, hasStatus, query } from "./api.js";
import { div, h, patch } from "./dom.js";
import { editDocument } from "./editor.js";
import { plural, shorten } from "./format.js";
import { items, members } from "./json.js";
import { collectionPath, load } from "./store.js";
import { button, code, failure, muted, table } from "./ui.js";

/** @typedef {{ key: Key, fields: Map<string, string> }} Row */
/** @typedef {Record<string, string>} Search */

const COLUMNS_MAX = 12;

/** Such a search uses `:query`; others are listings. @param {Search} search */
const isQuery = ({ filter, orderBy, fields }) => Boolean(filter || orderBy || fields);

/** @param {string} collection @param {string} [id] */
const target = (collection, id) => `${collectionPath(collection)}${id ? `/${encodeURIComponent(id)}` : ""}`;

/** @param {string} collection @param {Search} search @param {object} options Further members of the request. */
function runQuery(collection, { id, filter, orderBy, fields, scan }, options) {
  const body = { filter, orderBy, scan: Boolean(scan), fields: fields ? fields.split(",").map((name) => name.trim()) : undefined };
  return fetchText({ method: "POST", path: `${target(collection, id)}:query`, body: JSON.stringify({ ...body, ...options }) });
}

/** @param {string} collection @param {Search} search @returns {Promise<number>} */
async function countMatches(collection, search) {
  const path = `${target(collection)}:count?${query({ filter: search.filter })}`;
  const total = async () => JSON.parse(await runQuery(collection, search, { pageSize: 1, fields: [], totalSize: true })).totalSize;
  const count = async () => JSON.parse(await fetchText({ method: "GET", path })).count;
  // A total is bounded, and a count needs an index for the whole filter.
  return search.filter || search.orderBy ? total().catch(count) : count();
}

/**
 * @param {Collection} info @param {Search} search @param {string} [pageToken]
 * @returns {Promise<{ rows: Row[], next?: string, plan?: { index?: string, rowsRead: number } }>}
 */
async function fetchPage({ name: collection, sortKey }, search, pageToken) {
  const { id, filter, orderBy, start, end, reverse } = search;
  if (isQuery(search) && (start || end || reverse)) throw new Error('In a query, filter and order by the field "sort" instead.');
  if (!id && (start || end || reverse)) throw new Error("Enter an id to list a range of its sort keys.");
  if (id && !sortKey && !isQuery(search)) {
    try {
      return { rows: [{ key: { collection, id }, fields: members((await load({ collection, id })).text) }] };
    } catch (error) {
      // Without the admin right, this 400 is how we learn that the collection is sorted.
      if (sortKey === false || !hasStatus(error, 400)) throw error;
    }
  }
  if (id && sortKey === false && (filter || orderBy)) throw new Error("Search by id or by filter, not both.");
  if (id === "." || id === "..") throw new Error(`Browsers cannot put "${id}" in a path. Clear the id to list its documents.`);
  const params = query({ keys: "true", view: "stored", pageSize: "50", pageToken, start, end, reverse });
  const text = await (isQuery(search)
    ? runQuery(collection, search, { pageSize: 50, pageToken, explain: true })
    : fetchText({ method: "GET", path: `${target(collection, id)}?${params}` }));
  const page = JSON.parse(text);
  const rows = items(text).map((item, index) => ({
    key: { collection, id: page.items[index].id, sort: page.items[index].sort ?? undefined },
    fields: members(members(item).get("document") ?? "{}"),
  }));
  return { rows, next: page.nextPageToken, plan: page.plan };
}

/** @param {string} [text] A JSON value. */
function cell(text) {
  if (text?.startsWith('"')) return div("clip", shorten(JSON.parse(text), 120));
  return text && div(`clip ${/^[[{]/.test(text) ? "muted" : "literal"}`, code(shorten(text, 120)));
}

/** @param {Row[]} rows @param {() => unknown} changed */
function documentTable(rows, changed) {
  const sorted = rows.some((row) => row.key.sort);
  const names = [...new Set(rows.flatMap((row) => [...row.fields.keys()]))]
    .filter((name) => sorted || name !== "id").slice(0, COLUMNS_MAX);
  const cells = rows.map(({ key, fields }) => [
    button(code(key.id, sorted && ` / ${key.sort}`), () => editDocument(key, changed), { class: "link clip" }),
    ...names.map((name) => cell(fields.get(name))),
  ]);
  return table("Documents", [sorted ? "Id / sort key" : "Id", ...names.map((name) => shorten(name, 40))], cells, "No documents.");
}

/** The results of one search. `reload` fetches them. @param {Collection} collection @param {Search} search */
export function results(collection, search) {
  const [list, pager, count] = [div("", h("p", { class: "empty" }, "Loading…")), div("row"), muted()];
  /** @type {string[]} The page tokens that led to the current page. */
  let trail = [];

  /** @param {string[]} tokens */
  async function show(tokens) {
    const { rows, next, plan } = await fetchPage(collection, search, tokens.at(-1));
    trail = tokens;
    patch(list, rows.length || !next ? documentTable(rows, reload) : div("empty", "No match so far. The search continues on the next page."));
    patch(pager, plan && muted(`Read ${plural(plan.rowsRead, "row")} ${plan.index ? `of ${plan.index}` : "without an index"}`),
      muted(`Page ${trail.length + 1}`),
      button("Previous", () => show(trail.slice(0, -1)), { disabled: !trail.length }),
      button("Next", () => next && show([...trail, next]), { disabled: !next }));
  }

  function reload() {
    show(trail).catch((error) => patch(list, div("pad", failure(error))));
    if (search.id) return;
    countMatches(collection.name, search)
      .then((total) => patch(count, plural(total, "document")), () => patch(count, "Count unavailable"));
  }

  return { element: div("results", list, div("bar", count, pager)), reload };
}
