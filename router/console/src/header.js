// The header: cluster health, the theme switch, and signing out.
import { signOut } from "./account.js";
import { session } from "./api.js";
import { live, members } from "./live.js";
import { worstOf } from "./problems.js";
import { hasUnsent } from "./requests.js";
import { badge, button, byId, discarding, h, icon, muted, patch, plural, words } from "./ui.js";

/** A live region, so it contains only states and no changing figures. */
export function showHealth() {
  const { cluster, source } = live;
  if (!cluster || source === "none") return patch(byId("health"), source === "none" && badge("down", "Status unavailable"));
  const nodes = members(cluster);
  const up = nodes.filter(({ state }) => state === "up" || state === "draining").length;
  const count = (/** @type {string} */ state) => cluster.shards.filter((shard) => shard.state === state).length;
  const worst = ["unavailable", "underReplicated", "moving"].find(count) ?? "healthy";
  const { conditions = [] } = cluster;
  const level = worstOf(conditions);
  const raised = conditions.filter(({ severity }) => severity === level).length;
  // Nodes can be up and shards healthy while every write fails, so nothing is green beside a condition.
  const fine = level || source === "router" ? "" : "healthy";
  patch(byId("health"),
    cluster.standby && badge("standby", "Standby"),
    level && h("a", { href: "#health" }, badge(level, plural(raised, level))),
    badge(up === nodes.length ? fine : "suspect", `${up} of ${plural(nodes.length, "node")} up`),
    badge(worst === "healthy" ? fine : worst, `${plural(count(worst), "shard")} ${words(worst)}`));
}

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (localStorage.getItem("theme") || system) === "dark" ? "light" : "dark";
  localStorage.setItem("theme", next === system ? "" : next);
  showAccount();
}

export function showAccount() {
  document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
  const theme = { class: "quiet", "aria-label": "Switch between light and dark" };
  patch(byId("account"),
    session.identity && session.token && [muted(session.identity.name), button("Sign out", () => discarding(hasUnsent(), () => signOut()), { class: "quiet" })],
    button(icon("M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18v18m0-13h8m-8 4h9m-9 4h8"), switchTheme, theme));
}
