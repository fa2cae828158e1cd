// Explains why a search cannot run without an index, and offers the console's own remedies.
import { ApiError, isProblem, may } from "./api.js";
import { showIndexes } from "./collections.js";
import { button, bytes, capitalized, code, div, failure, h, sentence } from "./ui.js";

/** Reading this much costs a cluster little, and usually takes one request. */
export const SCAN_BYTES_MAX = 10 * 1024 ** 2;

/** @param {string} collection @param {Suggestion} suggestion @param {Action} [created] */
export const createIndexButton = (collection, suggestion, created) =>
  suggestion.suggestedIndex && may("schema") && button("Create index…", () => showIndexes(collection, created, suggestion));

/** @param {Child} text @param {Child[]} actions */
const notice = (text, ...actions) =>
  h("div", { class: "notice warn stack tight", role: "alert" }, h("p", {}, text), actions.some(Boolean) && div("row", actions));

/** Shows any other error as it is. @param {string} name @param {unknown} error @param {(scan: boolean) => void} rerun */
export function refusal(name, error, rerun) {
  if (!(error instanceof ApiError)) return failure(error);
  const { problem } = error;
  const scan = button("Scan without an index", () => rerun(true));
  if (isProblem(error, "index-building")) {
    return notice(`${capitalized(problem.detail)}. The search runs again when the index is ready.`,
      scan, may("schema") && button("Show indexes", () => showIndexes(name)));
  }
  const fields = problem.suggestedIndex?.fields.map((part) => part.field).join(", ");
  const index = fields && [may("schema") ? "create" : "ask for", " an index on ", code(fields)];
  const create = createIndexButton(name, problem, () => rerun(false));
  const caveat = problem.caveat && [" ", sentence(problem.caveat)];
  const reason = problem.caveat ?? "an index needs a condition with =, IN, :, a range or a prefix";
  const noIndex = `No index can help this search, because ${reason}.`;
  if (!problem.canScan) {
    if (!index && !caveat) return failure(error);
    return notice(["This search reads or sorts too much. Narrow it", index ? [", or ", index, ".", caveat] : `. ${noIndex}`], create);
  }
  return notice([
    index ? "No index serves this search, and the" : `${noIndex} The`,
    ` console scans by itself only up to ${bytes(SCAN_BYTES_MAX)}. Choose `, h("b", {}, "Scan without an index"),
    " to read the whole collection", index ? [", or ", index, ".", caveat] : ".",
  ], scan, create);
}
