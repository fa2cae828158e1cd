/** The Borough client. It needs only `fetch`, so nothing here may import Node's modules. */

export type { AggregateOptions, Aggregation, Group } from "./aggregate.js";
export { BatchError } from "./batch.js";
export { Borough } from "./client.js";
export type { Collection, CountOptions, GetOptions, ModifyOptions, Size } from "./collection.js";
export { BoroughError, isBoroughError } from "./error.js";
export type { ErrorCode, Outcome, Problem } from "./error.js";
export type { Fetch, FetchResponse } from "./exchange.js";
export type { Expand, Expanded } from "./expand.js";
export { and, gt, gte, has, lt, lte, ne, noneOf, not, oneOf, or } from "./filter.js";
export { containsText, each, endsWith, ilike, isType, like, matches, path, startsWith } from "./filter.js";
export type { Condition, Filter, OrderBy, Scalar, Test, TextOptions } from "./filter.js";
export { parseJson, stringifyJson } from "./json.js";
export type { ManyOptions } from "./many.js";
export type { Op, OpOptions, Ops, Results } from "./op.js";
export { setStrictOptions } from "./options.js";
export type { Partition } from "./partition.js";
export type { Cursor, ListOptions, Page, PageOptions, QueryOptions, SortRange } from "./query.js";
export type { Delivery, LeaseStatus, PullOptions, Subscription } from "./subscription.js";
export type { Transaction } from "./transaction.js";
export type { ClientOptions, TokenProvider } from "./transport.js";
export type * from "./types.js";
export type { Change, ChangeType, Watch, WatchOptions } from "./watch.js";
export type { Job, WorkerOptions } from "./worker.js";
