// The operations page: plans rebalances, controls operations, and drains or removes nodes.
import { admin, may } from "./api.js";
import { live, members, refresh, staleNotice, watch } from "./live.js";
import { nodeButton } from "./shards.js";
import {
  ask, badge, button, bytes, card, code, dialog, div, duration, field, h, heading, muted, patch, plural, submit, table, time,
} from "./ui.js";
import { changer, checkUnchanged } from "./writes.js";

/** @param {Operation} operation */
export const isOpen = ({ state }) => state === "running" || state === "paused";

/** The change is made only if the cluster is still as `expected`. @param {string} path @param {unknown} expected */
const ifStill = (path, expected) => `${path}?expect=${expected}`;

/** @param {string} path */
const ifSameNodes = (path) => ifStill(path, live.cluster && members(live.cluster).map(({ id }) => id));

/** @param {string} path @param {Changer} change @param {object} [body] */
const post = (path, change = changer(), body) => change("POST", path, body).then(refresh);

/** @param {string} verb @param {string} object @param {string} effect @param {string} path */
function confirmed(verb, object, effect, path) {
  const title = `${verb} ${object}`;
  function confirm() {
    const change = changer();
    ask(`${title}?`, h("p", {}, effect), submit(title, "danger"), () => post(path, change));
  }
  return button(`${verb}…`, confirm, { "aria-label": title });
}

/** @param {Move[]} moves */
function moveTable(moves) {
  const rows = moves.map((move) => [
    move.shard ?? (move.from === move.to ? "All" : "Meta group"),
    move.from ?? "–", move.to ?? "–", bytes(move.bytes), [badge(move.step), " ", muted(move.waits)],
  ]);
  return div("card", table("Moves", ["Shard", "From node", "To node", "Size", "Step"], rows, "No replica moves."));
}

/** The moves of a split or merge are its new shards. @param {Move[]} moves */
function newShardTable(moves) {
  const rows = moves.map((move) => [move.shard, bytes(move.bytes), badge(move.step)]);
  return div("card", table("New shards", ["New shard", "Estimated size", "Step"], rows));
}

/** @param {Operation} operation */
function operationRow(operation) {
  const { id, kind, state, node, movesDone, movesTotal, startedMs, endedMs } = operation;
  const path = `operations/${id}`;
  const reshards = kind === "split" || kind === "merge";
  const detailTable = reshards ? newShardTable : moveTable;
  const index = live.cluster?.indexBuilds?.[id];
  const reference = index?.includes("/references/") ? `reference ${index.replace("/references/", "/")}` : undefined;
  const details = async () => dialog(`Operation ${id}`, detailTable((await admin("GET", path)).moves ?? []));
  const toggle = state === "paused" ? "Resume" : "Pause";
  let effect = kind === "index" ? `The index${index ? ` ${index}` : ""} is deleted.` : "Finished moves stay. Moves in progress are rolled back.";
  if (reference) effect = `The ${reference} is deleted.`;
  if (kind === "replicas") effect = "The shards return to the previous replica count.";
  if (kind === "engine") effect = "Converted replicas stay as they are.";
  if (kind === "purge") effect = "Deleted data stays in files until the next purge.";
  if (reshards) effect = "The copies are deleted, and the shards stay as they are.";
  // New shards complete together, and a node takes long, so their bars show bytes.
  const byBytes = (reshards || kind === "engine") && isOpen(operation);
  const [value, max] = byBytes ? [operation.bytesDone, operation.bytesTotal] : [movesDone, movesTotal];
  return [
    button(`#${id} ${reference ?? `${kind}${index ? ` ${index}` : ""}`}${node ? ` of node ${node}` : ""}`, details, { class: "link" }),
    badge(state),
    [
      h("progress", { value, max: max || 1, "aria-hidden": "true" }), `${movesDone} of ${movesTotal} `,
      operation.bytesTotal > 0 && muted(`· ${bytes(operation.bytesDone)} of ${bytes(operation.bytesTotal)}`),
      state !== "paused" && operation.waits && div("muted wrap", operation.waits),
    ],
    [time(startedMs), muted(` · ${duration((endedMs ?? Date.now()) - startedMs)}`)],
    isOpen(operation) && may("admin") && div("row",
      button(toggle, () => post(ifStill(`${path}:${toggle.toLowerCase()}`, state))),
      kind !== "time" && confirmed("Cancel", `operation ${id}`, effect, ifStill(`${path}:cancel`, state))),
  ];
}

