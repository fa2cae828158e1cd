/** Random numbers from a pool, because each call of `getRandomValues` is slow in Node.js. */

const pool = new Uint32Array(256);
let used = pool.length;

/** 128 bits, to be read at once. */
export function randomWords(): Uint32Array {
  if (used === pool.length) {
    crypto.getRandomValues(pool);
    used = 0;
  }
  return pool.subarray(used, (used += 4));
}
