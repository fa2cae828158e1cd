// Lists, measures, creates and deletes collections, and manages their quotas, indexes and references.
import { admin, get, may, query, session } from "./api.js";
import { target } from "./store.js";
import {
  amount, ask, badge, button, bytes, capitalized, card, checkbox, code, dialog, div, field, form, h, labelled, message, muted, replace, split,
  submit, table, toast, warning,
} from "./ui.js";

/** @param {string} name */
const path = (name) => `collections/${encodeURIComponent(name)}`;

/** @param {string} collection @param {Search} [search] */
export const link = (collection, search) => `#documents?${query({ collection, ...search })}`;

/** Listing needs `schema`; other callers see those that their token names. @returns {Promise<Collection[]>} */
export async function listCollections() {
  if (may("schema")) return (await admin("GET", "collections")).items;
  return [...new Set(session.identity?.grants.flatMap((grant) => grant.collections ?? []))].map((name) => ({ name }));
}

/** @param {Collection[]} all @param {string | undefined} current */
export function collectionPicker(all, current) {
  const list = div("list");
  const show = (text = "") => replace(list, all.filter(({ name }) => name.includes(text)).slice(0, 500)
    .map(({ name }) => h("a", { href: link(name), "aria-current": name === current && "true" }, name)));
  show();
  const search = h("input", { name: "name", "aria-label": "Collection name", placeholder: "Name", required: true });
  search.oninput = () => show(search.value);
  return card("Collections", null, div("pad", form(({ name }) => location.assign(link(name)), search)), list);
}

export function createCollection() {
  ask("New collection", [
    field("Name", "name", { required: true, placeholder: "orders" }),
    amount("Default TTL (seconds)", "ttl", "Documents never expire"),
    checkbox("Sorted: many documents per id, ordered by a sort key", "sorted"),
    checkbox("Require If-Match or If-None-Match on writes", "strict"),
  ], submit("Create"), async ({ name, ttl, sorted, strict }) => {
    const options = { sortKey: Boolean(sorted), defaultTtl: ttl ? `${ttl}s` : null, requirePreconditions: Boolean(strict) };
    await admin("PUT", path(name), options, { "if-none-match": "*" });
    location.assign(link(name));
  });
}

/** The sizes of a collection and of an id in it, as far as the token may read them. @param {string} name @param {string} [id] */
export function sizeBadges(name, id) {
  return Promise.all((id ? ["", id] : [""]).map((part) => get(`${target(name, part)}:size`).then((text) => {
    const { bytes: used, maxBytes } = JSON.parse(text);
    return badge("", `${part && "This id: "}${bytes(used)}${maxBytes ? ` of ${bytes(maxBytes)}` : ""}`);
  }).catch(() => null)));
}

/** @param {Collection} collection @param {Record<string, unknown>} options */
async function setOptions(collection, options) {
  await admin("PUT", path(collection.name), options, { "if-match": "*" });
  Object.assign(collection, options);
}

/** @param {Collection} collection */
export function editRules(collection) {
  const placeholder = '{"solvent": "balance >= 0"}';
  ask(`Rules of ${collection.name}`,
    labelled("Conditions that every write must meet, by name",
      h("textarea", { name: "rules", rows: 8, placeholder }, collection.rules && JSON.stringify(collection.rules, null, 2))),
    submit("Save"), async ({ rules }) => {
      // Only the edited rules are sent, so that somebody else's change of another one lasts.
      const [before, after] = [collection.rules ?? {}, JSON.parse(rules.trim() || "null") ?? {}];
      const edited = Object.keys({ ...before, ...after }).filter((name) => before[name] !== after[name]);
      const ruleChanges = Object.fromEntries(edited.map((name) => [name, after[name] ?? null]));
      collection.rules = (await admin("PATCH", path(collection.name), { ruleChanges })).rules;
    });
}

/** @param {Collection} collection @param {Action} changed */
export function editQuotas(collection, changed) {
  ask(`Quotas of ${collection.name}`, [
    amount("Whole collection (bytes)", "total", "No limit", collection.maxBytes),
    amount("Documents of each id (bytes)", "each", "No limit", collection.maxPartitionBytes),
  ], submit("Save"), ({ total, each }) =>
    setOptions(collection, { maxBytes: Number(total) || null, maxPartitionBytes: Number(each) || null }).then(changed));
}

