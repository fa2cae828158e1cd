// Tells what a deletion does to other documents through enforced references.
import { may, post, session } from "./api.js";
import { visibleCollections } from "./collections.js";
import { target } from "./store.js";
import { caution, code, h, plural } from "./ui.js";

/** @type {Values} */
const EFFECTS = { cascade: "Also deletes", unset: "Removes the reference from", restrict: "The deletion is blocked by" };
const QUERIES_MAX = 20;

/** Whether the token may write collections that are not listed for it. */
function isBlind() {
  const unnamed = session.identity?.grants.filter((grant) => !grant.collections) ?? [];
  const has = (/** @type {string} */ right) => unnamed.filter(({ rights }) => rights.includes(right));
  return !may("schema") && has("write").length > 0 && has("read").every((grant) => grant.partition);
}

/** A field can hold a key or an array of keys, and a key can be written as a number. @param {string} field @param {string[]} keys */
function naming(field, keys) {
  const values = keys.flatMap((key) => (/^(0|-?[1-9]\d{0,38})$/.test(key) ? [`"${key}"`, key] : JSON.stringify(key)));
  return values.map((value) => `${field}:${value}`).concat(field.includes("[]") ? [] : `${field} IN (${values})`).join(" OR ");
}

/**
 * Follows the references within the partition, which an enforced one never leaves.
 * @param {Key} key @param {boolean} whole @param {Collection[]} collections
 */
async function trace({ collection, id, sort }, whole, collections) {
  const effects = collections.flatMap(({ name: from, references = [] }) => references
    .filter(({ onDelete }) => onDelete && !(whole && from === collection))
    .map((reference) => ({ ...reference, from, found: new Set(), exact: true })));
  /** @type {[string, string[] | "all" | "unknown"][]} The loop also visits what it adds. */
  const deleted = [[collection, whole ? "all" : [sort ?? id]]];
  let queries = 0;
  for (const [name, keys] of deleted) {
    for (const effect of effects.filter(({ to }) => to === name)) {
      const { from, field, found, onDelete } = effect;
      /** @type {{ items: Key[], nextPageToken?: string } | undefined} */
      const page = keys === "unknown" || ++queries > QUERIES_MAX ? undefined : await post(`${target(from, id)}:query`,
        JSON.stringify({ filter: keys === "all" ? `${field} != null` : naming(field, keys), fields: [], pageSize: 1000 })).then(JSON.parse, () => {});
      const fresh = page?.items.map((item) => item.sort ?? id).filter((key) => !found.has(key)) ?? [];
      for (const key of fresh) found.add(key);
      if (onDelete === "cascade" && fresh.length) deleted.push([from, fresh]);
      if (!effect.exact || (page && !page.nextPageToken)) continue;
      effect.exact = false;
      if (onDelete === "cascade") deleted.push([from, "unknown"]);
    }
  }
  return effects.filter(({ found, exact }) => found.size || !exact);
}

/** With `whole`, all items of the id go. @param {Key} key */
export async function consequences(key, whole = false) {
  const collections = !isBlind() && (await visibleCollections().catch(() => undefined));
  if (!collections) return caution("This may also delete or change documents that refer to what is deleted. The references could not be listed.");
  const lines = (await trace(key, whole, collections)).map(({ from, to, onDelete = "", found, exact, state, enforceAtOnce }) => h("div", {},
    `${EFFECTS[onDelete]} ${found.size ? `${exact ? "" : "at least "}${plural(found.size, "document")}` : "any documents"} in `, code(from),
    !found.size && [" that refer to what is deleted from ", code(to)],
    state === "checking" && !enforceAtOnce ? ", once that reference is enforced." : "."));
  return lines.length > 0 && h("div", { class: "notice warn stack tight" }, lines);
}
