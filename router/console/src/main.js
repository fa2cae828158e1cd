// Entry point: navigation and keyboard shortcuts.
import { claimUrl, rejected, reload, start } from "./account.js";
import { may, session } from "./api.js";
import { documents } from "./documents.js";
import { showAccount, showHealth } from "./header.js";
import { health } from "./health.js";
import { poll, watch } from "./live.js";
import { operations } from "./operations.js";
import { overview } from "./overview.js";
import { hasUnsent, requests } from "./requests.js";
import { subscriptions } from "./subscriptions.js";
import { tokens } from "./tokens.js";
import { button, byId, discarding, div, failure, h, hasEditedDialog, icon, openDialogs, patch, replace } from "./ui.js";

const PAGES = [
  { title: "Overview", key: "o", render: overview, right: "monitor", path: "M3 12h4l3-7 4 14 3-7h4" },
  { title: "Health", key: "h", render: health, right: "monitor", path: "M9 4h6v5h5v6h-5v5H9v-5H4V9h5z" },
  { title: "Documents", key: "d", render: documents, path: "M5 3h9l5 5v13H5zm4 9h6m-6 4h6" },
  { title: "Requests", key: "r", render: requests, path: "m4 6 6 6-6 6m9 0h7" },
  { title: "Subscriptions", key: "s", render: subscriptions, right: "monitor", path: "M4 6h10M4 12h10M4 18h10m3-9 3 3-3 3" },
  { title: "Operations", key: "p", render: operations, right: "admin", path: "M4 8h16l-4-4m4 12H4l4 4" },
  { title: "Tokens", key: "t", render: tokens, right: "admin", path: "M11 12a4 4 0 1 0-8 0 4 4 0 0 0 8 0h10v4m-4-4v3" },
].map((page) => ({ ...page, href: `#${page.title.toLowerCase()}` }));

const allowedPages = () => PAGES.filter(({ right }) => !right || may(right));
let signedIn = new AbortController();
let onPage = new AbortController();
let previousKey = "";

const hasDraft = () => hasEditedDialog() || hasUnsent();

function closeDialogs() {
  for (const dialog of openDialogs()) dialog.close();
}

async function navigate() {
  claimUrl();
  if (!session.identity) return;
  onPage.abort();
  onPage = new AbortController();
  closeDialogs();
  const [name, ...search] = location.hash.split("?");
  const pages = allowedPages();
  const page = pages.find(({ href }) => href === name) ?? pages[0];
  document.title = `${page.title} · Borough`;
  patch(byId("nav"),
    pages.map(({ title, key, href, path }) => h("a", { href, "aria-current": href === page.href && "page" },
      icon(path), title, h("kbd", { "aria-hidden": "true" }, `g ${key}`))),
    h("a", { href: "docs/", target: "_blank" }, icon("M10 5H5v14h14v-5m-7-2 8-8m-6 0h6v6"), "API"));
  const root = div("stack");
  replace(byId("main"), root);
  byId("main").focus({ preventScroll: true });
  scrollTo(0, 0);
  try {
    await page.render(root, new URLSearchParams(search.join("?")), onPage.signal);
  } catch (error) {
    root.append(failure(error), div("row", button("Try again", navigate)));
  }
}

/** Back cannot be prevented, so it is undone until the user agrees. @param {HashChangeEvent} event */
function urlChanged({ oldURL }) {
  if (!hasEditedDialog()) return navigate();
  history.pushState(sessionStorage.getItem("visit"), "", oldURL);
  discarding(true, () => {
    closeDialogs();
    history.back();
  });
}

/** @param {KeyboardEvent} event */
function shortcut(event) {
  const busy = document.querySelector(":is(input, textarea, select):focus, dialog[open]");
  if (busy || event.ctrlKey || event.metaKey || event.altKey) return;
  const page = previousKey === "g" && allowedPages().find(({ key }) => key === event.key);
  const search = event.key === "/" && document.getElementById("search");
  previousKey = event.key;
  if (page) location.assign(page.href);
  if (search) search.focus();
  if (page || search) event.preventDefault();
}

session.onSignedIn = () => {
  signedIn.abort();
  signedIn = new AbortController();
  if (may("monitor")) {
    watch(showHealth, signedIn.signal);
    poll(signedIn.signal);
  }
  showAccount();
  if (!hasEditedDialog()) navigate();
};
session.onRejected = () => {
  signedIn.abort();
  rejected(hasDraft());
};
window.onbeforeunload = (event) => {
  if (hasDraft()) event.preventDefault();
};
// Back can revive a page whose user has signed out since.
addEventListener("pageshow", ({ persisted }) => {
  if (persisted && session.token !== (sessionStorage.getItem("token") ?? "")) reload();
});
byId("skip").onclick = () => byId("main").focus();
addEventListener("hashchange", urlChanged);
addEventListener("keydown", shortcut);
claimUrl();
showAccount();
start();
