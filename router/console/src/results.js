// Runs a listing, query or lookup, and shows the documents one page at a time.
import { SCAN_BYTES_MAX } from "./advice.js";
import { ApiError, get, hasStatus, isProblem, post, query } from "./api.js";
import { visibleCollections } from "./collections.js";
import { editDocument } from "./editor.js";
import { items, members, valuesAt } from "./json.js";
import { load, target } from "./store.js";
import { button, code, div, empty, muted, patch, plural, shorten, split, table, warning } from "./ui.js";

const COLUMNS_MAX = 12;
const LINKS_MAX = 10;
const RETRY_MS = 1000;

/** Such a search uses `:query`; others are listings. @param {Values} search */
const isQuery = ({ filter, orderBy, fields, expand }) => Boolean(filter || orderBy || fields || expand);

/** A query that looks mistaken is left out, because a scan would hide the advice. @param {unknown} error */
const lacksIndex = (error) => (error instanceof ApiError && error.problem.canScan) || isProblem(error, "index-building");

/** Shows why a search failed, and repeats it while its index is being built. @param {Element} parent @param {Explain} explain @param {Action} retry */
function explaining(parent, explain, retry) {
  let timer = 0;
  return (/** @type {unknown} */ error) => {
    patch(parent, div("pad", explain(error)));
    clearTimeout(timer);
    if (isProblem(error, "index-building")) timer = window.setTimeout(() => parent.isConnected && retry(), RETRY_MS);
  };
}

/**
 * Sends the requests of one search. If no index serves it and the collection is small, it scans from then on, as the page tokens require.
 * @param {string} collection @param {Values} search @returns {Ask}
 */
function asker(collection, { id, filter, scan }) {
  let scans = Boolean(scan);
  const isSmall = () => get(`${target(collection)}:size`).then((text) => JSON.parse(text).bytes <= SCAN_BYTES_MAX, () => false);
  return async (verb, body) => {
    const send = () => post(`${target(collection, id)}:${verb}`, JSON.stringify({ filter, scan: scans, ...body }));
    try {
      return await send();
    } catch (error) {
      if (!lacksIndex(error) || !(await isSmall())) throw error;
      scans = true;
      return send();
    }
  };
}

/** @param {Ask} ask @param {Values} search @param {object} options Further members of the request. */
const runQuery = (ask, { orderBy, fields }, options) => ask("query", { orderBy, fields: fields ? split(fields) : undefined, ...options });

/** @param {string} collection @param {Values} search @returns {Promise<number>} */
async function countMatches(collection, search) {
  const ask = asker(collection, search);
  const path = `${target(collection)}:count?${query({ filter: search.filter })}`;
  const total = async () => JSON.parse(await runQuery(ask, search, { pageSize: 1, fields: [], totalSize: true })).totalSize;
  const count = async () => JSON.parse(await get(path)).count;
  // A total is bounded, and a count cannot scan.
  return search.filter || search.orderBy ? total().catch(count) : count();
}

/** Reads a list such as `ticket, author.name`, as `borough query --expand` does. @param {string} text */
function expansion(text) {
  const paths = split(text);
  /** @param {string} name */
  const fieldsOf = (name) => paths.filter((path) => path.startsWith(`${name}.`)).map((path) => path.slice(name.length + 1));
  return Object.fromEntries(paths.map((path) => path.split(".")[0]).map((name) => [name, paths.includes(name) || fieldsOf(name)]));
}

/** Targets come first, so that the limit on columns does not hide them. @param {Map<string, string>} item */
const columnsOf = (item) => new Map([
  ...[...members(item.get("expanded") ?? "{}")].map(([name, text]) => /** @type {const} */ ([`→ ${name}`, text])),
  ...members(item.get("document") ?? "{}"),
]);

/** The keys that a document's references name, by column. @param {Collection[]} all @param {Key} key @param {string} document */
function targetsOf(all, { collection, id, sort }, document) {
  const find = (/** @type {string} */ wanted) => all.find(({ name }) => name === wanted);
  return new Map(find(collection)?.references?.map(({ name, field, to }) => {
    const stored = valuesAt(document, field).filter((text) => text !== "null").map((text) => (text.startsWith('"') ? JSON.parse(text) : text));
    const keys = field === "id" ? [id] : field === "sort" && !stored.length ? [sort] : stored;
    return [`→ ${name}`, keys.map((key) => (find(to)?.sortKey ? { collection: to, id, sort: key } : { collection: to, id: key }))];
  }));
}

/** @param {Collection} info @param {Values} search @param {Ask} ask @param {string} [pageToken] @returns {Promise<Rows>} */
async function fetchPage({ name: collection, sortKey }, search, ask, pageToken) {
  const { id, filter, orderBy, start, end, reverse, expand } = search;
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
    ? runQuery(ask, search, { pageSize: 50, pageToken, explain: true, expand: expand ? expansion(expand) : undefined })
    : get(`${target(collection, id)}?${params}`));
  const page = JSON.parse(text);
  const all = expand ? await visibleCollections() : [];
  const rows = items(text).map(members).map((item, index) => {
    const key = { collection, id: page.items[index].id, sort: page.items[index].sort ?? undefined };
    return { key, fields: columnsOf(item), targets: targetsOf(all, key, item.get("document") ?? "{}") };
  });
  return { rows, next: page.nextPageToken, plan: page.plan, warnings: page.warnings };
}

