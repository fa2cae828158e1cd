// The subscriptions page: each subscription with its backlog.
import { admin, hasStatus, may } from "./api.js";
import { link } from "./collections.js";
import { BRIEFLY, loaded, polled, watch } from "./live.js";
import { badge, button, bytes, card, code, dialog, duration, facts, h, heading, muted, number, patch, plural, table } from "./ui.js";

/** A backlog takes a request to every shard, so only one page of them is loaded. */
const PAGE_SIZE = 20;

/** @param {Subscription} subscription @returns {Promise<Subscription>} */
const withBacklog = (subscription) =>
  admin("GET", `subscriptions/${encodeURIComponent(subscription.name)}`, undefined, BRIEFLY)
    .catch((error) => (hasStatus(error, 404, 503, 504) ? subscription : Promise.reject(error)));

/** @param {string} collection */
const collectionLink = (collection) => (may("read") ? h("a", { href: link(collection) }, collection) : collection);

/** @param {Subscription} subscription */
function state({ backlog }) {
  if (!backlog) return badge("warning", "unknown");
  if (backlog.missing) return badge("error", `${plural(backlog.missing, "event")} dropped`);
  if (backlog.unavailableShards) return badge("warning", `${plural(backlog.unavailableShards, "shard")} unavailable`);
  return backlog.events ? badge("running", "backlog") : badge("healthy", "caught up");
}

/** @param {Subscription} subscription */
function showOptions({ name, collection, types, maxAttempts, deadLetters, retryDelay, whenFull, whenIdle, consumers, notBefore }) {
  dialog(`Subscription ${name}`, facts({
    Collection: collection,
    Events: types.join(", ") || "All",
    "Not before": notBefore ? `The time in the field ${notBefore}` : "No delay",
    Attempts: maxAttempts ?? "Unlimited",
    "Retry delay": retryDelay,
    "Dead letters": deadLetters ?? "None",
    "When full": whenFull === "drop" ? "Drop the oldest events" : "Refuse writes",
    "Without workers": whenFull === "drop" && whenIdle !== "keep" ? "Drop events after 24 hours" : "Keep events",
    Consumers: consumers?.join(", ") ?? "Tokens that may read and write the collection",
  }));
}

/** @param {Subscription} subscription */
function row(subscription) {
  const { name, collection, deadLetters, backlog } = subscription;
  return [
    button(name, () => showOptions(subscription), { class: "link" }), state(subscription), collectionLink(collection),
    backlog ? [number(backlog.events), muted(` · ${bytes(backlog.bytes)}`)] : "–",
    backlog ? number(backlog.leased) : "–",
    backlog?.waiting === undefined ? "–" : number(backlog.waiting),
    backlog?.oldest ? duration(Date.now() - Date.parse(backlog.oldest)) : "–",
    deadLetters ? collectionLink(deadLetters) : "–",
  ];
}

/** @type {Page} */
export function subscriptions(root, params, signal) {
  const start = Math.max(0, Math.floor(Number(params.get("start"))) || 0);
  const list = polled(async () => {
    /** @type {Subscription[]} */
    const all = (await admin("GET", "subscriptions")).items;
    return { total: all.length, items: await Promise.all(all.slice(start, start + PAGE_SIZE).map(withBacklog)) };
  }, render);
  const pageLink = (/** @type {string} */ label, /** @type {number} */ to) => h("a", { href: `#subscriptions?start=${to}` }, label);

  function render() {
    if (signal.aborted) return;
    list.poll();
    const total = list.value?.total ?? 0;
    const columns = ["Name", "State", "Collection", "Backlog", "Leased", "Not due", "Oldest", "Dead letters"];
    const pages = [
      start > 0 && pageLink("Previous", Math.max(0, start - PAGE_SIZE)), start + PAGE_SIZE < total && pageLink("Next", start + PAGE_SIZE),
    ];
    patch(root,
      heading("Subscriptions", ["Events that workers have not acknowledged. Manage them with ", code("borough subscription")]),
      card("Backlogs", list.value && [muted(plural(total, "subscription")), pages],
        loaded(list, ({ items }) => table("Subscriptions", columns, items.map(row), "No subscriptions."))));
  }

  watch(render, signal);
}
