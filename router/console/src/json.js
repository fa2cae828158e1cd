// Works on valid JSON as text. JSON.parse would round integers above 2^53 and reorder numeric keys.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;

/** @param {string} token */
const nesting = (token) => Number(token === "{" || token === "[") - Number(token === "}" || token === "]");

/** The text of each array element, or of each key and value of an object in turn. @param {string} text */
export function elements(text) {
  const found = [];
  let depth = 0;
  let start = 0;
  for (const { 0: token, index } of text.matchAll(TOKEN)) {
    if (depth === 1) start = index;
    const inside = depth > 0 && token !== "," && token !== ":";
    depth += nesting(token);
    if (inside && depth === 1) found.push(text.slice(start, index + token.length));
  }
  return found;
}

/** The text of each value of an object, by key. @param {string} text @returns {Map<string, string>} */
export function members(text) {
  const parts = elements(text);
  return new Map(parts.flatMap((part, index) => (index % 2 ? [[JSON.parse(parts[index - 1]), part]] : [])));
}

/** The text of each entry in a response's `items`. @param {string} text */
export const items = (text) => elements(members(text).get("items") ?? "[]");

/** The text of each value at a path such as `.lines[].product`, with arrays flattened. @param {string} text @param {string} path */
export function valuesAt(text, path) {
  const flat = (/** @type {string} */ value) => (value.startsWith("[") ? elements(value) : [value]);
  return (path.match(/"(\\.|[^"])*"|[^.[\]]+/g) ?? []).reduce((found, step) => found.flatMap((value) => {
    const member = value.startsWith("{") && members(value).get(step.startsWith('"') ? JSON.parse(step) : step);
    return member ? flat(member) : [];
  }), [text]);
}

/** @param {string} text */
export const compact = (text) => (text.match(TOKEN) ?? []).join("");

/** @param {string} text */
export function pretty(text) {
  let result = "";
  let previous = "";
  let depth = 0;
  for (const token of text.match(TOKEN) ?? []) {
    const [opened, closes] = [nesting(previous) > 0, nesting(token) < 0];
    depth += Number(opened) - Number(closes);
    if (opened !== closes || previous === ",") result += `\n${"  ".repeat(depth)}`;
    result += token === ":" ? ": " : token;
    previous = token;
  }
  return result;
}

/** Returns the text if it is a JSON object, and throws otherwise. @param {string} text */
export function checkObject(text) {
  JSON.parse(text);
  if (!text.trimStart().startsWith("{")) throw new Error("A document must be a JSON object.");
  return text;
}
