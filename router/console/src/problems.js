// Shows conditions and findings: what is wrong, and the remedy.
/** @import { Condition } from "./types.js" */
import { div, h } from "./dom.js";
import { code, tone } from "./ui.js";

/** @param {string} text */
const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Remedies put commands in backticks. @param {string} text */
const withCommands = (text) => text.split("`").map((part, index) => (index % 2 ? code(part) : part));

/** @param {Pick<Condition, "severity" | "message" | "remedy">} problem */
export const problem = ({ severity, message, remedy }) =>
  h("div", { class: `notice problem ${tone(severity)}` },
    div("", h("b", {}, `${capitalized(severity)}: `), message),
    div("remedy", "Fix: ", withCommands(remedy)));

/** The worse of the severities, if there is a condition. @param {Condition[]} conditions */
export const worstOf = (conditions) => ["error", "warning"].find((level) => conditions.some(({ severity }) => severity === level));
