/** Generated values for the property tests. A seed always gives the same ones. */

export type Random = (below: number) => number;

/** Runs `property` for each seed, and names the one that fails. */
export async function forSeeds(count: number, property: (random: Random, seed: number) => unknown): Promise<void> {
  for (let seed = 1; seed <= count; seed++) {
    // A 64-bit linear congruential generator, with Knuth's constants.
    let state = BigInt(seed) * 0x9e3779b97f4a7c15n;
    const random: Random = (below) => {
      state = BigInt.asUintN(64, state * 6364136223846793005n + 1442695040888963407n);
      return Number(state >> 32n) % below;
    };
    try {
      await property(random, seed);
    } catch (cause) {
      throw new Error(`seed ${seed}: ${String(cause)}`, { cause });
    }
  }
}

export function pick<V>(random: Random, values: readonly V[]): V {
  return values[random(values.length)] as V;
}

export function some<V>(random: Random, most: number, make: (position: number) => V): V[] {
  return Array.from({ length: random(most + 1) }, (_, position) => make(position));
}

export function digits(random: Random, most: number): string {
  return `${1 + random(9)}${some(random, most - 1, () => random(10)).join("")}`;
}

const PIECES = ["a", "é", "😀", '"', "\\", "\0", "\n", "\u2028", "$&", ":12345678901234567890", "1.50", "\\ud800"];
const NAMES = ["a", "b", "__proto__", "constructor", "toJSON", "then", "length", "0", "a b", '"', "é"];
const NUMBERS = [0, -1, 0.1, 5e-324, Number.MAX_VALUE, 2 ** 53 - 1, 2 ** 53, -(2 ** 60), 1e21, 1e-7];

/** A value, and what the README says that a read returns for it. */
export type Sample = readonly [written: unknown, read: unknown];

class Point {
  readonly onMove = () => this.x;
  constructor(readonly x: unknown) {}
}

function leaf(random: Random): Sample {
  const same = (value: unknown): Sample => [value, value];
  const bytes = some(random, 4, () => random(256));
  const whole = BigInt(digits(random, 40)) * pick(random, [1n, -1n]);
  const date = new Date(random(2 ** 31) * 1001);
  return pick<Sample>(random, [
    same(pick(random, [null, true, false])),
    same(some(random, 4, () => pick(random, PIECES)).join("")),
    same(pick(random, NUMBERS)),
    same(Number(`${pick(random, ["", "-"])}${digits(random, 17)}e${random(80) - 50}`)),
    [whole, Number.isSafeInteger(Number(whole)) ? Number(whole) : whole],
    [date, date.toISOString()],
    [Buffer.from(bytes), { type: "Buffer", data: bytes }],
    [Uint8Array.from(bytes), Object.fromEntries(bytes.entries())],
  ]);
}

export function object(random: Random, depth = 3): readonly [Record<string, unknown>, Record<string, unknown>] {
  const members = some(random, 5, () => [pick(random, NAMES), sample(random, depth - 1)] as const);
  const side = (n: 0 | 1) => Object.fromEntries(members.map(([name, pair]) => [name, pair[n]]));
  return [{ ...side(0), absent: undefined }, side(1)];
}

export function sample(random: Random, depth = 3): Sample {
  const kind = depth > 0 ? random(8) : -1;
  if (kind === 0 || kind === 1) return object(random, depth);
  if (kind === 2) {
    const pairs = some(random, 4, () => sample(random, depth - 1));
    return [pairs.map(([written]) => written), pairs.map(([, read]) => read)];
  }
  if (kind !== 3) return leaf(random);
  const [written, read] = sample(random, depth - 1);
  return random(2) ? [new Point(written), { x: read }] : [{ toJSON: () => [written] }, [read]];
}

/** `value` somewhere among generated ones, and its path. */
export function bury(random: Random, value: unknown): [document: Record<string, unknown>, path: string] {
  let path = "";
  for (let levels = random(4); levels > 0; levels--) {
    const before = some(random, 2, () => sample(random, 2)[0]);
    const inArray = random(2) === 0;
    value = inArray ? [...before, value] : { before, inner: value };
    path = (inArray ? `[${before.length}]` : ".inner") + path;
  }
  return [{ ...object(random)[0], top: value }, `top${path}`];
}
