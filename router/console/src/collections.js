// Lists, measures, creates and deletes collections, and manages their quotas, indexes and references.
import { admin, fetchAnswer, get, hasStatus, may, query } from "./api.js";
import { target } from "./store.js";
import {
  amount, ask, badge, button, byId, bytes, card, caution, checkbox, code, dialog, div, field, form, go, h, labelled, message, muted, replace,
  sentence, split, submit, table, toast, warning,
} from "./ui.js";
import { changer, checkUnchanged } from "./writes.js";

/** @param {string} name */
const path = (name) => `collections/${encodeURIComponent(name)}`;

const IF_ABSENT = { "if-none-match": "*" };

/** A definition, and the condition that it is unchanged. @param {string} at Its path. */
async function read(at) {
  const { response, text } = await fetchAnswer({ method: "GET", path: `/admin/v1/${at}` });
  // A proxy that compresses responses makes the ETag weak.
  const etag = response.headers.get("etag")?.replace("W/", "") ?? "";
  // All but the last eight digits identify the definition.
  return { value: JSON.parse(text), identity: etag.slice(0, -9), condition: { "if-match": etag } };
}

/** @param {string} collection @param {Search} [search] */
export const link = (collection, search) => `#documents?${query({ collection, ...search })}`;

/** Those that the token may know of, with their references. @returns {Promise<Collection[]>} */
export const visibleCollections = async () => (await admin("GET", "whoami?collections=true")).collections;

/** Their options need `schema`. @returns {Promise<Collection[]>} */
export const listCollections = async () => (may("schema") ? (await admin("GET", "collections")).items : visibleCollections());

/** @param {Collection[]} all @param {string | undefined} current */
export function collectionPicker(all, current) {
  const list = div("list");
  const show = (text = "") => replace(list, all.filter(({ name }) => name.includes(text)).slice(0, 500)
    .map(({ name }) => h("a", { href: link(name), "aria-current": name === current && "true" }, name)));
  show();
  const search = h("input", { name: "name", "aria-label": "Collection name", placeholder: "Name", required: true });
  search.oninput = () => show(search.value);
  return card("Collections", null, div("pad", form(({ name }) => go(link(name)), search)), list);
}

export function createCollection() {
  const change = changer();
  ask("New collection", [
    field("Name", "name", { required: true, placeholder: "orders" }),
    amount("Default TTL (seconds)", "ttl", "Documents never expire"),
    checkbox("Sorted: many documents per id, ordered by a sort key", "sorted"),
    checkbox("Require If-Match or If-None-Match on writes", "strict"),
  ], submit("Create"), async ({ name, ttl, sorted, strict }) => {
    const options = { sortKey: Boolean(sorted), defaultTtl: ttl ? `${ttl}s` : null, requirePreconditions: Boolean(strict) };
    await change("PUT", path(name), options, () => IF_ABSENT);
    go(link(name));
  });
}

/** The sizes of a collection and of an id in it, as far as the token may read them. @param {string} name @param {string} [id] */
export function sizeBadges(name, id) {
  return Promise.all((id ? ["", id] : [""]).map((part) => get(`${target(name, part)}:size`).then((text) => {
    const { bytes: used, maxBytes } = JSON.parse(text);
    return badge("", `${part && "This id: "}${bytes(used)}${maxBytes ? ` of ${bytes(maxBytes)}` : ""}`);
  }).catch(() => null)));
}

/**
 * A collection's options, and a function that saves a dialog's edits of some. It sends only the edited members, so that
 * somebody else's change of another one lasts.
 * @param {string} name @param {string} noun @param {(options: ReturnType<typeof JSON.parse>) => Options} pick
 */
async function editOptions(name, noun, pick) {
  const [shown, change] = [await read(path(name)), changer()];
  const before = pick(shown.value);
  /** @type {Options[]} What it has sent. Any of that may have been applied. */
  const sent = [];
  /** @param {Options} after @param {(edits: object) => object} toPatch */
  function save(after, toPatch = (edits) => edits) {
    const all = [before, ...sent, after];
    const edited = [...new Set(all.flatMap(Object.keys))].filter((member) => all.some((one) => one[member] !== after[member]));
    return change("PATCH", path(name), toPatch(Object.fromEntries(edited.map((member) => [member, after[member] ?? null]))), async () => {
      const { value, identity, condition } = await read(path(name));
      checkUnchanged(`the collection ${name}`, identity, shown.identity);
      for (const member of edited) checkUnchanged(`the ${noun} ${member}`, pick(value)[member], ...all.map((one) => one[member]));
      sent.push(after);
      return condition;
    });
  }
  return { before, save };
}

