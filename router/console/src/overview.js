// The overview page: conditions, load, nodes, shards, open operations and hot keys.
import { admin, may } from "./api.js";
import { link } from "./collections.js";
import { SAMPLES_MAX, live, loaded, members, polled, staleNotice, total, watch } from "./live.js";
import { growthCard, isOpen, operationTable } from "./operations.js";
import { problem, standbyCard } from "./problems.js";
import { nodeButton, shardMap } from "./shards.js";
import { badge, bytes, card, code, div, duration, h, heading, muted, number, patch, plural, svg, table, time } from "./ui.js";

const CONDITIONS_SHOWN = 3;

/** @param {string} title @param {string} scope @param {keyof Sample} name @param {Format} format */
function chart(title, scope, name, format = (value) => `${number(value)}/s`) {
  const values = live.samples.map((sample) => sample[name]);
  const top = Math.max(1, ...values.map((value) => value ?? 0));
  const step = SAMPLES_MAX / Math.max(values.length - 1, 1);
  const points = values.flatMap((value, index) => (value === undefined ? [] : [[index * step, 38 - (34 * value) / top]]));
  const latest = values.at(-1);
  const line = `M${points.join("L")}`;
  return div(`card chart ${name}`,
    div("row spread", h("h2", {}, title), muted(scope)),
    h("strong", {}, latest === undefined ? "–" : format(latest)),
    svg("svg", { viewBox: `0 0 ${SAMPLES_MAX} 40`, preserveAspectRatio: "none", "aria-hidden": "true" },
      points.length > 1 && [svg("path", { d: `${line}V40H${points[0][0]}` }), svg("path", { d: line })]));
}

/** @param {ClusterNode} node */
function nodeRow(node) {
  const reports = live.updated && (node.state === "up" || node.state === "draining");
  const led = h("progress", { value: node.leaders, max: node.replicas || 1, "aria-hidden": "true" });
  const figures = [bytes(node.bytes), bytes(node.diskFreeBytes), `${number(node.cache.hitRatio * 100)}%`];
  const own = live.cluster?.conditions?.filter(({ subject, kind }) => subject === `node ${node.id}` && !["node_down", "node_starting"].includes(kind)) ?? [];
  const states = div("row", badge(node.state), own.map(({ severity, kind }) => badge(severity, kind.replaceAll("_", " "))));
  return [
    nodeButton(node.id), states, code(node.addr), node.zone || "–",
    [led, `${node.leaders} of ${node.replicas}`], ...figures.map((figure) => (reports ? figure : "–")), muted(node.version),
  ];
}

/** @param {HotKey} key */
function hotKeyRow({ collection, id, sort, nodes, readsPerSecond, writesPerSecond }) {
  const name = code([collection, id, sort].filter(Boolean).join("/"));
  const key = may("read") ? h("a", { href: link(collection, { id, start: sort }) }, name) : name;
  return [div("clip", key), number(readsPerSecond), number(writesPerSecond), nodes.join(", ")];
}

/** @param {Cluster} cluster */
function summary({ shards, replicationFactor, erasedThrough }) {
  const size = `${plural(total(shards, "keys"), "document")} · ${bytes(total(shards, "bytes"))} · `;
  return [live.updated > 0 && size, `${plural(replicationFactor, "replica")} per shard`, erasedThrough && [" · erased through ", time(erasedThrough)]];
}

/** @param {Condition[]} conditions */
const conditionList = (conditions) =>
  h("section", { class: "stack tight", "aria-label": "Conditions" }, conditions.slice(0, CONDITIONS_SHOWN).map(problem),
    conditions.length > CONDITIONS_SHOWN && h("a", { href: "#health" }, `${conditions.length - CONDITIONS_SHOWN} more; see Health`));

/** @type {Page} */
export function overview(root, _params, signal) {
  /** @type {Listing<HotKey>} */
  const hot = polled(() => admin("GET", "hot-keys"), render);

  function render() {
    const { cluster } = live;
    if (may("admin")) hot.poll();
    const conditions = (live.source !== "none" && cluster?.conditions) || [];
    const columns = ["Node", "State", "Address", "Zone", "Shards led", "Data", "Disk free", "Cache hits", "Version"];
    const open = cluster?.operations.filter((one) => isOpen(one) && !cluster.growth?.operations.includes(one.id)) ?? [];
    patch(root, heading("Overview", cluster && summary(cluster)), staleNotice(), cluster && [
      conditions.length > 0 && conditionList(conditions),
      standbyCard(cluster),
      div("charts", chart("Reads", "cluster", "reads"), chart("Writes", "cluster", "writes"),
        chart("Errors", "this router", "errors"), chart("p99", "this router", "p99", duration)),
      card("Nodes", muted("Cluster ", code(cluster.clusterId)), table("Nodes", columns, members(cluster).map(nodeRow))),
      growthCard(cluster),
      open.length > 0 && card("In progress", null, operationTable(open)),
      div("columns", shardMap(cluster.shards), may("admin") && card("Hot keys", muted("sampled"), loaded(hot, ({ items }) =>
        table("Hot keys", ["Key", "Reads/s", "Writes/s", "Nodes"], items.slice(0, 8).map(hotKeyRow), "No key is busy right now.")))),
    ]);
  }

  watch(render, signal);
}
