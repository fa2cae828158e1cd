// The shard map, and the list of one node's shards. The map is a single tab stop; arrow keys move within it.
import { live } from "./live.js";
import { badge, button, bytes, card, code, dialog, div, facts, h, muted, number, table, tone, words } from "./ui.js";

let current = 0;

/** @param {KeyboardEvent} event */
function move(event) {
  const grid = /** @type {HTMLElement} */ (event.currentTarget);
  const cells = [...grid.querySelectorAll("button")];
  const row = getComputedStyle(grid).gridTemplateColumns.split(" ").length;
  const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -row, ArrowDown: row, Home: -Infinity, End: Infinity }[event.key];
  if (!step) return;
  event.preventDefault();
  cells[current].tabIndex = -1;
  current = Math.max(0, Math.min(cells.length - 1, cells.findIndex((cell) => cell === event.target) + step));
  cells[current].tabIndex = 0;
  cells[current].focus();
}

/** @param {Shard} shard */
function details(shard) {
  const figures = {
    Documents: `${number(shard.keys)} (${bytes(shard.bytes)})`,
    Load: `${number(shard.readsPerSecond)} reads/s, ${number(shard.writesPerSecond)} writes/s`,
    "Applied index": number(shard.appliedIndex),
  };
  dialog(`Shard ${shard.id}`, facts({
    State: badge(shard.state),
    Leader: shard.leader ? `Node ${shard.leader}` : "None",
    "Voters on nodes": shard.replicas.join(", "),
    "Learners on nodes": shard.learners.join(", ") || "None",
    "Hash range": code(shard.range.join(" – ")),
    ...(live.updated ? figures : {}),
  }));
}

/** A node's name, which opens the list of its shards. @param {number} node */
export const nodeButton = (node) => button(h("b", {}, `Node ${node}`), () => {
  const rows = live.cluster?.shards.filter(({ replicas, learners }) => [...replicas, ...learners].includes(node)).map((shard) => [
    button(`Shard ${shard.id}`, () => details(shard), { class: "link" }),
    shard.leader === node ? "Leader" : shard.learners.includes(node) ? "Learner" : "Follower",
    badge(shard.state), live.updated ? `${number(shard.keys)} (${bytes(shard.bytes)})` : "–",
  ]);
  dialog(`Shards of node ${node}`, div("card", table("Shards", ["Shard", "Role", "State", "Documents"], rows ?? [], "No shards.")));
}, { class: "link" });

/** @param {Shard[]} shards */
export function shardMap(shards) {
  const dense = shards.length > 256;
  // A merge may have removed the last cell.
  current = Math.max(0, Math.min(current, shards.length - 1));
  const legend = [...new Set(shards.map((shard) => shard.state))].sort().map((state) => {
    const count = shards.filter((shard) => shard.state === state).length;
    return div("row", div(`cell swatch ${tone(state)}`), muted(`${number(count)} ${words(state)}`));
  });
  const cells = shards.map((shard, index) => {
    const title = `Shard ${shard.id}: ${words(shard.state)}`;
    const props = { class: `cell ${tone(shard.state)}`, title, "aria-label": title, tabindex: index === current ? 0 : -1 };
    return button(!dense && shard.id, () => details(shard), props);
  });
  const props = { class: `pad shards ${dense ? "dense" : ""}`, role: "toolbar", "aria-label": "Shards", onkeydown: move };
  return card("Shards", legend, h("div", props, cells));
}
