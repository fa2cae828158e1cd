// Reads and writes single documents as text. It uses the batch routes, which reach ids such as ".." that a browser
// removes from a path, and can write a document back with its exact expiry time.
import { ApiError, fetchText, isProblem, post, query } from "./api.js";
import { items, members } from "./json.js";

/** A transaction's limit. */
export const OPERATIONS_MAX = 1000;
const TOO_LARGE = ["too-large", "cascade-too-large", "write-too-costly"];
const LISTED_MAX = 20 * OPERATIONS_MAX;

/** @param {string} collection @param {string} [id] */
export const target = (collection, id) => `/v1/${encodeURIComponent(collection)}${id ? `/${encodeURIComponent(id)}` : ""}`;

/** @param {string} path @param {string} [body] @returns {Call} */
const posting = (path, body) => ({ method: "POST", path, body });

/** Returns the text of a batch's only item. @param {Call} request */
async function batch(request) {
  const [item] = items(await fetchText(request));
  const { problem } = JSON.parse(item);
  if (problem) throw new ApiError(problem);
  return item;
}

/** @param {Writer} write @param {string} collection @param {string} change */
const writeOne = (write, collection, change) => write(posting(`${target(collection)}:batchWrite`, `{"writes":[${change}]}`), batch);

/** @param {Key} key @returns {Promise<Stored>} */
export async function load({ collection, id, sort }) {
  const item = await batch(posting(`${target(collection)}:batchGet?full=true`, JSON.stringify({ ids: [sort ? { id, sort } : id] })));
  const { etag, record } = JSON.parse(item);
  return { etag, expires: record.expires, text: record.text ?? members(members(item).get("record") ?? "").get("document") };
}

/**
 * Replaces version `base`, or creates the document if there is no base. Without `ttl`, the base's expiry time stays.
 * @param {Writer} write @param {Key} key An empty id is generated. @param {string} text @param {string} ttl @param {Stored} [base]
 */
export function save(write, { collection, id, sort }, text, ttl, base) {
  if (!id) return write(posting(`${target(collection)}?${query({ ttl })}`, text), fetchText);
  const condition = base ? { ifMatch: base.etag } : { ifAbsent: true };
  const change = base && !ttl
    ? JSON.stringify({ restore: { record: { id, sort, text, expires: base.expires }, ...condition } })
    : `{"put":{"document":${text},${JSON.stringify({ id, sort, ttl: ttl || undefined, ...condition }).slice(1)}}`;
  return writeOne(write, collection, change);
}

/** @param {Writer} write @param {Key} key @param {Stored} base */
export const remove = (write, { collection, id, sort }, base) =>
  writeOne(write, collection, JSON.stringify({ delete: { id, sort, ifMatch: base.etag } }));

/** The first items of an id, as operations that delete them unless they have changed. @param {string} collection @param {string} id */
export async function listDeletions(collection, id) {
  const deletions = [];
  let pageToken;
  do {
    /** @type {{ items: (Key & { etag: string })[], nextPageToken?: string }} */
    const page = JSON.parse(await post(`${target(collection, id)}:query`, JSON.stringify({ fields: [], pageSize: OPERATIONS_MAX, pageToken })));
    deletions.push(...page.items.map(({ sort, etag }) => ({ collection, id, sort, delete: true, ifMatch: etag })));
    pageToken = page.nextPageToken;
  } while (pageToken && deletions.length < LISTED_MAX);
  return { deletions, more: Boolean(pageToken) };
}

/**
 * Transactions let items that refer to each other go together.
 * @param {Writer} write @param {object[]} deletions @param {number} size Of a transaction. It shrinks if the items are large.
 */
export async function removeAll(write, deletions, size = OPERATIONS_MAX) {
  for (let start = 0; start < deletions.length; start += size) {
    const ops = deletions.slice(start, start + size);
    await write(posting("/v1:transact", JSON.stringify({ ops })), fetchText).catch((error) => {
      if (ops.length === 1 || !TOO_LARGE.some((type) => isProblem(error, type))) throw error;
      return removeAll(write, ops, Math.ceil(ops.length / 10));
    });
  }
}