/** @param {string} [text] A JSON value. */
function cell(text) {
  if (text?.startsWith('"')) return div("clip", shorten(JSON.parse(text), 120));
  return text && div(`clip ${/^[[{]/.test(text) ? "muted" : "literal"}`, code(shorten(text, 120)));
}

/** @param {Key[]} keys @param {string | undefined} text @param {Action} changed */
const targetCell = (keys, text, changed) => (!text || text === "null" ? cell(text) : div("wrap target",
  keys.slice(0, LINKS_MAX).map((key) =>
    button(code(`${key.collection} / ${key.sort ?? key.id}`), () => editDocument(key, changed), { class: "link clip" })),
  div("muted", code(shorten(text, 400)))));

/** @param {Row[]} rows @param {Action} changed */
function documentTable(rows, changed) {
  const sorted = rows.some((row) => row.key.sort);
  const names = [...new Set(rows.flatMap((row) => [...row.fields.keys()]))].filter((name) => sorted || name !== "id");
  const hidden = names.splice(COLUMNS_MAX);
  // A sort key wraps, or a long id would hide it.
  const cells = rows.map(({ key, fields, targets }) => [
    button(code(key.id, sorted && ` / ${key.sort}`), () => editDocument(key, changed), { class: sorted ? "link clip wrap" : "link clip" }),
    ...names.map((name) => (targets?.has(name) ? targetCell(targets.get(name) ?? [], fields.get(name), changed) : cell(fields.get(name)))),
  ]);
  return [
    table("Documents", [sorted ? "Id / sort key" : "Id", ...names.map((name) => shorten(name, 40))], cells, "No documents."),
    hidden.length > 0 && div("pad muted", `Not shown: ${plural(hidden.length, "more field")} (${shorten(hidden.join(", "), 200)}). Choose fields with “Show only”.`),
  ];
}

/** The results of one search. `reload` fetches them. @param {Collection} collection @param {Values} search @param {Explain} explain */
export function results(collection, search, explain) {
  const ask = asker(collection.name, search);
  const [list, pager, count] = [div("", empty("Loading…")), div("row"), muted()];
  /** @type {string[]} The page tokens that led to the current page. */
  let trail = [];

  const fail = explaining(list, explain, reload);

  /** @param {string[]} tokens @param {boolean} isLast The page after it has turned out to be empty. @returns {Promise<void>} */
  async function show(tokens, isLast = false) {
    const { rows, next, plan, warnings } = await fetchPage(collection, search, ask, tokens.at(-1));
    if (!rows.length && !next && tokens.length) return show(tokens.slice(0, -1), true);
    trail = tokens;
    patch(list, warnings && div("pad", warnings.map((text) => warning(text))),
      rows.length || !next ? documentTable(rows, reload) : empty("No match so far. The search continues on the next page."));
    patch(pager, plan && muted(`Read ${plural(plan.rowsRead, "row")} ${plan.index ? `of ${plan.index}` : "without an index"}`, plan.sorted && ", and sorted the matches"),
      muted(`Page ${trail.length + 1}`),
      button("Previous", () => turn(trail.slice(0, -1)), { class: "repeats", disabled: !trail.length }),
      button("Next", () => next && turn([...trail, next]), { class: "repeats", disabled: !next || isLast }));
  }

  /** @param {string[]} tokens */
  async function turn(tokens) {
    await show(tokens);
    list.querySelector(".scroll")?.scrollTo({ top: 0 });
    list.scrollIntoView({ block: "nearest" });
  }

  function reload() {
    show(trail).catch(fail);
    if (search.id) return;
    countMatches(collection.name, search)
      .then((total) => patch(count, plural(total, "document")), () => patch(count, "Count unavailable"));
  }

  return { element: div("results", list, div("bar", count, pager)), reload };
}

/** Like `results`, for an aggregate. @param {Collection} collection @param {Values} search @param {Explain} explain */
export function groups({ name }, search, explain) {
  const ask = asker(name, search);
  const [element, groupBy, columns] = [div("results", empty("Loading…")), split(search.groupBy), split(search.select)];
  const select = Object.fromEntries(columns.map((column, index) => {
    const [, kind = column, field = true] = /^(\w+)\((.+)\)$/.exec(column) ?? [];
    return [index, { [kind]: field }];
  }));
  /** @param {string} item */
  function row(item) {
    const [group, values] = [...members(item).values()].map(members);
    return [...groupBy.map((path) => group.get(path)), ...columns.map((_, index) => values.get(`${index}`))].map(cell);
  }
  /** @param {string} text */
  function show(text) {
    /** @type {{ items: { skipped?: Record<string, number> }[], warnings?: string[] }} */
    const { items: all, warnings = [] } = JSON.parse(text);
    const notes = columns.map((column, index) => {
      const total = all.reduce((sum, { skipped }) => sum + (skipped?.[index] ?? 0), 0);
      return total > 0 && warning(`${column} skipped ${plural(total, "value")}, because it takes only numbers.`);
    }).concat(warnings.map((advice) => warning(advice)));
    return [notes.some(Boolean) && div("pad", notes), table("Groups", [...groupBy, ...columns], items(text).map(row))];
  }
  const fail = explaining(element, explain, reload);
  function reload() {
    ask("aggregate", { groupBy, select }).then((text) => patch(element, show(text)), fail);
  }
  return { element, reload };
}
