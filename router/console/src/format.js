// Formats values for display.

/** @param {number} value */
export const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });

/** @param {number} count @param {string} noun */
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** @param {number} value */
export function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${number(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1000) return `${number(Math.max(ms, 0))} ms`;
  if (ms < 120e3) return `${number(ms / 1000)} s`;
  return ms < 7200e3 ? `${number(ms / 60e3)} min` : `${number(ms / 3600e3)} h`;
}

/** @param {string | number} value */
export const time = (value) => new Date(value).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });

/** @param {string} text @param {number} length */
export const shorten = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

/** @param {string} text */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Makes a sentence of the server's clause, if there is one. @param {string} [clause] */
export const sentence = (clause) => clause && `${capitalized(clause)}.`;

/** Splits a list, but not inside a quoted name. @param {string} text */
export const split = (text = "", separator = ",") =>
  (text.match(RegExp(`("(\\\\.|[^"])*"|[^${separator}])+`, "g")) ?? []).map((part) => part.trim());

/** Turns `underReplicated` into `under-replicated`. @param {string} state */
export const words = (state) => state.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);