/** @param {string} name */
export async function editRules(name) {
  const { before, save } = await editOptions(name, "rule", ({ rules }) => rules ?? {});
  const [text, placeholder] = [Object.keys(before).length ? JSON.stringify(before, null, 2) : "", '{"solvent": "balance >= 0"}'];
  ask(`Rules of ${name}`,
    labelled("Conditions that every write must meet, by name", h("textarea", { name: "rules", rows: 8, placeholder }, text)),
    submit("Save"), ({ rules }) => save(JSON.parse(rules.trim() || "null") ?? {}, (ruleChanges) => ({ ruleChanges })));
}

/** @param {string} name @param {Action} changed */
export async function editQuotas(name, changed) {
  const { before, save } = await editOptions(name, "quota", ({ maxBytes, maxPartitionBytes }) => ({ maxBytes, maxPartitionBytes }));
  ask(`Quotas of ${name}`, [
    amount("Whole collection (bytes)", "total", "No limit", Number(before.maxBytes) || undefined),
    amount("Documents of each id (bytes)", "each", "No limit", Number(before.maxPartitionBytes) || undefined),
  ], submit("Save"), async ({ total, each }) => {
    await save({ maxBytes: Number(total) || undefined, maxPartitionBytes: Number(each) || undefined });
    changed();
  });
}

/** The condition that the index or reference is the one that the user saw. @param {string} at @param {{ name: string }} shown */
async function ifShown(at, shown) {
  // No definition has this ETag. A deletion is still sent, and waits for one that has begun.
  const gone = { value: shown, condition: { "if-match": '"0"' } };
  const { value, condition } = await read(at).catch((error) => (hasStatus(error, 404) ? gone : Promise.reject(error)));
  checkUnchanged(shown.name, value, shown);
  return condition;
}

/** @param {string} noun @param {string} effect @param {string} base @param {{ name: string }} shown @param {Action} done */
const deleteButton = (noun, effect, base, shown, done) => button("Delete…", () => {
  const [at, change] = [`${base}/${shown.name}`, changer()];
  ask(`Delete ${noun} ${shown.name}?`, effect, submit("Delete", "danger"), () => change("DELETE", at, undefined, () => ifShown(at, shown)).finally(done));
});

/** @param {string} name */
export async function deleteCollection(name) {
  const [{ condition }, change] = [await read(path(name)), changer()];
  const content = [h("p", {}, "All its documents are deleted permanently."), field(`Type ${name} to confirm`, "typed")];
  ask(`Delete ${name}?`, content, submit("Delete collection", "danger"), async ({ typed }) => {
    if (typed !== name) throw new Error("The name does not match.");
    await change("DELETE", path(name), undefined, () => condition);
    toast(`Deleted ${name}`);
    go("#documents");
  });
}

/** What can follow a field's path besides its type, as in `borough index create`. */
const FIELD_OPTIONS = /** @type {const} */ ([["ignore-case", "ignoreCase"], ["array", "array"], ["desc", "descending"]]);

/** @param {IndexField} part */
const spelled = (part) => [part.field, part.type !== "string" && part.type, ...FIELD_OPTIONS.map(([option, member]) => part[member] && option)]
  .filter(Boolean).join(":");

/** @param {string} text */
function parseField(text) {
  const [field, ...options] = split(text, ":");
  const types = options.filter((option) => FIELD_OPTIONS.every(([known]) => option !== known));
  if (types.length > 1) throw new Error(`${field} can have one type, then ignore-case, array or desc.`);
  const chosen = FIELD_OPTIONS.filter(([option]) => options.includes(option));
  return { field, type: types[0], ...Object.fromEntries(chosen.map(([, member]) => [member, true])) };
}

const SCOPES = [
  ["collection", "Collection: queries of all documents"],
  ["partition", "Partition: queries of one id in a sorted collection"],
  ["global", "Global: faster queries by the first field, slower writes"],
];

/** @param {string} label @param {string} name @param {string[][]} options Each has a value and a text. @param {string} [chosen] */
const choice = (label, name, options, chosen) =>
  labelled(label, h("select", { name }, options.map(([value, text]) => h("option", { value, selected: value === chosen }, text))));

/** What a build or a check waits for, such as the documents at fault. @param {string} [id] */
const waits = (id) => admin("GET", `operations/${id}`).then((operation) => operation.waits, message);

/** Gives up when the user leaves the page. @param {string} index Its path. @param {Action} action */
async function whenReady(index, action) {
  for (const page = byId("main").firstChild; page?.isConnected; await new Promise((resolve) => setTimeout(resolve, 1000))) {
    const { state } = await admin("GET", index).catch((error) => ({ state: hasStatus(error, 401, 403, 404) && "gone" }));
    if (state === "ready" && page.isConnected) action();
    if (state === "ready" || state === "gone") return;
  }
}

