// Components shared by the pages.
import { byId, div, h, replace, svg } from "./dom.js";
import { number, words } from "./format.js";

export * from "./dom.js";
export * from "./format.js";

const ROWS_MAX = 500;
const EDITABLE = ":is(input, textarea, select):is(:not([readonly]), .held)";
const TONES = {
  good: ["up", "healthy", "done", "ready", "enforced"],
  info: ["moving", "running", "copying", "starting", "draining", "building", "checking", "standby"],
  warn: ["suspect", "underReplicated", "paused", "undoing", "warning"],
  bad: ["down", "unavailable", "failed", "expired", "error"],
};

/** @param {string} state */
export const tone = (state) => Object.entries(TONES).find(([, states]) => states.includes(state))?.[0] ?? "";

/** @param {string} state @param {string} label */
export const badge = (state, label = words(state)) => h("span", { class: `badge ${tone(state)}` }, label);

/** @param {Child[]} children */
export const muted = (...children) => h("span", { class: "muted" }, children);

/** @param {Child[]} children */
export const code = (...children) => h("code", {}, children);

/** @param {Child[]} children */
export const empty = (...children) => div("empty", children);

/** @param {Child[]} children */
export const caution = (...children) => h("p", { class: "notice warn" }, children);

/** @param {string} text */
export const warning = (text) => h("p", { class: "notice warn", role: "alert" }, text);

/** @param {string} d */
export const icon = (d) => svg("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d }));

/** @param {string} title @param {Child} subtitle @param {Child[]} actions */
export const heading = (title, subtitle, ...actions) =>
  div("heading", div("", h("h1", {}, title), muted(subtitle)), div("row", actions));

/** @param {string} title @param {Child} aside @param {Child[]} children */
export const card = (title, aside, ...children) =>
  h("section", { class: "card", "data-key": title }, div("bar", h("h2", {}, title), div("row", aside)), children);

/** @param {unknown} error */
export const message = (error) => (error instanceof Error ? error.message : String(error));

/** @param {unknown} error */
export const failure = (error) => h("p", { class: "notice bad", role: "alert" }, message(error));

let toastTimer = 0;

/** @param {string} text */
export function toast(text) {
  replace(byId("toast"), text);
  clearTimeout(toastTimer);
  toastTimer = window.setTimeout(() => replace(byId("toast")), 6000);
}

/** Runs one action at a time per form or button, and shows its error. @param {Event} event @param {Action} action */
async function act(event, action) {
  event.preventDefault();
  const source = /** @type {HTMLElement} */ (event.currentTarget);
  if (source.ariaBusy) return;
  const errors = source.closest("form")?.querySelector(".errors");
  errors?.replaceChildren();
  source.ariaBusy = "true";
  try {
    await action();
  } catch (error) {
    if (errors) replace(errors, failure(error));
    else dialog("The request failed", failure(error));
    errors?.scrollIntoView({ block: "nearest" });
  } finally {
    source.ariaBusy = null;
  }
}

// The second click of a double click would reach whatever the first one put under the pointer.
addEventListener("click", (event) => {
  if (event.detail < 2 || !(event.target instanceof Element && event.target.closest("button:not(.repeats)"))) return;
  event.preventDefault();
  event.stopPropagation();
}, true);

/** @param {Child} label @param {Action} action @param {Props} props */
export const button = (label, action, props = {}) =>
  h("button", { type: "button", onclick: (event) => act(event, action), ...props }, label);

/** @param {string} label */
export const submit = (label, style = "primary") => h("button", { class: style }, label);

/**
 * Keeps the fields of open dialogs as they are while `action` runs, because it may close them. Disabled fields would lose the focus.
 * @param {Action} action
 */
async function holdingFields(action) {
  const released = new AbortController();
  const { signal } = released;
  for (const control of /** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll(`dialog[open] ${EDITABLE}:not(.held)`))) {
    const { value, checked } = control;
    const hold = (/** @type {boolean} */ on) => control.toggleAttribute("readonly", control.classList.toggle("held", on));
    hold(true);
    // `readonly` has no effect on checkboxes and lists.
    control.addEventListener("input", () => Object.assign(control, { value, checked }), { signal });
    signal.addEventListener("abort", () => hold(false));
  }
  try {
    await action();
  } finally {
    released.abort();
  }
}

/** Ctrl+Enter also submits, unless the form confirms something dangerous. @param {Submit} action @param {Child[]} children */
export function form(action, ...children) {
  const element = h("form", { autocomplete: "off", spellcheck: "false", autocapitalize: "off" }, children, div("errors"));
  const values = () => Object.fromEntries([...new FormData(element)].map(([name, value]) => [name, String(value)]));
  element.onsubmit = (event) => act(event, () => holdingFields(() => action(values())));
  element.onkeydown = (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    if (!event.repeat && !element.querySelector(".danger")) element.requestSubmit();
  };
  return element;
}