/** @param {Operation[]} list */
export const operationTable = (list) =>
  table("Operations", ["Operation", "State", "Progress", "Started", "Actions"], list.map(operationRow), "No operations.");

/** The splits and moves that new nodes cause, as one piece of work. @param {Cluster} cluster */
export function growthCard({ growth }) {
  if (!growth) return undefined;
  const { nodes, bytesDone, bytesTotal, secondsLeft, waits } = growth;
  return card("Growth", muted(`onto node${nodes.length > 1 ? "s" : ""} ${nodes.join(", ")}`), div("pad",
    h("progress", { value: bytesDone, max: bytesTotal || 1, "aria-hidden": "true" }), `${bytes(bytesDone)} of ${bytes(bytesTotal)} `,
    secondsLeft !== undefined && muted(`· about ${duration(Math.max(secondsLeft, 1) * 1000)} left`),
    waits && div("muted", waits)));
}

/** @param {ClusterNode} node */
function nodeRow({ id, state, addr, replicas }) {
  const [name, path] = [`node ${id}`, `nodes/${id}`];
  return [nodeButton(id), badge(state), code(addr), replicas, div("row",
    state === "draining"
      ? button("Undrain", () => post(ifSameNodes(`${path}:undrain`)), { "aria-label": `Undrain ${name}` })
      : confirmed("Drain", name, "Its replicas move to the other nodes while requests continue.", ifSameNodes(`${path}:drain`)),
    confirmed("Remove", name, "The node is drained and leaves the cluster permanently.", ifSameNodes(`${path}:remove`)))];
}

/** @returns {Promise<Plan>} */
const readPlan = () => admin("POST", "rebalances?validateOnly=true");

/** @param {Plan} plan */
const outcome = ({ nodes }) => nodes.map(({ id, after }) => `${id}:${after.replicas}`).join();

async function planRebalance() {
  const plan = await readPlan();
  if (!plan.moves.length && !plan.transfers) return dialog("Rebalance plan", "The cluster is already balanced.");
  const shares = plan.nodes.map(({ id, before, after }) =>
    [`Node ${id}`, `${before.replicas} → ${after.replicas}`, `${before.leaders} → ${after.leaders}`]);
  const [path, change] = [ifSameNodes("rebalances"), changer()];
  ask("Rebalance plan", [
    h("p", {}, `${plural(plan.moves.length, "move")} (${bytes(plan.bytes)}), ${plural(plan.transfers, "leader transfer")}.`),
    div("card", table("Result", ["Node", "Replicas", "Shards led"], shares)),
    moveTable(plan.moves),
  ], submit("Start rebalance"), () => change("POST", path, undefined, async () => {
    checkUnchanged("the plan", outcome(await readPlan()), outcome(plan));
    return {};
  }).then(refresh));
}

function setReplicas() {
  const count = { type: "number", min: 1, max: 7, required: true, value: live.cluster?.replicationFactor };
  const change = changer();
  ask("Change the replica count", [
    h("p", {}, "3 replicas survive the loss of one node, and 5 the loss of two. Requests continue meanwhile."),
    field("Replicas of each shard", "replicas", count),
  ], submit("Set replicas"), ({ replicas }) => post(ifStill("cluster:setReplicas", count.value), change, { replicas: Number(replicas) }));
}

/** @type {Page} */
export function operations(root, _params, signal) {
  watch(() => patch(root,
    heading("Operations", "Rebalances, drains, repairs, index builds, splits and merges",
      button("Set replicas…", setReplicas),
      button("Plan a rebalance", planRebalance, { class: "primary" })),
    staleNotice(),
    live.cluster && [
      growthCard(live.cluster),
      live.updated > 0 && card("Recent operations", null, operationTable(live.cluster.operations)),
      card("Nodes", null, table("Nodes", ["Node", "State", "Address", "Replicas", "Actions"], members(live.cluster).map(nodeRow))),
    ]), signal);
}
