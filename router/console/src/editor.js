// The document editor. Every save is conditional; on a conflict it shows both versions.
import { hasStatus, may } from "./api.js";
import { consequences } from "./cascades.js";
import { checkObject, compact, pretty } from "./json.js";
import { countAll, load, remove, removeAll, save } from "./store.js";
import {
  amount, ask, button, caution, checkbox, code, dialog, div, field, form, h, labelled, muted, plural, replace, submit, time, toast, warning,
} from "./ui.js";

/** @param {string} text @param {string} label */
const textArea = (text, label, readonly = !may("write")) =>
  h("textarea", { rows: 16, readonly, "aria-label": label }, pretty(text));

/** @param {HTMLTextAreaElement} area */
const formatButton = (area) => button("Format", () => (area.value = pretty(checkObject(area.value))));

/** @param {string} placeholder */
const ttlField = (placeholder) => [amount("Expire after (seconds)", "ttl", placeholder), checkbox("Never expire", "never")];

/** @param {Values} values */
const ttlOf = ({ ttl, never }) => (never ? "none" : ttl && `${ttl}s`);

/** Opens a dialog that asks before discarding edits. @param {string} title @param {HTMLTextAreaElement} area @param {Node} content */
function open(title, area, content) {
  const element = dialog(title, content);
  element.className = "wide";
  element.oncancel = (event) => {
    if (area.value === area.defaultValue || !event.cancelable) return;
    event.preventDefault();
    ask("Discard your changes?", null, submit("Discard", "danger"), () => element.close());
  };
  return element;
}

/** @param {Collection} collection @param {Action} changed */
export function createDocument({ name, sortKey, defaultTtl }, changed) {
  const area = textArea("{}", "Document");
  const element = open(`New document in ${name}`, area, form(
    async ({ id, sort, ...values }) => {
      await save({ collection: name, id, sort: sort || undefined }, compact(checkObject(area.value)), ttlOf(values));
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
  const opened = await load(key);
  /** The last version that the user has seen. */
  let seen = opened;
  const title = [key.collection, key.id, key.sort].filter(Boolean).join(" / ");
  const area = textArea(opened.text, "Document");
  const [status, panes] = [div("stack tight", describe(opened)), div("columns", area)];

  /** @param {string} result */
  function finish(result) {
    element.close();
    toast(result);
    changed();
  }

  /** @param {Stored} [base] @returns {Promise<void>} */
  function saveOver(base) {
    const ttl = ttlOf({ ttl: editor.ttl.value, never: editor.never.checked });
    return save(key, compact(checkObject(area.value)), ttl, base).then(
      () => finish("Document saved"),
      (error) => (hasStatus(error, 412) ? showConflict() : Promise.reject(error)));
  }

  async function showConflict() {
    const base = await load(key).catch((error) => (hasStatus(error, 404) ? undefined : Promise.reject(error)));
    const notice = `Not saved: the document was ${base ? "changed" : "deleted"} after you opened it.`;
    seen = base ?? seen;
    // Save never overwrites, so neither does a second press of it.
    replace(status, warning(notice), div("row", button(base ? "Overwrite" : "Create again", () => saveOver(base))));
    replace(panes, labelled("Your document", area), base && labelled("Stored version", textArea(base.text, "Stored version", true)));
    area.focus();
  }

  async function confirmDelete() {
    ask("Delete this document?", [code(title), await consequences(key.collection)], submit("Delete", "danger"), async () => {
      await remove(key, seen);
      finish("Document deleted");
    });
  }

  const editor = form(() => may("write") && saveOver(opened), status, panes,
    may("write") && div("fields", ttlField("Unchanged"), button("Delete…", confirmDelete), formatButton(area), submit("Save")));
  const element = open(title, area, editor);
}

/** @param {string} collection @param {string} id @param {Action} changed */
export async function deleteItems(collection, id, changed) {
  // An id with too many items to count must still be deletable.
  const items = await countAll(collection, id).then((count) => plural(count, "item"), () => "all items, which could not be counted,");
  const content = [code(`${collection} / ${id}`), caution(`This deletes ${items} and ignores any filter or range of sort keys.`)];
  ask("Delete all items of this id?", [content, await consequences(collection, true)], submit("Delete items", "danger"), async () => {
    const total = await removeAll(collection, id).finally(changed);
    toast(`Deleted ${plural(total, "item")}`);
  });
}
