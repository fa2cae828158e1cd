// The document editor. Every write is conditional. On a conflict it shows both versions, and overwriting needs a confirmation.
import { hasStatus, isProblem, may } from "./api.js";
import { consequences } from "./cascades.js";
import { visibleCollections } from "./collections.js";
import { checkObject, compact, pretty } from "./json.js";
import { listDeletions, load, OPERATIONS_MAX, remove, removeAll, save } from "./store.js";
import {
  amount, ask, button, caution, checkbox, code, dialog, div, field, form, h, labelled, muted, plural, replace, submit, time, toast, warning,
} from "./ui.js";
import { writer } from "./writes.js";

/** @param {string} text @param {string} label */
const textArea = (text, label, readonly = !may("write")) =>
  h("textarea", { rows: 16, readonly, "aria-label": label }, pretty(text));

/** @param {HTMLTextAreaElement} area */
const formatButton = (area) => button("Format", () => (area.value = pretty(checkObject(area.value))));

/** @param {string} placeholder */
const ttlField = (placeholder) => [amount("Expire after (seconds)", "ttl", placeholder), checkbox("Never expire", "never")];

/** @param {Values} values */
const ttlOf = ({ ttl, never }) => (never ? "none" : ttl && `${ttl}s`);

/** @param {string} title @param {Node} content */
const open = (title, content) => Object.assign(dialog(title, content), { className: "wide" });

/** Shared, so that closing the dialog does not forget an attempt. */
const writeNew = writer("creations");

/**
 * Asks, and works out the effects again just before it deletes. If they differ, it shows them instead and calls `outdated`.
 * @param {string} title @param {string} label @param {() => Promise<Child>} effects @param {Action} action @param {Action} [outdated]
 */
async function askToDelete(title, label, effects, action, outdated) {
  const shown = div("stack", await effects());
  ask(title, shown, submit(label, "danger"), async () => {
    const before = shown.textContent;
    replace(shown, await effects());
    if (shown.textContent === before) return action();
    outdated?.();
    throw new Error("Not deleted: what this deletes has changed. Check it above, and confirm again.");
  });
}

/** @param {Collection} collection @param {Action} changed */
export function createDocument({ name, sortKey, defaultTtl }, changed) {
  const area = textArea("{}", "Document");
  const element = open(`New document in ${name}`, form(
    async ({ id, sort, ...values }) => {
      await save(writeNew, { collection: name, id, sort: sort || undefined }, compact(checkObject(area.value)), ttlOf(values));
      element.close();
      toast("Document created");
      changed();
    },
    div("fields",
      field("Id", "id", sortKey ? { required: true } : { placeholder: "Generated if empty" }),
      sortKey !== false && field("Sort key", "sort", { required: sortKey }),
      ttlField(defaultTtl ?? "Collection default")),
    area,
    div("row end", formatButton(area), submit("Create"))));
}

/** @param {Stored} stored */
const describe = ({ etag, expires }) =>
  muted("Version ", code(etag), expires ? ` · expires ${time(expires)}` : " · never expires");

/** @param {Key} key @param {Action} changed */
export async function editDocument(key, changed) {
  const [opened, write] = [await load(key), writer()];
  /** The last version that the user has seen. */
  let seen = opened;
  const title = [key.collection, key.id, key.sort].filter(Boolean).join(" / ");
  const area = textArea(opened.text, "Document");
  const [status, panes] = [div("stack tight", describe(opened)), div("columns", area)];

  /** @param {"saved" | "deleted"} verb @param {Promise<unknown>} written */
  async function finish(verb, written) {
    try {
      await written;
    } catch (error) {
      if (hasStatus(error, 412) || isProblem(error, "document-not-found")) return showConflict(verb);
      throw error;
    }
    element.close();
    toast(`Document ${verb}`);
    changed();
  }

  /** @param {Stored} [base] */
  function saveOver(base) {
    const ttl = ttlOf({ ttl: editor.ttl.value, never: editor.never.checked });
    return finish("saved", save(write, key, compact(checkObject(area.value)), ttl, base));
  }

  /** @param {string} verb */
  async function showConflict(verb) {
    const stored = await load(key).catch((error) => (isProblem(error, "document-not-found") ? undefined : Promise.reject(error)));
    seen = stored ?? seen;
    const [label, effect] = stored ? ["Overwrite", "The stored version's changes are lost."] : ["Create again", "This undoes its deletion."];
    const confirm = () => ask(`${label}?`, [code(title), h("p", {}, effect)], submit(label, "danger"), () => saveOver(stored));
    replace(status, warning(`Not ${verb}: the document was ${stored ? "changed" : "deleted"} after you opened it.`),
      div("row", button(`${label}…`, confirm)));
    replace(panes, labelled("Your document", area), stored && labelled("Stored version", textArea(stored.text, "Stored version", true)));
    area.focus();
  }

  function confirmDelete() {
    const base = seen;
    return askToDelete("Delete this document?", "Delete", async () => [code(title), await consequences(key)],
      () => finish("deleted", remove(write, key, base)));
  }

  const editor = form(() => may("write") && saveOver(opened), status, panes,
    may("write") && div("fields", ttlField("Unchanged"), button("Delete…", confirmDelete), formatButton(area), submit("Save")));
  const element = open(title, editor);
}

/** @param {string} collection */
const refersToItself = async (collection) =>
  (await visibleCollections()).find(({ name }) => name === collection)?.references?.some(({ to, onDelete }) => to === collection && onDelete);

/** @param {string} collection @param {string} id @param {Action} changed */
export function deleteItems(collection, id, changed) {
  const write = writer();
  /** @type {object[]} */
  let latest;
  /** @type {object[] | undefined} Those that the user has been asked about. */
  let shown;
  /** @type {Child} */
  let effects;
  return askToDelete("Delete all items of this id?", "Delete items", async () => {
    const [others, { deletions, more }] = await Promise.all([consequences({ collection, id }, true), listDeletions(collection, id)]);
    // An attempt without a response may have deleted them, and repeating it tells.
    if (shown && !deletions.length) return effects;
    latest = deletions;
    shown ??= latest;
    effects = [
      code(`${collection} / ${id}`),
      caution(`This deletes ${more ? "the first " : ""}${plural(latest.length, "item")} and ignores any filter or range of sort keys.`),
      more && h("p", {}, "To delete more at once, use ", code("borough delete-all"), "."),
      others,
    ];
    return effects;
  }, async () => {
    const deletions = shown ?? [];
    if (deletions.length > OPERATIONS_MAX && (await refersToItself(collection))) {
      throw new Error(`Not deleted: the console deletes at most ${plural(OPERATIONS_MAX, "item")} that can refer to each other. Use borough delete-all.`);
    }
    await removeAll(write, deletions).finally(changed).catch((error) => {
      if (!hasStatus(error, 412) && !isProblem(error, "document-not-found")) throw error;
      throw new Error("The deletion has stopped, because an item has changed. Close this dialog and look again.", { cause: error });
    });
    toast(`Deleted ${plural(deletions.length, "item")}`);
  }, () => {
    shown = latest;
    changed();
  });
}
