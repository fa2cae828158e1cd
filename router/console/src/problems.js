// Shows conditions and findings with their remedies, and how far a standby is behind.
import { badge, capitalized, card, code, div, duration, facts, h, muted, tone } from "./ui.js";

/** Remedies put commands in backticks. @param {string} text */
const withCommands = (text) => text.split("`").map((part, index) => (index % 2 ? code(part) : part));

/** @param {Advice} problem */
export const problem = ({ severity, message, remedy }) =>
  h("div", { class: `notice problem ${tone(severity)}` },
    div("", h("b", {}, `${capitalized(severity)}: `), message),
    div("remedy", "Fix: ", withCommands(remedy)));

/** The worse of the severities, if there is a condition. @param {Condition[]} conditions */
export const worstOf = (conditions) => ["error", "warning"].find((level) => conditions.some(({ severity }) => severity === level));

/** Nothing for a cluster that is no standby. @param {Cluster | undefined} cluster */
export function standbyCard(cluster) {
  if (!cluster?.standby) return undefined;
  const { state, primary, cut, lagSeconds } = cluster.standby;
  const behind = cluster.conditions?.some(({ kind }) => kind === "standby_behind");
  return card("Standby", behind ? badge("warning", "behind") : muted("Serves no documents until it is promoted"),
    div("pad", facts({
      Lag: lagSeconds !== undefined ? duration(lagSeconds * 1000) : state === "loading" ? "No complete backup yet" : "Unknown",
      Backup: `${cut}, ${state}`,
      Primary: code(primary),
    })));
}
