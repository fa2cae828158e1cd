/** Deletions that take several requests: of all of an id, or of one document with a cascade of any size. */

import type { Call, Core } from "./call.js";
import { isBoroughError } from "./error.js";
import { isObject } from "./json.js";
import { checkOptions, KEYED } from "./options.js";
import { send, writeCall, type Reply, type Request } from "./transport.js";
import type { DeleteAllOptions, Deletion } from "./types.js";
import { expect, segment } from "./wire.js";

type Step = Pick<Request<never>, "headers" | "body">;

function decode({ body }: Reply) {
  expect(isObject(body) && typeof body.deleted === "number" && typeof body.done === "boolean");
  return body as { deleted: number; unset?: number; done: boolean };
}

/** Sends steps until the cluster is done. Only `deleteInSteps` has `later` ones that differ, and errors with the totals. */
export async function inSteps(call: Call, path: string, id: string, first: Step, later?: Step): Promise<Deletion> {
  const repeated = call.unknown;
  const total = { deleted: 0, unset: 0 };
  for (let part = 0; ; part++) {
    call.unknown = repeated;
    const request = part && later ? later : first;
    try {
      const key = call.partKey(part);
      const step = await send(call, { ...request, path, key, changes: [{ key: { id } }], decode });
      total.deleted += step.deleted;
      total.unset += step.unset ?? 0;
      if (step.done) return total;
    } catch (error) {
      // Except in a plain `deleteAll`, a step that deleted no document may still have erased copies or unset references.
      if ((request.body ? part : total.deleted) > 0 && isBoroughError(error)) {
        if (later) {
          Object.assign(error, total);
          error.message += `; stopped after deleting ${total.deleted} documents and unsetting ${total.unset} references`;
        }
        if (error.outcome === "not-applied") error.outcome = "partial";
        call.doubt();
      }
      throw error;
    }
  }
}

/** `scope` is a collection, or `partitions` for all of them. */
export async function deleteAll(core: Core, scope: string, id: string, options?: DeleteAllOptions) {
  checkOptions("deleteAll", options, [...KEYED, "erase"]);
  const path = `/v1/${scope}/${segment(id)}:deleteAll`;
  const body = options?.erase ? '{"erase":true}' : undefined;
  return (await inSteps(writeCall(core, `deleteAll ${scope}`, options), path, id, { body })).deleted;
}
