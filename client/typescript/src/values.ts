/** Which values JSON would change or drop. Kinds are told apart by tag, because Jest and frames have their own classes. */

/** Such as `Object`, `Date` or `ArrayBuffer`. */
export function kindOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice(8, -1);
}

export function isTypedArray(value: unknown): value is Uint8Array {
  return ArrayBuffer.isView(value) && kindOf(value) !== "DataView";
}

/** Makes a member's first assignment replace its getter. */
export function defineGetter(owner: unknown, name: string | number, get: () => unknown): void {
  const set = (value: unknown) => Object.defineProperty(owner, name, { value, writable: true });
  Object.defineProperty(owner, name, { get, set });
}

export function getterOf(owner: unknown, name: string | number): unknown {
  return (Object.getOwnPropertyDescriptor(owner ?? {}, name) as { get?: unknown } | undefined)?.get;
}

function isPlain(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** The source of an object's classes, which alone shows their private members. */
function sourceOf(value: object): string {
  if (isPlain(value)) return "";
  const prototype = Object.getPrototypeOf(value) as object;
  return `${String(prototype.constructor)}\n${sourceOf(prototype)}`;
}

/** Strings, comments, and each `#name` that does not declare an instance's field: uses, static members and methods. */
const NO_FIELD = /(["'])(?:\\.|(?!\1).)*\1|`[^`]*`|\/\/.*|\/\*[^]*?\*\/|(?:\.|static\s+)#|#[\w$]+(?:\s*\(|\s+in\s)/g;

function hasPrivateFields(value: object): boolean {
  return /[{};\s]#[\p{L}_$]/u.test(sourceOf(value).replace(NO_FIELD, ""));
}

function objectLoss(value: object): string | undefined {
  if (typeof (value as { then?: unknown }).then === "function") return "a promise; await it";
  if (Array.isArray(value) || isTypedArray(value)) return undefined;
  if (Symbol.asyncIterator in value) return "a stream";
  const kind = kindOf(value);
  if (kind === "Object" && isPlain(value)) return undefined;
  const names = Object.keys(value);
  if (kind === "Error" || value instanceof Error) {
    return names.includes("message") ? undefined : "an Error; store its message";
  }
  const hidden = names.length === 0 && (kind !== "Object" || hasPrivateFields(value));
  return hidden || value instanceof Map || value instanceof Set
    ? `an instance of ${kind === "Object" ? value.constructor.name : kind}, whose content is hidden`
    : undefined;
}

/**
 * What the member is, if JSON would lose it. `value` has been through `toJSON`, and `own` has not.
 * `undefined` and functions hold no data, so they are no loss.
 */
export function lossOf(own: unknown, value: unknown): string | undefined {
  if (typeof value === "number" && !Number.isFinite(value)) return `${value}`;
  if (typeof value === "symbol") return "a symbol";
  if (value === null) return kindOf(own) === "Date" ? "an invalid Date" : undefined;
  return typeof value === "object" ? objectLoss(value) : undefined;
}

/** A deep copy with the same JSON, which `structuredClone` does not give: it drops `toJSON`, and a `Buffer`'s class. */
export function copyOf<V>(value: V): V {
  const kind = kindOf(value);
  if (Array.isArray(value)) return value.map(copyOf) as V;
  if (isTypedArray(value)) return Uint8Array.prototype.slice.call(value) as V;
  if (["Date", "Map", "Set"].includes(kind)) return structuredClone(value);
  if (kind !== "Object") return value;
  const members = Object.entries(value as object).map(([name, member]): [string, unknown] => [name, copyOf(member)]);
  const copy = { ...value, ...Object.fromEntries(members) };
  // A copy lacks the private members that the class's methods need.
  if (hasPrivateFields(value as object) || sourceOf(value as object).includes(".#")) {
    return members.length === 0 || "toJSON" in (value as object) ? value : copy;
  }
  return Object.setPrototypeOf(copy, Object.getPrototypeOf(value) as object) as V;
}
