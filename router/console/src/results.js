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

/** @param {Collection} info @param {Search} search @param {string} [pageToken] @returns {Promise<{ rows: Row[], next?: string }>} */
async function fetchPage({ name: collection, sortKey }, { id, filter, orderBy, start, end, reverse }, pageToken) {
  if (!id && (start || end || reverse)) throw new Error("Enter an id to list a range of its sort keys.");
  if (id && !sortKey && !filter && !orderBy) {
    try {
      return { rows: [{ key: { collection, id }, fields: members((await load({ collection, id })).text) }] };
    } catch (error) {
      // Without the admin right, this 400 is how we learn that the collection is sorted.
      if (sortKey === false || !hasStatus(error, 400)) throw error;
    }
  }
  if (id && sortKey === false) throw new Error("Search by id or by filter, not both.");
  if (id === "." || id === "..") throw new Error(`Browsers cannot put "${id}" in a path. Clear the id to list its documents.`);
  const params = query({ keys: "true", view: "stored", pageSize: "50", pageToken, filter, orderBy, start, end, reverse });
  const text = await fetchText({ method: "GET", path: `${collectionPath(collection)}${id ? `/${encodeURIComponent(id)}` : ""}?${params}` });
  const page = JSON.parse(text);
  const rows = items(text).map((item, index) => ({
    key: { collection, id: page.items[index].id, sort: page.items[index].sort ?? undefined },
    fields: members(members(item).get("document") ?? "{}"),
  }));
  return { rows, next: page.nextPageToken };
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
    const { rows, next } = await fetchPage(collection, search, tokens.at(-1));
    trail = tokens;
    patch(list, documentTable(rows, reload));
    patch(pager, muted(`Page ${trail.length + 1}`),
      button("Previous", () => show(trail.slice(0, -1)), { disabled: !trail.length }),
      button("Next", () => next && show([...trail, next]), { disabled: !next }));
  }

  function reload() {
    show(trail).catch((error) => patch(list, div("pad", failure(error))));
    if (search.id) return;
    fetchText({ method: "GET", path: `${collectionPath(collection.name)}:count?${query({ filter: search.filter })}` })
      .then((text) => patch(count, plural(JSON.parse(text).count, "document")), () => patch(count, "Count unavailable"));
  }

  return { element: div("results", list, div("bar", count, pager)), reload };
}