/** @param {string} name */
export function deleteCollection(name) {
  const content = [h("p", {}, "All its documents are deleted permanently."), field(`Type ${name} to confirm`, "typed")];
  ask(`Delete ${name}?`, content, submit("Delete collection", "danger"), async ({ typed }) => {
    if (typed !== name) throw new Error("The name does not match.");
    await admin("DELETE", path(name));
    toast(`Deleted ${name}`);
    location.assign("#documents");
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

/** @param {string} label @param {string} name @param {string[][]} options Each has a value and a text. */
const choice = (label, name, options) => labelled(label, h("select", { name }, options.map(([value, text]) => h("option", { value }, text))));

/** For example `byCityAge`. @param {IndexField[]} fields */
const nameFor = (fields) =>
  `by${fields.flatMap((part) => part.field.match(/[a-z0-9]+/gi) ?? []).map(capitalized).join("")}`.slice(0, 64);

/** What a build or a check waits for, such as the documents at fault. @param {string} [id] */
const waits = (id) => admin("GET", `operations/${id}`).then((operation) => operation.waits, message);

/** @param {string} collection @param {IndexField[]} [suggested] Fills in the form. */
export async function showIndexes(collection, suggested) {
  const base = `${path(collection)}/indexes`;
  const list = div("card");
  /** @param {Index} index */
  const row = async ({ name, fields, unique, scope, where, state, operation }) => [
    name, div("wrap", code(fields.map(spelled).join(", "), where && ` where ${where}`), unique && " (unique)",
      scope !== "collection" && ` (${scope})`),
    [badge(state), state !== "ready" && div("muted wrap", await waits(operation))],
    button("Delete…", () => ask(`Delete index ${name}?`, "Queries that need it will fail.", submit("Delete", "danger"),
      () => admin("DELETE", `${base}/${name}`).then(load))),
  ];
  async function load() {
    const rows = await Promise.all((await admin("GET", base)).items.map(row));
    replace(list, table("Indexes", ["Name", "Fields", "State", "Actions"], rows, "No indexes."));
  }
  await load();
  ask(`Indexes of ${collection}`, [
    list,
    div("fields",
      field("Name", "name", { required: true, placeholder: "byPrice", value: suggested && nameFor(suggested) }),
      field("Fields", "fields", {
        required: true, placeholder: "name:ignore-case, tags:array, at:timestamp:desc", value: suggested?.map(spelled).join(", "),
      })),
    muted(suggested
      ? "A field without a type is a string. Check the types against your documents."
      : "For word search, list up to four fields like this: subject:words, body:words"),
    field("Only documents where", "where", { placeholder: "deletedAt = null" }),
    checkbox("Unique", "unique"),
    choice("Scope", "scope", SCOPES),
  ], submit("Create index"), async ({ name, fields, unique, scope, where }) => {
    const definition = { fields: split(fields).map(parseField), unique: Boolean(unique), scope, where: where || undefined };
    const index = await admin("PUT", `${base}/${encodeURIComponent(name)}`, definition);
    toast(index.state === "ready" ? `${name} is ready.` : `Building ${name}. ${unique ? "It may accept duplicates until it is ready." : "Operations shows the progress."}`);
    if (index.warnings) dialog(`Warnings about ${name}`, index.warnings.map(warning));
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
  const list = div("card");
  /** @param {Reference} reference */
  const row = async ({ name, field: source, to, onDelete, enforceAtOnce, state, operation }) => [
    name, div("wrap", code(`${source} → ${to}`), onDelete && ` (${onDelete})`),
    [badge(state), enforceAtOnce && " enforced for new writes", state === "checking" && div("muted wrap", await waits(operation))],
    button("Delete…", () => ask(`Delete reference ${name}?`, "It is no longer enforced, and reads that expand it will fail.",
      submit("Delete", "danger"), () => admin("DELETE", `${base}/${name}`).then(load))),
  ];
  async function load() {
    const rows = await Promise.all((await admin("GET", base)).items.map(row));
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
    const { state, warnings } = await admin("PUT", `${base}/${encodeURIComponent(name)}`, { ...definition, onDelete: onDelete || undefined });
    toast(state === "checking" ? `Checking ${name}. References lists any orphans.` : `${name} is ${state}.`);
    if (warnings) dialog(`Warnings about ${name}`, warnings.map(warning));
  });
}
