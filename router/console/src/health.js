// The health page: the findings of `borough doctor`, backups and recent events.
/** @import { Child, Cluster, ClusterEvent, Finding, Page } from "./types.js" */
import { admin } from "./api.js";
import { div, h, patch } from "./dom.js";
import { duration, number, time } from "./format.js";
import { live, polled, watch } from "./live.js";
import { problem } from "./problems.js";
import { standbyCard } from "./standby.js";
import { badge, button, card, code, facts, heading, muted } from "./ui.js";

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
  if (!cluster || !live.updated) return card("Backups", null, div("empty", "Not known until the meta leader responds."));
  const { backup } = cluster;
  const kinds = live.source === "cluster" ? cluster.conditions?.map(({ kind }) => kind) : undefined;
  const state = ["failing", "stale", "missing"].find((name) => kinds?.includes(`backup_${name}`));
  return card("Backups", state ? badge("warning", state) : kinds && backup && badge("healthy", "no problems"),
    backup
      ? div("pad", facts({
        "Newest backup": [time(backup.timeMs), muted(` · ${duration(Date.now() - backup.timeMs)} ago`)],
        Cut: backup.cut,
        Chain: code(backup.chain),
      }))
      : div("empty", "No backup has finished. Take one with ", code("borough backup run --to LOCATION"), "."));
}

/** @param {ClusterEvent} event */
function eventItem({ timeMs, severity, kind, message }) {
  const moment = new Date(timeMs);
  const label = severity ? badge(severity) : kind === "condition_cleared" && badge("healthy", "resolved");
  return h("li", {},
    h("time", { class: "muted", datetime: moment.toISOString() }, moment.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" })),
    div("", label && [label, " "], message.replace(/^resolved: /, "")));
}

/**
 * An old result would look current, so an error replaces it.
 * @template T @param {{ value?: T, error: string }} source @param {(value: T) => Child} show
 */
const loaded = ({ value, error }, show) => (value ? show(value) : div("empty", error || "Loading…"));

/** @type {Page} */
export function health(root, _params, signal) {
  let shown = EVENTS_SHOWN;
  /** @type {ReturnType<typeof polled<{ findings: Finding[] }>>} */
  const report = polled(() => admin("GET", "findings"), render);
  /** @type {ReturnType<typeof polled<{ items: ClusterEvent[], unreachable: number[] }>>} */
  const events = polled(() => admin("GET", "events"), render);

  function showAll() {
    shown = Infinity;
    render();
  }

  function render() {
    if (signal.aborted) return;
    report.poll();
    events.poll();
    const silent = events.value?.unreachable ?? [];
    patch(root,
      heading("Health", ["The cluster checks of ", code("borough doctor"), ", backups and recent events"]),
      card("Findings", null, loaded(report, ({ findings }) => findingList(findings))),
      standbyCard(live.cluster) ?? backups(live.cluster),
      card("Events", muted(silent.length ? `No response from node ${silent.join(", ")}` : "newest first"),
        loaded(events, ({ items }) => [
          items.length ? h("ol", { class: "events" }, items.slice(0, shown).map(eventItem)) : div("empty", "No events yet."),
          items.length > shown && div("pad", button(`Show all ${number(items.length)}`, showAll)),
        ])));
  }

  watch(render, signal);
}
