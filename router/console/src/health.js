// The health page: the findings of `borough doctor`, backups, slow queries, and recent events.
import { createIndexButton } from "./advice.js";
import { admin } from "./api.js";
import { live, loaded, polled, watch } from "./live.js";
import { problem, standbyCard } from "./problems.js";
import { badge, button, card, code, div, duration, empty, facts, h, heading, muted, number, patch, sentence, table, time } from "./ui.js";

const EVENTS_SHOWN = 25;

/** @param {Finding[]} findings */
function findingList(findings) {
  const of = (/** @type {string} */ wanted) => findings.filter(({ level }) => level === wanted);
  const problems = [...of("error"), ...of("warning")];
  return div("pad stack tight",
    problems.map(({ level, problem: message = "", fix = "" }) => problem({ severity: level, message, remedy: fix })),
    of("ok").length > 0 && div("row", muted("Passed:"), of("ok").map(({ check }) => badge("healthy", check))));
}

/** @param {Cluster | undefined} cluster */
function backups(cluster) {
  if (!cluster || !live.updated) return card("Backups", null, empty("Not known until the meta leader responds."));
  const { backup } = cluster;
  const kinds = live.source === "cluster" ? cluster.conditions?.map(({ kind }) => kind) : undefined;
  const state = ["failing", "stale", "missing"].find((name) => kinds?.includes(`backup_${name}`));
  return card("Backups", state ? badge("warning", state) : kinds && backup && badge("healthy", "no problems"),
    backup
      ? div("pad", facts({
        "Newest backup": [time(backup.timeMs), muted(` · ${duration(Date.now() - backup.timeMs)} ago`)],
        Number: backup.cut,
        Chain: code(backup.chain),
      }))
      : empty("No backup has finished. Take one with ", code("borough backup run --to LOCATION"), "."));
}

/** @param {ClusterEvent} event */
function eventItem({ timeMs, severity, kind, message }) {
  const moment = new Date(timeMs);
  const label = severity ? badge(severity) : kind === "condition_cleared" && badge("healthy", "resolved");
  return h("li", {},
    h("time", { class: "muted", datetime: moment.toISOString() }, moment.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" })),
    div("", label && [label, " "], message.replace(/^resolved: /, "")));
}

/** @param {QueryShape} query */
function shapeRow(query) {
  const { collection, shape, requests, totalMs, advice, index, suggestedIndex, caveat } = query;
  const needs = suggestedIndex
    ? ["needs an index on ", code(suggestedIndex.fields.map((part) => part.field).join(", "))]
    : caveat ? `no index can help, because ${caveat}` : advice;
  return [
    div("wrap", code(`${collection}: ${shape}`)), number(requests), duration(totalMs), index ?? "–",
    div("wrap", div("", needs ?? "–"), suggestedIndex && caveat && div("muted", sentence(caveat)), createIndexButton(collection, query)),
  ];
}

/** Names the nodes that a list lacks. @param {Listing<unknown>} source @param {string} otherwise */
const coverage = ({ value }, otherwise) =>
  muted(value?.unreachable?.length ? `No response from node ${value.unreachable.join(", ")}` : otherwise);

/** @type {Page} */
export function health(root, _params, signal) {
  let shown = EVENTS_SHOWN;
  /** @type {Polled<Findings>} */
  const report = polled(() => admin("GET", "findings"), render);
  /** @type {Listing<ClusterEvent>} */
  const events = polled(() => admin("GET", "events"), render);
  /** @type {Listing<QueryShape>} */
  const shapes = polled(() => admin("GET", "query-shapes"), render);

  function showAll() {
    shown = Infinity;
    render();
  }

  function render() {
    if (signal.aborted) return;
    for (const source of [report, events, shapes]) source.poll();
    patch(root,
      heading("Health", ["The cluster checks of ", code("borough doctor"), ", backups and recent events"]),
      card("Findings", null, loaded(report, ({ findings }) => findingList(findings))),
      standbyCard(live.cluster) ?? backups(live.cluster),
      card("Slow queries", coverage(shapes, "whole cluster"),
        loaded(shapes, ({ items }) => table("Queries", ["Query", "Requests", "Time", "Index used", "Advice"], items.map(shapeRow)))),
      card("Events", coverage(events, "newest first"),
        loaded(events, ({ items }) => [
          items.length ? h("ol", { class: "events" }, items.slice(0, shown).map(eventItem)) : empty("No events yet."),
          items.length > shown && div("pad", button(`Show all ${number(items.length)}`, showAll)),
        ])));
  }

  watch(render, signal);
}
