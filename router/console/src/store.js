// Reads and writes single documents as text. It uses the batch routes, which reach ids such as ".." that a browser
// removes from a path, and can write a document back with its exact expiry time.
import { ApiError, post, query } from "./api.js";
import { items, members } from "./json.js";

/** @param {string} collection @param {string} [id] */
export const target = (collection, id) => `/v1/${encodeURIComponent(collection)}${id ? `/${encodeURIComponent(id)}` : ""}`;

/** Returns the text of the only item. @param {string} collection @param {string} verb @param {string} body */
async function batch(collection, verb, body) {
  const [item] = items(await post(`${target(collection)}:${verb}`, body));
  const { problem } = JSON.parse(item);
  if (problem) throw new ApiError(problem);
  return item;
}

/** @param {Key} key @returns {Promise<Stored>} */
export async function load({ collection, id, sort }) {
  const item = await batch(collection, "batchGet?full=true", JSON.stringify({ ids: [sort ? { id, sort } : id] }));
  const { etag, record } = JSON.parse(item);
  return { etag, expires: record.expires, text: record.text ?? members(members(item).get("record") ?? "").get("document") };
}

/**
 * Replaces version `base`, or creates the document if there is no base. Without `ttl`, the base's expiry time stays.
 * @param {Key} key An empty id is generated. @param {string} text @param {string} ttl @param {Stored} [base]
 */
export function save({ collection, id, sort }, text, ttl, base) {
  if (!id) return post(`${target(collection)}?${query({ ttl })}`, text);
  const condition = base ? { ifMatch: base.etag } : { ifAbsent: true };
  const write = base && !ttl
    ? JSON.stringify({ restore: { record: { id, sort, text, expires: base.expires }, ...condition } })
    : `{"put":{"document":${text},${JSON.stringify({ id, sort, ttl: ttl || undefined, ...condition }).slice(1)}}`;
  return batch(collection, "batchWrite", `{"writes":[${write}]}`);
}

/** @param {Key} key @param {Stored} base */
export const remove = ({ collection, id, sort }, base) =>
  batch(collection, "batchWrite", JSON.stringify({ writes: [{ delete: { id, sort, ifMatch: base.etag } }] }));

/** @param {string} collection @param {string} id @returns {Promise<number>} */
export async function countAll(collection, id) {
  const text = await post(`${target(collection, id)}:aggregate`, JSON.stringify({ select: { total: { count: true } } }));
  return JSON.parse(text).items[0].values.total;
}

/** Deletes the documents of an id in a collection, and returns their number. @param {string} collection @param {string} id */
export async function removeAll(collection, id) {
  for (let total = 0; ;) {
    const { deleted, done } = JSON.parse(await post(`${target(collection, id)}:deleteAll`));
    total += deleted;
    if (done) return total;
  }
}
