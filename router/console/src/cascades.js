// Tells what a deletion does to other documents through enforced references.
import { admin, may } from "./api.js";
import { listCollections } from "./collections.js";
import { caution, code, h } from "./ui.js";

/** @type {Values} */
const EFFECTS = { cascade: "Also deletes", unset: "Removes the reference from", restrict: "Is refused by" };

/** @returns {Promise<(Reference & { from: string })[]>} */
async function allReferences() {
  const lists = (await listCollections()).map(async ({ name }) => {
    /** @type {Reference[]} */
    const items = (await admin("GET", `collections/${name}/references`)).items;
    return items.map((reference) => ({ ...reference, from: name }));
  });
  return (await Promise.all(lists)).flat();
}

/** With `whole`, all items of an id go, so the collection's own references do not matter. @param {string} collection */
export async function consequences(collection, whole = false) {
  const all = may("schema") && (await allReferences().catch(() => undefined));
  if (!all) return caution("This may also delete or change documents that refer to what is deleted. The references could not be listed.");
  const lines = [];
  // A loop over a set also visits what it adds.
  const reached = new Set([collection]);
  for (const target of reached) {
    for (const { from, field, to, onDelete, enforceAtOnce, state } of all) {
      if (to !== target || !onDelete || (whole && from === collection)) continue;
      if (onDelete === "cascade") reached.add(from);
      lines.push(h("div", {}, `${EFFECTS[onDelete]} any documents in `, code(from), " whose ", code(field), " names a deleted one in ", code(to),
        state === "checking" && !enforceAtOnce ? ", once that reference is enforced." : "."));
    }
  }
  return lines.length > 0 && h("div", { class: "notice warn stack tight" }, lines);
}
