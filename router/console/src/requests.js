// The requests page: sends any request to the router and keeps a history for this tab.
import { BASE, send, session } from "./api.js";
import { curl } from "./curl.js";
import { pretty } from "./json.js";
import {
  badge, button, bytes, card, code, copyable, dialog, div, duration, empty, facts, form, h, heading, labelled, muted, replace, shorten, submit,
} from "./ui.js";

const METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD"];
const HISTORY_MAX = 50;
const SHOWN_MAX = 200_000;

/** @type {Draft[]} Responses are not kept, because they may contain new tokens. */
let history = JSON.parse(sessionStorage.getItem("history") ?? "[]");

/** @param {Draft} entry */
function remember(entry) {
  history = [entry, ...history].slice(0, HISTORY_MAX);
  // Large requests stay in memory only, to fit the storage quota.
  sessionStorage.setItem("history", JSON.stringify(history.filter((draft) => JSON.stringify(draft).length < 32_000)));
}

/** @param {string} method */
const hasBody = (method) => method.startsWith("P");

/** @param {Draft} draft @returns {Call} */
function toRequest({ method, path, headers: lines, body: text }) {
  // The slash also keeps the token from being sent to another host.
  if (!path.startsWith("/")) throw new Error("The path must start with /.");
  const body = (hasBody(method) && text) || undefined;
  /** @type {Values} */
  const headers = body ? { "content-type": "application/json" } : {};
  for (const line of lines.split("\n").filter((line) => line.trim())) {
    const [, name, value] = /^([\w-]+):\s*(.*)$/.exec(line.trim()) ?? [];
    if (!name) throw new Error(`Expected "Name: value" in the header ${line}`);
    headers[name.toLowerCase()] = value;
  }
  if (headers.authorization) throw new Error("The console sends the token you signed in with. Sign out to use another.");
  return { method, path, headers, body };
}

/** @param {number} status */
const statusBadge = (status, text = "") =>
  badge(status < 400 ? "done" : status < 500 ? "suspect" : "failed", `${status} ${text}`.trim());

/** @param {string} json */
function highlight(json) {
  return json.split(/("[^"\\]*(?:\\.[^"\\]*)*":?|[\w.+-]+)/).map((part, index) => {
    if (index % 2 === 0 || part.endsWith(":")) return part;
    return h("span", { class: part.startsWith('"') ? "string" : "literal" }, part);
  });
}

/** @param {Response} response @param {string} text @param {number} ms */
function responseCard({ status, statusText, headers }, text, ms) {
  const shown = shorten(text, SHOWN_MAX);
  const body = shown === text && headers.get("content-type")?.includes("json") ? highlight(pretty(shown)) : shown;
  const size = `${bytes(new Blob([text]).size)}${shown === text ? "" : ", truncated"}`;
  return card("Response", [statusBadge(status, statusText), muted(`${duration(ms)} · ${size}`)],
    text && h("pre", { class: "pad", tabindex: 0 }, body),
    h("details", { class: "pad", open: true }, h("summary", {}, "Response headers"), facts(Object.fromEntries(headers))));
}

/** @type {Page} */
export function requests(root) {
  const method = h("select", {}, METHODS.map((name) => h("option", {}, name)));
  const path = h("input", { id: "search", required: true });
  const headers = h("textarea", { rows: 2, placeholder: "Idempotency-Key: order-1" });
  const body = h("textarea", { rows: 6, placeholder: '{"name": "Ada"}' });
  const [bodyField, output, list] = [labelled("Body", body), div(""), div("list")];
  const draft = () => ({ method: method.value, path: path.value, headers: headers.value, body: body.value });
  const toggleBody = () => bodyField.toggleAttribute("hidden", !hasBody(method.value));
  method.addEventListener("change", toggleBody);

  /** @param {Draft} entry */
  function restore(entry) {
    [method.value, path.value, headers.value, body.value] = [entry.method, entry.path, entry.headers, entry.body];
    toggleBody();
    replace(output);
    path.focus();
  }

  function showHistory() {
    const entries = history.map((entry) =>
      button([div("clip", code(h("b", {}, entry.method), " ", entry.path)), statusBadge(entry.status ?? 0)], () => restore(entry)));
    replace(list, entries.length ? entries : empty("No requests yet."));
  }

  async function run() {
    replace(output);
    const [entry, started] = [draft(), performance.now()];
    const { response, text } = await send(toRequest(entry));
    replace(output, responseCard(response, text, performance.now() - started));
    remember({ ...entry, status: response.status });
    showHistory();
  }

  const showCurl = () => dialog("Copy as curl", copyable("Command", curl(BASE, toRequest(draft()), Boolean(session.token))));
  const editor = form(run,
    div("fields", labelled("Method", method, "fit"), labelled("Path", path, "grow")),
    labelled("Headers", headers), bodyField, div("row end", button("Copy as curl", showCurl), submit("Send")));
  restore(history[0] ?? { method: "GET", path: "/v1/users?pageSize=3", headers: "", body: "" });
  showHistory();
  root.append(heading("Requests", "Call any route of the API"),
    div("split reversed", div("stack", div("card pad", editor), output), card("History", null, list)));
}
