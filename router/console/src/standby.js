// The card that says that the cluster is a standby, and how far it is behind its primary.
/** @import { Cluster } from "./types.js" */
import { div } from "./dom.js";
import { duration } from "./format.js";
import { badge, card, code, facts, muted } from "./ui.js";

/** Nothing for a cluster that is no standby. @param {Cluster | undefined} cluster */
export function standbyCard(cluster) {
  if (!cluster?.standby) return undefined;
  const { state, primary, cut, lagSeconds } = cluster.standby;
  const behind = cluster.conditions?.some(({ kind }) => kind === "standby_behind");
  return card("Standby", behind ? badge("warning", "behind") : muted("Serves no documents until it is promoted"),
    div("pad", facts({
      Lag: lagSeconds === undefined ? "No whole cut yet" : duration(lagSeconds * 1000),
      Cut: `${cut}, ${state}`,
      Primary: code(primary),
    })));
}