/** @param {string} collection @param {Action} [created] Called again when the index is ready. @param {Suggestion} suggestion Fills in the form. */
export async function showIndexes(collection, created, { suggestedIndex: suggested, suggestedName, caveat } = {}) {
  const base = `${path(collection)}/indexes`;
  const [list, change] = [div("card"), changer()];
  /** @param {Index} index @param {number} at @param {Index[]} all */
  const row = async ({ name, fields, unique, scope, where, state, operation }, at, all) => [
    name, div("wrap", code(fields.map(spelled).join(", "), where && ` where ${where}`), unique && " (unique)",
      scope !== "collection" && ` (${scope})`),
    [badge(state), state !== "ready" && div("muted wrap", await waits(operation))],
    deleteButton("index", "Queries that need it will fail.", base, all[at], load),
  ];
  async function load() {
    const rows = await Promise.all((await admin("GET", base)).items.map(row));
    replace(list, table("Indexes", ["Name", "Fields", "State", "Actions"], rows, "No indexes."));
  }
  await load();
  const offered = suggested?.fields.map(spelled).join(", ");
  ask(`Indexes of ${collection}`, [
    list,
    div("fields",
      field("Name", "name", { required: true, placeholder: "byPrice", value: suggestedName }),
      field("Fields", "fields", {
        required: true, placeholder: "name:ignore-case, tags:array, at:timestamp:desc", value: offered,
      })),
    caveat && caution(sentence(caveat)),
    muted(suggested
      ? "A field without a type is a string. The index will refuse documents with other types."
      : "For word search, list up to four fields like this: subject:words, body:words"),
    field("Only documents where", "where", { placeholder: "deletedAt = null", value: suggested?.where }),
    checkbox("Unique", "unique"),
    choice("Scope", "scope", SCOPES, suggested?.scope),
  ], submit("Create index"), async ({ name, fields, unique, scope, where }) => {
    // A suggested name may have a colon or a comma.
    const parsed = fields === offered ? suggested?.fields : split(fields).map(parseField);
    const definition = { fields: parsed, unique: Boolean(unique), scope, where: where || undefined };
    const index = await change("PUT", `${base}/${encodeURIComponent(name)}`, definition, () => IF_ABSENT);
    toast(index.state === "ready" ? `${name} is ready.` : `Building ${name}. ${unique ? "It may accept duplicates until it is ready." : "Operations shows the progress."}`);
    if (index.warnings) dialog(`Warnings about ${name}`, index.warnings.map(warning));
    created?.();
    if (created && index.state !== "ready") whenReady(`${base}/${name}`, created);
  });
}

const ON_DELETE = [
  ["", "Nothing: the reference is not enforced"],
  ["restrict", "Restrict: refuse while documents refer to it"],
  ["cascade", "Cascade: delete the documents that have no other target"],
  ["unset", "Unset: remove the field or the array's element"],
];

/** @param {string} collection */
export async function showReferences(collection) {
  const base = `${path(collection)}/references`;
  const [list, change] = [div("card"), changer()];
  /** @param {Reference} reference @param {number} at @param {Reference[]} all */
  const row = async ({ name, field: source, to, onDelete, enforceAtOnce, state, operation }, at, all) => [
    name, div("wrap", code(`${source} → ${to}`), onDelete && ` (${onDelete})`),
    [badge(state), enforceAtOnce && " enforced for new writes", state === "checking" && div("muted wrap", await waits(operation))],
    deleteButton("reference", "It is no longer enforced, and reads that expand it will fail.", base, all[at], load),
  ];
  /** @type {Reference[]} */
  let shown = [];
  async function load() {
    shown = (await admin("GET", base)).items;
    const rows = await Promise.all(shown.map(row));
    replace(list, table("References", ["Name", "Field and target", "State", "Actions"], rows, "No references."));
  }
  await load();
  ask(`References of ${collection}`, [
    list,
    div("fields",
      field("Name", "name", { required: true, placeholder: "author" }),
      field("Field", "field", { required: true, placeholder: "authorId" }),
      field("Target collection", "to", { required: true, placeholder: "users" })),
    choice("When a target is deleted", "onDelete", ON_DELETE),
  ], submit("Create reference"), async ({ name, onDelete, ...definition }) => {
    // A PUT changes the action of an existing reference.
    const [at, old] = [`${base}/${encodeURIComponent(name)}`, shown.find((one) => one.name === name)];
    const { state, warnings } = await change("PUT", at, { ...definition, onDelete: onDelete || undefined }, () => (old ? ifShown(at, old) : IF_ABSENT));
    toast(state === "checking" ? `Checking ${name}. References lists any orphans.` : `${name} is ${state}.`);
    if (warnings) dialog(`Warnings about ${name}`, warnings.map(warning));
  });
}
