// The requests page: sends any request to the router and keeps a history for this tab.
import { BASE, errorOf, isRead, send, session } from "./api.js";
import { curl } from "./curl.js";
import { pretty } from "./json.js";
import { showSecret } from "./tokens.js";
import {
  badge, button, bytes, card, code, copyable, dialog, discarding, div, duration, empty, facts, form, h, heading, labelled, muted, replace, shorten,
  submit,
} from "./ui.js";
import { writer } from "./writes.js";

const METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD"];
const HISTORY_MAX = 50;
const SHOWN_MAX = 200_000;

/** @type {Draft[]} Responses are not kept, because they may contain new tokens. */
let history;
/** @type {Draft | undefined} What was typed since the last request. It stays while the user is on other pages. */
let unsent;
const write = writer("requests");

export const hasUnsent = () => Boolean(unsent);

/** @param {Draft} entry */
function remember(entry) {
  history = [...new Set([entry, ...history])].slice(0, HISTORY_MAX);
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

/** Returns any response, including errors. @param {Call} request @param {(request: Call) => Promise<Answer>} transmit */
async function sendOnce(request, transmit) {
  if (isRead(request)) return transmit(request);
  /** @type {Answer | undefined} */
  let answer;
  return write(request, async (keyed) => {
    answer = await transmit(keyed);
    if (!answer.response.ok) throw errorOf(request, answer);
    return answer;
  }).catch((error) => answer ?? Promise.reject(error));
}

/** @param {number} [status] */
const statusBadge = (status, text = "") => (status
  ? badge(status < 400 ? "done" : status < 500 ? "suspect" : "failed", `${status} ${text}`.trim())
  : badge("warning", "no response"));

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
  history ??= JSON.parse(sessionStorage.getItem("history") ?? "[]");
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
    if (entry !== unsent) unsent = undefined;
    toggleBody();
    replace(output);
    path.focus();
  }

  function showHistory() {
    const entries = history.map((entry) =>
      button([div("clip", code(h("b", {}, entry.method), " ", entry.path)), statusBadge(entry.status)],
        () => discarding(hasUnsent(), () => restore(entry))));
    replace(list, entries.length ? entries : empty("No requests yet."));
  }

  async function run() {
    replace(output);
    const [entry, typed] = [draft(), unsent];
    let started = 0;
    const { response, text } = await sendOnce(toRequest(entry), (request) => {
      // A reload restores the request even if no response arrives.
      remember(entry);
      started = performance.now();
      return send(request);
    }).then((answer) => {
      remember(Object.assign(entry, { status: answer.response.status }));
      return answer;
    }).finally(showHistory);
    if (unsent === typed) unsent = undefined;
    replace(output, responseCard(response, text, performance.now() - started));
    if (response.ok && entry.method === "POST" && /^\/admin\/v1\/tokens(\?|$)/.test(entry.path)) showSecret(JSON.parse(text).token);
  }

  const showCurl = () => dialog("Copy as curl", copyable("Command", curl(BASE, toRequest(draft()), Boolean(session.token))));
  const editor = form(run,
    div("fields", labelled("Method", method, "fit"), labelled("Path", path, "grow")),
    labelled("Headers", headers), bodyField, div("row end", button("Copy as curl", showCurl), submit("Send")));
  editor.oninput = () => (unsent = draft());
  restore(unsent ?? history[0] ?? { method: "GET", path: "/v1/users?pageSize=3", headers: "", body: "" });
  showHistory();
  root.append(heading("Requests", "Call any route of the API"),
    div("split reversed", div("stack", div("card pad", editor), output), card("History", null, list)));
}
