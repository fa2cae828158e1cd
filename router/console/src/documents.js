// The documents page. The collection and the search are in the URL, so that they can be shared.
import { refusal } from "./advice.js";
import { may, session } from "./api.js";
import {
  collectionPicker, createCollection, deleteCollection, editQuotas, editRules, link, listCollections, showIndexes, showReferences,
  sizeBadges,
} from "./collections.js";
import { createDocument, deleteItems } from "./editor.js";
import { groups, results } from "./results.js";
import { badge, button, card, checkbox, div, empty, failure, field, form, heading, replace, submit } from "./ui.js";

/** @param {Collection} collection @param {Values} search */
function searchFields({ sortKey }, { id, filter, orderBy, start, end, reverse, fields, scan, groupBy, select, words, within, expand }) {
  return [
    div("fields",
      field("Filter", "filter", { id: "search", value: filter, placeholder: 'city IN ("London", "Paris") AND age>=30' }, "grow"),
      field("Order by", "orderBy", { value: orderBy, placeholder: "age desc" }),
      field("Id", "id", { value: id }),
      submit("Search", "")),
    div("fields",
      field("Words", "words", { value: words }, "grow"),
      field("Words in", "within", { value: within, placeholder: "subject, body" }),
      field("Expand", "expand", { value: expand, placeholder: "ticket, author.name" })),
    div("fields",
      field("Show only", "fields", { value: fields, placeholder: "name, address.city" }),
      field("Group by", "groupBy", { value: groupBy }),
      field("Compute", "select", { value: select, placeholder: "count, sum(total)" }),
      checkbox("Scan without an index", "scan", Boolean(scan))),
    sortKey !== false && div("fields",
      field("From sort key", "start", { value: start }),
      field("Before sort key", "end", { value: end }),
      checkbox("Descending", "reverse", Boolean(reverse))),
  ];
}

/** Makes the words part of the filter, and by default puts the best matches first. @param {Values} search @returns {Values} */
function withWords(search) {
  const { filter, orderBy, words, within } = search;
  if (!words) return search;
  const condition = `WORDS(${within}) MATCH ${JSON.stringify(words)}`;
  return { ...search, filter: filter ? `(${filter}) AND ${condition}` : condition, orderBy: orderBy || "MATCH desc" };
}

/** The partition to which the token is confined in this collection, if any. @param {string} name */
function ownPartition(name) {
  const grants = session.identity?.grants.filter((grant) => grant.collections?.includes(name) ?? true) ?? [];
  return grants.every((grant) => grant.partition) ? (grants[0]?.partition ?? "") : "";
}

/** @param {Collection} collection @param {URLSearchParams} params */
function browser(collection, params) {
  const { name, sortKey, defaultTtl } = collection;
  const output = div("", empty("This token cannot read documents."));
  const sizes = div("row");
  const ofId = div("row");
  const first = { id: ownPartition(name), ...Object.fromEntries(params) };
  const searchForm = form(run, searchFields(collection, first));
  let reload = () => {};

  /** @param {Values} search */
  function run(search) {
    const rerun = (/** @type {boolean} */ scan) => {
      if (!found.element.isConnected) return reload();
      searchForm.scan.checked = scan;
      run({ ...search, scan: scan ? "true" : "" });
    };
    history.replaceState(history.state, "", link(name, search));
    if (!may("read")) return;
    if (search.words && !search.within) return replace(output, div("pad", failure("Enter the fields to search in “Words in”.")));
    const canDelete = may("write") && sortKey !== false && Boolean(search.id);
    replace(ofId, canDelete && button("Delete all items…", () => deleteItems(name, search.id, () => reload())));
    const found = (search.groupBy || search.select ? groups : results)(collection, withWords(search), (error) => refusal(name, error, rerun));
    replace(output, found.element);
    const measure = async () => {
      const badges = await sizeBadges(name, search.id);
      if (found.element.parentNode) replace(sizes, badges);
    };
    reload = () => {
      found.reload();
      measure();
    };
    reload();
  }

  run(first);
  return card(name, [
    sizes,
    collection.restoring && badge("warning", "restoring"),
    sortKey && badge("", "sorted"),
    defaultTtl && badge("", `TTL ${defaultTtl}`),
    may("schema") && [
      button("Indexes", () => showIndexes(name, () => reload())),
      button("References", () => showReferences(name)),
      button("Quotas", () => editQuotas(name, () => reload())),
      button("Rules", () => editRules(name)),
      may("admin") && button("Delete collection…", () => deleteCollection(name)),
    ],
    ofId,
    may("write") && button("New document", () => createDocument(collection, () => reload()), { class: "primary" }),
  ], may("read") && div("pad", searchForm), output);
}

/** @type {Page} */
export async function documents(root, params, signal) {
  root.append(heading("Documents", "Browse, query and edit", may("schema") && button("New collection", createCollection)));
  const all = await listCollections();
  if (signal.aborted) return;
  const name = params.get("collection") ?? all.at(0)?.name;
  const collection = name && (all.find((known) => known.name === name) ?? { name });
  const hint = may("schema") ? "Create a collection to begin." : "Enter the name of a collection.";
  root.append(div("split", collectionPicker(all, name), collection ? browser(collection, params) : div("card empty", hint)));
}
