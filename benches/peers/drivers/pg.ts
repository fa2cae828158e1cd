/** Sends statements with PostgreSQL's client for Node.js. It knows `hold` and `replay` of `jepsen-tests/clients`. */

import { createInterface } from "node:readline";
import pg from "pg";

interface Call {
  statements: [text: string, parameters: unknown[]][];
}

interface Request {
  number: number;
  call: { op: "hold" | "replay"; id: string; calls: Call[] };
}

interface Lane {
  database: pg.Client;
  calls: Call[];
  results: unknown[][];
}

const lanes = new Map<string, Lane>();
/** A name makes a statement a prepared one. */
const names = new Map<string, string>();

async function connect(id: string): Promise<Lane> {
  const lane = { database: new pg.Client({ connectionString: process.argv[2] }), calls: [], results: [] };
  await lane.database.connect();
  lanes.set(id, lane);
  return lane;
}

async function run(database: pg.Client, { statements }: Call): Promise<unknown[]> {
  const found: unknown[][] = [];
  for (const [text, parameters] of statements) {
    const name = names.get(text) ?? `s${names.size}`;
    names.set(text, name);
    const values = parameters.map((value) => (typeof value === "object" ? JSON.stringify(value) : value));
    const { rows } = await database.query<unknown[]>({ name, text, values, rowMode: "array" });
    found.push(rows.map((row) => (row.length === 1 ? row[0] : row)));
  }
  return found.flat();
}

async function answer({ op, id, calls }: Request["call"]): Promise<unknown> {
  const lane = lanes.get(id) ?? (await connect(id));
  if (op === "hold") {
    lane.calls = calls;
    return lane.results.splice(0);
  }
  for (const call of lane.calls) lane.results.push(await run(lane.database, call));
  return null;
}

for await (const line of createInterface({ input: process.stdin })) {
  const { number, call } = JSON.parse(line) as Request;
  void answer(call)
    .then((ok) => ({ ok }), (error: unknown) => ({ error: String(error) }))
    .then((result) => process.stdout.write(`${JSON.stringify({ number, result })}\n`));
}
