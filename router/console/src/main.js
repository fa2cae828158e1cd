// Entry point: signing in, navigation and keyboard shortcuts.
import { admin, hasStatus, may, session } from "./api.js";
import { documents } from "./documents.js";
import { showAccount, showHealth } from "./header.js";
import { health } from "./health.js";
import { poll, watch } from "./live.js";
import { operations } from "./operations.js";
import { overview } from "./overview.js";
import { requests } from "./requests.js";
import { subscriptions } from "./subscriptions.js";
import { tokens } from "./tokens.js";
import { button, byId, code, div, failure, field, form, h, icon, muted, patch, replace, submit } from "./ui.js";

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

function leavePage() {
  onPage.abort();
  onPage = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

async function navigate() {
  if (!session.identity) return;
  leavePage();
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

/** @param {string} token */
async function signIn(token) {
  if (!/^[\w.~+/=-]*$/.test(token)) throw new Error("A token contains only letters, digits and . _ ~ + / = -");
  session.token = token;
  const identity = await admin("GET", "whoami");
  if (identity.tokensRequired && !token) return showLogin();
  session.identity = identity;
  sessionStorage.setItem("token", token);
  signedIn = new AbortController();
  if (may("monitor")) {
    watch(showHealth, signedIn.signal);
    poll(signedIn.signal);
  }
  showAccount();
  await navigate();
}

/** @param {unknown} [error] */
function showLogin(error) {
  signedIn.abort();
  leavePage();
  Object.assign(session, { token: "", identity: undefined });
  sessionStorage.removeItem("token");
  showAccount();
  for (const id of ["nav", "health"]) replace(byId(id));
  replace(byId("main"), div("card login", form(({ token }) => signIn(token.trim()),
    h("h1", {}, "Sign in"),
    muted("Use the token printed by ", code("borough cluster init"), ", or one from your administrator. It is kept only in this tab."),
    Boolean(error) && failure(error),
    field("Token", "token", { id: "token", type: "password", required: true }),
    submit("Sign in"))));
  byId("token").focus();
}

async function start() {
  try {
    await signIn(session.token);
  } catch (error) {
    if (hasStatus(error, 401, 403)) showLogin(session.token && error);
    else replace(byId("main"), div("card login stack", h("h1", {}, "Cannot connect"), failure(error), button("Try again", start)));
  }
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

session.onRejected = () => showLogin(session.token && "The token has expired or was revoked.");
byId("skip").onclick = () => byId("main").focus();
addEventListener("hashchange", navigate);
addEventListener("keydown", shortcut);
showAccount();
start();