/** @param {string} label @param {HTMLElement} control */
export const labelled = (label, control, style = "") => h("label", { class: `field ${style}` }, label, control);

/** @param {string} label @param {string} name @param {Props} props */
export const field = (label, name, props = {}, style = "") => labelled(label, h("input", { name, ...props }), style);

/** @param {string} label @param {string} name @param {string} placeholder @param {number} [value] */
export const amount = (label, name, placeholder, value) => field(label, name, { type: "number", min: 1, placeholder, value });

/** @param {string} label @param {string} name */
export const checkbox = (label, name, checked = false) =>
  h("label", { class: "check" }, h("input", { type: "checkbox", name, checked, value: "true" }), label);

/** @param {string} name @param {string[]} columns @param {Child[][]} rows @param {string} none */
export function table(name, columns, rows, none = "None.") {
  if (!rows.length) return empty(none);
  const body = rows.slice(0, ROWS_MAX).map((cells) => {
    const row = h("tr", {}, cells.map((cell) => h("td", {}, cell)));
    row.dataset.key = row.cells[0].textContent;
    return row;
  });
  const head = h("tr", {}, columns.map((column) => h("th", { scope: "col" }, column)));
  return h("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": name },
    h("table", {}, h("thead", {}, head), h("tbody", {}, body)),
    rows.length > ROWS_MAX && empty(`The first ${ROWS_MAX} of ${number(rows.length)} rows.`));
}

/** @param {Record<string, Child>} values */
export const facts = (values) =>
  h("dl", {}, Object.entries(values).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));

/** @type {WeakMap<Element, string>} What each dialog's fields held when it opened. */
const initial = new WeakMap();

/** @param {Element} element */
const entered = (element) => JSON.stringify([.../** @type {NodeListOf<HTMLInputElement>} */ (
  element.querySelectorAll(EDITABLE))].map(({ value, checked }) => [value, checked]));

/** What is typed to confirm a dangerous action is no draft. @param {Element} element */
const isEdited = (element) =>
  element.matches(".uncopied") || (!element.querySelector(".danger") && entered(element) !== initial.get(element));

export const openDialogs = () => [...document.querySelectorAll("dialog")].filter(({ open }) => open);

export const hasEditedDialog = () => openDialogs().some(isEdited);

/** Runs `action`, but asks first if that loses a draft. @param {boolean} hasDraft @param {Action} action */
export function discarding(hasDraft, action) {
  const title = document.querySelector(".uncopied") ? "Discard the token without copying it?" : "Discard your changes?";
  if (!hasDraft) return action();
  openDialogs().find(({ ariaLabel }) => ariaLabel === title)?.close();
  ask(title, null, submit("Discard", "danger"), action);
}

/** @param {HTMLDialogElement} element */
const dismiss = (element) => discarding(isEdited(element), () => element.close());

// A browser lets a page prevent only the first of several `cancel` events.
addEventListener("keydown", (event) => {
  const top = event.key === "Escape" && !event.isComposing && openDialogs().at(-1);
  if (!top) return;
  event.preventDefault();
  dismiss(top);
});

/** Opens a modal dialog, which asks before it discards edits. @param {string} title @param {Child[]} children */
export function dialog(title, ...children) {
  const close = button(icon("M6 6l12 12M18 6 6 18"), () => dismiss(element), { class: "quiet", "aria-label": "Close" });
  const element = h("dialog", { "aria-label": title }, div("bar", h("h2", {}, title), close), div("pad stack", children));
  initial.set(element, entered(element));
  element.oncancel = (event) => {
    event.preventDefault();
    dismiss(element);
  };
  element.onclose = () => element.remove();
  document.body.append(element);
  element.showModal();
  /** @type {HTMLElement | null} */ (element.querySelector("input, textarea"))?.focus();
  return element;
}

/**
 * A dialog with a form, which closes when the action succeeds.
 * @param {string} title @param {Child} content @param {Child} confirm
 * @param {Submit} action
 */
export function ask(title, content, confirm, action) {
  const element = dialog(title, form(async (values) => {
    await action(values);
    element.close();
  }, content, div("row end", confirm)));
  return element;
}

/** Shows the page at `hash`, even if it is the current one, once the calling dialog has closed. @param {string} hash */
export function go(hash) {
  if (hash === location.hash) setTimeout(() => dispatchEvent(new HashChangeEvent("hashchange", { oldURL: location.href })));
  else location.assign(hash);
}

/** Shows text and copies it on request. @param {string} label @param {string} text */
export function copyable(label, text) {
  const area = h("textarea", { readonly: true, rows: Math.min(12, text.split("\n").length + 1), "aria-label": label }, text);
  const status = h("span", { class: "muted", role: "status" });
  const copy = () => {
    area.select();
    // navigator.clipboard does not exist on plain HTTP pages.
    replace(status, document.execCommand("copy") ? "Copied" : "Press Ctrl+C to copy");
  };
  return [area, div("row end", status, button("Copy", copy, { class: "primary" }))];
}
