/** Deletes one document with a cascade of any size. */

import type { Call } from "./call.js";
import { isBoroughError } from "./error.js";
import { isObject } from "./json.js";
import { send, type Reply } from "./transport.js";
import type { Deletion } from "./types.js";
import { expect } from "./wire.js";

/** A step that cuts a cycle can change the document's version, so only the first compares it. */
const LATER = { headers: { "if-match": "*" }, body: '{"skipCheck":true}' };

function decode({ body }: Reply) {
  expect(isObject(body) && typeof body.deleted === "number" && typeof body.unset === "number" && typeof body.done === "boolean");
  return body as unknown as Deletion & { done: boolean };
}

/** `path` is the document's, and `headers` has its preconditions. */
export async function deleteInSteps(call: Call, path: string, id: string, headers: Record<string, string>): Promise<Deletion> {
  const request = { method: "POST" as const, path: `${path}:deleteInSteps`, changes: [{ key: { id } }], decode };
  const repeated = call.unknown;
  const total = { deleted: 0, unset: 0 };
  for (let part = 0; ; part++) {
    call.unknown = repeated;
    try {
      const step = await send(call, { ...request, ...(part ? LATER : { headers }), key: call.partKey(part) });
      total.deleted += step.deleted;
      total.unset += step.unset;
      if (step.done) return total;
    } catch (error) {
      if (part > 0 && isBoroughError(error)) {
        Object.assign(error, total);
        error.message += `; stopped after deleting ${total.deleted} documents and unsetting ${total.unset} references`;
        if (error.outcome === "not-applied") error.outcome = "partial";
        call.doubt();
      }
      throw error;
    }
  }
}
