/** Better Auth's conditions as filters. */

import type { CleanedWhere } from "better-auth/adapters";
import { and, containsText, endsWith, gt, gte, ilike, lt, lte, not, oneOf, or, startsWith } from "../../filter.js";
import type { Filter, Scalar } from "../../filter.js";
import type { Data } from "../../types.js";
import { member, type Index } from "./schema.js";

export interface Selection {
  where: Filter<Data>;
  /** No index narrows the filter. Knowing that saves a refused request. */
  scan: boolean;
  /** The only ids that can match, if the conditions name them. */
  ids?: string[];
}

const RANGES = { lt, lte, gt, gte };
const TEXTS = { contains: containsText, starts_with: startsWith, ends_with: endsWith };

/** With serial ids, Better Auth turns a malformed id into `NaN`, which equals nothing. */
const valuesOf = ({ value }: CleanedWhere) => [value].flat().filter((one) => !Number.isNaN(one)) as Scalar[];

function toFilter(clause: CleanedWhere): Filter<Data> {
  const { operator = "eq", value } = clause;
  const [field, ignoreCase] = [member(clause.field), clause.mode === "insensitive"];
  switch (operator) {
    case "lt":
    case "lte":
    case "gt":
    case "gte":
      return { [field]: RANGES[operator](value as Scalar) };
    case "contains":
    case "starts_with":
    case "ends_with":
      return { [field]: TEXTS[operator](value as string, { ignoreCase }) };
    case "ne":
    case "not_in":
      return not(toFilter({ ...clause, operator: operator === "ne" ? "eq" : "in" }));
    case "eq":
    case "in": {
      const values = valuesOf(clause);
      const folded = (one: Scalar) => (typeof one === "string" ? ilike(one.replace(/[%_\\]/g, "\\$&")) : one);
      if (ignoreCase) return or(...values.map((one) => ({ [field]: folded(one) })));
      // An array is refused here, or a request's value could turn one match into many.
      return { [field]: operator === "eq" && !Number.isNaN(value) ? (value as Scalar) : oneOf(values) };
    }
  }
}

const isEquality = ({ operator, mode }: CleanedWhere) => (operator === "eq" || operator === "in") && mode !== "insensitive";
const isKey = (clause: CleanedWhere) => clause.field === "id" && isEquality(clause);

/** A serial id is a number in its document. */
export function idForms(ids: string[]): Scalar[] {
  return ids.flatMap((id) => (/^\d{1,15}$/.test(id) ? [id, Number(id)] : [id]));
}

/** The part of a selection that has one of these ids. */
export function among({ where }: Selection, ids: string[]): Selection {
  return { where: and(where, { id: oneOf(idForms(ids)) }), scan: false, ids };
}

export function select(clauses: CleanedWhere[], indexes: Index[]): Selection {
  const all = clauses.filter(({ connector }) => connector !== "OR");
  const any = clauses.filter(({ connector }) => connector === "OR");
  function narrows(clause: CleanedWhere): boolean {
    const { field, operator = "eq", mode, value } = clause;
    const isRange = operator in RANGES || (operator === "starts_with" && mode !== "insensitive" && value !== "");
    const isIndexed = indexes.some(({ fields }) => fields[0]?.field === member(field));
    return isKey(clause) || (isIndexed && (isEquality(clause) || isRange) && !valuesOf(clause).includes(null));
  }
  const key = all.find(isKey);
  return {
    where: and(...all.map(toFilter), ...(any.length > 0 ? [or(...any.map(toFilter))] : [])),
    scan: !(all.some(narrows) || (any.length > 0 && any.every(narrows))),
    ids: key && valuesOf(key).map(String),
  };
}
